//! Reads the blocks of a checkpoint from the log, in few long reads.
//!
//! The log is written with direct I/O, so the first read of a block goes to the disk. Blocks of one
//! batch that lie close together share a read ([`LogRuns`]). After random writes, the blocks of a
//! batch lie far apart. The checkpoint then first reads that part of the log in order, which loads
//! it into the page cache ([`ReadAhead`]).

use std::collections::BTreeMap;
use std::ops::Range;

use nbd_log::log::{LogPosition, LogReader};
use nbd_model::limits::{BLOCK_BYTES, BLOCKS_PER_CHUNK, to_usize};

use super::CheckpointError;
use super::batch::was_read;
use crate::limits::{
    LOG_GAP_BYTES_MAX, LOG_READ_BYTES_MAX, READ_AHEAD_BLOCKS_MIN, READ_AHEAD_BYTES,
    READ_AHEAD_RANGES_MIN,
};
use crate::overlay::{BlockBase, Overlay};

/// Bytes of the log, and their place in the buffer of a batch.
#[derive(Debug)]
struct Run {
    start: u64,
    target: Range<usize>,
}

impl Run {
    fn end(&self) -> u64 {
        self.start + self.target.len() as u64
    }
}

/// The ranges of the log that one batch needs.
#[derive(Debug, Default)]
pub(super) struct LogRuns {
    /// In log order.
    runs: Vec<Run>,
    /// Takes a read that covers several runs. The allocation is reused between batches.
    scratch: Vec<u8>,
}

impl LogRuns {
    /// Adds a range that begins at `position`. Ranges must be added in log order.
    pub(super) fn add(&mut self, position: LogPosition, target: Range<usize>) {
        self.runs.push(Run { start: position.0, target });
    }

    /// Copies all ranges into `buffer`, and forgets them. Unreadable ranges become zeroes.
    pub(super) fn read(
        &mut self,
        log: &LogReader,
        segment_bytes: u64,
        buffer: &mut [u8],
    ) -> Result<(), CheckpointError> {
        let mut runs = std::mem::take(&mut self.runs);
        runs.retain(|run| {
            let cached = log.cached(LogPosition(run.start), run.target.len());
            cached.map(|bytes| buffer[run.target.clone()].copy_from_slice(&bytes)).is_none()
        });
        let mut rest = &runs[..];
        while let Some(first) = rest.first() {
            let joins = |pair: &&[Run]| {
                pair[1].start <= pair[0].end() + LOG_GAP_BYTES_MAX
                    && pair[1].end() <= first.start + LOG_READ_BYTES_MAX
                    && pair[1].start / segment_bytes == first.start / segment_bytes
            };
            let joined;
            (joined, rest) = rest.split_at(1 + rest.windows(2).take_while(joins).count());
            self.read_together(log, joined, buffer)?;
        }
        Ok(())
    }

    fn read_together(
        &mut self,
        log: &LogReader,
        runs: &[Run],
        buffer: &mut [u8],
    ) -> Result<(), CheckpointError> {
        // One bad sector fails the whole read. The batch later reads each wrong block again.
        let read = |start, out: &mut [u8]| {
            was_read(log.read(LogPosition(start), out).map_err(CheckpointError::from), out)
        };
        let start = runs[0].start;
        if let [only] = runs {
            return read(start, &mut buffer[only.target.clone()]).map(drop);
        }
        let len = to_usize(runs.iter().map(Run::end).max().unwrap_or(start) - start);
        self.scratch.resize(len.max(self.scratch.len()), 0);
        read(start, &mut self.scratch[..len])?;
        for run in runs {
            let from = &self.scratch[to_usize(run.start - start)..];
            buffer[run.target.clone()].copy_from_slice(&from[..run.target.len()]);
        }
        Ok(())
    }
}

/// The parts of the log that are cheaper to read in order than block by block.
#[derive(Debug)]
pub(super) struct ReadAhead {
    /// In log order. Each range has at most [`READ_AHEAD_BYTES`], within one segment.
    pub(super) ranges: Vec<Range<u64>>,
    /// The number of blocks that the checkpoint takes from the log, in these ranges or not.
    pub(super) blocks: u64,
}

impl ReadAhead {
    /// Chooses the ranges with many blocks that would each need a read of their own.
    pub(super) fn plan(overlays: &[&Overlay], segment_bytes: u64) -> Self {
        let mut scattered: BTreeMap<u64, u32> = BTreeMap::new();
        let (mut blocks, mut previous) = (0, 0);
        let volumes = overlays.iter().flat_map(|overlay| overlay.volumes());
        for (_, chunk) in volumes.flat_map(|(_, changes)| changes.chunks()) {
            for block in 0..BLOCKS_PER_CHUNK {
                let BlockBase::Log(source) = chunk.base(block) else {
                    blocks += u64::from(!chunk.fragments(block).is_empty());
                    continue;
                };
                let at = source.position.0;
                if at.abs_diff(previous) > BLOCK_BYTES + LOG_GAP_BYTES_MAX {
                    let start = at - at % segment_bytes % READ_AHEAD_BYTES;
                    *scattered.entry(start).or_default() += 1;
                }
                (blocks, previous) = (blocks + 1, at);
            }
        }
        let dense = scattered.into_iter().filter(|(_, count)| *count >= READ_AHEAD_BLOCKS_MIN);
        let range = |(start, _): (u64, u32)| {
            start..start + READ_AHEAD_BYTES.min(segment_bytes - start % segment_bytes)
        };
        let mut ranges: Vec<_> = dense.map(range).collect();
        if ranges.len() < READ_AHEAD_RANGES_MIN {
            ranges.clear();
        }
        Self { ranges, blocks }
    }
}

#[cfg(test)]
mod tests {
    use nbd_model::{ByteRange, LogIndex, VolumeId};

    use super::*;

    /// Plans for 32 MiB of log. The `nth` block in the log belongs at block `place(nth)`.
    fn plan(place: impl Fn(u64) -> u64) -> ReadAhead {
        let mut overlay = Overlay::default();
        for nth in 0..8192 {
            let start = place(nth) * BLOCK_BYTES;
            let range = ByteRange::between(start, start + BLOCK_BYTES);
            let position = LogPosition(SEGMENT_BYTES + nth * BLOCK_BYTES);
            overlay.write(VolumeId(1), LogIndex(nth + 1), range, position, &[0; 4]);
        }
        ReadAhead::plan(&[&overlay], SEGMENT_BYTES)
    }

    /// Not a multiple of [`READ_AHEAD_BYTES`].
    const SEGMENT_BYTES: u64 = (4 << 20) + 40 * BLOCK_BYTES;

    #[test]
    fn the_log_is_read_ahead_only_after_random_writes() {
        let sequential = plan(|nth| nth);
        assert_eq!((sequential.blocks, sequential.ranges.len()), (8192, 0));
        let ReadAhead { ranges, blocks } = plan(|nth| nth * 389 % 8192);
        assert_eq!(blocks, 8192);
        assert!(ranges.len() >= 128 && ranges.windows(2).all(|pair| pair[0].end == pair[1].start));
        assert!(ranges.iter().all(|at| at.start / SEGMENT_BYTES == (at.end - 1) / SEGMENT_BYTES));
    }
}
