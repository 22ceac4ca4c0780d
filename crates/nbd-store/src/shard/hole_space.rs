//! Counts the hole rows that a trim adds to a branch that began with a parent.
//!
//! These rows have no slot, but one trim can add millions of them to the metadata database.
//! [`HOLE_ROWS_PER_SLOT`] of them therefore count as one slot.

use std::ops::Range;

use nbd_model::{ChunkIndex, VolumeId};

use super::layers::Overlays;
use super::plan::ReadError;
use super::reader::ShardReader;
use super::state::ShardState;
use crate::chunk::{Base, Target};
use crate::limits::{HOLE_ROWS_PER_SLOT, STATUS_CHUNKS_MAX};
use crate::overlay::VolumeOverlay;

impl ShardState {
    /// Makes the trimmed ranges of `branch` claim space until their checkpoint.
    pub(super) fn claim_hole_rows(&mut self, base: &Base, branch: VolumeId) {
        if let Some(volume) = self.metadata.volumes.by_branch(branch) {
            let rows = self.hole_rows_max(base, Target::volume(volume));
            self.active.expect_hole_rows(branch, rows);
        }
    }

    /// Upper bound of the chunks with content in `target`. Without it, the trim of a huge and
    /// almost empty clone would claim the whole disk.
    fn hole_rows_max(&self, base: &Base, target: Target) -> u64 {
        let chunks = |Target { branch, .. }| {
            let layers = Overlays::of(self, branch).newest_first();
            let unflushed: u64 = layers.map(VolumeOverlay::filled_chunks).sum();
            unflushed + base.counts().of(branch) + base.preserved_counts().of(branch)
        };
        self.ancestors(target).unwrap_or_default().into_iter().chain([target]).map(chunks).sum()
    }
}

impl ShardReader {
    /// The space for the rows that a trim of whole `chunks` may add, in slots. **Blocks** on the
    /// metadata database.
    pub(super) fn slots_for_hole_rows(
        &self,
        target: Target,
        chunks: Range<u64>,
    ) -> Result<u64, ReadError> {
        if !target.may_inherit || chunks.is_empty() {
            return Ok(0);
        }
        let counted =
            self.count_hole_rows(target, &(ChunkIndex(chunks.start)..ChunkIndex(chunks.end)))?;
        let estimate = || self.shard.state.read().hole_rows_max(&self.shard.base, target);
        let rows = counted.unwrap_or_else(estimate).min(chunks.end - chunks.start);
        Ok(rows.div_ceil(HOLE_ROWS_PER_SLOT))
    }

    /// May count a chunk several times. Returns `None` if the range has too many rows to scan.
    fn count_hole_rows(
        &self,
        target: Target,
        chunks: &Range<ChunkIndex>,
    ) -> Result<Option<u64>, ReadError> {
        // Read the overlays first, because a checkpoint moves their chunks to the database.
        let state = self.shard.state.read();
        let ancestors = state.ancestors(target)?;
        let layers = ancestors.iter().flat_map(|it| Overlays::seen_by(&state, *it).newest_first());
        let mut rows: u64 = layers.map(|layer| layer.filled_within(chunks)).sum();
        drop(state);
        let snapshot = self.shared_until(target.branch);
        let reader = self.shard.base.database().read_histories(self.shard.id)?;
        let mut seen = 0;
        for Target { branch, .. } in ancestors.into_iter().chain([target]) {
            let (mut from, is_own) = (chunks.start, branch == target.branch);
            while let Some(key) = reader.next_history((branch, from))?
                && key < (branch, chunks.end)
            {
                if seen == STATUS_CHUNKS_MAX {
                    return Ok(None);
                }
                // The hole row replaces an own row, unless a snapshot preserves that row.
                let own = reader.current.chunk((target.branch, key.1))?;
                rows +=
                    u64::from(own.is_none_or(|it| {
                        is_own && !it.is_hole() && Some(it.last_index) < snapshot
                    }));
                (from, seen) = (key.1.next(), seen + 1);
            }
        }
        Ok(Some(rows))
    }
}
