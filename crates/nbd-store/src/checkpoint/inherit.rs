//! Flushes the changes of branches that began with a parent.
//!
//! A chunk without a version in such a branch is inherited. The first change copies the rest of the
//! chunk from the ancestors, so that every version stays whole. A trimmed chunk becomes a *hole
//! row*, which has no slot and hides the chunk of the parent.
//!
//! **Invariant.** Only the end of such a branch removes its rows, even after a flatten. A replica
//! may replay the log over a newer history, and would take a missing row as inherited.

use std::ops::Range;

use nbd_model::limits::{BLOCKS_PER_CHUNK, CHUNK_BYTES};
use nbd_model::{ChunkIndex, LogIndex, VolumeId};

use super::allocate::PlacementResult;
use super::work::{BranchRange, RangeAction, WorkItem};
use super::{CheckpointError, CheckpointReport, Checkpointer, TransactionState, data_error};
use crate::chunk::Target;
use crate::chunk::database::snapshots::VersionTable;
use crate::chunk::database::{self, ChunkTable, MetadataError};
use crate::chunk::history;
use crate::chunk::meta::{ChunkKey, ChunkMeta, StoredBlock};
use crate::limits::{META_HEADROOM_BYTES, RETURNED_SLOTS_MAX, SPARE_SLOTS};

impl Checkpointer {
    /// Handles the first chunk of a range that can need work, and returns the rest of the range.
    pub(super) fn place_range<'a>(
        &mut self,
        table: &mut ChunkTable<'_>,
        versions: &mut VersionTable<'_>,
        range: &BranchRange<'a>,
        progress: &mut TransactionState,
        report: &mut CheckpointReport,
    ) -> Result<PlacementResult<'a>, CheckpointError> {
        let BranchRange { branch, ref chunks, index, action, layer, ancestors } = *range;
        let own = (action == RangeAction::Trim).then_some(branch);
        let Some(chunk) = next_stored(table, versions, own, ancestors, chunks)? else {
            return Ok(PlacementResult::Placed);
        };
        let key = (branch, chunk);
        let old = database::get_chunk(table, key)?;
        // Another work item of this layer gives the chunk its row.
        let is_done = match action {
            RangeAction::Trim => layer.has_chunk(chunk) || old.is_some_and(|old| old.is_hole()),
            RangeAction::Copy => layer.layer(chunk).is_some() || old.is_some(),
        };
        if !is_done
            && !self.contains_change(versions, key, old.as_ref(), index)?
            && let Some(content) = or_inherited(old, table, versions, ancestors, chunk)?
        {
            if action == RangeAction::Trim || content.is_hole() {
                if old.is_none() && !self.has_space_for_holes(progress)? {
                    return Ok(PlacementResult::OutOfSlots);
                }
                self.put_hole(table, versions, key, old, index, progress)?;
                report.chunks += 1;
            } else if !self.copy_chunk(key, &content, index, progress)? {
                return Ok(PlacementResult::OutOfSlots);
            }
        }
        let rest = BranchRange { chunks: chunk.next()..chunks.end, ..*range };
        Ok(PlacementResult::Partly(WorkItem::Range(rest)))
    }

    /// Whether this transaction may add hole rows for inherited chunks.
    ///
    /// Another program may have taken the space that their trim reserved. They must leave space for
    /// the log and for the checkpoint of a deletion, or nothing could free space again.
    fn has_space_for_holes(
        &self,
        progress: &mut TransactionState,
    ) -> Result<bool, CheckpointError> {
        if let Some(known) = progress.has_space_for_holes {
            return Ok(known);
        }
        let kept = META_HEADROOM_BYTES / 2 + self.segments.unreserved_bytes();
        let available = self.disk.space_available().map_err(data_error)?;
        Ok(*progress.has_space_for_holes.insert(available >= kept))
    }

    /// Returns the space of some free slots to the file system, between two transactions. A
    /// reservation counts free slots, but rows cannot use them. Returns `false` without progress.
    pub(super) fn make_space_for_holes(&mut self) -> Result<bool, CheckpointError> {
        let wanted = META_HEADROOM_BYTES + self.segments.unreserved_bytes();
        let lacking = wanted.saturating_sub(self.disk.space_available().map_err(data_error)?);
        let max = lacking.div_ceil(CHUNK_BYTES).min(self.slots.free().saturating_sub(SPARE_SLOTS));
        if max == 0 || self.cannot_punch {
            return Ok(false);
        }
        let mut is_returned = false;
        for slots in self.mark_unbacked(max.min(RETURNED_SLOTS_MAX))? {
            is_returned |= self.punch(slots)?;
        }
        self.gauge.space.measure(&self.slots).map_err(data_error)?;
        Ok(is_returned)
    }

    /// Replaces the current version `old` with a hole row.
    pub(super) fn put_hole(
        &mut self,
        table: &mut ChunkTable<'_>,
        versions: &mut VersionTable<'_>,
        key: ChunkKey,
        old: Option<ChunkMeta>,
        index: LogIndex,
        progress: &mut TransactionState,
    ) -> Result<(), MetadataError> {
        match old {
            Some(old) => self.give_up_slot(versions, key, &old, index, progress)?,
            None => self.track_created(key),
        }
        let hole = ChunkMeta::hole(index);
        progress.changed.push((key, Some(hole)));
        database::put_chunk(table, key, Some(&hole))
    }

    /// Adds a copy of an inherited chunk to the batch. Returns `false` if no slot is free.
    fn copy_chunk(
        &mut self,
        key: ChunkKey,
        inherited: &ChunkMeta,
        index: LogIndex,
        progress: &mut TransactionState,
    ) -> Result<bool, CheckpointError> {
        let Some(slot) = self.take_slot(progress)? else { return Ok(false) };
        self.track_created(key);
        self.batch.add_chunk(key, ChunkMeta { slot, last_index: index, ..*inherited });
        for block in 0..BLOCKS_PER_CHUNK {
            if let stored @ StoredBlock::Data { .. } = inherited.block(block) {
                self.batch.add_block(block, stored.into(), &[]);
            }
        }
        Ok(true)
    }
}

/// Returns `own`, or else the version of the nearest ancestor that has one.
pub(super) fn or_inherited(
    own: Option<ChunkMeta>,
    table: &ChunkTable<'_>,
    versions: &mut VersionTable<'_>,
    ancestors: &[Target],
    chunk: ChunkIndex,
) -> Result<Option<ChunkMeta>, MetadataError> {
    let mut found = own;
    for ancestor in ancestors {
        let (None, Some(index)) = (found, ancestor.index) else { break };
        let key = (ancestor.branch, chunk);
        let (next, current) =
            (versions.next_version(key, index)?, database::get_chunk(table, key)?);
        found = history::state_at(index, next, current);
    }
    Ok(found)
}

/// The first chunk of the range that has a row in the branch `own`, or any version in an ancestor.
fn next_stored(
    table: &ChunkTable<'_>,
    versions: &mut VersionTable<'_>,
    own: Option<VolumeId>,
    ancestors: &[Target],
    chunks: &Range<ChunkIndex>,
) -> Result<Option<ChunkIndex>, MetadataError> {
    let mut end = chunks.end;
    for branch in own.into_iter().chain(ancestors.iter().map(|ancestor| ancestor.branch)) {
        end = table.first_within(branch, &(chunks.start..end))?.unwrap_or(end);
        if Some(branch) != own {
            end = versions.first_within(branch, &(chunks.start..end))?.unwrap_or(end);
        }
    }
    Ok((end < chunks.end).then_some(end))
}
