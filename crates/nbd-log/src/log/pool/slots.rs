//! Ties the slots of direct writes to the life of their segments.

use nbd_model::ShardId;

use super::SegmentPool;
use crate::log::slots::LogSlots;

impl SegmentPool {
    /// The slots of the data file that the log holds.
    #[must_use]
    pub const fn slots(&self) -> &LogSlots {
        &self.slots
    }

    /// Gives up the slots of freed segments that neither a reader nor a recovery can reach.
    #[must_use]
    pub fn take_freed_slots(&self) -> Vec<u64> {
        let oldest_reachable = {
            let mut state = self.state.lock();
            state.release();
            let pinned = state.waiting.front().and_then(|freed| freed.segments.first());
            state.recorded_oldest.min(pinned.map_or(u64::MAX, |segment| segment.seq))
        };
        self.slots.release_before(oldest_reachable * self.segment_bytes())
    }

    /// Frees the covered segments up to the last one with slots, even if they are retained. Returns
    /// whether any segment was freed.
    pub fn evict_slots(&self) -> bool {
        let Some((_, newest)) = self.segments_with_slots() else { return false };
        let mut state = self.state.lock();
        let wanted = state.live.iter().take_while(|segment| segment.seq <= newest).count();
        let count = wanted.min(state.covered_segments());
        state.free(count);
        count > 0
    }

    /// Whether the last segment with slots was sealed after the last checkpoint.
    #[must_use]
    pub fn slots_need_checkpoint(&self) -> bool {
        let Some((_, newest)) = self.segments_with_slots() else { return false };
        let state = self.state.lock();
        state.live.back().is_some_and(|active| (state.covered_before..active.seq).contains(&newest))
    }

    /// Whether entries of `shard` keep slots in the log, although a checkpoint followed the last
    /// segment with slots. These entries may never be applied, so the shard must relocate them.
    #[must_use]
    pub fn slots_need_relocation(&self, shard: ShardId) -> bool {
        let Some((_, newest)) = self.segments_with_slots() else { return false };
        let state = self.state.lock();
        let covered = state.covered.get(&shard).copied().unwrap_or_default();
        let segments = state.live.iter().take_while(|segment| segment.seq <= newest);
        let mut ranges = segments.filter_map(|segment| segment.indexes.get(&shard));
        newest < state.covered_before && ranges.any(|(_, highest)| *highest > covered)
    }

    /// Whether [`crate::log::LogWriter::release_slots`] has work to do.
    #[must_use]
    pub fn slots_need_writer(&self) -> bool {
        let Some((oldest, newest)) = self.segments_with_slots() else { return false };
        let state = self.state.lock();
        let (Some(first), Some(active)) = (state.live.front(), state.live.back()) else {
            return false;
        };
        newest == active.seq || oldest.max(state.recorded_oldest) < first.seq
    }

    /// The sequence numbers of the oldest and the newest segment that refer to slots.
    pub(in crate::log) fn segments_with_slots(&self) -> Option<(u64, u64)> {
        let (oldest, newest) = self.slots.span()?;
        Some((oldest / self.segment_bytes(), newest / self.segment_bytes()))
    }
}
