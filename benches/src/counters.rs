//! The kernel's counters of disk I/O and CPU time.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use nbd_testkit::process::cpu_time;

/// The kernel counts in sectors of this size, whatever the disk uses.
const SECTOR_BYTES: f64 = 512.0;

/// The kernel reports CPU time in hundredths of a second on all architectures.
const TICKS_PER_SECOND: f64 = 100.0;

/// The disk that holds a directory.
pub(crate) struct Disk {
    directory: PathBuf,
    /// `None` if the file system has no block device of its own, as with tmpfs, overlayfs or btrfs.
    statistics: Option<PathBuf>,
}

/// Totals at one moment, or their growth between two moments.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Counters {
    /// The I/O of all programs on the disk.
    pub(crate) disk: Option<DiskIo>,
    pub(crate) server_cpu_seconds: f64,
    /// Includes the client, the kernel's threads, and all other programs.
    pub(crate) machine_cpu_seconds: f64,
}

#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) struct DiskIo {
    pub(crate) bytes_read: f64,
    pub(crate) bytes_written: f64,
    pub(crate) flushes: f64,
}

impl Disk {
    pub(crate) fn of(directory: &Path) -> Result<Self> {
        let metadata = fs::metadata(directory);
        let number = metadata.with_context(|| format!("inspect {}", directory.display()))?.dev();
        let (major, minor) = (rustix::fs::major(number), rustix::fs::minor(number));
        let device = PathBuf::from(format!("/sys/dev/block/{major}:{minor}"));
        // The kernel counts flushes only for whole disks.
        let file = device.join(if device.join("partition").exists() { "../stat" } else { "stat" });
        Ok(Self { directory: directory.to_owned(), statistics: file.exists().then_some(file) })
    }

    /// Writes the file system's dirty pages, such as those of a build.
    pub(crate) fn sync(&self) -> Result<()> {
        let directory = fs::File::open(&self.directory).context("open the data directory")?;
        rustix::fs::syncfs(directory).context("sync the file system")
    }

    pub(crate) fn free_bytes(&self) -> Result<u64> {
        let space = rustix::fs::statvfs(&self.directory).context("read the free disk space")?;
        Ok(space.f_bavail * space.f_frsize)
    }
}

impl Counters {
    pub(crate) fn read(disk: &Disk, servers: &[u32]) -> Result<Self> {
        let statistics = disk.statistics.as_deref().map(read).transpose()?;
        let machine = parse_busy_seconds(&read(Path::new("/proc/stat"))?);
        Ok(Self {
            disk: statistics.as_deref().and_then(parse_disk),
            server_cpu_seconds: servers.iter().map(|pid| cpu_time(*pid).as_secs_f64()).sum(),
            machine_cpu_seconds: machine.context("parse /proc/stat")?,
        })
    }

    pub(crate) fn since(&self, earlier: &Self) -> Self {
        Self {
            disk: self.disk.zip(earlier.disk).map(|(now, earlier)| DiskIo {
                bytes_read: now.bytes_read - earlier.bytes_read,
                bytes_written: now.bytes_written - earlier.bytes_written,
                flushes: now.flushes - earlier.flushes,
            }),
            server_cpu_seconds: self.server_cpu_seconds - earlier.server_cpu_seconds,
            machine_cpu_seconds: self.machine_cpu_seconds - earlier.machine_cpu_seconds,
        }
    }
}

/// The bytes that some processes have written to files so far.
pub(crate) fn bytes_written_by(pids: &[u32]) -> Result<u64> {
    let mut total = 0;
    for pid in pids {
        let path = format!("/proc/{pid}/io");
        let text = read(Path::new(&path))?;
        let bytes = text.lines().find_map(|line| line.strip_prefix("write_bytes: "));
        let bytes: Option<u64> = bytes.and_then(|bytes| bytes.parse().ok());
        total += bytes.with_context(|| format!("parse {path}"))?;
    }
    Ok(total)
}

fn read(path: &Path) -> Result<String> {
    fs::read_to_string(path).with_context(|| format!("read {}", path.display()))
}

/// Parses the `stat` file of a block device. Kernels before 5.5 do not count flushes.
fn parse_disk(text: &str) -> Option<DiskIo> {
    let field = |index| text.split_whitespace().nth(index)?.parse::<f64>().ok();
    Some(DiskIo {
        bytes_read: field(2)? * SECTOR_BYTES,
        bytes_written: field(6)? * SECTOR_BYTES,
        flushes: field(15)?,
    })
}

/// Adds the fields `user`, `nice`, `system`, `irq` and `softirq` of `/proc/stat`.
fn parse_busy_seconds(text: &str) -> Option<f64> {
    let field = |index| text.split_whitespace().nth(index)?.parse::<f64>().ok();
    let ticks: Option<f64> = [1, 2, 3, 6, 7].into_iter().map(field).sum();
    Some(ticks? / TICKS_PER_SECOND)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_fields_of_the_kernel_are_parsed() {
        let disk = parse_disk("  57 10 2 105  18 36 8 32  0 117 446  45 0 534 993  21 166\n");
        assert_eq!(disk, Some(DiskIo { bytes_read: 1024.0, bytes_written: 4096.0, flushes: 21.0 }));
        let machine = "cpu  100 20 30 9000 800 40 10 700 0 0\ncpu0 1 2 3 4 5 6 7 8 0 0\n";
        assert_eq!(parse_busy_seconds(machine), Some(2.0));
    }
}
