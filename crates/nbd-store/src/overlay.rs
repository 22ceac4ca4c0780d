//! The in-memory map of changes since the last checkpoint: the log positions of written blocks, and
//! the cleared ranges. This module does no I/O.
//!
//! Readers check up to two overlays, then the base (see [`crate::shard`]). Within one overlay, an
//! [`OverlayChunk`] takes precedence over a cleared range that contains it. A chunk that is written
//! inside a cleared range starts out as cleared, so readers never need both.
//!
//! Snapshots divide the changes of a volume into [`layers`]. A volume's changes are kept under the
//! id of its branch, which may need [`parents`].

mod chunk;
mod layers;
mod parents;

use std::collections::BTreeMap;
use std::ops::Range;

use nbd_log::log::LogPosition;
use nbd_model::limits::{
    BLOCK_BYTES, BLOCKS_PER_CHUNK, CHUNK_BYTES, CHUNKS_PER_VOLUME_MAX, to_usize,
};
use nbd_model::{ByteRange, ChunkIndex, LogIndex, VolumeId};

pub(crate) use self::chunk::{
    BlockBase, Fragment, FragmentSource, LogBlock, OverlayChunk, ZeroKind, mask_of,
};
pub(crate) use self::layers::LayerStack;
use self::layers::VolumeLayers;
pub(crate) use self::parents::CopiedRange;
use self::parents::Parents;
use crate::limits::HOLE_ROWS_PER_SLOT;

/// A run of whole chunks that became zero.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ClearedRange {
    /// End of the run, exclusive.
    pub(crate) end: ChunkIndex,
    /// Hole or allocated zeroes.
    pub(crate) kind: ZeroKind,
    /// For holes, the newest entry that cleared any chunk of the range. It can be newer than a
    /// write into the range; see [`VolumeOverlay::pieces`].
    ///
    /// For allocated zeroes, the entry that cleared the whole range. This index is stored with each
    /// chunk, so it must not depend on adjacent ranges.
    pub(crate) last_index: LogIndex,
}

impl ClearedRange {
    /// Whether two adjacent ranges can be merged.
    fn can_merge(&self, other: &Self) -> bool {
        let is_hole = self.kind == ZeroKind::Hole;
        self.kind == other.kind && (is_hole || self.last_index == other.last_index)
    }
}

/// The state of one chunk in one layer.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Layer<'a> {
    /// Individual blocks changed.
    Chunk(&'a OverlayChunk),
    /// The whole chunk reads as zero.
    Cleared(ZeroKind),
}

impl<'a> Layer<'a> {
    /// The content of `block` in this layer, without its fragments.
    pub(crate) fn base(self, block: usize) -> BlockBase {
        match self {
            Self::Chunk(chunk) => chunk.base(block),
            Self::Cleared(kind) => BlockBase::Cleared(kind),
        }
    }

    /// Fragments of `block` in this layer, oldest first.
    pub(crate) fn fragments(self, block: usize) -> &'a [Fragment] {
        match self {
            Self::Chunk(chunk) => chunk.fragments(block),
            Self::Cleared(_) => &[],
        }
    }
}

/// Changes of one volume in one layer.
#[derive(Debug, Clone, Default)]
pub(crate) struct VolumeOverlay {
    chunks: BTreeMap<ChunkIndex, OverlayChunk>,
    /// Disjoint ranges, merged where possible. Only allocated zeroes prevent a merge, so disk space
    /// limits the number of unmerged neighbours.
    cleared: BTreeMap<ChunkIndex, ClearedRange>,
    /// Chunks in ranges of [`ZeroKind::Zero`].
    zero_chunks: u64,
    /// Chunks in ranges of [`ZeroKind::Hole`].
    hole_chunks: u64,
    /// How many of `hole_chunks` may need a hole row. 0 in a branch that never had a parent.
    hole_rows_max: u64,
    /// The steps of a flatten. They change no content, so readers ignore them.
    copies: Vec<CopiedRange>,
    /// The slots that `copies` need.
    copied_chunks: u64,
    /// The layer ends its branch, and clears all of it.
    is_retired: bool,
}

