//! The control API's settings, which are parsed and validated before any socket opens.

use std::fmt;
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::time::Duration;

use clap::Parser;
use nbd_ca::Authority;
use nbd_map::{JoinFlags, SavedMap};
use nbd_model::limits::{VOLUME_BYTES_MAX, VOLUME_BYTES_MIN, VOLUME_SIZE_MULTIPLE};
use nbd_service::tls::{self, LoadError, Tls, TlsFlag};
use nbd_service::trace::{self, InvalidTrace};
use nbd_service::{ByteSize, ClusterConfig, HostPort, HumanDuration, LiveCluster, LogFormat};

use crate::TokenFileError;
use crate::tokens::Tokens;

/// The default listen address without authentication: loopback only.
const HTTP_OPEN: &str = "127.0.0.1:8080";

/// The default listen address with a token file.
const HTTP_GUARDED: &str = "0.0.0.0:8080";

/// Command line of `nbd-control`. Flags can also be set through the listed environment variables.
#[derive(Debug, Clone, Parser)]
#[command(
    name = "nbd-control",
    version,
    about = "The control API: volumes and the cluster, as JSON over HTTP",
    long_about = "The control API: volumes, sessions, shards and nodes of a cluster, as JSON over \
                  HTTP. It also runs backup jobs and sends notifications. Any number of \
                  processes can run. The API reference is at /docs, the OpenAPI document at \
                  /openapi.json, and the web console at /console."
)]
pub struct Args {
    /// The cluster file. If omitted, the cluster is read from NBD_SHARDS.
    #[arg(long, env = "NBD_CLUSTER_FILE", value_name = "FILE")]
    pub cluster: Option<PathBuf>,

    #[command(flatten)]
    pub join: JoinFlags,

    /// A directory for the last cluster map. With it, the process finds its cluster after all nodes
    /// of its file or of --join have left. It can also report an outage during which it starts.
    #[arg(long, env = "NBD_CONTROL_STATE_DIR", value_name = "DIR")]
    pub state_dir: Option<PathBuf>,

    /// The key that encrypts the secrets of repositories and receivers: at least 32 random
    /// characters, the same for all control APIs. A missing file is created. Default with --ca:
    /// ca/sealing.key in that directory.
    #[arg(long, env = "NBD_CONTROL_SEALING_KEY", value_name = "FILE")]
    pub sealing_key: Option<PathBuf>,

    /// A load balancer that backups and restores try first. Can be repeated. Needed if the
    /// addresses that load balancers report are unreachable, or are not in their certificates.
    #[arg(long, env = "NBD_CONTROL_NBD", value_name = "ADDR", value_delimiter = ',')]
    pub nbd: Vec<HostPort>,

    /// Listen address of the API. Default: 127.0.0.1:8080, or 0.0.0.0:8080 with --token-file.
    #[arg(long, env = "NBD_CONTROL_HTTP", value_name = "ADDR")]
    pub http: Option<HostPort>,

    /// File of access tokens, one per line: `reader:NAME:TOKEN` or `admin:NAME:TOKEN`. The file is
    /// reloaded when it changes. If omitted, anyone who can reach the API has full access, unless
    /// the TLS policy requires HTTPS. Callers then need the certificate of an admin.
    #[arg(long, env = "NBD_CONTROL_TOKEN_FILE", value_name = "FILE")]
    pub token_file: Option<PathBuf>,

    /// A host name that clients may use when there is no --token-file. Can be repeated. IP
    /// addresses and localhost are always allowed. Other names are rejected to prevent DNS
    /// rebinding.
    #[arg(
        long = "allowed-host",
        env = "NBD_CONTROL_ALLOWED_HOSTS",
        value_name = "NAME",
        value_delimiter = ','
    )]
    pub allowed_hosts: Vec<HostName>,

    /// How long to wait for a shard before responding with 503. From 100ms to 20s.
    #[arg(long, env = "NBD_CONTROL_DEADLINE", default_value = "5s", value_name = "TIME")]
    pub deadline: HumanDuration,

    /// Address of the Jaeger UI, such as http://localhost:16686. If set, the response to a trace
    /// request links to the volume's traces.
    #[arg(long, env = "NBD_JAEGER_UI", value_name = "URL")]
    pub jaeger_ui: Option<String>,

    /// Address of Grafana, such as http://localhost:3000. If set, the web console links to it.
    #[arg(long, env = "NBD_GRAFANA_UI", value_name = "URL")]
    pub grafana_ui: Option<String>,

    /// `nbdctl up` writes the cluster file, so the user gets no advice to edit it.
    #[arg(long, hide = true)]
    pub generated_config: bool,

    /// How long shutdown waits for in-flight requests. From 0s to 1h.
    #[arg(long, env = "NBD_SHUTDOWN_DEADLINE", default_value = "10s", value_name = "TIME")]
    pub shutdown_deadline: HumanDuration,

    #[command(flatten)]
    pub tls: TlsFlag,

    /// The directory of the cluster CA, with its key. The API then renews the certificates of
    /// processes. Needs --tls.
    #[arg(long, env = "NBD_CONTROL_CA", value_name = "DIR")]
    pub ca: Option<PathBuf>,

    /// Log lines as text or as JSON.
    #[arg(long, env = "NBD_LOG_FORMAT", default_value = "text", value_name = "text|json")]
    pub log_format: LogFormat,

    /// Validate the configuration, print the effective settings, and exit.
    #[arg(long)]
    pub check_config: bool,
}

