//! A checkpoint that waits until damaged chunks are restored from other replicas.

use std::collections::HashSet;
use std::time::{Duration, Instant};

use nbd_store::{ChunkKey, DamagedChunk};

/// Delay before retrying a checkpoint whose damaged chunks are still not restored.
const RESTORE_POLL: Duration = Duration::from_secs(5);

/// The chunks have damaged blocks that were partly overwritten. The new bytes exist only in the
/// log, so freeing the log would lose acknowledged data on this replica.
pub(super) struct BlockedCheckpoint {
    pub(super) since: Instant,
    tried: Instant,
    chunks: HashSet<ChunkKey>,
}

impl BlockedCheckpoint {
    /// `since` is when damaged chunks first blocked the checkpoint, if they did before.
    pub(super) fn new(chunks: &[DamagedChunk], since: Option<Instant>) -> Self {
        let now = Instant::now();
        let chunks = chunks.iter().map(|damaged| (damaged.volume, damaged.chunk)).collect();
        Self { since: since.unwrap_or(now), tried: now, chunks }
    }

    /// A repair may name the chunk by one of its snapshots, so the volume need not match. An early
    /// retry only finds the same damage again.
    pub(super) fn note_restored(&mut self, (_, chunk): ChunkKey) {
        self.chunks.retain(|(_, at)| *at != chunk);
    }

    pub(super) fn should_retry(&self) -> bool {
        self.chunks.is_empty() || self.tried.elapsed() >= RESTORE_POLL
    }
}
