//! Counts the space that volumes occupy, and the space that a mutation needs.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use nbd_model::limits::CHUNK_BYTES;
use nbd_model::{ChunkIndex, LogIndex, VolumeId};

use super::StoredShard;
use crate::chunk::Target;
use crate::chunk::database::{ChunkReader, MetadataError};
use crate::chunk::meta::{ChunkKey, ChunkMeta};
use crate::limits::{HOLE_ROWS_PER_SLOT, STATUS_CHUNKS_MAX};
use crate::overlay::ZeroKind;
use crate::shard::layers::Overlays;
use crate::shard::plan::ReadError;
use crate::shard::reader::check_range;
use crate::space::{ReservationKind, ReservationResult};

/// The longest range whose chunks are looked up one by one through the cache. Longer ranges use a
/// table scan, because a write-zeroes can have any length.
const POINT_LOOKUPS_MAX: u64 = 64;

/// About this many rows of chunks share a page of the database.
const ROWS_PER_PAGE: u64 = 32;

/// The pages that a count of unflushed chunks reads. A spinning disk needs a second for them.
const SAMPLED_PAGES_MAX: usize = 128;

impl StoredShard<'_> {
    /// The bytes that `volume` occupies in the data file, a multiple of 64 KiB. Includes new chunks
    /// that are not flushed yet. Trims and deletions count only after the next checkpoint.
    /// Inherited chunks do not count. **Blocks** to look up the changed chunks. If these are many
    /// and scattered, the new ones among them are estimated.
    ///
    /// # Errors
    /// A failure of the database.
    pub fn allocated_bytes(&self, volume: VolumeId) -> Result<u64, ReadError> {
        let branch = self.reader.branch_of(volume);
        let new = self.unallocated_in_overlays(Some(branch))?;
        Ok((self.shard.base.counts().of(branch) + new) * CHUNK_BYTES)
    }

    /// The sum of [`Self::allocated_bytes`] and [`crate::ShardReader::preserved_bytes`] over all
    /// volumes.
    ///
    /// # Errors
    /// A failure of the database.
    pub fn allocated_total(&self) -> Result<u64, ReadError> {
        let new = self.unallocated_in_overlays(None)?;
        Ok(new * CHUNK_BYTES + self.reader.checkpointed_total())
    }

    /// Reserves disk space for a mutation. If space is short or a clone is trimmed, this
    /// **blocks** to check which chunks already have a slot. Hold the reservation until the
    /// mutation is applied or abandoned.
    ///
    /// # Errors
    /// As [`crate::ShardReader::resolve`], or a failure of the disk or the database.
    pub fn reserve(
        &self,
        volume: VolumeId,
        offset: u64,
        len: u64,
        kind: ReservationKind,
    ) -> Result<ReservationResult, ReadError> {
        if let Some(reservation) = self.shard.space.try_reserve(offset, len, kind) {
            return Ok(ReservationResult::Reserved(reservation));
        }
        let unallocated = self.slots_needed(volume, offset, len, kind)?;
        if self.shard.space.log_is_for_trims_only(kind) {
            return Ok(if unallocated == 0 {
                ReservationResult::RetryLater
            } else {
                ReservationResult::NoSpace
            });
        }
        // A long trim gets here even if space is plentiful, and should not scan the overlays.
        if kind.frees_space()
            && let Some(reservation) = self.shard.space.reserve_slots(unallocated, 0)
        {
            return Ok(ReservationResult::Reserved(reservation));
        }
        let allocated = self.pending_allocated()?;
        self.shard.space.reserve_exact(unallocated, allocated).map_err(ReadError::Io)
    }

    /// The number of new slots that a mutation needs. Excludes chunks with content in the overlays,
    /// whose space is already claimed. Includes chunks that share their slot with a snapshot, even
    /// if they are only trimmed in part, and the space of hole rows. **Blocks** on the metadata
    /// database.
    ///
    /// # Errors
    /// As [`StoredShard::reserve`].
    pub fn slots_needed(
        &self,
        volume: VolumeId,
        offset: u64,
        len: u64,
        kind: ReservationKind,
    ) -> Result<u64, ReadError> {
        let target = check_range(&self.shard.state.read(), volume, offset, len)?;
        let volume = target.branch;
        let mut needed = self.slots_for_hole_rows(target, kind.holes(offset, len))?;
        // An inherited chunk needs a slot under the same conditions as a shared one.
        let snapshot = self
            .reader
            .shared_until(volume)
            .or_else(|| target.may_inherit.then_some(LogIndex::ZERO));
        for range in kind.chunks(offset, len, snapshot.is_some()) {
            let chunks = ChunkIndex(range.start)..ChunkIndex(range.end);
            if let Some(snapshot) = snapshot {
                needed += self.slots_needed_after(snapshot, target, &chunks, kind)?;
                continue;
            }
            if range.end - range.start <= POINT_LOOKUPS_MAX {
                let metas = self.shard.base.load(volume, range.map(ChunkIndex))?;
                let state = self.shard.state.read();
                let overlays = Overlays::of(&state, volume);
                let is_new = |(at, stored): &&(_, Option<ChunkMeta>)| {
                    stored.is_none() && !overlays.chunk(*at).has_content()
                };
                needed += metas.iter().filter(is_new).count() as u64;
                continue;
            }
            let reader = self.shard.base.database().read()?;
            needed += range.end - range.start - count_allocated(&reader, volume, &chunks)?;
            for at in self.written(volume, &chunks) {
                needed -= u64::from(reader.chunk((volume, at))?.is_none());
            }
        }
        Ok(needed)
    }

    /// The stored rows that a checkpoint must visit for a trim of the range, up to `max`.
    ///
    /// # Errors
    /// As [`crate::ShardReader::resolve`], or a failure of the database.
    pub fn rows_to_trim(
        &self,
        volume: VolumeId,
        (offset, len): (u64, u64),
        max: usize,
    ) -> Result<usize, ReadError> {
        let chain = {
            let state = self.shard.state.read();
            let target = check_range(&state, volume, offset, len)?;
            [vec![target], state.ancestors(target)?].concat()
        };
        let chunks = ReservationKind::Trim.holes(offset, len);
        let Some(last) = chunks.end.checked_sub(1).map(ChunkIndex) else { return Ok(0) };
        let reader = self.shard.base.database().read_histories(self.shard.id)?;
        let (first, mut rows) = (ChunkIndex(chunks.start), 0);
        for Target { branch, index, .. } in chain {
            rows += reader.current.range(branch, &(first..last.next()))?.take(max - rows).count();
            if index.is_some() {
                rows += reader.versions((branch, first), (branch, last))?.take(max - rows).count();
            }
        }
        Ok(rows)
    }

    /// Plans the next step of a shrink that cuts off `bytes`. Returns the size after the step, and
    /// its [`Self::rows_to_trim`]. A step has at most about `rows_max` rows, which must not be 0.
    ///
    /// # Errors
    /// As [`Self::rows_to_trim`].
    pub fn shrink_step(
        &self,
        volume: VolumeId,
        bytes: Range<u64>,
        rows_max: usize,
    ) -> Result<(u64, usize), ReadError> {
        let (mut len, mut shorter) = (rows_max as u64 * CHUNK_BYTES, None);
        loop {
            let size = (bytes.end.saturating_sub(len) / CHUNK_BYTES * CHUNK_BYTES).max(bytes.start);
            let rows = self.rows_to_trim(volume, (size, bytes.end - size), rows_max)?;
            if rows == rows_max {
                return Ok(shorter.unwrap_or((size, rows)));
            }
            if size == bytes.start {
                return Ok((size, rows));
            }
            (len, shorter) = (2 * len, Some((size, rows)));
        }
    }

    /// Whether a deleted or rolled back volume of this shard has outlasted its checkpoint.
    ///
    /// # Errors
    /// A failure of the database.
    pub fn has_ended_branches(&self) -> Result<bool, ReadError> {
        let (base, shard) = (&self.shard.base, self.shard.id);
        Ok(base.database().ended_branches()?.into_keys().any(|it| base.shard_of(it) == shard))
    }

    /// Counts this shard's pending chunks that already have a slot, typically after overwrites. A
    /// slot that a snapshot needs does not count. **Blocks** on the metadata database.
    ///
    /// # Errors
    /// A failure of the database.
    pub fn pending_allocated(&self) -> Result<u64, ReadError> {
        let mut changed: Vec<(VolumeId, Vec<ChunkIndex>)> = Vec::new();
        {
            let state = self.shard.state.read();
            let frozen = state.frozen.as_ref().map(|frozen| &frozen.overlay);
            for overlay in [Some(&state.active), frozen].into_iter().flatten() {
                changed.extend(overlay.changed_chunks().map(|(id, chunks)| (id, chunks.collect())));
            }
        }
        let mut allocated = 0;
        for (volume, chunks) in changed {
            let metas = self.shard.base.load(volume, chunks)?;
            let snapshot = self.reader.shared_until(volume);
            let stored =
                metas.into_iter().filter_map(|(_, stored)| stored.filter(|it| !it.is_hole()));
            allocated += stored.filter(|meta| Some(meta.last_index) > snapshot).count() as u64;
        }
        Ok(allocated)
    }

    /// Counts the chunks that have content in the overlays but no slot, in one volume or in all.
    pub(super) fn unallocated_in_overlays(&self, only: Option<VolumeId>) -> Result<u64, ReadError> {
        let mut found: Vec<(VolumeId, ChunkIndex)> = Vec::new();
        let mut zeroed: Vec<(VolumeId, Range<u64>)> = Vec::new();
        let mut unallocated = 0;
        {
            let state = self.shard.state.read();
            let frozen = state.frozen.as_ref().map(|frozen| &frozen.overlay);
            for overlay in [Some(&state.active), frozen].into_iter().flatten() {
                let one = only
                    .into_iter()
                    .flat_map(|id| overlay.layers(id).oldest_first().map(move |layer| (id, layer)));
                let all = only.is_none().then(|| overlay.volumes()).into_iter().flatten();
                for (id, volume) in one.chain(all) {
                    let ranges = volume.cleared().filter(|(_, range)| range.kind == ZeroKind::Zero);
                    zeroed.extend(ranges.map(|(start, range)| (id, start.0..range.end.0)));
                    let chunks = volume.chunks().filter(|(_, chunk)| !chunk.is_hole());
                    found.extend(chunks.map(|(at, _)| (id, at)));
                    unallocated += volume.copied_chunks();
                }
            }
        }
        // Sort outside the lock, because the lock stalls the thread that applies entries.
        let mut changed: BTreeMap<VolumeId, BTreeSet<ChunkIndex>> = BTreeMap::new();
        for (id, at) in found {
            changed.entry(id).or_default().insert(at);
        }
        let mut unknown = Vec::new();
        for (volume, mut chunks) in changed {
            for (_, range) in zeroed.iter().filter(|(of, _)| *of == volume) {
                chunks
                    .extract_if(ChunkIndex(range.start)..ChunkIndex(range.end), |_| true)
                    .for_each(drop);
            }
            for chunk in chunks {
                match self.shard.base.cached(volume, chunk) {
                    Some(stored) => unallocated += u64::from(lacks_slot(stored.as_ref())),
                    None => unknown.push((volume, chunk)),
                }
            }
        }
        for (volume, range) in zeroed {
            unallocated += self.unallocated_chunks(volume, range)?;
        }
        Ok(unallocated + self.sample_unallocated(&unknown)?)
    }

    /// Counts the ascending `keys` that have no slot. If their rows lie in many pages, this looks
    /// up an even sample, because health and the planner do not wait for thousands of reads.
    fn sample_unallocated(&self, keys: &[ChunkKey]) -> Result<u64, ReadError> {
        let page_of = |(volume, chunk): &ChunkKey| (*volume, chunk.0 / ROWS_PER_PAGE);
        let pages = || keys.chunk_by(|one, other| page_of(one) == page_of(other));
        let (mut sampled, mut found) = (0, 0);
        for page in pages().step_by(pages().count().div_ceil(SAMPLED_PAGES_MAX).max(1)) {
            let metas = self.shard.base.load(page[0].0, page.iter().map(|key| key.1))?;
            found += metas.iter().filter(|(_, stored)| lacks_slot(stored.as_ref())).count();
            sampled += page.len();
        }
        Ok((keys.len() as u64 * found as u64).checked_div(sampled as u64).unwrap_or(0))
    }

    /// Counts the chunks of the range that have no slot.
    fn unallocated_chunks(&self, volume: VolumeId, range: Range<u64>) -> Result<u64, ReadError> {
        let len = range.end - range.start;
        if len <= POINT_LOOKUPS_MAX {
            let metas = self.shard.base.load(volume, range.map(ChunkIndex))?;
            return Ok(
                metas.iter().filter(|(_, stored)| lacks_slot(stored.as_ref())).count() as u64
            );
        }
        let chunks = ChunkIndex(range.start)..ChunkIndex(range.end);
        let reader = self.shard.base.database().read()?;
        Ok(len - count_allocated(&reader, volume, &chunks)?)
    }

    /// The chunks of a range that were written since the last checkpoint.
    fn written(&self, volume: VolumeId, chunks: &Range<ChunkIndex>) -> BTreeSet<ChunkIndex> {
        let state = self.shard.state.read();
        let overlays = Overlays::of(&state, volume);
        let changed = overlays.newest_first().flat_map(|layer| layer.chunks_within(chunks));
        changed.filter(|at| overlays.chunk(*at).has_content()).collect()
    }

    /// The number of chunks in the range that need a new slot, if the volume's newest snapshot has
    /// the index `snapshot`. **Blocks** on the metadata database.
    fn slots_needed_after(
        &self,
        snapshot: LogIndex,
        target: Target,
        chunks: &Range<ChunkIndex>,
        kind: ReservationKind,
    ) -> Result<u64, ReadError> {
        let volume = target.branch;
        let (claimed, is_changed, has_parent) = {
            let state = self.shard.state.read();
            let overlays = Overlays::of(&state, volume);
            let open = overlays.active.open().into_iter();
            let claimed: Vec<_> = open.flat_map(|layer| layer.chunks_within(chunks)).collect();
            (
                claimed,
                !overlays.chunk(chunks.start).is_empty(),
                !state.ancestors(target)?.is_empty(),
            )
        };
        let reader = self.shard.base.database().read()?;
        // The range of a trim is a single chunk. Trimming a part of a hole leaves a hole.
        if kind == ReservationKind::Trim
            && !is_changed
            && reader.chunk((volume, chunks.start))?.map_or(!has_parent, |stored| stored.is_hole())
        {
            return Ok(0);
        }
        let mut needed = chunks.end.0 - chunks.start.0 - claimed.len() as u64;
        for row in reader.range(volume, chunks)? {
            let (chunk, stored) = row?;
            let has_own_slot = stored.last_index > snapshot && !stored.is_hole();
            needed -= u64::from(has_own_slot && claimed.binary_search(&chunk).is_err());
        }
        Ok(needed)
    }

    /// The space for the rows that a trim of whole `chunks` may add, in slots. **Blocks** on the
    /// metadata database.
    fn slots_for_hole_rows(&self, target: Target, chunks: Range<u64>) -> Result<u64, ReadError> {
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
        let snapshot = self.reader.shared_until(target.branch);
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

fn lacks_slot(stored: Option<&ChunkMeta>) -> bool {
    stored.is_none_or(ChunkMeta::is_hole)
}

/// Counts the chunks of the range that have a slot.
fn count_allocated(
    reader: &ChunkReader,
    volume: VolumeId,
    chunks: &Range<ChunkIndex>,
) -> Result<u64, MetadataError> {
    let mut count = 0;
    for row in reader.range(volume, chunks)? {
        count += u64::from(!row?.1.is_hole());
    }
    Ok(count)
}