/// A case-insensitive host name from the `Host` header, without a port.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HostName(String);

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid host name: use 1 to 253 characters of A-Z a-z 0-9 . _ -, without a port")]
pub struct InvalidHostName;

impl HostName {
    pub(crate) fn is(&self, name: &str) -> bool {
        self.0.eq_ignore_ascii_case(name)
    }
}

impl FromStr for HostName {
    type Err = InvalidHostName;

    fn from_str(text: &str) -> Result<Self, InvalidHostName> {
        let allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
        let is_name = (1..=253).contains(&text.len()) && text.bytes().all(allowed);
        if is_name { Ok(Self(text.to_owned())) } else { Err(InvalidHostName) }
    }
}

impl fmt::Display for HostName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// The valid range of `--deadline`. The response must be sent before the HTTP idle timeout closes
/// the connection.
const DEADLINE: std::ops::RangeInclusive<Duration> =
    Duration::from_millis(100)..=Duration::from_secs(20);

const SHUTDOWN_DEADLINE_MAX: Duration = Duration::from_secs(3600);

/// Validated settings of one control API.
#[derive(Debug, Clone)]
pub struct Config {
    /// The configuration at the start. Use it only for settings that a reload cannot change.
    pub(crate) cluster: ClusterConfig,
    pub(crate) live: LiveCluster,
    pub(crate) saved_map: Option<SavedMap>,
    pub(crate) state_dir: Option<PathBuf>,
    pub(crate) sealing_key: Option<PathBuf>,
    pub(crate) nbd: Vec<HostPort>,
    pub(crate) http: HostPort,
    pub(crate) token_file: Option<PathBuf>,
    pub(crate) allowed_hosts: Vec<HostName>,
    pub(crate) deadline: Duration,
    pub(crate) shutdown_deadline: Duration,
    /// Has no trailing slash.
    pub(crate) jaeger_ui: Option<String>,
    pub(crate) grafana_ui: Option<String>,
    pub(crate) is_generated: bool,
    /// Whether changes become events. Simulations turn this off where the nodes keep no history.
    pub records_events: bool,
    /// Tells this control API from the others. Simulations run several in one process.
    pub instance: u64,
    pub(crate) trace: trace::Settings,
    pub(crate) tls: Option<Tls>,
    pub(crate) ca: Option<Authority>,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum InvalidConfig {
    #[error("{name} is {value}: expected {allowed}")]
    TimeOutOfRange {
        /// The flag.
        name: &'static str,
        value: HumanDuration,
        allowed: &'static str,
    },
    #[error("--jaeger-ui is {0:?}: expected http://HOST or https://HOST, with a port or a path")]
    JaegerUi(String),
    #[error("--grafana-ui is {0:?}: expected http://HOST or https://HOST, with a port or a path")]
    GrafanaUi(String),
    #[error(transparent)]
    Trace(#[from] InvalidTrace),
    #[error(transparent)]
    Tls(#[from] LoadError),
    #[error("--ca needs --tls, because processes ask for their certificates over HTTPS")]
    CaWithoutTls,
    #[error("--ca is unusable: {0}")]
    Ca(String),
    #[error(
        "the cluster's default_size is {0}: expected a multiple of 512 bytes from 4KiB to 64TiB"
    )]
    DefaultSize(ByteSize),
}

impl Config {
    /// Validates the settings. The caller has already loaded `cluster`, so `args.cluster` is
    /// ignored.
    ///
    /// # Errors
    /// The first invalid setting.
    pub fn new(cluster: ClusterConfig, args: Args) -> Result<Self, InvalidConfig> {
        let Args { http, token_file, allowed_hosts, deadline, shutdown_deadline, .. } = args;
        let jaeger_ui = parse_ui_url(args.jaeger_ui).map_err(InvalidConfig::JaegerUi)?;
        let grafana_ui = parse_ui_url(args.grafana_ui).map_err(InvalidConfig::GrafanaUi)?;
        if !DEADLINE.contains(&deadline.get()) {
            let (name, allowed) = ("--deadline", "100ms to 20s");
            return Err(InvalidConfig::TimeOutOfRange { name, value: deadline, allowed });
        }
        if shutdown_deadline.get() > SHUTDOWN_DEADLINE_MAX {
            let (name, value) = ("--shutdown-deadline", shutdown_deadline);
            return Err(InvalidConfig::TimeOutOfRange { name, value, allowed: "at most 1h" });
        }
        let size = cluster.volumes().default_size;
        if !is_volume_size(size.bytes()) {
            return Err(InvalidConfig::DefaultSize(size));
        }
        let http = http.unwrap_or_else(|| {
            let default = if token_file.is_some() { HTTP_GUARDED } else { HTTP_OPEN };
            default.parse().unwrap_or_else(|_| unreachable!("{default} is an address"))
        });
        let (deadline, shutdown_deadline) = (deadline.get(), shutdown_deadline.get());
        let trace = trace::Settings::from_env();
        let tls = args.tls.open()?;
        let ca = args.ca.map(|dir| open_ca(&dir, tls.as_ref())).transpose()?;
        Ok(Self {
            saved_map: args.state_dir.as_deref().map(SavedMap::in_directory),
            state_dir: args.state_dir,
            sealing_key: args.sealing_key.or_else(|| ca.as_ref().map(Authority::sealing_key_file)),
            nbd: args.nbd,
            live: LiveCluster::fixed(cluster.clone()),
            cluster,
            http,
            token_file,
            allowed_hosts,
            deadline,
            shutdown_deadline,
            jaeger_ui,
            grafana_ui,
            is_generated: args.generated_config,
            records_events: true,
            instance: nbd_map::restart::process_instance(),
            trace,
            tls,
            ca,
        })
    }

