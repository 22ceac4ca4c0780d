//! The entry point of the service `nbd-kube`.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use clap::builder::NonEmptyStringValueParser;
use metrics::gauge;
use nbd_api_client::{Server, requests};
use nbd_service::http::serve_http;
use nbd_service::shutdown::{Shutdown, StopSignals};
use nbd_service::telemetry::PrometheusHandle;
use nbd_service::{Failure, HumanDuration, LogFormat, Readiness, health};
use tokio::net::TcpListener;
use tracing::{info, warn};

use crate::api::Api;
use crate::claims::Claims;
use crate::failover::Failover;
use crate::installation::Installation;
use crate::updates::Updates;
use crate::{network_policy, secrets};

/// Looks after Cinderblock in Kubernetes: replaces pods, updates nodes and keeps Secrets.
///
/// Each duty has a switch. No I/O depends on this service.
#[derive(Debug, clap::Parser)]
#[command(name = "nbd-kube", version)]
pub struct Args {
    /// The namespace of the chart.
    #[arg(long, env = "NBD_KUBE_NAMESPACE", default_value = "cinderblock")]
    #[arg(value_name = "NAME", value_parser = object_name)]
    namespace: String,

    /// The host of the Kubernetes API. Each pod has this variable.
    #[arg(long, env = "KUBERNETES_SERVICE_HOST", value_name = "HOST")]
    #[arg(value_parser = NonEmptyStringValueParser::new())]
    kubernetes_host: String,

    /// The port of the Kubernetes API.
    #[arg(long, env = "KUBERNETES_SERVICE_PORT", default_value = "443", value_name = "PORT")]
    kubernetes_port: u16,

    /// The directory with the files `token` and `ca.crt` for the Kubernetes API.
    #[arg(long, env = "NBD_KUBE_SERVICE_ACCOUNT_DIR", value_name = "DIR")]
    #[arg(default_value = "/var/run/secrets/kubernetes.io/serviceaccount")]
    service_account_dir: PathBuf,

    /// The address for /livez, /readyz and /metrics.
    #[arg(long, env = "NBD_KUBE_HTTP", default_value = "127.0.0.1:8080", value_name = "ADDRESS")]
    http: SocketAddr,

    /// The address of the control API. Separate several with commas.
    #[arg(long, env = "NBDCTL_SERVER", default_value = "127.0.0.1:8090", value_name = "URL")]
    server: Server,

    /// The Secret whose key `token` has the token for the control API.
    #[arg(long, env = "NBD_KUBE_TOKEN_SECRET", default_value = "cinderblock-tokens")]
    #[arg(value_name = "NAME", value_parser = object_name)]
    token_secret: String,

    /// A TLS directory for the control API. Its files may appear or change later.
    #[arg(long, env = "NBDCTL_TLS", value_name = "DIR")]
    tls: Option<PathBuf>,

    /// Write events on pods whose machine is lost, or whose volume has failed or is in use.
    #[arg(long, env = "NBD_KUBE_WATCH_CLAIMS")]
    watch_claims: bool,

    /// Also fence the volumes of lost machines, and delete pods so that they are replaced.
    #[arg(long, env = "NBD_KUBE_DELETE_PODS", requires = "watch_claims")]
    delete_pods: bool,

    /// Evict the outdated pods of nodes, one at a time.
    #[arg(long, env = "NBD_KUBE_UPDATE_NODES")]
    update_nodes: bool,

    /// A machine is lost once it has not been ready for this long.
    #[arg(long, env = "NBD_KUBE_LOST_AFTER", default_value = "45s")]
    #[arg(value_name = "TIME", value_parser = period)]
    lost_after: Duration,

    /// The name of the CSI driver whose claims are watched.
    #[arg(long, env = "NBD_KUBE_DRIVER_NAME", default_value = "cinderblock.csi")]
    #[arg(value_name = "NAME", value_parser = object_name)]
    driver_name: String,

    /// The HTTP port of the CSI driver on each machine.
    #[arg(long, env = "NBD_KUBE_DRIVER_PORT", default_value = "9819", value_name = "PORT")]
    #[arg(value_parser = clap::value_parser!(u16).range(1..))]
    driver_port: u16,

    #[command(flatten)]
    secrets: secrets::Args,

    /// Keep a NetworkPolicy that admits the machines to the load balancers.
    #[arg(long, env = "NBD_KUBE_NETWORK_POLICY")]
    network_policy: bool,

    /// The pause between two rounds of a duty.
    #[arg(long, env = "NBD_KUBE_INTERVAL", default_value = "5s")]
    #[arg(value_name = "TIME", value_parser = period)]
    interval: Duration,

    /// Log lines as text or as JSON.
    #[arg(long, env = "NBD_LOG_FORMAT", default_value = "text", value_name = "text|json")]
    log_format: LogFormat,
}

