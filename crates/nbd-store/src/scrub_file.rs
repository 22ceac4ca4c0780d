//! The file `scrub`, with which an interrupted pass of the scrub continues after a restart.
//!
//! The file has the shard (4 bytes), volume (8) and chunk (8), sealed as in `chunk::record`. Its
//! loss only repeats work. So it is never synced, and releases that do not know it may ignore it.

use std::io;
use std::sync::Arc;

use nbd_log::io::{Disk, OpenMode};
use nbd_model::{ChunkIndex, ShardId, VolumeId};

use crate::chunk::meta::ChunkKey;
use crate::chunk::record::{seal, unseal};
use crate::space::SpaceGauge;

const FILE: &str = "scrub";
const FILE_BYTES: usize = 24;

/// The file `scrub` of a data directory. All methods may block.
#[derive(Debug, Clone)]
pub struct ScrubFile {
    pub(crate) disk: Arc<dyn Disk>,
    pub(crate) space: Arc<SpaceGauge>,
}

impl ScrubFile {
    /// The last verified chunk of an unfinished pass. `None` if the file is missing or damaged.
    #[must_use]
    pub fn read(&self) -> Option<(ShardId, ChunkKey)> {
        let mut bytes = [0; FILE_BYTES];
        self.disk.open(FILE, OpenMode::Existing).ok()?.read_exact_at(&mut bytes, 0).ok()?;
        let (shard, rest) = unseal(FILE.as_bytes(), &bytes)?.split_first_chunk()?;
        let volume = VolumeId(u64::from_le_bytes(*rest.first_chunk()?));
        let chunk = ChunkIndex(u64::from_le_bytes(*rest.last_chunk()?));
        Some((ShardId(u32::from_le_bytes(*shard)), (volume, chunk)))
    }

    /// Stores the last verified chunk, or the end of the pass for `None`.
    ///
    /// # Errors
    /// An I/O error, or the disk is full.
    pub fn write(&self, position: Option<(ShardId, ChunkKey)>) -> io::Result<()> {
        // A write to a full copy-on-write file system would wait, and stop the scrub.
        if self.space.is_disk_full() {
            return Err(io::ErrorKind::StorageFull.into());
        }
        let Some((shard, (volume, chunk))) = position else {
            return if self.disk.exists(FILE)? { self.disk.remove(FILE) } else { Ok(()) };
        };
        let body = [&shard.0.to_le_bytes()[..], &volume.0.to_le_bytes(), &chunk.0.to_le_bytes()];
        let file = self.disk.open(FILE, OpenMode::CreateOrOpen)?;
        file.write_at(&seal(FILE.as_bytes(), body.concat()), 0)
    }
}
