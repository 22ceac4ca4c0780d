//! Keeps a resync correct although flattens move content between branches.
//!
//! After a flatten, the source frees the versions of the former parent. A receiver that replays the
//! flatten over the parent's newer history would copy wrong content. It must therefore have the
//! child's chunks before it changes any chunk of the parent. This must hold at every moment,
//! because the log can take over from an unfinished resync. Three rules ensure it:
//!
//! - A pass stores nothing that the source has read after a flatten that the pass does not cover.
//!   The resync asks for a newer snapshot instead; see [`is_outdated`].
//! - A pass copies the flattened branches first, in descending order. A child has a higher id than
//!   its ancestors.
//! - No source is behind an earlier one, which would remove the child's chunks again. The store
//!   enforces this, also after a restart; see [`nbd_store::SourceIndexes`]. A new leader may
//!   have to learn from the receiver how far the log is committed.

use nbd_model::limits::CHUNKS_PER_VOLUME_MAX;
use nbd_model::{ChunkIndex, LogIndex, VolumeId};
use nbd_planted::{Fault, is_planted};
use nbd_store::ChunkKey;

/// Whether a pass for the snapshot at `upto` must not store a reply. `last_flatten` is
/// [`nbd_store::ShardReader::last_flatten`] at the source, after it has read the reply.
#[must_use]
pub fn is_outdated(last_flatten: LogIndex, upto: LogIndex) -> bool {
    last_flatten > upto && !is_planted(Fault::FlattenUnnoticed)
}

/// The flattened branches that a pass has yet to copy, ascending. The last one is next.
#[derive(Debug, Default)]
pub(super) struct FlattenedBranches(Vec<VolumeId>);

impl FlattenedBranches {
    pub(super) fn new(mut branches: Vec<VolumeId>) -> Self {
        branches.sort_unstable();
        branches.dedup();
        if is_planted(Fault::ReverseWalk) { Self::default() } else { Self(branches) }
    }

    /// The cursor before the next branch, or `None` for the walk over the whole shard.
    pub(super) fn start(&self) -> Option<ChunkKey> {
        self.current().map(start_of)
    }

    /// The branch that is being copied, if any.
    pub(super) fn current(&self) -> Option<VolumeId> {
        self.0.last().copied()
    }

    /// The cursor after the branch that is being copied, if any.
    pub(super) fn end(&self) -> Option<ChunkKey> {
        self.current().map(end_of)
    }

    pub(super) fn finish_branch(&mut self) {
        self.0.pop();
    }
}

/// A key between the chunks of `branch` and those of all lower branches.
pub(super) const fn start_of(branch: VolumeId) -> ChunkKey {
    end_of(VolumeId(branch.0.saturating_sub(1)))
}

/// A key after all chunks of `branch`.
const fn end_of(branch: VolumeId) -> ChunkKey {
    (branch, ChunkIndex(CHUNKS_PER_VOLUME_MAX))
}
