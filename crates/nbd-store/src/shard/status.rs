//! Block status: finds the holes and zeroes of a volume.

use std::ops::Range;

use nbd_model::limits::{BLOCK_BYTES, BLOCKS_PER_CHUNK, CHUNK_BYTES};
use nbd_model::{BlockStatus, ChunkIndex, Extent, LogIndex, VolumeId};

use super::Shard;
use super::layers::{Layers, Overlays};
use super::plan::ReadError;
use crate::chunk::Target;
use crate::chunk::meta::{ChunkMeta, StoredBlock};
use crate::limits::STATUS_CHUNKS_MAX;
use crate::overlay::{BlockBase, VolumeOverlay, ZeroKind};

impl From<ZeroKind> for BlockStatus {
    fn from(kind: ZeroKind) -> Self {
        match kind {
            ZeroKind::Hole => Self::HOLE,
            ZeroKind::Zero => Self::ZERO,
        }
    }
}

/// The state of the next run of chunks in the overlays.
enum OverlayRun {
    /// A run of chunks of one status.
    Cleared { end: ChunkIndex, status: BlockStatus },
    /// A run of chunks that the overlays do not change.
    Base { end: ChunkIndex },
    /// The status of each block in one chunk. `None` defers to the base layer.
    Chunk([Option<BlockStatus>; BLOCKS_PER_CHUNK]),
}

/// Collects extents for a byte range, merging neighbours.
struct Extents {
    found: Vec<Extent>,
    /// Next byte.
    at: u64,
    /// End of the range.
    end: u64,
    extents_max: usize,
}

impl Extents {
    /// Adds the bytes up to `end` with this status. Returns `false` when the result is complete.
    fn push(&mut self, end: u64, status: BlockStatus) -> bool {
        let end = end.min(self.end);
        if end > self.at {
            let len = end - self.at;
            let is_full = self.found.len() >= self.extents_max;
            match self.found.last_mut() {
                Some(last) if last.status == status => last.len += len,
                _ if is_full => return false,
                _ => self.found.push(Extent { len, status }),
            }
            self.at = end;
        }
        self.at < self.end
    }

    fn push_chunk(&mut self, chunk: ChunkIndex, status: impl Fn(usize) -> BlockStatus) -> bool {
        (0..BLOCKS_PER_CHUNK).all(|block| {
            let end = chunk.0 * CHUNK_BYTES + (block as u64 + 1) * BLOCK_BYTES;
            self.push(end, status(block))
        })
    }
}

/// See [`super::reader::ShardReader::block_status`].
///
/// This function looks up each run in the overlays first, then in the base layer. A checkpoint
/// between the two lookups is harmless: it flushes only changes that the first lookup has seen.
pub(super) fn block_status(
    shard: &Shard,
    target: Target,
    offset: u64,
    len: u64,
    extents_max: usize,
) -> Result<Vec<Extent>, ReadError> {
    let mut out = Extents {
        found: Vec::new(),
        at: offset,
        end: offset + len,
        extents_max: extents_max.max(1),
    };
    let mut chunk = ChunkIndex(offset / CHUNK_BYTES);
    let end = ChunkIndex((offset + len).div_ceil(CHUNK_BYTES));
    // Each run costs one unit of the budget, because long and short runs take the same time.
    let mut budget = STATUS_CHUNKS_MAX;
    while chunk < end && budget > 0 {
        let run = {
            let state = shard.state.read();
            next_run(Overlays::seen_by(&state, target), chunk, end)
        };
        budget -= 1;
        let (next, more) = match run {
            OverlayRun::Cleared { end, status } => (end, out.push(end.0 * CHUNK_BYTES, status)),
            OverlayRun::Base { end } => match target.index {
                None => push_base(shard, target.branch, chunk..end, &mut out, &mut budget)?,
                Some(index) => {
                    push_snapshot(shard, target.branch, index, chunk..end, &mut out, &mut budget)?
                }
            },
            OverlayRun::Chunk(known) => {
                let stored = if known.contains(&None) {
                    shard.base.load_in(target, [chunk])?.pop().and_then(|(_, meta)| meta)
                } else {
                    None
                };
                let status = |block: usize| {
                    known[block].unwrap_or_else(|| base_status(stored.as_ref(), block))
                };
                (chunk.next(), out.push_chunk(chunk, status))
            }
        };
        if !more {
            break;
        }
        chunk = next;
    }
    Ok(out.found)
}

