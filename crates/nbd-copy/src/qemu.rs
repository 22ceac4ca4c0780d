//! Access to qemu's image formats. A private `qemu-nbd` serves the file on a Unix socket that only
//! the current user can reach. No wait for it has a timeout, because its disk may stall for long.

use std::ffi::OsString;
use std::fs::{self, File};
use std::os::unix::ffi::{OsStrExt as _, OsStringExt as _};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail};
use nbd_proto::ExportName;
use rustix::process::{Pid, Signal, kill_process};
use tokio::io::AsyncReadExt as _;
use tokio::net::UnixStream;
use tokio::time::sleep;

use super::endpoint::Endpoint;
use super::failure::Failure;
use super::image::Layer;
use super::progress::Progress;
use super::remote::{Location, Remote, RemoteConfig};

/// Makes the command that starts a program. The caller decides how that ends with its own process.
pub type Launcher = fn(&Path) -> Result<Command, Failure>;

/// The launcher in the options of raw images, which start no program.
pub(super) const DIRECTLY: Launcher = |program| Ok(Command::new(program));

/// The file for the messages of `qemu-nbd`. A full pipe would block it.
const MESSAGES_FILE: &str = "messages";

/// The exit code of `qemu-img check` for a format that has no check, such as VHD.
const CHECK_UNSUPPORTED: i32 = 63;

/// A `qemu-nbd` process that serves one image. Killed on drop.
#[derive(Debug)]
pub(super) struct QemuNbd {
    child: Child,
    socket: PathBuf,
    directory: tempfile::TempDir,
}

impl QemuNbd {
    async fn start(chain: &[Layer], read_only: bool, launcher: Launcher) -> Result<Self> {
        let Layer { path, format, .. } = &chain[0];
        let program = program("qemu-nbd")?;
        let directory = tempfile::tempdir().context("create a socket directory")?;
        let socket = directory.path().join("nbd");
        let mut command = launcher(&program)?;
        command.args(["--persistent", "--shared=16", "--discard=unmap"]);
        command.arg(format!("--socket={}", socket.display()));
        command.args(read_only.then_some("--read-only"));
        command.arg("--image-opts").arg(image_options(chain)?);
        let messages = File::create(directory.path().join(MESSAGES_FILE));
        command
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(messages.context("create a file for the messages of qemu-nbd")?);
        let child = command.spawn().context("start qemu-nbd")?;
        let mut server = Self { child, socket, directory };
        // `qemu-nbd` listens before it opens the image, so wait for the greeting.
        while greeting(&server.socket).await.is_err() {
            if server.child.try_wait().context("wait for qemu-nbd")?.is_some() {
                let reason = server.read_stderr();
                bail!("qemu-nbd cannot open {} as {format}: {reason}", path.display());
            }
            sleep(Duration::from_millis(10)).await;
        }
        Ok(server)
    }

    /// Asks `qemu-nbd` to flush and exit, and waits for it.
    pub(super) async fn stop(mut self) -> Result<()> {
        let pid = i32::try_from(self.child.id()).ok().and_then(Pid::from_raw);
        let pid = pid.context("qemu-nbd has no process id")?;
        kill_process(pid, Signal::TERM).context("stop qemu-nbd")?;
        loop {
            if let Some(status) = self.child.try_wait().context("wait for qemu-nbd")? {
                if status.success() {
                    return Ok(());
                }
                bail!("qemu-nbd failed with {status}: {}", self.read_stderr());
            }
            sleep(Duration::from_millis(10)).await;
        }
    }

    /// Reads the standard error of the exited process.
    fn read_stderr(&self) -> String {
        // Best effort: the text only adds detail to another error.
        let text = fs::read(self.directory.path().join(MESSAGES_FILE)).unwrap_or_default();
        let text = String::from_utf8_lossy(&text).trim().replace("qemu-nbd: ", "");
        // The cause follows a copy of the image options.
        let cause = text.split_once("'driver=").and_then(|(_, rest)| rest.split_once("': "));
        cause.map_or(&*text, |(_, cause)| cause).to_owned()
    }
}

impl Drop for QemuNbd {
    fn drop(&mut self) {
        // The process may have exited already.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Opens the first image of `chain` through a private `qemu-nbd`.
pub(super) async fn open(
    chain: &[Layer],
    read_only: bool,
    launcher: Launcher,
    progress: Arc<Progress>,
) -> Result<(QemuNbd, Endpoint)> {
    let server = QemuNbd::start(chain, read_only, launcher).await?;
    let config = RemoteConfig {
        address: Location::Qemu(server.socket.clone()),
        tls: None,
        export: ExportName::default(),
        name: chain[0].path.display().to_string(),
        // `qemu-nbd` is never restarted, so retries are pointless.
        retry_for: Duration::ZERO,
        known: None,
        read_limit: None,
    };
    let remote = Remote::open(config, progress).await?;
    Ok((server, Endpoint::Remote(Arc::new(remote))))
}

/// Names each file and format of `chain`, so that qemu neither probes nor interprets a stored name.
fn image_options(chain: &[Layer]) -> Result<OsString> {
    let mut options = Vec::new();
    for (depth, Layer { path, format, data_file }) in chain.iter().enumerate() {
        let prefix = "backing.".repeat(depth);
        options.push(format!("{prefix}driver={format}").into_bytes());
        for (key, path) in [("file", Some(path)), ("data-file", data_file.as_ref())] {
            let Some(path) = path else { continue };
            let mut option = format!("{prefix}{key}.filename=").into_bytes();
            for byte in absolute(path)?.as_os_str().as_bytes() {
                option.extend(std::iter::repeat_n(byte, if *byte == b',' { 2 } else { 1 }));
            }
            options.push(option);
        }
    }
    Ok(OsString::from_vec(options.join(&b',')))
}

/// Waits for the first bytes that an NBD server sends.
async fn greeting(socket: &Path) -> std::io::Result<()> {
    let mut stream = UnixStream::connect(socket).await?;
    stream.read_exact(&mut [0; 8]).await?;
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
    find_program(name).with_context(|| {
        format!(
            "formats other than raw need {name}, which is not installed: \
             `apt install qemu-utils` (Debian, Ubuntu), `dnf install qemu-img` (Fedora)"
        )
    })
}

/// Finds the program `name` in `PATH`, then in the `sbin` directories, which the `PATH` of ordinary
/// users often lacks.
pub fn find_program(name: &str) -> Option<PathBuf> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let system = ["/usr/sbin", "/sbin"].map(PathBuf::from);
    let directories = std::env::split_paths(&path).chain(system);
    let is_program = |path: &PathBuf| {
        path.metadata().is_ok_and(|data| data.is_file() && data.permissions().mode() & 0o111 != 0)
    };
    directories.map(|directory| directory.join(name)).find(is_program)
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
