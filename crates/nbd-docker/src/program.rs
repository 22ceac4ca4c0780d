//! The entry point of the service `nbd-docker`.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use nbd_access::Project;
use nbd_mount::Mounter;
use nbd_service::shutdown::{Shutdown, StopSignals};
use nbd_service::workers::{run_blocking, spawn_blocking};
use nbd_service::{Failure, HumanDuration, LogFormat};
use tokio::time::{Instant, sleep};
use tracing::{info, warn};

use crate::catalogue::Catalogue;
use crate::engine::Engine;
use crate::key_directory::KeyDirectory;
use crate::last_list::LastList;
use crate::limits::{
    API_TIMEOUT, CHECKS_BEFORE_RELEASE, LIST_INTERVAL, OUTAGE_INTERVAL, STOP_TIMEOUT,
};
use crate::mounted::{Mounted, Settings};
use crate::protocol::{Plugin, router};
use crate::restarts::Restarts;

/// The Docker plugin of Cinderblock: serves `docker volume create -d cinderblock`.
///
/// Needs root and the device manager nbd-attach. Containers keep their volumes while it restarts.
#[derive(Debug, clap::Parser)]
#[command(name = "nbd-docker", version)]
pub struct Args {
    /// The Unix socket on which to serve. Docker names the driver after the file.
    #[arg(long, env = "NBD_DOCKER_SOCKET", value_name = "FILE")]
    #[arg(default_value = "/run/docker/plugins/cinderblock.sock")]
    socket: PathBuf,

    /// The socket of Docker. The plugin uses it to start containers after an outage.
    #[arg(long, env = "NBD_DOCKER_ENGINE_SOCKET", value_name = "FILE")]
    #[arg(default_value = "/run/docker.sock")]
    engine_socket: PathBuf,

    /// The project of the volumes. Machines with the same project see the same volumes.
    #[arg(long, env = "NBD_DOCKER_PROJECT", default_value = "docker", value_name = "NAME")]
    project: Project,

    /// The directory for mount points and their counts. A reboot should empty it.
    #[arg(long, env = "NBD_DOCKER_RUN_DIR", value_name = "DIR")]
    #[arg(default_value = "/run/cinderblock/docker")]
    run_dir: PathBuf,

    /// The directory for the last list of volumes, which answers Docker during an outage.
    #[arg(long, env = "NBD_DOCKER_DATA_DIR", value_name = "DIR")]
    #[arg(default_value = "/var/lib/cinderblock-docker")]
    data_dir: PathBuf,

    /// The keys of encrypted volumes. The option `key=NAME` means the file NAME/key there.
    #[arg(long, env = "NBD_DOCKER_KEY_DIR", value_name = "DIR")]
    #[arg(default_value = "/etc/cinderblock/keys")]
    key_dir: PathBuf,

    /// How long a mount waits for the cluster, or for another writer to lose the volume. Docker
    /// allows 2m for the whole call.
    #[arg(long, env = "NBD_DOCKER_RETRY_FOR", default_value = "1m", value_name = "TIME")]
    retry_for: HumanDuration,

    /// Release a volume that no container has used for this long, if Docker fails to. It must
    /// exceed the time that a container needs to start.
    #[arg(long, env = "NBD_DOCKER_RELEASE_AFTER", default_value = "2m", value_name = "TIME")]
    #[arg(value_parser = release_after)]
    release_after: Duration,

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
/// The socket, a directory or the token is not usable.
pub fn run(args: Args) -> Result<(), Failure> {
    nbd_service::program::run(args.log_format, |_| serve(args))
}

async fn serve(args: Args) -> Result<(), Failure> {
    let mut signals = StopSignals::install().context("watch for signals")?;
    let plugin = Arc::new(open(&args)?);
    let path = args.socket.display();
    let socket = nbd_mount::listen(&args.socket).with_context(|| format!("listen at {path}"))?;
    let shutdown = Shutdown::new();
    let server = axum::serve(socket, router(Arc::clone(&plugin)));
    info!(socket = %path, project = %args.project, "started");
    let stop = async {
        tokio::select! {
            signal = signals.next() => info!(?signal, "stopping"),
            () = refresh_list(&plugin) => {}
            () = restart_containers(&plugin) => {}
            () = release_abandoned(&plugin, args.release_after / CHECKS_BEFORE_RELEASE) => {}
        }
        shutdown.start();
        sleep(STOP_TIMEOUT).await;
    };
    tokio::select! {
        _ = server.with_graceful_shutdown(shutdown.started()) => {}
        () = stop => warn!("calls are still running"),
    }
    Ok(())
}

fn open(args: &Args) -> Result<Plugin, Failure> {
    let Args { run_dir, data_dir, .. } = args;
    let unusable = |directory: &Path| format!("cannot use {}", directory.display());
    let api = args.api.client().map_err(Failure::usage)?.with_timeout(API_TIMEOUT);
    let project = args.project.clone();
    fs::create_dir_all(data_dir).with_context(|| unusable(data_dir))?;
    let last_list = LastList::open(data_dir.join("volumes.json"));
    let catalogue = Catalogue::new(api, project.clone(), last_list);
    let mounter = Mounter::new(args.devices.clone(), args.api.tls.clone());
    let settings =
        Settings { project, retry_for: args.retry_for.get(), release_after: args.release_after };
    let mounted = Mounted::open(mounter, run_dir, settings).with_context(|| unusable(run_dir))?;
    let restarts = Restarts::open(Engine(args.engine_socket.clone()), run_dir.join("failed.json"))?;
    Ok(Plugin { catalogue, mounted, restarts, keys: KeyDirectory(args.key_dir.clone()) })
}

async fn refresh_list(plugin: &Arc<Plugin>) {
    let mut due = Instant::now();
    loop {
        if Instant::now() >= due || plugin.catalogue.is_silent() {
            let plugin = Arc::clone(plugin);
            run_blocking(move || plugin.catalogue.refresh()).await;
            due = Instant::now() + LIST_INTERVAL;
        }
        sleep(OUTAGE_INTERVAL).await;
    }
}

async fn restart_containers(plugin: &Arc<Plugin>) {
    loop {
        sleep(OUTAGE_INTERVAL).await;
        for name in plugin.restarts.volumes() {
            let plugin = Arc::clone(plugin);
            // A start can wait for a minute, and must not delay those of other volumes.
            spawn_blocking(move || {
                if let Err(error) = plugin.restarts.check(&name, || plugin.mounted.answers(&name)) {
                    let error = format!("{error:#}");
                    warn!(volume = %name, error, "cannot ask Docker to start containers yet");
                }
            });
        }
    }
}

async fn release_abandoned(plugin: &Arc<Plugin>, interval: Duration) {
    loop {
        sleep(interval).await;
        let checked = Arc::clone(plugin);
        let unused = run_blocking(move || checked.mounted.unused()).await.inspect_err(|error| {
            warn!(error = format!("{error:#}"), "cannot tell which volumes are in use");
        });
        for name in unused.unwrap_or_default() {
            let plugin = Arc::clone(plugin);
            // An unmount waits while its shard is down, and must not delay the others.
            spawn_blocking(move || plugin.mounted.release_if_abandoned(&name));
        }
    }
}

fn release_after(text: &str) -> Result<Duration, String> {
    let time = text.parse::<HumanDuration>().map_err(|error| error.to_string())?.get();
    (time >= Duration::from_secs(1)).then_some(time).ok_or_else(|| "use at least 1s".to_owned())
}
