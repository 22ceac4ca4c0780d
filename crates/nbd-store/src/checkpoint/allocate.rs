//! Assigns slots to the chunks of a checkpoint, and frees the slots of trimmed chunks.

use nbd_log::io::is_out_of_space;
use nbd_model::limits::{BLOCKS_PER_CHUNK, CHUNK_BYTES};
use nbd_planted::{Fault, is_planted};

use super::batch::BlockOrigin;
use super::inherit::or_inherited;
use super::work::WorkItem;
use super::{CheckpointError, CheckpointReport, Checkpointer, TransactionState, data_error};
use crate::chunk::Target;
use crate::chunk::database::snapshots::VersionTable;
use crate::chunk::database::{self, ChunkTable};
use crate::chunk::meta::{ChunkKey, ChunkMeta, Slot, StoredBlock};
use crate::limits::{GROWTH_SLOTS, META_HEADROOM_BYTES};
use crate::overlay::{BlockBase, OverlayChunk, ZeroKind};

/// The result of [`Checkpointer::place`] for one work item.
pub(super) enum PlacementResult<'a> {
    Placed,
    /// This remainder comes next, perhaps in the next transaction.
    Partly(WorkItem<'a>),
    /// This remainder is left to reclaim, unless the checkpoint lacks slots.
    Postponed(WorkItem<'a>),
    /// The item needs a slot, and none is free. Or it needs a hole row, and the disk is full.
    OutOfSlots,
}

impl Checkpointer {
    /// Updates the chunk table for one work item, or adds the chunk to the batch if blocks must be
    /// written.
    ///
    /// Skips a stored chunk that already contains the item's entry or a newer one. This happens
    /// when entries are replayed over an interrupted checkpoint, or over chunks from a replica that
    /// is ahead.
    ///
    /// A stored chunk that a snapshot needs keeps its slot as a preserved version.
    pub(super) fn place<'a>(
        &mut self,
        table: &mut ChunkTable<'_>,
        versions: &mut VersionTable<'_>,
        work: &WorkItem<'a>,
        progress: &mut TransactionState,
        report: &mut CheckpointReport,
    ) -> Result<PlacementResult<'a>, CheckpointError> {
        match work {
            // A trim frees its whole chunks here. The trim of a whole volume can take several
            // transactions.
            WorkItem::Remove { volume, chunks, index, may_wait } => {
                let mut max = progress.changes_max.saturating_sub(progress.changes);
                if self.references[&self.base.shard_of(*volume)]
                    .references
                    .newest(*volume)
                    .is_some()
                {
                    // Preserving a chunk changes two tables.
                    max /= 2;
                }
                if *may_wait && !is_planted(Fault::EndInCheckpoint) {
                    match self.step_rows.saturating_sub(progress.ended_rows) {
                        0 => return Ok(PlacementResult::Postponed(work.clone())),
                        left => max = max.min(left),
                    }
                }
                let mut removed = Vec::new();
                let collect = |chunk, stored| removed.push(((*volume, chunk), stored));
                let next =
                    database::remove_chunks(table, *volume, chunks, *index, max.max(1), collect)?;
                for (key, stored) in &removed {
                    self.give_up_slot(versions, *key, stored, *index, progress)?;
                }
                progress.changes += removed.len();
                report.chunks += removed.len() as u64;
                progress.ended_rows += if *may_wait { removed.len() } else { 0 };
                let Some(next) = next.filter(|next| *next < chunks.end) else {
                    return Ok(PlacementResult::Placed);
                };
                let (volume, index, may_wait) = (*volume, *index, *may_wait);
                let rest = WorkItem::Remove { volume, chunks: next..chunks.end, index, may_wait };
                Ok(if may_wait {
                    PlacementResult::Postponed(rest)
                } else {
                    PlacementResult::Partly(rest)
                })
            }
            WorkItem::Zero { volume, chunk, index } => {
                let key = (*volume, *chunk);
                let old = database::get_chunk(table, key)?;
                if self.contains_change(versions, key, old.as_ref(), *index)? {
                    return Ok(PlacementResult::Placed);
                }
                let slot = match old {
                    Some(old)
                        if !old.is_hole()
                            && self.needed_version(*volume, &old, *index).is_none() =>
                    {
                        old.slot
                    }
                    _ => {
                        let Some(slot) = self.take_slot(progress)? else {
                            return Ok(PlacementResult::OutOfSlots);
                        };
                        if let Some(old) = old {
                            self.give_up_slot(versions, key, &old, *index, progress)?;
                        }
                        slot
                    }
                };
                self.track_filled(key, old);
                let mut meta = ChunkMeta::new(slot);
                meta.last_index = *index;
                meta.zero = u16::MAX;
                database::put_chunk(table, key, Some(&meta))?;
                report.chunks += 1;
                Ok(PlacementResult::Placed)
            }
            WorkItem::Change { volume, chunk, change, ancestors } => {
                let (key, change) = ((*volume, *chunk), (*change, *ancestors));
                self.place_change(table, versions, key, change, progress, report)
            }
            WorkItem::Range(range) => self.place_range(table, versions, range, progress, report),
        }
    }

    fn place_change<'a>(
        &mut self,
        table: &mut ChunkTable<'_>,
        versions: &mut VersionTable<'_>,
        key: ChunkKey,
        (change, ancestors): (&OverlayChunk, Option<&[Target]>),
        progress: &mut TransactionState,
        report: &mut CheckpointReport,
    ) -> Result<PlacementResult<'a>, CheckpointError> {
        let (old, index) = (database::get_chunk(table, key)?, change.last_index());
        if self.contains_change(versions, key, old.as_ref(), index)? {
            return Ok(PlacementResult::Placed);
        }
        let below = or_inherited(old, table, versions, ancestors.unwrap_or_default(), key.1)?;
        let mut meta = below.unwrap_or_else(|| ChunkMeta::new(Slot(0)));
        apply_change(&mut meta, change);
        if meta.is_hole() {
            if ancestors.is_some() {
                self.put_hole(table, versions, key, old, index, progress)?;
                report.chunks += 1;
            } else if let Some(old) = old {
                self.give_up_slot(versions, key, &old, index, progress)?;
                database::put_chunk(table, key, None)?;
                progress.changed.push((key, None));
                report.chunks += 1;
            }
            return Ok(PlacementResult::Placed);
        }
        // Overwriting in place is safe only for blocks whose whole content is in the log.
        let is_shared = old.is_some_and(|old| self.needed_version(key.0, &old, index).is_some())
            && !is_planted(Fault::OverwriteFirst);
        let is_split = change.is_split() && !is_planted(Fault::PartialBlockInPlace);
        let is_lent = old.is_some_and(|old| self.slots.is_lent(old.slot))
            && !is_planted(Fault::LogSlotOverwritten);
        let moves = old.is_none_or(|old| old.is_hole()) || is_shared || is_split || is_lent;
        let adopted = self.adopt_slot(change);
        if moves || adopted.is_some() {
            let slot = if adopted.is_some() { adopted } else { self.take_slot(progress)? };
            let Some(slot) = slot else {
                return Ok(PlacementResult::OutOfSlots);
            };
            meta.slot = slot;
            if let Some(old) = old {
                self.give_up_slot(versions, key, &old, index, progress)?;
            }
        }
        self.track_filled(key, old);
        self.batch.add_chunk(key, meta);
        if adopted.is_some() {
            return Ok(PlacementResult::Placed);
        }
        let old_block = |block| below.map_or(StoredBlock::Hole, |below| below.block(block));
        for block in (0..BLOCKS_PER_CHUNK).filter(|block| meta.present & (1 << block) != 0) {
            let fragments = change.fragments(block);
            let origin = match change.base(block) {
                BlockBase::Log(source) => BlockOrigin::Log(source),
                BlockBase::Cleared(_) => BlockOrigin::Zeroes,
                BlockBase::Below if moves || !fragments.is_empty() => old_block(block).into(),
                BlockBase::Below => continue,
            };
            self.batch.add_block(block, origin, fragments);
        }
        Ok(PlacementResult::Placed)
    }

    /// Takes a free slot. If none is free, allocates disk space for unbacked slots, or grows the
    /// data file. Returns `None` if the disk is full.
    pub(super) fn take_slot(
        &mut self,
        progress: &mut TransactionState,
    ) -> Result<Option<Slot>, CheckpointError> {
        if self.slots.free() == 0 && !progress.is_full {
            // Prefer a large allocation, and fall back to smaller ones.
            let has_grown = self.allocate_slots(GROWTH_SLOTS)?
                || self.allocate_slots(16)?
                || self.allocate_slots(1)?;
            progress.is_full = !has_grown;
        }
        let may_take = self.slots.free() > 0 || progress.is_checkpoint;
        Ok(may_take.then(|| self.slots.take()).flatten())
    }

    /// Allocates disk space for up to `max` more free slots. Returns `false` if the disk is full.
    pub(super) fn allocate_slots(&mut self, max: u64) -> Result<bool, CheckpointError> {
        self.gauge.space.limit_backlogs().map_err(data_error)?;
        let slots = self.slots.without_space(max);
        let (offset, bytes) = (slots.start * CHUNK_BYTES, (slots.end - slots.start) * CHUNK_BYTES);
        let kept = META_HEADROOM_BYTES + self.segments.unreserved_bytes();
        if slots.is_empty() || self.disk.space_available().map_err(data_error)? < bytes + kept {
            return Ok(false);
        }
        match self.base.data().allocate(offset, bytes) {
            Ok(()) => {
                self.slots.allocated(&slots);
                Ok(true)
            }
            Err(error) if is_out_of_space(&error) => Ok(false),
            Err(error) => Err(data_error(error)),
        }
    }
}

/// Applies a chunk's changes to its metadata. A block with fragments counts as present, and the
/// batch computes its checksum later.
fn apply_change(meta: &mut ChunkMeta, change: &OverlayChunk) {
    meta.last_index = meta.last_index.max(change.last_index());
    for block in 0..BLOCKS_PER_CHUNK {
        match change.base(block) {
            BlockBase::Below => {}
            BlockBase::Cleared(ZeroKind::Hole) => meta.clear(block),
            BlockBase::Cleared(ZeroKind::Zero) => meta.set_zero(block),
            BlockBase::Log(source) => meta.set_data(block, source.crc),
        }
        if !change.fragments(block).is_empty() {
            meta.set_data(block, 0);
        }
    }
}
