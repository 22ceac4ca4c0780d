//! The entry point of the service `nbd-csi`.

use std::path::PathBuf;
use std::sync::Arc;

use anyhow::Context as _;
use clap::builder::NonEmptyStringValueParser;
use nbd_mount::Mounter;
use nbd_service::shutdown::{Shutdown, StopSignals};
use nbd_service::tasks::spawn_on_pool;
use nbd_service::{Failure, HumanDuration, LogFormat};
use tokio_stream::wrappers::UnixListenerStream;
use tonic::transport::Server;
use tracing::{info, warn};

use crate::controller::Controller;
use crate::identity::Identity;
use crate::limits::{STOP_TIMEOUT, SWEEP_INTERVAL};
use crate::node::Node;
use crate::v1::controller_server::ControllerServer;
use crate::v1::identity_server::IdentityServer;
use crate::v1::node_server::NodeServer;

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
    /// kubelet allows 120s, and doubles its pause after each failure.
    #[arg(long, env = "NBD_CSI_RETRY_FOR", default_value = "100s", value_name = "TIME")]
    retry_for: HumanDuration,

    #[command(flatten)]
    api: nbd_api_client::Flags,

    #[command(flatten)]
    devices: nbd_mount::Flags,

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
    let mounter = Mounter::new(args.devices, args.api.tls);
    let node = args.node_id.map(|id| Node::new(id, mounter, args.retry_for.get()));
    let path = args.endpoint.display();
    let socket = nbd_mount::listen(&args.endpoint).with_context(|| format!("listen at {path}"))?;
    let shutdown = Shutdown::new();
    let controller = api.map(|api| Arc::new(Controller::new(api)));
    if let Some(controller) = controller.clone() {
        shutdown.spawn(shutdown.token().run_until_cancelled_owned(sweep(controller)));
    }
    let server = Server::builder()
        .add_service(IdentityServer::new(Identity { name: args.driver_name }))
        .add_optional_service(controller.map(ControllerServer::new))
        .add_optional_service(node.map(|node| NodeServer::new(Arc::new(node))))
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