/// Adds the status of `chunks` in the base layer. Returns the next chunk, and whether to continue.
fn push_base(
    shard: &Shard,
    volume: VolumeId,
    chunks: Range<ChunkIndex>,
    out: &mut Extents,
    budget: &mut u64,
) -> Result<(ChunkIndex, bool), ReadError> {
    let reader = shard.base.database().read()?;
    for row in reader.range(volume, &chunks)? {
        let (chunk, meta) = row?;
        let more = out.push(chunk.0 * CHUNK_BYTES, BlockStatus::HOLE)
            && out.push_chunk(chunk, |block| base_status(Some(&meta), block));
        *budget = budget.saturating_sub(1);
        if !more || *budget == 0 {
            return Ok((chunk.next(), more));
        }
    }
    Ok((chunks.end, out.push(chunks.end.0 * CHUNK_BYTES, BlockStatus::HOLE)))
}

/// Like [`push_base`], for the snapshot at `index`.
fn push_snapshot(
    shard: &Shard,
    branch: VolumeId,
    index: LogIndex,
    chunks: Range<ChunkIndex>,
    out: &mut Extents,
    budget: &mut u64,
) -> Result<(ChunkIndex, bool), ReadError> {
    let reader = shard.base.database().read_histories(shard.id)?;
    let mut from = chunks.start;
    while let Some(key) = reader.next_history((branch, from))?
        && key < (branch, chunks.end)
    {
        let (chunk, meta) = (key.1, reader.state_at(key, index)?);
        let more = out.push(chunk.0 * CHUNK_BYTES, BlockStatus::HOLE)
            && out.push_chunk(chunk, |block| base_status(meta.as_ref(), block));
        *budget = budget.saturating_sub(1);
        from = chunk.next();
        if !more || *budget == 0 {
            return Ok((from, more));
        }
    }
    Ok((chunks.end, out.push(chunks.end.0 * CHUNK_BYTES, BlockStatus::HOLE)))
}

const fn base_status(stored: Option<&ChunkMeta>, block: usize) -> BlockStatus {
    let Some(meta) = stored else { return BlockStatus::HOLE };
    match meta.block(block) {
        StoredBlock::Hole => BlockStatus::HOLE,
        StoredBlock::Zero => BlockStatus::ZERO,
        StoredBlock::Data { .. } => BlockStatus::DATA,
    }
}

/// The run that starts at `chunk` and ends no later than `end`.
fn next_run(overlays: Overlays<'_>, chunk: ChunkIndex, mut end: ChunkIndex) -> OverlayRun {
    for layer in overlays.newest_first() {
        if layer.has_chunk(chunk) {
            return chunk_run(&overlays.chunk(chunk));
        }
        end = run_end(layer, chunk, end);
        if let Some(range) = layer.cleared_at(chunk) {
            return OverlayRun::Cleared { end, status: range.kind.into() };
        }
    }
    OverlayRun::Base { end }
}

/// The run of one chunk in which single blocks have changed.
fn chunk_run(layers: &Layers<'_>) -> OverlayRun {
    OverlayRun::Chunk(std::array::from_fn(|block| match layers.base(block) {
        (_, true) | (BlockBase::Log(_), false) => Some(BlockStatus::DATA),
        (BlockBase::Cleared(kind), false) => Some(kind.into()),
        (BlockBase::Below, false) => None,
    }))
}

/// The end of the cleared or unchanged run that starts at `chunk` in this layer.
fn run_end(volume: &VolumeOverlay, chunk: ChunkIndex, end: ChunkIndex) -> ChunkIndex {
    let next_chunk = volume.next_chunk(chunk).unwrap_or(end);
    let next_range = match volume.cleared_at(chunk) {
        Some(range) => range.end,
        None => volume.next_cleared(chunk).unwrap_or(end),
    };
    end.min(next_chunk).min(next_range)
}
