//! The entry point of the service `nbd-socket`.

use std::collections::BTreeSet;
use std::os::fd::{AsFd as _, RawFd};
use std::os::unix::process::parent_id;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use anyhow::{Context as _, anyhow};
use nbd_attach::limits::{STALL_TIMEOUT, TICK};
use nbd_attach::refresher::{self, CLIENT_DIRECTORY};
use nbd_client::Preference;
use nbd_service::shutdown::StopSignals;
use nbd_service::{Failure, HostPort, HumanDuration, LogFormat};
use tokio::net::UnixListener;
use tokio::time::{Instant, sleep};
use tracing::info;

use crate::limits::ORPHAN_WAIT;
use crate::{Forwarder, SYSTEM_PATH, Servers};

/// Where `init` and `join` put root's certificate on a machine of the cluster.
const MACHINE_DIRECTORY: &str = "/var/lib/cinderblock/tls/root";

/// The local socket of Cinderblock: serves NBD to the virtual machines of this host.
///
/// Readers and writers with an ID keep their connection when a server fails. They need no address
/// and no certificate. A restart of this service disconnects them.
#[derive(Debug, clap::Parser)]
#[command(name = "nbd-socket", version)]
pub struct Args {
    /// The Unix socket on which to serve, for this user only. With -, the standard input is a
    /// socket that listens already.
    #[arg(long, env = "NBD_SOCKET_PATH", default_value = SYSTEM_PATH, value_name = "FILE")]
    socket: PathBuf,

    /// The load balancers. The addresses that the TLS directory has learnt replace them.
    #[arg(long, env = "NBD_SOCKET_SERVERS", value_name = "ADDR")]
    #[arg(value_parser = HostPort::parse_nbd, value_delimiter = ',')]
    nbd: Vec<HostPort>,

    /// The TLS directory, whose rights all clients get. Without this flag and --nbd, it is the one
    /// that `nbdctl init` or `nbdctl join` has made for root.
    #[arg(long, env = "NBD_SOCKET_TLS", value_name = "DIR")]
    tls: Option<PathBuf>,

    /// Replace a connection that answers no request for this long. The time doubles while the
    /// stall lasts.
    #[arg(long, env = "NBD_SOCKET_STALL_TIMEOUT", value_name = "TIME")]
    #[arg(default_value_t = HumanDuration::new(STALL_TIMEOUT))]
    #[arg(value_parser = nbd_attach::program::stall_timeout)]
    stall_timeout: HumanDuration,

    /// Log lines as text or as JSON.
    #[arg(long, env = "NBD_LOG_FORMAT", default_value = "text", value_name = "text|json")]
    log_format: LogFormat,

    /// Serve only this parent process, and the clients that it leaves behind. Then delete the
    /// socket and its directory.
    #[arg(long, value_name = "PID", hide = true)]
    private_for: Option<u32>,
}

/// Runs until SIGTERM or SIGINT.
///
/// # Errors
/// No server is known, or the socket cannot be opened.
pub fn run(args: Args) -> Result<(), Failure> {
    if args.private_for.is_some() {
        close_inherited_files();
    }
    nbd_service::program::run(args.log_format, |_| serve(args))
}

/// A lock or a pipe of the script that starts qemu must end with qemu. Must run before this process
/// opens a file.
fn close_inherited_files() {
    let entries = fs::read_dir("/proc/self/fd").into_iter().flatten().flatten();
    let numbers = entries.filter_map(|entry| entry.file_name().to_str()?.parse::<RawFd>().ok());
    for number in Vec::from_iter(numbers.filter(|number| *number > 2)) {
        // The list has its own directory, which is closed already.
        let _ = nix::unistd::close(number);
    }
}

async fn serve(args: Args) -> Result<(), Failure> {
    let mut signals = StopSignals::install().context("watch for signals")?;
    let servers = servers(&args)?;
    let listener = listen(&args.socket);
    let listener = listener.with_context(|| format!("listen at {}", args.socket.display()))?;
    let path = listener.local_addr()?.as_pathname().map(Path::to_owned).unwrap_or_default();
    let directories = BTreeSet::from_iter(servers.tls.clone());
    refresher::start(move || directories.clone()).context("start a thread")?;
    let mut forwarder = Forwarder::new(servers);
    forwarder.stall_timeout = args.stall_timeout.get();
    let forwarder = Arc::new(forwarder);
    info!(socket = %path.display(), "serving");
    tokio::spawn(Arc::clone(&forwarder).serve(listener));
    if let Some(parent) = args.private_for {
        tokio::select! {
            () = unused(&forwarder, || parent_id() == parent, ORPHAN_WAIT) => {}
            // qemu gets the same signal, and must still write its caches.
            _ = signals.next() => unused(&forwarder, || false, Duration::ZERO).await,
        }
        // A left directory does no harm.
        let _ = fs::remove_file(&path).map(|()| path.parent().map(fs::remove_dir));
    } else {
        let signal = signals.next().await;
        info!(?signal, "stopping");
    }
    Ok(())
}

fn servers(args: &Args) -> Result<Servers, Failure> {
    let mut own = [MACHINE_DIRECTORY, CLIENT_DIRECTORY].into_iter().map(PathBuf::from);
    let tls = args.tls.clone().or_else(|| own.find(|dir| args.nbd.is_empty() && dir.exists()));
    let addresses = Vec::from_iter(args.nbd.iter().map(HostPort::to_string));
    if nbd_attach::current_servers(&addresses, tls.as_deref()).is_empty() {
        // The directory may be on a disk that is not mounted yet, so a restart can help.
        return Err(anyhow!("no load balancer is known: run `nbdctl join`, or set --nbd").into());
    }
    let preference = Preference::from_env().map_err(Failure::usage)?;
    Ok(Servers { addresses, tls, preference })
}

fn listen(path: &Path) -> io::Result<UnixListener> {
    if path != Path::new("-") {
        return nbd_mount::listen(path);
    }
    let given = std::os::unix::net::UnixListener::from(io::stdin().as_fd().try_clone_to_owned()?);
    // This fails for anything but a Unix socket.
    given.local_addr()?;
    given.set_nonblocking(true)?;
    UnixListener::from_std(given)
}

/// Waits until, for this `time`, no client is connected and none `may_come`.
async fn unused(forwarder: &Forwarder, may_come: impl Fn() -> bool, time: Duration) {
    let mut used_at = Instant::now();
    loop {
        if forwarder.has_clients() || may_come() {
            used_at = Instant::now();
        } else if used_at.elapsed() >= time {
            return;
        }
        sleep(TICK).await;
    }
}
