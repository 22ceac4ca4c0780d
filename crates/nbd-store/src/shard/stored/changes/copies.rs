//! Recognises the chunks that a flatten has copied.
//!
//! The row of a copy looks like that of a write. The metadata thus only selects the candidates, and
//! their bytes decide. A wrong selection costs time, but cannot hide a change.

use nbd_model::limits::{CHUNK_BYTES, to_usize};
use nbd_model::{ChunkIndex, VolumeId};

use super::unflushed::Run;
use super::{Origin, StoredShard, find_snapshot};
use crate::shard::plan::ReadError;

/// Whether a flatten could explain that the two origins of a chunk in `run` differ.
pub(super) fn may_be_copy(origins: [Origin; 2], run: &Run) -> bool {
    match (origins, run.touches) {
        ([Origin::Stored { branch, meta: a }, Origin::Stored { branch: other, meta: b }], _) => {
            branch != other && (a.present, a.crcs) == (b.present, b.crcs)
        }
        // A running checkpoint has stored the copy of a write that the overlay still has.
        (_, [Some(a), Some(b)]) => a.origin == b.origin && a.origin != Origin::Zeroes,
        _ => false,
    }
}

impl StoredShard<'_> {
    /// Whether both snapshots have the same bytes in `chunk`. False if either cannot be read.
    pub(super) fn has_equal_bytes(&self, snapshots: [VolumeId; 2], chunk: ChunkIndex) -> bool {
        matches!(snapshots.map(|id| self.chunk_bytes(id, chunk)), [Ok(a), Ok(b)] if a == b)
    }

    /// Reads as a client does, so checkpoints and reclaim cannot interfere. Zeroes follow the end.
    fn chunk_bytes(&self, snapshot: VolumeId, chunk: ChunkIndex) -> Result<Vec<u8>, ReadError> {
        let (_, size) = find_snapshot(&self.shard.state.read(), snapshot)?;
        let (start, mut bytes) = (chunk.0 * CHUNK_BYTES, vec![0; to_usize(CHUNK_BYTES)]);
        let len = size.saturating_sub(start).min(CHUNK_BYTES);
        self.reader.resolve(snapshot, start, len)?.read_blocking(&mut bytes[..to_usize(len)])?;
        Ok(bytes)
    }
}
