//! The forwarder behind a local socket, as a process of its own.

use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::Child;

use tempfile::TempDir;

use crate::{ServerProcess, nbdctl_at, wait_until};

/// A running `nbd-socket`. Killed on drop.
#[derive(Debug)]
pub struct LocalSocket {
    process: Child,
    path: PathBuf,
    _directory: TempDir,
}

impl LocalSocket {
    /// Runs the service of the program `nbdctl`, in front of `server`. `tls` is the directory of a
    /// client.
    ///
    /// # Panics
    /// If the socket does not listen in time.
    #[must_use]
    pub fn start(nbdctl: &Path, server: &ServerProcess, tls: Option<&Path>) -> Self {
        let directory = TempDir::new().expect("make a directory");
        let (path, port) = (directory.path().join("nbd.sock"), server.nbd_address().1);
        let mut command = nbdctl_at(nbdctl);
        command.args(["service", "nbd-socket", &format!("--nbd=localhost:{port}")]);
        command.arg("--socket").arg(&path).env("RUST_LOG", "error");
        command.args(tls.iter().flat_map(|tls| [Path::new("--tls"), tls]));
        let process = command.spawn().expect("start the forwarder");
        let socket = Self { process, path, _directory: directory };
        wait_until("the local socket", || UnixStream::connect(&socket.path).is_ok());
        socket
    }

    /// The URI of an export, for libnbd and qemu.
    #[must_use]
    pub fn uri(&self, export: &str) -> String {
        format!("nbd+unix:///{export}?socket={}", self.path.display())
    }

    /// The ID of the process.
    #[must_use]
    pub fn pid(&self) -> u32 {
        self.process.id()
    }
}

impl Drop for LocalSocket {
    fn drop(&mut self) {
        // The process may have exited already.
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}
