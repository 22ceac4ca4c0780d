//! Block status: finds the holes and zeroes of a volume.

use std::ops::Range;

use nbd_model::limits::{BLOCK_BYTES, BLOCKS_PER_CHUNK, CHUNK_BYTES};
use nbd_model::{BlockStatus, ChunkIndex, Extent, LogIndex};

use super::Shard;
use super::ancestry::stored_chunk;
use super::layers::{Layers, Overlays};
use super::plan::ReadError;
use crate::chunk::Target;
use crate::chunk::meta::{ChunkMeta, StoredBlock};
use crate::overlay::{BlockBase, VolumeOverlay, ZeroKind};

impl From<ZeroKind> for BlockStatus {
    fn from(kind: ZeroKind) -> Self {
        match kind {
            ZeroKind::Hole => Self::HOLE,
            ZeroKind::Zero => Self::ZERO,
        }
    }
}

/// The status of each block in one chunk. `None` defers to the base layer.
type BlockStates = [Option<BlockStatus>; BLOCKS_PER_CHUNK];

/// The state of the next run of chunks in the overlays.
enum OverlayRun {
    /// A run of chunks of one status.
    Cleared { end: ChunkIndex, status: BlockStatus },
    /// A run of chunks that the overlays do not change.
    Base { end: ChunkIndex },
    /// One chunk in which single blocks have changed.
    Chunk(BlockStates),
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

/// See [`crate::StoredShard::block_status`]. `chain` has the target, and then its
/// ancestors. The scan ends early after `budget` runs and chunks, always between two chunks.
///
/// This function looks up each run in the overlays first, then in the base layer. A checkpoint
/// between the two lookups is harmless: it flushes only changes that the first lookup has seen.
pub(super) fn block_status(
    shard: &Shard,
    chain: &[Target],
    bytes: Range<u64>,
    extents_max: usize,
    budget: u64,
) -> Result<Vec<Extent>, ReadError> {
    let chunks = ChunkIndex(bytes.start / CHUNK_BYTES)..ChunkIndex(bytes.end.div_ceil(CHUNK_BYTES));
    let extents_max = extents_max.max(1);
    let out = Extents { found: Vec::new(), at: bytes.start, end: bytes.end, extents_max };
    let mut scan = Scan { shard, out, budget };
    scan.push_range(chain, chunks)?;
    Ok(scan.out.found)
}

/// A running query. Each method returns whether the query continues after its range.
struct Scan<'a> {
    shard: &'a Shard,
    out: Extents,
    /// Each run costs one unit, because long and short runs take the same time.
    budget: u64,
}

