//! Quotas that give a process a fixed part of the machine. They use cgroups v1 or v2, and need
//! root.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use rustix::fs::{major, minor};

/// The quota period in microseconds. Short, so that a throttled process does not stall for long.
const PERIOD_US: u32 = 10_000;

const CGROUP_ROOT: &str = "/sys/fs/cgroup";

/// Version 1 has a directory for each controller, and version 2 has one for all. They are removed
/// when this is dropped.
pub(crate) struct Cgroup {
    name: String,
    directories: Vec<PathBuf>,
}

impl Cgroup {
    /// A group whose processes get `share` of one core together.
    pub(crate) fn with_cpu(name: &str, share: f64) -> Result<Self> {
        let name = format!("cinderblock-bench-{}-{name}", std::process::id());
        let mut group = Self { name, directories: Vec::new() };
        let (directory, quota) = (group.create("cpu")?, (share * f64::from(PERIOD_US)).round());
        // Use the maximum weight, so that other processes cannot take the share away.
        if is_version_1() {
            set(&directory, "cpu.shares", "262144")?;
            set(&directory, "cpu.cfs_period_us", &PERIOD_US.to_string())?;
            set(&directory, "cpu.cfs_quota_us", &quota.to_string())?;
        } else {
            set(&directory, "cpu.weight", "10000")?;
            set(&directory, "cpu.max", &format!("{quota} {PERIOD_US}"))?;
        }
        Ok(group)
    }

    /// Limits the bytes a second that the group reads, and writes, on the disk that holds `path`.
    pub(crate) fn limit_disk(&mut self, path: &Path, rate: u64) -> Result<()> {
        let (directory, disk) = (self.create("blkio")?, disk_of(path)?);
        if is_version_1() {
            set(&directory, "blkio.throttle.read_bps_device", &format!("{disk} {rate}"))?;
            set(&directory, "blkio.throttle.write_bps_device", &format!("{disk} {rate}"))
        } else {
            set(&directory, "io.max", &format!("{disk} rbps={rate} wbps={rate}"))
        }
    }

    pub(crate) fn add_process(&self, pid: u32) -> Result<()> {
        self.directories.iter().try_for_each(|it| set(it, "cgroup.procs", &pid.to_string()))
    }

    fn create(&mut self, controller: &str) -> Result<PathBuf> {
        let parent = Path::new(CGROUP_ROOT).join(if is_version_1() { controller } else { "" });
        let directory = parent.join(&self.name);
        if !self.directories.contains(&directory) {
            fs::create_dir(&directory).with_context(|| {
                format!("make a control group in {} (needs root)", parent.display())
            })?;
            self.directories.push(directory.clone());
        }
        Ok(directory)
    }
}

impl Drop for Cgroup {
    fn drop(&mut self) {
        for directory in &self.directories {
            // Only an empty cgroup can be removed, so move its processes to the parent.
            let processes = fs::read_to_string(directory.join("cgroup.procs"));
            for pid in processes.unwrap_or_default().lines() {
                let _ = fs::write(directory.with_file_name("cgroup.procs"), pid);
            }
            if let Err(error) = fs::remove_dir(directory) {
                eprintln!("cannot remove {}: {error}", directory.display());
            }
        }
    }
}

fn is_version_1() -> bool {
    Path::new(CGROUP_ROOT).join("cpu").is_dir()
}

fn set(directory: &Path, file: &str, value: &str) -> Result<()> {
    let path = directory.join(file);
    fs::write(&path, value).with_context(|| format!("write {value} to {}", path.display()))
}

/// The device number as `MAJOR:MINOR`. The kernel limits whole disks, not partitions.
fn disk_of(path: &Path) -> Result<String> {
    let device = fs::metadata(path).with_context(|| format!("inspect {}", path.display()))?.dev();
    let entry = PathBuf::from(format!("/sys/dev/block/{}:{}", major(device), minor(device)));
    let disk = if entry.join("partition").exists() { entry.join("..") } else { entry };
    let number = fs::read_to_string(disk.join("dev"));
    Ok(number.with_context(|| format!("find the disk of {}", path.display()))?.trim().to_owned())
}