    /// Replaces the TLS directory. `None` turns TLS off.
    #[must_use]
    pub fn with_tls(self, tls: Option<Tls>) -> Self {
        Self { tls, ..self }
    }

    /// Validates the trace variables, for `--check-config`. A normal start only warns about them.
    ///
    /// # Errors
    /// The first invalid variable.
    pub fn check_traces(&self) -> Result<(), InvalidConfig> {
        Ok(self.trace.check()?)
    }

    /// Checks the token file, for `--check-config`.
    ///
    /// # Errors
    /// See [`TokenFileError`].
    pub fn check_tokens(&self) -> Result<(), TokenFileError> {
        self.token_file.as_deref().map(Tokens::load).transpose().map(|_| ())
    }
}

/// Opens the CA and reads its record, so that a mistake shows now and not at the first renewal.
fn open_ca(dir: &Path, tls: Option<&Tls>) -> Result<Authority, InvalidConfig> {
    tls.ok_or(InvalidConfig::CaWithoutTls)?;
    let checked = Authority::open(dir).and_then(|ca| ca.issuers().map(|_| ca));
    checked.map_err(|error| InvalidConfig::Ca(error.to_string()))
}

/// Validates the URL of another program's UI and removes trailing slashes. The error is the URL.
fn parse_ui_url(url: Option<String>) -> Result<Option<String>, String> {
    let Some(url) = url.filter(|url| !url.is_empty()) else { return Ok(None) };
    let rest = url.strip_prefix("http://").or_else(|| url.strip_prefix("https://"));
    let is_plain = |rest: &str| {
        !rest.starts_with('/')
            && rest.bytes().all(|b| b.is_ascii_graphic() && !b"?#\"<>".contains(&b))
    };
    match rest {
        Some(rest) if !rest.is_empty() && is_plain(rest) => {
            Ok(Some(url.trim_end_matches('/').to_owned()))
        }
        _ => Err(url),
    }
}

/// Whether `bytes` is a valid volume size.
pub(crate) fn is_volume_size(bytes: u64) -> bool {
    (VOLUME_BYTES_MIN..=VOLUME_BYTES_MAX).contains(&bytes)
        && bytes.is_multiple_of(VOLUME_SIZE_MULTIPLE)
}

/// The output of `--check-config`: the cluster as a `cluster.toml`, then this process's settings.
impl fmt::Display for Config {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { cluster, http, token_file, allowed_hosts, deadline, shutdown_deadline, .. } =
            self;
        let hosts = allowed_hosts.iter().map(HostName::to_string).collect::<Vec<_>>();
        let hosts = if hosts.is_empty() { "none".to_owned() } else { hosts.join(", ") };
        let (jaeger_ui, trace) = (self.jaeger_ui.as_deref().unwrap_or("none"), &self.trace);
        let tokens =
            token_file.as_ref().map_or_else(|| "none".into(), |path| path.to_string_lossy());
        writeln!(f, "# cluster\n{}", cluster.to_toml().trim_end())?;
        writeln!(f, "\n# control API")?;
        writeln!(f, "HTTP                 {http}")?;
        writeln!(f, "token-file           {tokens}")?;
        writeln!(f, "allowed-hosts        {hosts}")?;
        writeln!(f, "tls                  {}", tls::describe(self.tls.as_ref()))?;
        let ca = self.ca.as_ref().map_or_else(|| "none".into(), |ca| ca.path().to_string_lossy());
        writeln!(f, "ca                   {ca}")?;
        let key = self.sealing_key.as_deref().map_or_else(|| "none".into(), Path::to_string_lossy);
        writeln!(f, "sealing-key          {key}")?;
        writeln!(f, "traces               {trace}")?;
        writeln!(f, "jaeger-ui            {jaeger_ui}")?;
        writeln!(f, "grafana-ui           {}", self.grafana_ui.as_deref().unwrap_or("none"))?;
        writeln!(f, "deadline             {}", HumanDuration::new(*deadline))?;
        writeln!(f, "shutdown-deadline    {}", HumanDuration::new(*shutdown_deadline))
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use clap::CommandFactory as _;