/// Changes of all volumes of a shard.
#[derive(Debug, Clone, Default)]
pub(crate) struct Overlay {
    volumes: BTreeMap<VolumeId, VolumeLayers>,
    pending_chunks: u64,
    /// The most layers that snapshots have closed in any one volume.
    closed_max: usize,
    has_cleared: bool,
    has_retired: bool,
    /// The total length of all trims and write-zeroes, in chunks.
    range_chunks: u64,
    /// The changes of deleted volumes. They are dropped with the overlay, because freeing them at
    /// once would stall the thread that applies entries.
    discarded: Vec<VolumeOverlay>,
    parents: Parents,
}

/// Splits a range of blocks by chunk. Yields (chunk, first block, end block).
fn chunk_runs(
    first_block: u64,
    end_block: u64,
) -> impl Iterator<Item = (ChunkIndex, usize, usize)> {
    let per_chunk = BLOCKS_PER_CHUNK as u64;
    let chunks = first_block / per_chunk..end_block.div_ceil(per_chunk);
    chunks.map(move |chunk| {
        let start = chunk * per_chunk;
        let from = first_block.saturating_sub(start);
        let to = (end_block - start).min(per_chunk);
        (ChunkIndex(chunk), to_usize(from), to_usize(to))
    })
}

impl VolumeOverlay {
    /// The state of `chunk`, or `None` if it did not change.
    pub(crate) fn layer(&self, chunk: ChunkIndex) -> Option<Layer<'_>> {
        if let Some(found) = self.chunks.get(&chunk) {
            return Some(Layer::Chunk(found));
        }
        self.cleared_at(chunk).map(|range| Layer::Cleared(range.kind))
    }

    /// Whether nothing changed.
    fn is_empty(&self) -> bool {
        self.chunks.is_empty() && self.cleared.is_empty() && self.copies.is_empty()
    }

    /// Whether the layer ends its branch.
    pub(crate) const fn is_retired(&self) -> bool {
        self.is_retired
    }

    /// The steps of a flatten, in order.
    pub(crate) fn copies(&self) -> &[CopiedRange] {
        &self.copies
    }

    /// The slots that the steps of a flatten need.
    pub(crate) const fn copied_chunks(&self) -> u64 {
        self.copied_chunks
    }

    fn add_copy(&mut self, range: CopiedRange) {
        self.copied_chunks += range.slots;
        self.copies.push(range);
    }

    /// The chunks of the range that have an [`OverlayChunk`], in order.
    pub(crate) fn chunks_within(
        &self,
        chunks: &Range<ChunkIndex>,
    ) -> impl Iterator<Item = ChunkIndex> {
        self.chunks.range(chunks.clone()).map(|(at, _)| *at)
    }

    /// Whether `chunk` has an [`OverlayChunk`].
    pub(crate) fn has_chunk(&self, chunk: ChunkIndex) -> bool {
        self.chunks.contains_key(&chunk)
    }

    /// The cleared range that contains `chunk`, whether or not the chunk was written since.
    pub(crate) fn cleared_at(&self, chunk: ChunkIndex) -> Option<ClearedRange> {
        let (_, range) = self.cleared.range(..=chunk).next_back()?;
        (range.end > chunk).then_some(*range)
    }

    /// First chunk at or after `chunk` that has an [`OverlayChunk`].
    pub(crate) fn next_chunk(&self, chunk: ChunkIndex) -> Option<ChunkIndex> {
        self.chunks.range(chunk..).next().map(|(at, _)| *at)
    }

    /// First start of a cleared range at or after `chunk`.
    pub(crate) fn next_cleared(&self, chunk: ChunkIndex) -> Option<ChunkIndex> {
        self.cleared.range(chunk..).next().map(|(at, _)| *at)
    }

    /// All chunks that have an [`OverlayChunk`], in order.
    pub(crate) fn chunks(&self) -> impl Iterator<Item = (ChunkIndex, &OverlayChunk)> {
        self.chunks.iter().map(|(at, chunk)| (*at, chunk))
    }

    /// All cleared ranges, in order.
    pub(crate) fn cleared(&self) -> impl Iterator<Item = (ChunkIndex, ClearedRange)> {
        self.cleared.iter().map(|(start, range)| (*start, *range))
    }

    /// Splits a cleared range into runs, each with the newest entry that changed it. A chunk that
    /// was written afterwards is a separate run, because the range's index does not apply to it.
    pub(crate) fn pieces(
        &self,
        start: ChunkIndex,
        range: ClearedRange,
    ) -> impl Iterator<Item = (Range<ChunkIndex>, LogIndex)> {
        let mut written = self.chunks.range(start..range.end).peekable();
        let mut at = start;
        std::iter::from_fn(move || {
            let piece = match written.next_if(|(chunk, _)| **chunk == at) {
                Some((_, change)) => (at..at.next(), change.last_index()),
                None => {
                    let end = written.peek().map_or(range.end, |(chunk, _)| **chunk);
                    (at..end, range.last_index)
                }
            };
            at = piece.0.end;
            (!piece.0.is_empty()).then_some(piece)
        })
    }

    /// Upper bound of the space that the layer needs, in slots.
    fn pending_chunks(&self) -> u64 {
        self.filled_chunks() + self.hole_chunks.min(self.hole_rows_max).div_ceil(HOLE_ROWS_PER_SLOT)
    }

    /// Upper bound of the chunks in a range that were written or became allocated zeroes.
    pub(crate) fn filled_within(&self, chunks: &Range<ChunkIndex>) -> u64 {
        let ranges = self.cleared.range(..chunks.end).rev();
        let zeroes = ranges
            .take_while(|(_, range)| range.end > chunks.start)
            .filter(|(_, range)| range.kind == ZeroKind::Zero)
            .map(|(start, range)| range.end.0.min(chunks.end.0) - start.0.max(chunks.start.0));
        self.chunks_within(chunks).count() as u64 + zeroes.sum::<u64>()
    }

    /// Upper bound of the chunks that may need a new slot.
    pub(crate) fn filled_chunks(&self) -> u64 {
        self.chunks.len() as u64 + self.zero_chunks + self.copied_chunks
    }

    fn chunk_mut(&mut self, chunk: ChunkIndex, index: LogIndex) -> &mut OverlayChunk {
        let below = if self.cleared.is_empty() || self.chunks.contains_key(&chunk) {
            None
        } else {
            self.cleared_at(chunk).map(|range| range.kind)
        };
        let found = self.chunks.entry(chunk).or_insert_with(|| OverlayChunk::new(below));
        found.touch(index);
        found
    }

    /// Records a write whose payload starts at `payload` in the log. `checksums` has one
    /// little-endian CRC32C for each block that the range touches.
    fn write(&mut self, index: LogIndex, range: ByteRange, payload: LogPosition, checksums: &[u8]) {
        let (offset, end) = (range.start(), range.end());
        let (first_block, end_block) = (offset / BLOCK_BYTES, end.div_ceil(BLOCK_BYTES));
        assert!(checksums.len() as u64 == 4 * (end_block - first_block), "one checksum per block");
        let mut checksums = checksums.as_chunks::<4>().0.iter();
        for (chunk, from, to) in chunk_runs(first_block, end_block) {
            let start = chunk.0 * CHUNK_BYTES;
            let target = self.chunk_mut(chunk, index);
            for block in from..to {
                let crc = u32::from_le_bytes(*checksums.next().expect("counted above"));
                let block_start = start + block as u64 * BLOCK_BYTES;
                let piece_start = block_start.max(offset);
                let piece_end = (block_start + BLOCK_BYTES).min(end);
                let position = LogPosition(payload.0 + (piece_start - offset));
                if piece_end - piece_start == BLOCK_BYTES {
                    target.set_log(block, LogBlock { position, crc });
                } else {
                    let source = FragmentSource::Log { position, crc };
                    let part = fragment(piece_start - block_start, piece_end - block_start, source);
                    target.add_fragment(block, part);
                }
            }
        }
    }

    /// Clears the blocks `first..end`. Whole chunks become one range. The cost depends only on how
    /// many of them were written since the last checkpoint, not on the length.
    fn clear(&mut self, index: LogIndex, first: u64, end: u64, kind: ZeroKind) {
        let per_chunk = BLOCKS_PER_CHUNK as u64;
        let whole = ChunkIndex(first.div_ceil(per_chunk))..ChunkIndex(end / per_chunk);
        if whole.start >= whole.end {
            self.clear_blocks(index, first, end, kind);
            return;
        }
        self.clear_blocks(index, first, whole.start.0 * per_chunk, kind);
        self.clear_blocks(index, whole.end.0 * per_chunk, end, kind);
        self.chunks.extract_if(whole.clone(), |_, _| true).for_each(drop);
        self.insert_cleared(whole.start, ClearedRange { end: whole.end, kind, last_index: index });
    }

    fn clear_blocks(&mut self, index: LogIndex, first: u64, end: u64, kind: ZeroKind) {
        for (chunk, from, to) in chunk_runs(first, end) {
            self.chunk_mut(chunk, index).clear(mask_of(from, to), kind);
        }
    }

    /// Zeroes a range within one block.
    fn zero_part(&mut self, index: LogIndex, range: ByteRange) {
        let (start, end) = (range.start(), range.end());
        let block = start / BLOCK_BYTES;
        let block_start = block * BLOCK_BYTES;
        let part = fragment(start - block_start, end - block_start, FragmentSource::Zero);
        let per_chunk = BLOCKS_PER_CHUNK as u64;
        let chunk = ChunkIndex(block / per_chunk);
        self.chunk_mut(chunk, index).add_fragment(to_usize(block % per_chunk), part);
    }

    fn insert_cleared(&mut self, start: ChunkIndex, new: ClearedRange) {
        let (mut start, mut new) = (start, new);
        // Keep the parts of old ranges that extend beyond the new range.
        if let Some((&left, &old)) = self.cleared.range(..start).next_back()
            && old.end > start
        {
            self.remove_cleared(left);
            self.put_cleared(left, ClearedRange { end: start, ..old });
            if old.end > new.end {
                self.put_cleared(new.end, old);
            }
        }
        while let Some((&at, &old)) = self.cleared.range(start..new.end).next() {
            self.remove_cleared(at);
            if old.end > new.end {
                self.put_cleared(new.end, old);
            }
        }
        if let Some((&left, &old)) = self.cleared.range(..start).next_back()
            && old.end == start
            && old.can_merge(&new)
        {
            self.remove_cleared(left);
            start = left;
            new.last_index = new.last_index.max(old.last_index);
        }
        if let Some(&old) = self.cleared.get(&new.end)
            && old.can_merge(&new)
        {
            self.remove_cleared(new.end);
            new.end = old.end;
            new.last_index = new.last_index.max(old.last_index);
        }
        self.put_cleared(start, new);
    }

    fn put_cleared(&mut self, start: ChunkIndex, range: ClearedRange) {
        assert!(start < range.end, "a cleared range is not empty");
        *self.cleared_chunks(range.kind) += range.end.0 - start.0;
        let old = self.cleared.insert(start, range);
        assert!(old.is_none(), "cleared ranges are disjoint");
    }

    fn remove_cleared(&mut self, start: ChunkIndex) {
        if let Some(range) = self.cleared.remove(&start) {
            *self.cleared_chunks(range.kind) -= range.end.0 - start.0;
        }
    }

    const fn cleared_chunks(&mut self, kind: ZeroKind) -> &mut u64 {
        match kind {
            ZeroKind::Zero => &mut self.zero_chunks,
            ZeroKind::Hole => &mut self.hole_chunks,
        }
    }

    fn merge(&mut self, newer: &Self) {
        if newer.is_retired {
            *self = newer.clone();
            return;
        }
        self.hole_rows_max = self.hole_rows_max.max(newer.hole_rows_max);
        newer.copies.iter().for_each(|range| self.add_copy(range.clone()));
        for (start, range) in newer.cleared() {
            self.chunks.extract_if(start..range.end, |_, _| true).for_each(drop);
            self.insert_cleared(start, range);
        }
        for (at, chunk) in newer.chunks() {
            self.chunk_mut(at, chunk.last_index()).merge(chunk);
        }
    }
}

