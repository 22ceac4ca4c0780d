//! Loads the log into the page cache before a checkpoint copies scattered blocks from it.
//!
//! The log is written with direct I/O, so the first read of a block goes to the disk. After random
//! writes, the blocks of one batch lie far apart, and each would need a request of its own.

use std::collections::BTreeMap;
use std::ops::Range;

use nbd_log::log::LogPosition;
use nbd_model::limits::{BLOCK_BYTES, BLOCKS_PER_CHUNK, CHUNK_BYTES, to_usize};

use super::pace::{Pace, Steps, planned_growth};
use super::{CheckpointError, Checkpointer, Freeze};
use crate::limits::{
    READ_AHEAD_BLOCKS_MIN, READ_AHEAD_BYTES, READ_AHEAD_GAP_BYTES, READ_AHEAD_RANGES_MAX,
    READ_AHEAD_RANGES_MIN,
};
use crate::overlay::{BlockBase, Overlay};

/// The work of one range in the checkpoint's plan, in chunks. With less weight, the plan would
/// crowd all reads into its first moments.
const RANGE_WORK: u64 = READ_AHEAD_BYTES / CHUNK_BYTES;

/// The ranges of the log that are cheaper to read whole than block by block, in log order. Each has
/// at most [`READ_AHEAD_BYTES`], within one segment.
fn dense_ranges<'a>(
    overlays: impl Iterator<Item = &'a Overlay>,
    segment_bytes: u64,
) -> Vec<Range<u64>> {
    let mut scattered: BTreeMap<u64, u32> = BTreeMap::new();
    let mut previous = 0;
    for (_, chunk) in overlays.flat_map(Overlay::volumes).flat_map(|(_, layer)| layer.chunks()) {
        for block in 0..BLOCKS_PER_CHUNK {
            let BlockBase::Log(source) = chunk.base(block) else { continue };
            let at = source.position.0;
            if at != previous + BLOCK_BYTES {
                *scattered.entry(at - at % segment_bytes % READ_AHEAD_BYTES).or_default() += 1;
            }
            previous = at;
        }
    }
    scattered.retain(|_, blocks| *blocks >= READ_AHEAD_BLOCKS_MIN);
    if scattered.len() < READ_AHEAD_RANGES_MIN {
        return Vec::new();
    }
    let range = |start| start..start + READ_AHEAD_BYTES.min(segment_bytes - start % segment_bytes);
    scattered.into_keys().take(READ_AHEAD_RANGES_MAX).map(range).collect()
}

impl Checkpointer {
    /// Takes the first steps of a checkpoint. Each loads one range of the log.
    pub(super) fn read_ahead<'a>(
        &mut self,
        freeze: &Freeze,
        pace: &'a mut dyn Pace,
    ) -> Result<Steps<'a>, CheckpointError> {
        let overlays = freeze.shards.iter().map(|(_, frozen)| &frozen.overlay);
        let mut ranges = dense_ranges(overlays.clone(), self.segments.segment_bytes());
        // Stay away from the blocks that the log thread is about to write.
        let log_end = self.segments.next_position().0;
        ranges.retain(|range| range.end + READ_AHEAD_GAP_BYTES <= log_end);
        // The checkpoint needs blocks of each range until it ends. Skip only the ranges that the
        // log's cache keeps for so long.
        if let Some(cached) = self.log.cache_start_after(planned_growth(freeze.log_bytes)) {
            ranges.retain(|range| range.start < cached.0);
        }
        let chunks: u64 = overlays.map(Overlay::pending_chunks).sum();
        let mut steps = Steps::new(pace, chunks + ranges.len() as u64 * RANGE_WORK);
        let mut scratch = Vec::new();
        for range in ranges {
            scratch.resize(to_usize(range.end - range.start), 0);
            self.log.prefetch(LogPosition(range.start), &mut scratch);
            self.end_step(&mut steps, RANGE_WORK, READ_AHEAD_BYTES)?;
        }
        Ok(steps)
    }
}

#[cfg(test)]
mod tests {
    use nbd_model::{ByteRange, LogIndex, VolumeId};

    use super::*;

    /// Not a multiple of [`READ_AHEAD_BYTES`].
    const SEGMENT_BYTES: u64 = (4 << 20) + 40 * BLOCK_BYTES;

    /// Plans for 32 MiB of log. The `nth` block in the log belongs at block `place(nth)`.
    fn plan(place: impl Fn(u64) -> u64) -> Vec<Range<u64>> {
        let mut overlay = Overlay::default();
        for nth in 0..8192 {
            let start = place(nth) * BLOCK_BYTES;
            let range = ByteRange::between(start, start + BLOCK_BYTES);
            let position = LogPosition(SEGMENT_BYTES + nth * BLOCK_BYTES);
            overlay.write(VolumeId(1), LogIndex(nth + 1), range, position, &[0; 4]);
        }
        dense_ranges([&overlay].into_iter(), SEGMENT_BYTES)
    }

    #[test]
    fn the_log_is_read_ahead_only_after_random_writes() {
        assert_eq!(plan(|nth| nth), []);
        let ranges = plan(|nth| nth * 389 % 8192);
        assert!(ranges.len() >= 128 && ranges.windows(2).all(|pair| pair[0].end == pair[1].start));
        assert!(ranges.iter().all(|at| at.start / SEGMENT_BYTES == (at.end - 1) / SEGMENT_BYTES));
    }
}
