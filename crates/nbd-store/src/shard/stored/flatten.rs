//! Plans the steps of a flatten for the leader. All methods **block** on the metadata database.
//!
//! A plan only sets the pace and the space reservation. Each replica finds the inherited chunks of
//! a step by itself, so an outdated plan loses no data.

use std::sync::Arc;

use nbd_model::limits::CHUNK_BYTES;
use nbd_model::{ChunkIndex, FlattenStep, VolumeId, VolumeInfo};

use super::StoredShard;
use crate::chunk::meta::ChunkKey;
use crate::limits::{FLATTEN_SCAN_MIN, STATUS_CHUNKS_MAX};
use crate::shard::layers::Overlays;
use crate::shard::plan::ReadError;
use crate::shard::status;

impl StoredShard<'_> {
    /// The next step of the flatten of `volume`, or `None` if no flatten is running. The step needs
    /// at most `slots_max` slots. A range without inherited chunks takes no time, however long it
    /// is. A `slots_max` of 0 counts as 1.
    ///
    /// # Errors
    /// A failure of the database, or [`ReadError::UnknownVolume`] if the parent is unreadable.
    pub fn next_flatten_step(
        &self,
        volume: VolumeId,
        slots_max: u64,
    ) -> Result<Option<FlattenStep>, ReadError> {
        let Some(volume) = self.reader.stored_volume(volume) else { return Ok(None) };
        volume.flatten_next.map_or(Ok(None), |first| self.plan_step(&volume, first, slots_max))
    }

    /// The bytes that a flatten of `volume` has yet to copy, a multiple of 64 KiB. Scans the rest
    /// of all ancestors.
    ///
    /// # Errors
    /// As [`Self::next_flatten_step`].
    pub fn inherited_bytes(&self, volume: VolumeId) -> Result<u64, ReadError> {
        let (mut next, mut slots) = (None, 0);
        while let Some(page) = self.inherited_page(volume, next)? {
            (next, slots) = (Some(page.end), slots + page.slots);
        }
        Ok(slots * CHUNK_BYTES)
    }

    /// A bounded part of [`Self::inherited_bytes`], or `None` after the last. `from` is the end of
    /// the page before, if there was one.
    ///
    /// # Errors
    /// As [`Self::next_flatten_step`].
    pub fn inherited_page(
        &self,
        volume: VolumeId,
        from: Option<ChunkIndex>,
    ) -> Result<Option<FlattenStep>, ReadError> {
        let Some(volume) = self.reader.stored_volume(volume) else { return Ok(None) };
        let first = from.or(volume.flatten_next).unwrap_or(ChunkIndex(0));
        self.plan_step(&volume, first, STATUS_CHUNKS_MAX)
    }

    /// Plans the step that begins at `first`. Returns `None` beyond the end of the parent.
    fn plan_step(
        &self,
        volume: &VolumeInfo,
        first: ChunkIndex,
        slots_max: u64,
    ) -> Result<Option<FlattenStep>, ReadError> {
        let (chain, size, _pin) = {
            let state = self.shard.state.read();
            let parent = state.metadata.parent(volume.parent);
            let Some(size) = parent.map(|parent| parent.size) else { return Ok(None) };
            let parent = volume.parent.and_then(|id| state.target(id));
            let (parent, _) = parent.ok_or(ReadError::UnknownVolume)?;
            let chain = [vec![parent], state.ancestors(parent)?].concat();
            (chain, size, Arc::clone(&state.pin))
        };
        let (mut at, slots_max) = (first.0 * CHUNK_BYTES, slots_max.clamp(1, STATUS_CHUNKS_MAX));
        if at >= size {
            return Ok(None);
        }
        let budget = slots_max.max(FLATTEN_SCAN_MIN);
        let extents = status::block_status(self.shard, &chain, at..size, usize::MAX, budget)?;
        let own = self.shard.base.database().read()?;
        let (id, branch, mut next, mut slots) = (volume.id, volume.branch, first.0, 0);
        let step = |end, slots| FlattenStep { volume: id, branch, first, end, slots };
        for extent in extents {
            let chunks = next.max(at / CHUNK_BYTES)..(at + extent.len).div_ceil(CHUNK_BYTES);
            at += extent.len;
            for chunk in chunks.take_while(|_| !extent.status.hole).map(ChunkIndex) {
                if slots == slots_max {
                    return Ok(Some(step(chunk, slots_max)));
                }
                next = chunk.0 + 1;
                if own.chunk((branch, chunk))?.is_none() && !self.has_changed((branch, chunk)) {
                    slots += 1;
                }
            }
        }
        Ok(Some(step(ChunkIndex(at.div_ceil(CHUNK_BYTES)), slots)))
    }

    /// Whether the chunk of a branch has unflushed changes.
    fn has_changed(&self, (branch, chunk): ChunkKey) -> bool {
        !Overlays::of(&self.shard.state.read(), branch).chunk(chunk).is_empty()
    }
}