fn fragment(start: u64, end: u64, source: FragmentSource) -> Fragment {
    let within = |at: u64| u16::try_from(at).expect("an offset within a block");
    Fragment { start: within(start), end: within(end), source }
}

impl Overlay {
    /// The open layer of `volume`, if the volume has changed.
    #[cfg(test)]
    fn volume(&self, volume: VolumeId) -> Option<&VolumeOverlay> {
        self.layers(volume).open()
    }

    /// The layers of `volume`.
    pub(crate) fn layers(&self, volume: VolumeId) -> LayerStack<'_> {
        self.volumes.get(&volume).map(VolumeLayers::stack).unwrap_or_default()
    }

    /// All layers of all volumes.
    pub(crate) fn volumes(&self) -> impl Iterator<Item = (VolumeId, &VolumeOverlay)> {
        let volumes = self.volumes.iter();
        volumes.flat_map(|(id, layers)| layers.stack().oldest_first().map(|layer| (*id, layer)))
    }

    /// The number of passes that flush this overlay. A pass takes one layer of each volume.
    pub(crate) fn passes(&self) -> usize {
        let end_of = |layers: &VolumeLayers| layers.first_pass + layers.stack().changed().count();
        self.volumes.values().map(end_of).max().unwrap_or(0)
    }

    /// The layers that belong to a pass, counted from 0.
    pub(crate) fn pass(&self, pass: usize) -> impl Iterator<Item = (VolumeId, &VolumeOverlay)> {
        self.volumes.iter().filter_map(move |(id, layers)| {
            Some((*id, layers.stack().changed().nth(pass.checked_sub(layers.first_pass)?)?))
        })
    }

    /// The chunks in each volume's open layer that have an [`OverlayChunk`]. Cleared ranges are not
    /// included.
    pub(crate) fn changed_chunks(
        &self,
    ) -> impl Iterator<Item = (VolumeId, impl Iterator<Item = ChunkIndex>)> {
        self.volumes.iter().map(|(volume, layers)| (*volume, layers.open.chunks.keys().copied()))
    }

    /// Upper bound of the chunks that may need a new slot at the next checkpoint.
    pub(crate) const fn pending_chunks(&self) -> u64 {
        self.pending_chunks
    }

    /// Whether any block was cleared, so that slots may become free.
    pub(crate) const fn has_cleared(&self) -> bool {
        self.has_cleared
    }

    /// The total length of all trims and write-zeroes, in chunks.
    pub(crate) const fn range_chunks(&self) -> u64 {
        self.range_chunks
    }

    /// Whether a volume was deleted or rolled back.
    pub(crate) const fn has_retired(&self) -> bool {
        self.has_retired
    }

    /// Whether any run of whole chunks was cleared.
    pub(crate) fn has_ranges(&self) -> bool {
        self.volumes().any(|(_, layer)| !layer.cleared.is_empty())
    }

    /// The most layers that snapshots have closed in any one volume.
    pub(crate) const fn closed_max(&self) -> usize {
        self.closed_max
    }

    /// Closes the open layer of `volume` for the snapshot at `index`.
    pub(crate) fn close_layer(&mut self, volume: VolumeId, index: LogIndex) {
        let layers = self.volumes.entry(volume).or_default();
        layers.close(index);
        self.closed_max = self.closed_max.max(layers.stack().closed());
    }

    /// Records that the next checkpoint may free slots, although no block was cleared.
    pub(crate) const fn expect_free_slots(&mut self) {
        self.has_cleared = true;
    }

    /// Records that the trimmed ranges in the open layer of `branch` need up to `rows` hole rows.
    pub(crate) fn expect_hole_rows(&mut self, branch: VolumeId, rows: u64) {
        self.change(branch, |layer| layer.hole_rows_max = rows);
    }

    /// Applies a write; see [`VolumeOverlay::write`].
    pub(crate) fn write(
        &mut self,
        volume: VolumeId,
        index: LogIndex,
        range: ByteRange,
        payload: LogPosition,
        checksums: &[u8],
    ) {
        self.change(volume, |v| v.write(index, range, payload, checksums));
    }

    /// Applies a trim: whole blocks become holes, and partly covered blocks stay unchanged. A short
    /// last block of the volume counts as whole if the trim reaches its end.
    pub(crate) fn trim(
        &mut self,
        volume: VolumeId,
        index: LogIndex,
        range: ByteRange,
        volume_size: u64,
    ) {
        let (start, end) = (range.start(), range.end());
        let (first, last) = (start.div_ceil(BLOCK_BYTES), whole_end(end, volume_size));
        if first < last {
            self.has_cleared = true;
            self.range_chunks += (end - start) / CHUNK_BYTES;
            self.change(volume, |v| v.clear(index, first, last, ZeroKind::Hole));
        }
    }

    /// Applies a write-zeroes: whole blocks become `kind`, edges are overwritten with zeroes.
    pub(crate) fn write_zeroes(
        &mut self,
        volume: VolumeId,
        index: LogIndex,
        range: ByteRange,
        volume_size: u64,
        kind: ZeroKind,
    ) {
        let (start, end) = (range.start(), range.end());
        let (first, last) = (start.div_ceil(BLOCK_BYTES), whole_end(end, volume_size));
        self.has_cleared |= kind == ZeroKind::Hole;
        self.range_chunks += (end - start) / CHUNK_BYTES;
        self.change(volume, |v| {
            if first > last {
                v.zero_part(index, range);
                return;
            }
            if start < first * BLOCK_BYTES {
                v.zero_part(index, ByteRange::between(start, first * BLOCK_BYTES));
            }
            if first < last {
                v.clear(index, first, last, kind);
            }
            if last * BLOCK_BYTES < end {
                v.zero_part(index, ByteRange::between(last * BLOCK_BYTES, end));
            }
        });
    }

    /// Ends a branch, and turns all of it into holes. Closed layers stay for their snapshots. The
    /// time does not depend on the number of changed chunks.
    pub(crate) fn delete(&mut self, volume: VolumeId, index: LogIndex) {
        (self.has_cleared, self.has_retired) = (true, true);
        if let Some(layers) = self.volumes.get_mut(&volume) {
            let old = std::mem::take(&mut layers.open);
            self.pending_chunks -= old.pending_chunks();
            self.discarded.push(old);
        }
        let blocks = CHUNKS_PER_VOLUME_MAX * BLOCKS_PER_CHUNK as u64;
        self.change(volume, |v| {
            v.clear(index, 0, blocks, ZeroKind::Hole);
            v.is_retired = true;
        });
    }

    /// Merges `newer` into this overlay.
    pub(crate) fn merge(&mut self, newer: &Self) {
        self.has_cleared |= newer.has_cleared;
        self.has_retired |= newer.has_retired;
        self.parents.merge(&newer.parents);
        for (id, newer) in &newer.volumes {
            let layers = self.volumes.entry(*id).or_default();
            self.pending_chunks -= layers.pending_chunks();
            layers.merge(newer);
            self.pending_chunks += layers.pending_chunks();
            self.closed_max = self.closed_max.max(layers.stack().closed());
        }
    }

    fn change(&mut self, volume: VolumeId, change: impl FnOnce(&mut VolumeOverlay)) {
        let target = &mut self.volumes.entry(volume).or_default().open;
        let before = target.pending_chunks();
        change(target);
        self.pending_chunks = self.pending_chunks - before + target.pending_chunks();
    }
}

/// Converts the exclusive byte offset `end` to an exclusive block index, rounding down. Rounds up
/// at the end of the volume, because later bytes cannot be read.
const fn whole_end(end: u64, volume_size: u64) -> u64 {
    if end == volume_size { end.div_ceil(BLOCK_BYTES) } else { end / BLOCK_BYTES }
}

#[cfg(test)]
mod tests;
