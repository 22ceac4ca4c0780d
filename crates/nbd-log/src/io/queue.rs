//! Writes scattered blocks of a file through Linux native AIO.
//!
//! # Invariant
//!
//! No write of a killed process reaches a file after [`WriteQueue::wait`] has returned. The lock
//! of the data directory does not ensure this, because AIO writes can outlive their process. So the
//! file itself is locked during the writes. Each in-flight write keeps that lock alive.

use std::fs::File;
use std::io;
use std::os::fd::AsFd;
use std::path::Path;
use std::sync::LazyLock;

use nbd_sys::aio::{Context, WRITES_MAX};
use parking_lot::Mutex;
use rustix::fs::{FlockOperation, flock};
use rustix::io::retry_on_intr;

use super::disk::is_out_of_space;
use super::file::is_unsupported;

/// The AIO context of one open file.
#[derive(Debug)]
pub(super) struct WriteQueue {
    /// Created by the first write. `None` if the system refused.
    context: LazyLock<Option<Mutex<Context>>>,
}

impl WriteQueue {
    pub(super) fn new() -> Self {
        Self { context: LazyLock::new(create_context) }
    }

    /// Implements [`super::DiskFile::wait_for_queued_writes`].
    pub(super) fn wait(file: &File, path: &Path) -> io::Result<()> {
        if file.try_lock_shared().is_err() {
            tracing::info!(path = %path.display(), "file locked: waiting for earlier writes");
            retry_on_intr(|| flock(file, FlockOperation::LockShared))?;
        }
        file.unlock()
    }

    /// Implements [`super::DiskFile::try_write_queued_at`].
    pub(super) fn try_write(&self, file: &File, writes: &[(u64, &[u8])]) -> io::Result<bool> {
        let Some(mut context) = self.context.as_ref().map(Mutex::lock) else { return Ok(false) };
        if file.try_lock().is_err() {
            return Ok(false);
        }
        let stopped = writes
            .chunks(WRITES_MAX)
            .map(|group| are_complete(group, context.write(file.as_fd(), group)))
            .find(|result| !matches!(result, Ok(true)));
        file.unlock()?;
        stopped.unwrap_or(Ok(true))
    }
}

fn create_context() -> Option<Mutex<Context>> {
    let report = |error: &io::Error| {
        tracing::info!(
            %error,
            "AIO unavailable: checkpoints need more CPU time; check the sysctl fs.aio-max-nr",
        );
    };
    Context::new().inspect_err(report).ok().map(Mutex::new)
}

/// Whether all bytes were written. Fails if any write must not be repeated.
fn are_complete(writes: &[(u64, &[u8])], results: Vec<io::Result<usize>>) -> io::Result<bool> {
    let may_repeat = |error: &io::Error| {
        is_out_of_space(error)
            || is_unsupported(error)
            || error.kind() == io::ErrorKind::Interrupted
    };
    let mut are_complete = true;
    for ((_, bytes), result) in writes.iter().zip(results) {
        are_complete &= match result {
            Ok(written) => written == bytes.len(),
            Err(error) if may_repeat(&error) => false,
            Err(error) => return Err(error),
        };
    }
    Ok(are_complete)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use rustix::io::Errno;
    use tempfile::NamedTempFile;

    use super::*;

    #[test]
    fn all_groups_are_written_and_the_lock_is_released() {
        let file = NamedTempFile::new().unwrap();
        let queue = WriteQueue::new();
        for first in 0..2_u8 {
            let bytes: Vec<_> = (first..).take(200).collect();
            let writes: Vec<_> = (0..).zip(bytes.chunks(1)).collect();
            assert!(queue.try_write(file.as_file(), &writes).unwrap());
            assert_eq!(fs::read(&file).unwrap(), bytes);
        }
        assert!(!queue.try_write(file.as_file(), &[(u64::MAX, b"a"), (0, b"b")]).unwrap());
        file.reopen().unwrap().try_lock().unwrap();
    }

    #[test]
    fn a_locked_file_is_not_written() {
        let file = NamedTempFile::new().unwrap();
        let other_writer = file.reopen().unwrap();
        other_writer.lock().unwrap();
        assert!(!WriteQueue::new().try_write(file.as_file(), &[(0, b"a")]).unwrap());
        assert_eq!(fs::read(&file).unwrap(), b"");
    }

    #[test]
    fn a_full_disk_or_a_short_write_does_not_hide_a_failed_write() {
        let judge = |results: [Result<usize, Errno>; 2]| {
            let results = results.map(|result| result.map_err(io::Error::from));
            are_complete(&[(0, b"ab"), (2, b"cd")], results.into()).ok()
        };
        assert_eq!(judge([Ok(2), Ok(2)]), Some(true));
        for repeatable in [Ok(0), Ok(1), Err(Errno::NOSPC), Err(Errno::INVAL), Err(Errno::INTR)] {
            assert_eq!(judge([repeatable, Ok(2)]), Some(false));
            assert_eq!(judge([repeatable, Err(Errno::IO)]), None);
        }
    }
}