/// Work that is repeated on its own thread, so that a slow duty delays no other one.
struct Duty {
    name: &'static str,
    round: Box<dyn FnMut() -> anyhow::Result<()> + Send>,
}

/// Runs until SIGTERM or SIGINT. Each round may be cut off at any point.
///
/// # Errors
/// The service account or the HTTP address is not usable.
pub fn run(args: Args) -> Result<(), Failure> {
    nbd_service::program::run(args.log_format, |metrics| serve(args, metrics))
}

async fn serve(args: Args, metrics: PrometheusHandle) -> Result<(), Failure> {
    let mut signals = StopSignals::install().context("watch for signals")?;
    let api = Api::open(&args.kubernetes_host, args.kubernetes_port, &args.service_account_dir);
    let duties = duties(&args, api.map_err(Failure::usage)?);
    let Args { http, interval, .. } = args;
    let listener = TcpListener::bind(http).await.with_context(|| format!("listen at {http}"))?;
    for duty in duties {
        let thread = thread::Builder::new().name(duty.name.to_owned());
        thread.spawn(move || duty.repeat(interval)).context("start a thread")?;
    }
    info!(%http, "started");
    let (readiness, []) = Readiness::new([]);
    let (router, shutdown) = (health::probes(readiness, metrics), Shutdown::new());
    shutdown.spawn(serve_http(listener, router, None, shutdown.token()));
    let signal = signals.next().await;
    info!(?signal, "stopping");
    Ok(())
}

fn duties(args: &Args, api: Api) -> Vec<Duty> {
    let site = Installation {
        api,
        namespace: args.namespace.clone(),
        driver_name: args.driver_name.clone(),
        server: args.server.clone(),
        token_secret: args.token_secret.clone(),
        tls: args.tls.clone(),
        deletes_pods: args.delete_pods,
    };
    let mut duties = Vec::new();
    if args.watch_claims {
        let mut failover = Failover::new(site.clone(), args.lost_after);
        duties.push(Duty::new("machines", move || failover.round()));
        let mut claims = Claims::new(site.clone(), args.driver_port);
        duties.push(Duty::new("claims", move || claims.round()));
    }
    if args.update_nodes {
        let mut updates = Updates::new(site.clone());
        duties.push(Duty::new("updates", move || updates.round()));
    }
    if args.secrets.create_secrets {
        let Installation { api, namespace, token_secret, .. } = site.clone();
        let (flags, started_at) = (args.secrets.clone(), Instant::now());
        duties.push(Duty::new("secrets", move || {
            secrets::create_missing(&api, &namespace, &flags, &token_secret, started_at.elapsed())
        }));
    }
    if args.secrets.issue_certificates {
        let (site, flags) = (site.clone(), args.secrets.clone());
        duties.push(Duty::new("certificates", move || {
            // The control API cannot start before it has its first certificate.
            let trust = || site.control().ok()?.ask(&requests::addresses()).ok()?.trust;
            secrets::keep_certificates(&site.api, &site.namespace, &flags, trust)
        }));
    }
    if args.network_policy {
        let round = move || network_policy::keep(&site.api, &site.namespace);
        duties.push(Duty::new("network_policy", round));
    }
    duties
}

impl Duty {
    fn new(name: &'static str, round: impl FnMut() -> anyhow::Result<()> + Send + 'static) -> Self {
        Self { name, round: Box::new(round) }
    }

    fn repeat(mut self, interval: Duration) {
        let (duty, mut previous) = (self.name, None);
        loop {
            let error = (self.round)().err().map(|error| format!("{error:#}"));
            gauge!("nbd_kube_duty_failing", "duty" => duty).set(f64::from(error.is_some()));
            match &error {
                _ if error == previous => {}
                Some(error) => warn!(duty, %error, "a round has failed, and will be repeated"),
                None => info!(duty, "the rounds succeed again"),
            }
            previous = error;
            thread::sleep(interval);
        }
    }
}

fn object_name(text: &str) -> Result<String, &'static str> {
    let is_valid = (1..=253).contains(&text.len())
        && text.trim_matches(['-', '.']) == text
        && text.chars().all(|it| it.is_ascii_alphanumeric() || "-.".contains(it));
    is_valid.then(|| text.to_owned()).ok_or("use a name of letters, digits, hyphens and dots")
}

fn period(text: &str) -> Result<Duration, String> {
    let time = text.parse::<HumanDuration>().map_err(|error| error.to_string())?.get();
    let is_valid = (Duration::from_millis(100)..=Duration::from_hours(24)).contains(&time);
    is_valid.then_some(time).ok_or_else(|| "use a time between 100ms and 24h".to_owned())
}
