//! The log of one replica of the bare model: a file that is overwritten in a ring.

use std::io::{self, Read as _, Write as _};
use std::net::TcpStream;
use std::path::Path;
use std::sync::Arc;

use nbd_log::io::{AlignedBuf, Disk as _, DiskFile, FileDisk, OpenMode};
use nbd_log::limits::{BATCH_BYTES_MAX, BLOCK_BYTES};

use crate::server::VOLUME_BYTES;

/// The benchmark fills the volume first, so measured writes need no new disk space.
pub(super) struct Log {
    pub(super) file: Arc<dyn DiskFile>,
    /// The payloads of the next write.
    pub(super) batch: AlignedBuf,
    end: u64,
}

impl Log {
    pub(super) fn create(directory: &Path, name: &str) -> io::Result<Self> {
        let file = FileDisk::open(directory)?.open(name, OpenMode::CreateNew)?;
        Ok(Self { file, batch: AlignedBuf::zeroed(BATCH_BYTES_MAX), end: 0 })
    }

    /// Stores the first `len` bytes of the batch, with the system call of Cinderblock's log.
    pub(super) fn commit(&mut self, len: usize) -> io::Result<()> {
        self.file.write_durable_at(&self.batch[..len], self.end)?;
        self.end += len as u64;
        if self.end >= VOLUME_BYTES {
            self.end = 0;
        }
        Ok(())
    }

    /// Stores all blocks that the leader sends, and acknowledges each write with its length.
    pub(super) fn follow(&mut self, mut leader: TcpStream) -> io::Result<()> {
        while let received @ 1.. = leader.read(&mut self.batch)? {
            let len = received.next_multiple_of(BLOCK_BYTES);
            leader.read_exact(&mut self.batch[received..len])?;
            self.commit(len)?;
            leader.write_all(&len.to_ne_bytes())?;
        }
        Ok(())
    }
}