impl Scan<'_> {
    /// Takes one unit of the budget. The first extent is always affordable.
    const fn spend(&mut self) -> bool {
        let may_continue = self.budget > 0 || self.out.found.is_empty();
        self.budget = self.budget.saturating_sub(1);
        may_continue
    }

    fn push_range(
        &mut self,
        chain: &[Target],
        chunks: Range<ChunkIndex>,
    ) -> Result<bool, ReadError> {
        let Some(&target) = chain.first() else {
            return Ok(self.out.push(chunks.end.0 * CHUNK_BYTES, BlockStatus::HOLE));
        };
        let mut chunk = chunks.start;
        while chunk < chunks.end {
            if !self.spend() {
                return Ok(false);
            }
            let run = {
                let state = self.shard.state.read();
                next_run(Overlays::seen_by(&state, target), chunk, chunks.end)
            };
            let (next, more) = match run {
                OverlayRun::Cleared { end, status } => {
                    (end, self.out.push(end.0 * CHUNK_BYTES, status))
                }
                OverlayRun::Base { end } => match target.index {
                    None => (end, self.push_base(chain, chunk..end)?),
                    Some(index) => (end, self.push_snapshot(chain, index, chunk..end)?),
                },
                OverlayRun::Chunk(known) => (chunk.next(), self.push_changed(chain, chunk, known)?),
            };
            if !more {
                return Ok(false);
            }
            chunk = next;
        }
        Ok(true)
    }

    /// Adds a chunk in which the overlays decide the blocks in `known`.
    fn push_changed(
        &mut self,
        chain: &[Target],
        chunk: ChunkIndex,
        mut known: BlockStates,
    ) -> Result<bool, ReadError> {
        let mut stored = None;
        for (depth, &target) in chain.iter().enumerate() {
            if depth > 0 {
                let state = self.shard.state.read();
                let below = block_states(&Overlays::seen_by(&state, target).chunk(chunk));
                known = std::array::from_fn(|block| known[block].or(below[block]));
            }
            if known.contains(&None) {
                stored = stored_chunk(self.shard, target, chunk)?;
            }
            if stored.is_some() || !known.contains(&None) {
                break;
            }
        }
        let status =
            |block: usize| known[block].unwrap_or_else(|| base_status(stored.as_ref(), block));
        Ok(self.out.push_chunk(chunk, status))
    }

    /// Adds `chunks` as the base layer has them. The ancestors decide the chunks without a row.
    fn push_base(
        &mut self,
        chain: &[Target],
        chunks: Range<ChunkIndex>,
    ) -> Result<bool, ReadError> {
        let reader = self.shard.base.database().read()?;
        let mut from = chunks.start;
        for row in reader.range(chain[0].branch, &chunks)? {
            let (chunk, meta) = row?;
            if !self.push_stored(&chain[1..], from..chunk, Some(&meta))? {
                return Ok(false);
            }
            from = chunk.next();
        }
        self.push_range(&chain[1..], from..chunks.end)
    }

    /// Like [`Self::push_base`], for the snapshot at `index`.
    fn push_snapshot(
        &mut self,
        chain: &[Target],
        index: LogIndex,
        chunks: Range<ChunkIndex>,
    ) -> Result<bool, ReadError> {
        let reader = self.shard.base.database().read_histories(self.shard.id)?;
        let (branch, mut from) = (chain[0].branch, chunks.start);
        while let Some(key) = reader.next_history((branch, from))?
            && key < (branch, chunks.end)
        {
            if !self.push_stored(&chain[1..], from..key.1, reader.state_at(key, index)?.as_ref())? {
                return Ok(false);
            }
            from = key.1.next();
        }
        self.push_range(&chain[1..], from..chunks.end)
    }

    /// Adds a gap without rows, and then the chunk at its end.
    fn push_stored(
        &mut self,
        ancestors: &[Target],
        gap: Range<ChunkIndex>,
        stored: Option<&ChunkMeta>,
    ) -> Result<bool, ReadError> {
        let chunk = gap.end;
        let more = match stored {
            None => self.push_range(ancestors, gap.start..chunk.next())?,
            Some(_) => {
                self.push_range(ancestors, gap)?
                    && self.out.push_chunk(chunk, |block| base_status(stored, block))
            }
        };
        Ok(more && self.spend())
    }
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
            return OverlayRun::Chunk(block_states(&overlays.chunk(chunk)));
        }
        end = run_end(layer, chunk, end);
        if let Some(range) = layer.cleared_at(chunk) {
            return OverlayRun::Cleared { end, status: range.kind.into() };
        }
    }
    OverlayRun::Base { end }
}

fn block_states(layers: &Layers<'_>) -> BlockStates {
    std::array::from_fn(|block| match layers.base(block) {
        (_, true) | (BlockBase::Log(_), false) => Some(BlockStatus::DATA),
        (BlockBase::Cleared(kind), false) => Some(kind.into()),
        (BlockBase::Below, false) => None,
    })
}

/// The end of the cleared or unchanged run that starts at `chunk` in this layer.
pub(super) fn run_end(volume: &VolumeOverlay, chunk: ChunkIndex, end: ChunkIndex) -> ChunkIndex {
    let next_chunk = volume.next_chunk(chunk).unwrap_or(end);
    let next_range = match volume.cleared_at(chunk) {
        Some(range) => range.end,
        None => volume.next_cleared(chunk).unwrap_or(end),
    };
    end.min(next_chunk).min(next_range)
}
