//! The local NBD socket of this host, and a private one for a single virtual machine.

use std::fs::DirBuilder;
use std::io::{self, Read as _};
use std::net::IpAddr;
use std::os::fd::{AsFd as _, OwnedFd};
use std::os::unix::fs::{DirBuilderExt as _, FileTypeExt as _};
use std::os::unix::net::{UnixListener, UnixStream};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;
use std::{env, fs};

use anyhow::Context as _;
use nbd_attach::Target;
use nbd_net::own_address::NAT_ADDRESS_ENV;

use crate::api::MACHINE_FILE;
use crate::commands::program::Service;

const FILE_NAME: &str = "nbd.sock";

/// systemd accepts the connection first, and then starts the forwarder.
const GREETING_TIMEOUT: Duration = Duration::from_secs(5);

/// The socket that belongs to the settings in the file `config`.
pub(crate) fn path_for(config: &Path) -> PathBuf {
    if config == Path::new(MACHINE_FILE) {
        return nbd_socket::SYSTEM_PATH.into();
    }
    let directory =
        std::path::absolute(config).and_then(|it| it.with_file_name(".").canonicalize());
    let config = directory
        .map_or_else(|_| config.to_owned(), |it| it.join(config.file_name().unwrap_or_default()));
    // Another file in the same directory may describe another cluster.
    if config.ends_with("nbdctl.toml") {
        config.with_file_name(FILE_NAME)
    } else {
        config.with_extension("sock")
    }
}

/// Whether a forwarder greets this user at `path`.
pub(crate) fn answers(path: &Path) -> bool {
    let greeting = UnixStream::connect(path).and_then(|mut socket| {
        socket.set_read_timeout(Some(GREETING_TIMEOUT))?;
        socket.read_exact(&mut [0; nbd_proto::constants::GREETING_BYTES])
    });
    greeting.is_ok()
}

/// Whether the socket at `path` has accepted a connection that is still open.
pub(crate) fn has_clients(path: &Path) -> bool {
    const CONNECTED: &str = "03";
    let (table, end) = (fs::read("/proc/net/unix").unwrap_or_default(), path.to_string_lossy());
    String::from_utf8_lossy(&table).lines().any(|line| {
        line.strip_suffix(&*end).is_some_and(|rest| rest.ends_with(' '))
            && line.split_whitespace().nth(5) == Some(CONNECTED)
    })
}

/// Starts a forwarder to the servers of `target`, for the program that this process becomes.
/// Returns its socket, which only this user can reach.
pub(crate) fn start_private(target: &Target, nat: Option<IpAddr>) -> anyhow::Result<PathBuf> {
    let in_runtime = env::var_os("XDG_RUNTIME_DIR").and_then(|it| listen_below(it.as_ref()).ok());
    let (listener, path) = in_runtime.map_or_else(|| listen_below(&env::temp_dir()), Ok)?;
    let mut forwarder = Command::new("/proc/self/exe");
    forwarder.arg0("nbdctl").args(["service", Service::Socket.name(), "--socket=-"]);
    forwarder.arg(format!("--private-for={}", std::process::id()));
    forwarder.arg(format!("--nbd={}", target.servers.join(",")));
    forwarder.args(target.tls.iter().flat_map(|tls| [Path::new("--tls"), tls]));
    forwarder.envs(nat.map(|it| (NAT_ADDRESS_ENV, it.to_string())));
    if env::var_os("RUST_LOG").is_none() {
        forwarder.env("RUST_LOG", "warn");
    }
    // The reader of a pipe would wait for the forwarder, long after qemu has become a daemon.
    let errors = io::stderr().as_fd().try_clone_to_owned().map(fs::File::from);
    if errors.and_then(|file| file.metadata()).is_ok_and(|it| it.file_type().is_fifo()) {
        forwarder.stderr(Stdio::null());
    }
    // Ctrl-C and a closed terminal must leave qemu its disk, until it has written its caches.
    forwarder.stdin(OwnedFd::from(listener)).stdout(Stdio::null()).process_group(0);
    forwarder.spawn().context("cannot start the forwarder")?;
    Ok(path)
}

/// Listens in a new directory, which only this user can enter.
fn listen_below(parent: &Path) -> anyhow::Result<(UnixListener, PathBuf)> {
    let directory = parent.join(format!("cinderblock-{:016x}", rand::random::<u64>()));
    let path = directory.join(FILE_NAME);
    let bound = DirBuilder::new()
        .mode(0o700)
        .create(&directory)
        .and_then(|()| UnixListener::bind(&path).inspect_err(|_| drop(fs::remove_dir(&directory))));
    Ok((bound.with_context(|| format!("cannot listen at {}", path.display()))?, path))
}
