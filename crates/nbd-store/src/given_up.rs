//! Marker files for replicas that have abandoned their ids.
//!
//! A replica that has lost acknowledged entries asks its group to remove it, and rejoins under a
//! new id. The process may stop between these steps. Only the marker then shows that the replica
//! must rejoin, and was not removed by an operator.
//!
//! The marker for shard N is the file `given-up-N`:
//!
//! ```text
//! 0             8                           12      16
//! +-------------+---------------------------+-------+
//! | replica u64 | crc32c of shard, replica  | 0 u32 |
//! +-------------+---------------------------+-------+
//! ```
//!
//! A damaged file is ignored.

use std::io;
use std::sync::Arc;

use nbd_log::io::{Disk, OpenMode};
use nbd_model::checksum::Crc32c;
use nbd_model::{ReplicaId, ShardId};

use crate::{OriginFiles, SupersededMarkers};

pub(crate) const PREFIX: &str = "given-up-";

const FILE_BYTES: usize = 16;

/// The rejoin markers of a data directory. All methods may block. Clones use the same files.
#[derive(Debug, Clone)]
pub struct RejoinMarkers {
    disk: Arc<dyn Disk>,
}

pub(crate) fn file_name(shard: ShardId) -> String {
    format!("{PREFIX}{}", shard.0)
}

fn encode(shard: ShardId, replica: ReplicaId) -> [u8; FILE_BYTES] {
    let id = replica.get().to_le_bytes();
    let mut crc = Crc32c::new();
    crc.update(&shard.0.to_le_bytes());
    crc.update(&id);
    let mut bytes = [0; FILE_BYTES];
    bytes[..8].copy_from_slice(&id);
    bytes[8..12].copy_from_slice(&crc.finish().to_le_bytes());
    bytes
}

impl RejoinMarkers {
    pub(crate) const fn new(disk: Arc<dyn Disk>) -> Self {
        Self { disk }
    }

    /// The other kind of markers in the same directory.
    #[must_use]
    pub fn superseded(&self) -> SupersededMarkers {
        SupersededMarkers::new(Arc::clone(&self.disk))
    }

    /// The files that show whether the same directory was copied.
    #[must_use]
    pub fn origins(&self) -> OriginFiles {
        OriginFiles::new(Arc::clone(&self.disk))
    }

    /// Records that the replica abandons its id. Durable on return.
    ///
    /// # Errors
    /// An I/O error.
    pub fn record(&self, shard: ShardId, replica: ReplicaId) -> io::Result<()> {
        let file = self.disk.open(&file_name(shard), OpenMode::CreateOrOpen)?;
        file.write_at(&encode(shard, replica), 0)?;
        file.sync()?;
        self.disk.sync_dir("")
    }

    /// The abandoned replica id of the shard, if a marker exists.
    ///
    /// # Errors
    /// An I/O error.
    pub fn replica(&self, shard: ShardId) -> io::Result<Option<ReplicaId>> {
        let name = file_name(shard);
        if !self.disk.exists(&name)? {
            return Ok(None);
        }
        let file = self.disk.open(&name, OpenMode::Existing)?;
        if file.len()? != FILE_BYTES as u64 {
            return Ok(None);
        }
        let mut bytes = [0; FILE_BYTES];
        file.read_exact_at(&mut bytes, 0)?;
        let id = bytes.first_chunk().and_then(|id| ReplicaId::new(u64::from_le_bytes(*id)));
        Ok(id.filter(|id| encode(shard, *id) == bytes))
    }

    /// Removes the marker, because the replica remains a member or has been replaced.
    ///
    /// # Errors
    /// An I/O error.
    pub fn remove(&self, shard: ShardId) -> io::Result<()> {
        self.disk.remove(&file_name(shard))?;
        self.disk.sync_dir("")
    }
}

#[cfg(test)]
mod tests {
    use nbd_log::io::{CrashStyle, MemoryDisk};

    use super::*;

    #[test]
    fn golden_bytes() {
        let bytes = encode(ShardId(0x0a0b), ReplicaId::new(0x0102).unwrap());
        let text = bytes.map(|byte| format!("{byte:02x}")).concat();
        assert_eq!(text, "02010000000000004534da8b00000000");
    }

    #[test]
    fn a_marker_survives_a_crash_until_it_is_removed() {
        let disk = MemoryDisk::new(1);
        let found = |disk: &MemoryDisk, shard| {
            let after = disk.after_crash_as(CrashStyle::Clean, 0);
            RejoinMarkers::new(Arc::new(after)).replica(ShardId(shard)).unwrap().map(ReplicaId::get)
        };
        let markers = RejoinMarkers::new(Arc::new(disk.clone()));
        assert_eq!(found(&disk, 3), None);
        for id in [7, 9] {
            markers.record(ShardId(3), ReplicaId::new(id).unwrap()).unwrap();
            assert_eq!((found(&disk, 3), found(&disk, 4)), (Some(id), None));
        }
        disk.flip_bit("given-up-3", 0);
        assert_eq!(found(&disk, 3), None, "a damaged marker is ignored");
        markers.remove(ShardId(3)).unwrap();
        assert!(!disk.after_crash_as(CrashStyle::Clean, 0).exists("given-up-3").unwrap());
    }
}
