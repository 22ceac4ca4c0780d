//! Replicas of this node that have given up their ids.
//!
//! A replica that lacks entries it has acknowledged has its group remove it, and joins under a new
//! id. If the process ends in between, only this note tells the next process that the replica was
//! not removed by an operator, and is to join again.
//!
//! A file `given-up-N` for each such replica of shard N:
//!
//! ```text
//! 0             8                           12      16
//! +-------------+---------------------------+-------+
//! | replica u64 | crc32c of shard, replica  | 0 u32 |
//! +-------------+---------------------------+-------+
//! ```
//!
//! A damaged file counts as none.

use std::io;
use std::sync::Arc;

use nbd_log::io::{Disk, OpenMode};
use nbd_model::checksum::Crc32c;
use nbd_model::{ReplicaId, ShardId};

const FILE_BYTES: usize = 16;

/// The notes of a data directory. All methods may block. Clones are the same.
#[derive(Debug, Clone)]
pub struct GivenUp {
    disk: Arc<dyn Disk>,
}

fn file_name(shard: ShardId) -> String {
    format!("given-up-{}", shard.0)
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

impl GivenUp {
    pub(crate) const fn new(disk: Arc<dyn Disk>) -> Self {
        Self { disk }
    }

    /// Notes that the replica gives up its id. Durable on return.
    ///
    /// # Errors
    /// Whatever the disk says.
    pub fn note(&self, shard: ShardId, replica: ReplicaId) -> io::Result<()> {
        let file = self.disk.open(&file_name(shard), OpenMode::CreateOrOpen)?;
        file.write_at(&encode(shard, replica), 0)?;
        file.sync()?;
        self.disk.sync_dir("")
    }

    /// The last replica of the shard that has given up its id, if it is still noted.
    ///
    /// # Errors
    /// Whatever the disk says.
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

    /// Removes the note: the replica is a member after all, or another one has taken its place.
    ///
    /// # Errors
    /// Whatever the disk says.
    pub fn forget(&self, shard: ShardId) -> io::Result<()> {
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
    fn a_note_survives_a_crash_until_it_is_forgotten() {
        let disk = MemoryDisk::new(1);
        let found = |disk: &MemoryDisk, shard| {
            let after = disk.after_crash_as(CrashStyle::Clean, 0);
            GivenUp::new(Arc::new(after)).replica(ShardId(shard)).unwrap().map(ReplicaId::get)
        };
        let notes = GivenUp::new(Arc::new(disk.clone()));
        assert_eq!(found(&disk, 3), None);
        for id in [7, 9] {
            notes.note(ShardId(3), ReplicaId::new(id).unwrap()).unwrap();
            assert_eq!((found(&disk, 3), found(&disk, 4)), (Some(id), None));
        }
        disk.flip_bit("given-up-3", 0);
        assert_eq!(found(&disk, 3), None, "it is damaged");
        notes.forget(ShardId(3)).unwrap();
        assert!(!disk.after_crash_as(CrashStyle::Clean, 0).exists("given-up-3").unwrap());
    }
}