    use super::*;

    pub(crate) const CLUSTER: &str = r#"
        name = "demo"
        [[nodes]]
        name = "a"
        nbd = "127.0.0.1:1"
        grpc = "127.0.0.1:2"
        http = "127.0.0.1:3"
        [[shards]]
        replicas = ["a"]
    "#;

    fn config(flags: &[&str]) -> Result<Config, InvalidConfig> {
        let cluster = ClusterConfig::from_toml(CLUSTER, Path::new("cluster.toml")).unwrap();
        let args = [&["nbd-control"], flags].concat();
        Config::new(cluster, Args::try_parse_from(args).unwrap())
    }

    #[test]
    fn the_flags_are_sound() {
        Args::command().debug_assert();
    }

    #[test]
    fn without_tokens_the_default_address_is_loopback() {
        assert_eq!(config(&[]).unwrap().http.to_string(), HTTP_OPEN);
        assert_eq!(config(&["--token-file=x"]).unwrap().http.to_string(), HTTP_GUARDED);
        assert_eq!(config(&["--http=0.0.0.0:1"]).unwrap().http.to_string(), "0.0.0.0:1");
    }

    #[test]
    fn effective_settings_are_printed() {
        let flags = ["--http=[::1]:8", "--token-file=/etc/tokens", "--allowed-host=a.b,c"];
        let text = config(&flags).unwrap().to_string();
        for line in [
            "allowed-hosts        a.b, c\n",
            "name = \"demo\"",
            "[::1]:8",
            "/etc/tokens",
            "deadline             5s\n",
        ] {
            assert!(text.contains(line), "{line}: {text}");
        }
    }

    #[test]
    fn errors_name_the_invalid_flag() {
        let error = |flags: &[&str]| config(flags).unwrap_err().to_string();
        for url in
            ["localhost:16686", "ftp://a", "http://", "http:///x", "http://a b", "http://a?b"]
        {
            let error = error(&[&format!("--jaeger-ui={url}")]);
            assert!(error.starts_with("--jaeger-ui is"), "{url}: {error}");
        }
        let ui = config(&["--jaeger-ui=https://traces/jaeger/"]).unwrap().jaeger_ui;
        assert_eq!(ui.as_deref(), Some("https://traces/jaeger"));
        assert_eq!(config(&["--jaeger-ui="]).unwrap().jaeger_ui, None);
        assert!(error(&["--ca=tls"]).starts_with("--ca needs --tls"));
        assert_eq!(error(&["--deadline=1ms"]), "--deadline is 1ms: expected 100ms to 20s");
        for bad in ["--allowed-host=", "--allowed-host=a:1", "--allowed-host=http://a"] {
            assert!(Args::try_parse_from(["nbd-control", bad]).is_err(), "{bad}");
        }
        assert_eq!(
            error(&["--shutdown-deadline=2h"]),
            "--shutdown-deadline is 2h: expected at most 1h"
        );
    }
}
