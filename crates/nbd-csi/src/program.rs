//! The entry point of the service `nbd-csi`.

use std::path::PathBuf;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use anyhow::Context as _;
use clap::builder::NonEmptyStringValueParser;
use nbd_attach::device_files;
use nbd_mount::Mounter;
use nbd_service::shutdown::{Shutdown, StopSignals};
use nbd_service::tasks::spawn_on_pool;
use nbd_service::{Failure, HostPort, HumanDuration, InvalidAddress, LogFormat};
use tokio_stream::wrappers::UnixListenerStream;
use tonic::transport::Server;
use tracing::{info, warn};

use crate::controller::Controller;
use crate::identity::Identity;
use crate::limits::{STOP_TIMEOUT, SWEEP_INTERVAL, TRIM_CHECK_INTERVAL};
use crate::node::Node;
use crate::v1::controller_server::ControllerServer;
use crate::v1::group_controller_server::GroupControllerServer;
use crate::v1::identity_server::IdentityServer;
use crate::v1::node_server::NodeServer;
use crate::{http, v1};

/// The CSI driver of Cinderblock: gives Kubernetes its volumes.
///
/// With --controller, it creates and deletes volumes through the control API. With --node-id, it
/// mounts them, and needs root and the device manager nbd-attach.
#[derive(Debug, clap::Parser)]
#[command(name = "nbd-csi", version)]
pub struct Args {
    /// The Unix socket on which to serve, as a path or as `unix:///PATH`.
    #[arg(long, env = "CSI_ENDPOINT", value_name = "SOCKET", value_parser = socket_path)]
    endpoint: PathBuf,

    /// Serve the calls that create, change and delete volumes and snapshots.
    #[arg(long, env = "NBD_CSI_CONTROLLER", required_unless_present = "node_id")]
    controller: bool,

    /// Serve the calls that mount volumes, on the machine with this name.
    #[arg(long, env = "NBD_CSI_NODE_ID", value_name = "NAME")]
    #[arg(value_parser = NonEmptyStringValueParser::new())]
    node_id: Option<String>,

    /// The name by which storage classes select this driver.
    #[arg(long, env = "NBD_CSI_DRIVER_NAME", default_value = "cinderblock.csi")]
    #[arg(value_name = "NAME", value_parser = driver_name)]
    driver_name: String,

    /// How long a mount waits for the cluster, or for another writer to lose the volume. The
    /// kubelet allows 120s, and doubles its pause after each failure. The first refusal for
    /// another writer is reported after 15s, so that the pod gets an event.
    #[arg(long, env = "NBD_CSI_RETRY_FOR", default_value = "100s", value_name = "TIME")]
    retry_for: HumanDuration,

    /// Serve the states of the devices at /devices and /metrics, without TLS or a token.
    #[arg(long, env = "NBD_CSI_HTTP", value_name = "HOST:PORT", requires = "node_id")]
    #[arg(value_parser = http_address)]
    http: Option<HostPort>,

    /// Keep pods with new claims on the machines that run this driver. Give it to both roles.
    #[arg(long, env = "NBD_CSI_TOPOLOGY")]
    topology: bool,

    /// How often to free the space of deleted files in mounted volumes. 0s means never.
    #[arg(long, env = "NBD_CSI_TRIM_INTERVAL", default_value = "0s", value_name = "TIME")]
    trim_interval: HumanDuration,

    #[command(flatten)]
    api: nbd_api_client::Flags,

    #[command(flatten)]
    devices: nbd_mount::Flags,

    /// Mount a devtmpfs at /dev if that is only a copy. Use it only in a container.
    #[arg(long, env = "NBD_ATTACH_MOUNT_DEV")]
    mount_dev: bool,

    /// Log lines as text or as JSON.
    #[arg(long, env = "NBD_LOG_FORMAT", default_value = "text", value_name = "text|json")]
    log_format: LogFormat,
}

/// Runs until SIGTERM or SIGINT. Mounted volumes keep working after that.
///
/// # Errors
/// The socket, the token or the TLS directory is not usable.
pub fn run(args: Args) -> Result<(), Failure> {
    nbd_service::program::run(args.log_format, |_| serve(args))
}

