//! Runs third-party NBD clients against the published address.

use std::fs::{self, File};
use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, bail};
use nbd_testkit::tools::missing;

use crate::compose::cluster::Cluster;
use crate::subprocess;

const CLIENT_TIMEOUT: Duration = Duration::from_secs(60);

const TOOLS: [&str; 3] = ["nbdinfo", "nbdcopy", "qemu-io"];

/// The default volume size in compose.yaml.
const DEFAULT_SIZE: &str = "1073741824";

/// Bytes of the image that is copied in.
pub(crate) const IMAGE_BYTES: usize = 8 << 20;

/// Bytes that qemu-io writes.
pub(crate) const PATTERN_BYTES: usize = 2 << 20;

const QEMU_VOLUME: &str = "by-qemu-io";

const COPY_VOLUME: &str = "by-nbdcopy";

/// An image that was copied into a volume, kept for later verification.
#[derive(Debug)]
pub(crate) struct CopiedImage {
    directory: tempfile::TempDir,
    image: PathBuf,
}

/// Exercises each client. Returns `Ok(None)` if any of them is not installed.
///
/// # Errors
/// If a client fails or reads wrong data.
pub(crate) fn run_all(cluster: &Cluster) -> anyhow::Result<Option<CopiedImage>> {
    if !missing(&TOOLS).is_empty() {
        return Ok(None);
    }
    let size = run("nbdinfo", &["--size", &cluster.uri("by-nbdinfo")])?;
    if size.trim() != DEFAULT_SIZE {
        bail!("nbdinfo reports that a new volume has {size:?} bytes");
    }
    let write = format!("write -P 0xa5 1M {PATTERN_BYTES}");
    let commands = [&write, "flush", "read -P 0xa5 1M 2M", "read -P 0 0 1M", "read -P 0 3M 64k"];
    let mut args = vec!["-f", "raw"];
    args.extend(commands.iter().flat_map(|command| ["-c", command]));
    let uri = cluster.uri(QEMU_VOLUME);
    args.push(&uri);
    let output = run("qemu-io", &args)?;
    if output.contains("verification failed") || output.contains("failed:") {
        bail!("qemu-io: {output}");
    }

    let directory = tempfile::tempdir().context("make a directory for images")?;
    let image = directory.path().join("image");
    let mut content = vec![0; IMAGE_BYTES];
    File::open("/dev/urandom").and_then(|mut random| random.read_exact(&mut content))?;
    fs::write(&image, &content)?;
    run("nbdcopy", &["--flush", path(&image)?, &cluster.uri(COPY_VOLUME)])?;
    let copied = CopiedImage { directory, image };
    copied.check(cluster)?;
    Ok(Some(copied))
}

impl CopiedImage {
    /// Copies the volume out, and compares it with the image.
    ///
    /// # Errors
    /// If the copy fails or the data differs.
    pub(crate) fn check(&self, cluster: &Cluster) -> anyhow::Result<()> {
        let back = self.directory.path().join("back");
        run("nbdcopy", &[&cluster.uri(COPY_VOLUME), path(&back)?])?;
        let mut content = vec![0; IMAGE_BYTES];
        File::open(&back)?.read_exact(&mut content)?;
        fs::remove_file(&back)?;
        if content != fs::read(&self.image)? {
            bail!("nbdcopy read different data than it wrote");
        }
        Ok(())
    }
}

fn path(path: &Path) -> anyhow::Result<&str> {
    path.to_str().context("a temporary directory is not UTF-8")
}

fn run(program: &str, args: &[&str]) -> anyhow::Result<String> {
    subprocess::output(Command::new(program).args(args), CLIENT_TIMEOUT)
}
