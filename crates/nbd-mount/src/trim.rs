//! Returns the space of deleted files to the cluster.
//!
//! For each volume, a file holds the offset at which its trim goes on. So a restarted driver
//! neither skips nor repeats a trim. The next trim starts when this file has expired.

use std::path::Path;
use std::process::Command;
use std::time::Duration;
use std::{fs, io, thread};

use nbd_attach::State;
use tracing::{info, warn};
use xxhash_rust::xxh3::xxh3_64;

use crate::disk::run;
use crate::limits::{TRIM_PAUSE, TRIM_STEP_BYTES_MIN, TRIM_STEPS_MAX};
use crate::mounter::writable_mount;
use crate::mounts::{self, Mount};
use crate::{Attached, Error, Mounter};

/// The offset of a trim that has ended.
const DONE: u64 = u64::MAX;

impl Mounter {
    /// Trims the mounted file systems that had no trim within `interval`, one after the other.
    /// Other calls may run meanwhile.
    ///
    /// # Errors
    /// The state directory or the mount table is not usable.
    pub fn trim(&self, interval: Duration) -> Result<(), Error> {
        remove_expired(&self.trims, interval).map_err(Error::file(&self.trims))?;
        let devices = self.all_devices()?;
        devices.iter().filter(|it| !it.is_migratable()).try_for_each(|it| self.trim_device(it))
    }

    fn trim_device(&self, attached: &Attached) -> Result<(), Error> {
        let volume = attached.volume();
        let file = self.trims.join(format!("{:016x}", xxh3_64(volume.as_bytes())));
        let mut offset: u64 = fs::read_to_string(&file).unwrap_or_default().parse().unwrap_or(0);
        while offset != DONE {
            let Some(mount) = writable_mount(attached)? else { break };
            let point = self.points.lock(&mount.point.to_string_lossy());
            if !self.can_trim(attached, &mount)? {
                break;
            }
            offset = trim_step(&mount.point, offset).unwrap_or_else(|error| {
                warn!(volume, %error, "deleted files keep their space until the next trim");
                DONE
            });
            drop(point);
            fs::write(&file, offset.to_string()).map_err(Error::file(&file))?;
            if offset == DONE {
                info!(volume, "trim ended");
            }
            thread::sleep(TRIM_PAUSE);
        }
        Ok(())
    }

    /// Without a connection, a step would hang. After an unmount, it would trim the machine's disk.
    fn can_trim(&self, attached: &Attached, mount: &Mount) -> Result<bool, Error> {
        let state = self.machine.describe(attached.device)?.map(|it| it.state);
        Ok(matches!(state, Some(State::Connected { .. }))
            && mounts::at(&mount.point)?.as_ref() == Some(mount)
            && !mount.has_stopped())
    }
}

/// Returns the offset of the next step.
fn trim_step(point: &Path, offset: u64) -> Result<u64, Error> {
    let found = rustix::fs::statvfs(point).map_err(io::Error::from).map_err(Error::file(point))?;
    let length = step_length(offset, found.f_blocks.saturating_mul(found.f_frsize));
    run(Command::new("fstrim")
        .arg(format!("--offset={offset}"))
        .args(length.map(|bytes| format!("--length={bytes}")))
        .arg(point))?;
    Ok(length.map_or(DONE, |bytes| offset + bytes))
}

/// The last step has no length, because `size` leaves out the file system's own tables.
fn step_length(offset: u64, size: u64) -> Option<u64> {
    let length = size.div_ceil(TRIM_STEPS_MAX).next_multiple_of(TRIM_STEP_BYTES_MIN);
    (offset.saturating_add(length) < size).then_some(length)
}

fn remove_expired(directory: &Path, interval: Duration) -> io::Result<()> {
    fs::create_dir_all(directory)?;
    for entry in fs::read_dir(directory)? {
        let path = entry?.path();
        // After the clock was set back, a file could otherwise stay for years.
        if path.metadata()?.modified()?.elapsed().unwrap_or(interval) >= interval {
            fs::remove_file(path)?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::time::SystemTime;

    use super::*;

    #[test]
    fn each_step_starts_within_the_file_system() {
        for (size, steps) in [(0, 1), (1 << 30, 1), ((1 << 30) + 1, 2), (15 << 40, 64)] {
            let next = |offset: &u64| step_length(*offset, size).map(|length| offset + length);
            assert_eq!(std::iter::successors(Some(0), next).count(), steps, "{size}");
        }
    }

    #[test]
    fn only_a_recent_trim_delays_the_next_one() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("volume");
        let (now, hour) = (SystemTime::now(), Duration::from_secs(3600));
        for (time, stays) in [(now - hour, true), (now - 25 * hour, false), (now + hour, false)] {
            fs::File::create(&path).unwrap().set_modified(time).unwrap();
            remove_expired(directory.path(), 24 * hour).unwrap();
            assert_eq!(path.exists(), stays);
        }
    }
}
