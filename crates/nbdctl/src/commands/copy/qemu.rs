//! Access to qemu's image formats. A private `qemu-nbd` serves the file on a Unix socket that only
//! the current user can reach.

use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow, bail};
use rustix::process::{Pid, Signal, kill_process};
use tokio::io::AsyncReadExt as _;
use tokio::net::UnixStream;
use tokio::time::sleep;

/// Timeout for `qemu-nbd` to start, and to flush and exit.
const QEMU_TIMEOUT: Duration = Duration::from_secs(60);

/// The exit code of `qemu-img check` for a format that has no check, such as VHD.
const CHECK_UNSUPPORTED: i32 = 63;

/// A `qemu-nbd` process that serves one image. Killed on drop.
#[derive(Debug)]
pub(super) struct QemuNbd {
    child: Child,
    socket: PathBuf,
    _directory: tempfile::TempDir,
}

impl QemuNbd {
    /// Serves the image at `path`. Call this from a thread that lives as long as the process,
    /// because `qemu-nbd` is killed when the thread exits.
    pub(super) async fn start(path: &Path, format: &str, read_only: bool) -> Result<Self> {
        let program = program("qemu-nbd")?;
        let directory = tempfile::tempdir().context("create a socket directory")?;
        let socket = directory.path().join("nbd");
        let nbdctl = std::env::current_exe().context("locate the nbdctl executable")?;
        let mut command = Command::new(nbdctl);
        command.args(["run-child", &format!("--parent={}", std::process::id()), "--"]);
        command.arg(program).args(["--persistent", "--shared=16", "--discard=unmap"]);
        command.arg(format!("--format={format}"));
        command.arg(format!("--socket={}", socket.display()));
        command.args(read_only.then_some("--read-only"));
        command.arg("--").arg(absolute(path)?);
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::piped());
        let child = command.spawn().context("start qemu-nbd")?;
        let mut server = Self { child, socket, _directory: directory };
        let started_at = Instant::now();
        // `qemu-nbd` listens before it opens the image, so wait for the greeting.
        while greeting(&server.socket).await.is_err() {
            if server.child.try_wait().context("wait for qemu-nbd")?.is_some() {
                let reason = server.read_stderr();
                bail!("qemu-nbd cannot open {} as {format}: {reason}", path.display());
            }
            if started_at.elapsed() > QEMU_TIMEOUT {
                bail!("timed out waiting for qemu-nbd to serve {}", path.display());
            }
            sleep(Duration::from_millis(10)).await;
        }
        Ok(server)
    }

    pub(super) fn socket(&self) -> &Path {
        &self.socket
    }

    /// Asks `qemu-nbd` to flush and exit, and waits for it.
    pub(super) async fn stop(mut self) -> Result<()> {
        let pid = i32::try_from(self.child.id()).ok().and_then(Pid::from_raw);
        let pid = pid.context("qemu-nbd has no process id")?;
        kill_process(pid, Signal::TERM).context("stop qemu-nbd")?;
        let started_at = Instant::now();
        loop {
            if let Some(status) = self.child.try_wait().context("wait for qemu-nbd")? {
                if status.success() {
                    return Ok(());
                }
                bail!("qemu-nbd failed with {status}: {}", self.read_stderr());
            }
            if started_at.elapsed() > QEMU_TIMEOUT {
                bail!("timed out waiting for qemu-nbd to exit");
            }
            sleep(Duration::from_millis(10)).await;
        }
    }

    /// Reads the standard error of the exited process.
    fn read_stderr(&mut self) -> String {
        let mut text = String::new();
        if let Some(stderr) = &mut self.child.stderr {
            // Best effort: the text only adds detail to another error.
            let _ = stderr.read_to_string(&mut text);
        }
        text.trim().replace("qemu-nbd: ", "")
    }
}

impl Drop for QemuNbd {
    fn drop(&mut self) {
        // The process may have exited already.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Waits for the first bytes that an NBD server sends.
async fn greeting(socket: &Path) -> std::io::Result<()> {
    let mut stream = UnixStream::connect(socket).await?;
    tokio::time::timeout(QEMU_TIMEOUT, stream.read_exact(&mut [0; 8])).await??;
    Ok(())
}

/// Makes an empty image of `size` bytes.
pub(super) fn create(path: &Path, format: &str, size: u64) -> Result<()> {
    let arguments = ["create", "-q", "-f", format];
    let mut command = Command::new(program("qemu-img")?);
    command.args(arguments).arg(absolute(path)?).arg(size.to_string());
    run(command, &[0], &format!("create the image {}", path.display()))
}

/// Frees clusters that an interrupted run leaked.
pub(super) fn repair_leaks(path: &Path, format: &str) -> Result<()> {
    let mut command = Command::new(program("qemu-img")?);
    command.args(["check", "-q", "-r", "leaks", "-f", format]).arg(absolute(path)?);
    run(command, &[0, CHECK_UNSUPPORTED], &format!("check {}", path.display()))
}

fn run(mut command: Command, good_codes: &[i32], what: &str) -> Result<()> {
    let output = command.stdin(Stdio::null()).output().with_context(|| what.to_owned())?;
    if output.status.code().is_some_and(|code| good_codes.contains(&code)) {
        return Ok(());
    }
    let text = String::from_utf8_lossy(&output.stderr);
    Err(anyhow!("{}", text.trim())).with_context(|| what.to_owned())
}

/// qemu could mistake a relative path for a flag or a protocol (`json:`, `nbd:`).
fn absolute(path: &Path) -> Result<PathBuf> {
    std::path::absolute(path).with_context(|| format!("find {}", path.display()))
}

fn program(name: &str) -> Result<PathBuf> {
    crate::shell::find_program(name).with_context(|| {
        format!(
            "formats other than raw need {name}, which is not installed: \
             `apt install qemu-utils` (Debian, Ubuntu), `dnf install qemu-img` (Fedora)"
        )
    })
}

#[cfg(test)]
mod tests {
    use nbd_testkit::require_tools;

    use super::super::format::WRITABLE;
    use super::*;

    #[test]
    fn the_repair_accepts_intact_images_of_every_format() {
        require_tools!["qemu-img"];
        let directory = tempfile::tempdir().unwrap();
        for format in WRITABLE {
            let path = directory.path().join(format);
            create(&path, format, 1 << 20).unwrap();
            repair_leaks(&path, format).unwrap();
        }
        assert!(repair_leaks(&directory.path().join("raw"), "qcow2").is_err());
    }
}