async fn serve(args: Args) -> Result<(), Failure> {
    let mut signals = StopSignals::install().context("watch for signals")?;
    let api = args.controller.then(|| args.api.client()).transpose().map_err(Failure::usage)?;
    if args.mount_dev {
        device_files::mount();
    }
    // CSI allows only lower case in the prefix of a key.
    let key = format!("{}/node", args.driver_name.to_ascii_lowercase());
    let topology =
        args.topology.then(|| v1::Topology { segments: [(key, "true".to_owned())].into() });
    let mounter = Mounter::new(args.devices, args.api.tls);
    let retry_for = args.retry_for.get();
    let node = args.node_id.map(|id| Arc::new(Node::new(id, mounter, retry_for, topology.clone())));
    let path = args.endpoint.display();
    let socket = nbd_mount::listen(&args.endpoint).with_context(|| format!("listen at {path}"))?;
    let shutdown = Shutdown::new();
    let controller = api.map(|api| Arc::new(Controller::new(api, topology)));
    if let Some(controller) = controller.clone() {
        shutdown.spawn(shutdown.token().run_until_cancelled_owned(sweep(controller)));
    }
    if let Some((address, node)) = args.http.zip(node.clone()) {
        http::start(address, node, &shutdown);
    }
    let interval = args.trim_interval.get();
    if let Some(node) = node.clone().filter(|_| !interval.is_zero()) {
        let builder = thread::Builder::new().name("trim".to_owned());
        builder.spawn(move || trim(&node.mounter, interval)).context("start a thread")?;
    }
    let identity = Identity { name: args.driver_name, has_topology: args.topology };
    let server = Server::builder()
        .add_service(IdentityServer::new(identity))
        .add_optional_service(controller.clone().map(GroupControllerServer::new))
        .add_optional_service(controller.map(ControllerServer::new))
        .add_optional_service(node.map(NodeServer::new))
        .serve_with_incoming_shutdown(UnixListenerStream::new(socket), shutdown.started());
    info!(socket = %path, "started");
    let stop = async {
        let signal = signals.next().await;
        info!(?signal, "stopping");
        shutdown.start();
        tokio::time::sleep(STOP_TIMEOUT).await;
    };
    tokio::select! {
        served = server => served.context("serve CSI calls")?,
        () = stop => warn!("calls are still running; their callers will repeat them"),
    }
    Ok(())
}

async fn sweep(controller: Arc<Controller>) {
    loop {
        tokio::time::sleep(SWEEP_INTERVAL).await;
        let controller = Arc::clone(&controller);
        let _ = spawn_on_pool(Box::new(move || controller.sweep())).await;
    }
}

/// A step can wait as long as an outage lasts, so trims have a thread of their own.
fn trim(mounter: &Mounter, interval: Duration) {
    loop {
        if let Err(error) = mounter.trim(interval) {
            warn!(%error, "cannot trim the volumes");
        }
        thread::sleep(interval.clamp(Duration::from_secs(1), TRIM_CHECK_INTERVAL));
    }
}

/// Kubernetes gives a pod the IPv6 address of its machine without brackets.
fn http_address(text: &str) -> Result<HostPort, InvalidAddress> {
    text.parse::<HostPort>().or_else(|error| {
        let (host, port) = text.rsplit_once(':').ok_or(error)?;
        format!("[{host}]:{port}").parse()
    })
}

fn socket_path(text: &str) -> Result<PathBuf, &'static str> {
    let path = text.strip_prefix("unix://").or_else(|| text.strip_prefix("unix:")).unwrap_or(text);
    let is_path = !path.is_empty() && !path.contains("://");
    is_path.then(|| path.into()).ok_or("CSI needs a Unix socket, such as unix:///csi/csi.sock")
}

fn driver_name(text: &str) -> Result<String, &'static str> {
    let is_valid = (1..=63).contains(&text.len())
        && text.trim_matches(['-', '.']) == text
        && text.chars().all(|it| it.is_ascii_alphanumeric() || "-.".contains(it));
    is_valid.then(|| text.to_owned()).ok_or("use a domain name of at most 63 characters")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_http_address_needs_no_brackets() {
        for text in ["fd00::7:9819", "[fd00::7]:9819"] {
            assert_eq!(http_address(text).unwrap().to_string(), "[fd00::7]:9819");
        }
        assert!(http_address("10.0.0.7:9819").is_ok() && http_address("10.0.0.7").is_err());
    }

    #[test]
    fn the_endpoint_is_a_unix_socket() {
        for text in ["unix:///csi/csi.sock", "unix:/csi/csi.sock", "/csi/csi.sock"] {
            assert_eq!(socket_path(text), Ok("/csi/csi.sock".into()));
        }
        for text in ["", "unix://", "tcp://127.0.0.1:9000"] {
            assert!(socket_path(text).is_err(), "{text}");
        }
    }

    #[test]
    fn the_name_of_the_driver_is_a_domain_name() {
        for text in ["csi.my-site.example", &"a".repeat(63)] {
            assert_eq!(driver_name(text).as_deref(), Ok(text));
        }
        for text in ["", "-csi", "csi.", "a/b", &"a".repeat(64)] {
            assert!(driver_name(text).is_err(), "{text}");
        }
    }
}
