//! A redb storage backend on top of [`DiskFile`].
//!
//! redb verifies page checksums only during a repair. A bit that flips during a read can therefore
//! hide rows, or make used pages look free. Data read at startup stays in use and is partly written
//! back, so startup reads everything twice.
//!
//! redb rejects all operations after a failed write, so a write waits if the disk is full. The
//! store keeps space free for the database, but another program can take that space. Some file
//! systems also need new space for overwrites.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use nbd_log::io::{DiskFile, is_out_of_space, is_unreadable};
use redb::StorageBackend;

/// Maximum number of reads of a range to get two consecutive equal results.
const READS_MAX: usize = 8;

/// Delay before a write is retried on a full disk.
const FULL_DISK_RETRY_DELAY: Duration = Duration::from_millis(100);

/// The file of the metadata database. Clones are handles to the same file.
#[derive(Debug, Clone)]
pub(super) struct Backend {
    file: Arc<dyn DiskFile>,
    /// Whether every range is read twice.
    reads_twice: Arc<AtomicBool>,
    /// Whether a write fails at once when the disk is full.
    fails_when_full: Arc<AtomicBool>,
}

impl Backend {
    /// Wraps `file`. Each range is read twice until [`Backend::started`] is called.
    pub(super) fn new(file: Arc<dyn DiskFile>) -> Self {
        Self { file, reads_twice: Arc::new(AtomicBool::new(true)), fails_when_full: Arc::default() }
    }

    /// Makes writes fail on a full disk instead of waiting, so that the node can stop.
    pub(super) fn stop_waiting_for_space(&self) {
        self.fails_when_full.store(true, Ordering::Relaxed);
    }

    /// Runs `write`, and retries while the disk is full.
    fn retry_while_full(&self, write: impl Fn() -> io::Result<()>) -> io::Result<()> {
        let mut is_logged = false;
        loop {
            match write() {
                Err(error)
                    if is_out_of_space(&error) && !self.fails_when_full.load(Ordering::Relaxed) =>
                {
                    if !is_logged {
                        tracing::warn!(
                            %error,
                            "metadata database is waiting for disk space: free \
                             some space on the disk",
                        );
                        is_logged = true;
                    }
                    thread::sleep(FULL_DISK_RETRY_DELAY);
                }
                written => return written,
            }
        }
    }

    /// Reports an unreadable sector as invalid data. redb returns the errors of reads and writes
    /// alike, but only a failed read shows that the file is damaged.
    fn read_once(&self, out: &mut [u8], offset: u64) -> io::Result<()> {
        self.file.read_exact_at(out, offset).map_err(|error| match is_unreadable(&error) {
            true => io::Error::new(io::ErrorKind::InvalidData, error),
            false => error,
        })
    }

    /// Ends the double reads of startup.
    pub(super) fn started(&self) {
        self.reads_twice.store(false, Ordering::Relaxed);
    }
}

impl StorageBackend for Backend {
    fn len(&self) -> io::Result<u64> {
        self.file.len()
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        self.read_once(out, offset)?;
        if !self.reads_twice.load(Ordering::Relaxed) {
            return Ok(());
        }
        let mut again = vec![0; out.len()];
        for _ in 1..READS_MAX {
            // The second read must not come from the page cache that the first read filled.
            self.file.evict_cached(offset, out.len() as u64);
            self.read_once(&mut again, offset)?;
            if again == out {
                return Ok(());
            }
            tracing::warn!(offset, "metadata database reads differ, retrying");
            out.copy_from_slice(&again);
        }
        Err(io::Error::other("repeated reads of the metadata database return different bytes"))
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.retry_while_full(|| self.file.set_len(len))
    }

    fn sync_data(&self) -> io::Result<()> {
        // A failed sync is never retried, because earlier writes may be lost.
        self.file.sync()
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        self.retry_while_full(|| self.file.write_at(data, offset))
    }
}

#[cfg(test)]
mod tests {
    use nbd_log::io::{Disk as _, MemoryDisk, OpenMode};

    use super::*;

    #[test]
    fn a_write_waits_for_space_unless_the_node_stops() {
        let disk = MemoryDisk::new(1);
        let backend = Backend::new(disk.open("f", OpenMode::CreateNew).unwrap());
        disk.set_capacity(0);
        thread::scope(|scope| {
            let write = scope.spawn(|| backend.write(0, &[7; 100]));
            thread::sleep(2 * FULL_DISK_RETRY_DELAY);
            assert!(!write.is_finished());
            disk.set_capacity(1 << 20);
            write.join().unwrap().unwrap();
        });
        let mut found = [0; 100];
        backend.read(0, &mut found).unwrap();
        assert_eq!(found, [7; 100]);
        disk.set_capacity(0);
        backend.stop_waiting_for_space();
        assert!(is_out_of_space(&backend.write(1 << 20, &[7; 100]).unwrap_err()));
    }
}
