//! Returns the disk space of free slots to the file system.
//!
//! ```text
//!   1 choose    the highest free slots, and withdraw them from allocation
//!   2 commit    one transaction: "these slots have no space"
//!   3 punch     holes into the data file
//!   4 measure   the free space of the disk
//! ```
//!
//! Between steps 1 and 4, the space counts as free neither in the data file nor on the disk. No
//! reservation can therefore rely on space that is gone. After a crash between steps 2 and 3, the
//! slots still occupy space, so each start punches all holes again.

use std::ops::Range;

use nbd_model::limits::{CHUNK_BYTES, to_usize};

use super::{CheckpointError, Checkpointer, data_error};
use crate::chunk::database::MetadataError;
use crate::limits::{PUNCHED_SLOTS_MAX, RETURNED_RUNS_MAX, RETURNED_SLOTS_MAX};

impl Checkpointer {
    /// The number of slots that the allocator counts as occupied.
    #[must_use]
    pub fn used_slots(&self) -> u64 {
        self.slots.used()
    }

    /// The minimum number of free slots since the last call. The space of that many slots can be
    /// returned. Returns 0 if the file system cannot punch holes.
    pub fn unused_slots(&mut self) -> u64 {
        if self.cannot_punch { 0 } else { self.slots.unused() }
    }

    /// Returns the disk space of up to `max` free slots to the file system, and reports their
    /// number. One call handles at most [`RETURNED_SLOTS_MAX`] slots, and keeps those that pending
    /// changes may need. It also punches some holes that an earlier process may have missed.
    ///
    /// # Errors
    /// [`CheckpointError::NoSpace`] if the disk is too full for the metadata; the store stays
    /// usable. Other errors are fatal.
    pub fn return_space(&mut self, max: u64) -> Result<u64, CheckpointError> {
        if self.cannot_punch || (max == 0 && !self.slots.has_unpunched()) {
            return Ok(0);
        }
        self.attempt(|this| {
            for _ in 0..RETURNED_RUNS_MAX {
                let Some(slots) = this.slots.next_unpunched(RETURNED_SLOTS_MAX) else { break };
                // If hole punching is unsupported, continue so that `punch` marks each run as free.
                if !this.punch(slots)? && !this.cannot_punch {
                    break;
                }
            }
            let before = this.slots.free();
            // Read the claims only now, because space may have been reserved during the punching.
            let unclaimed = before.saturating_sub(this.gauge.space.claimed());
            let max = max.min(unclaimed).min(RETURNED_SLOTS_MAX);
            if max > 0 && !this.cannot_punch {
                for slots in this.mark_unbacked(max)? {
                    this.punch(slots)?;
                }
            }
            let returned = before.saturating_sub(this.slots.free());
            this.gauge.space.measure(&this.slots).map_err(data_error)?;
            Ok::<_, CheckpointError>(returned)
        })
    }

    /// Steps 1 and 2: durably marks up to `max` free slots as unbacked.
    pub(super) fn mark_unbacked(&mut self, max: u64) -> Result<Vec<Range<u64>>, CheckpointError> {
        self.changes_max()?;
        if self.slots.needs_sync() {
            // Sync first, so that the slots stay free if the sync fails on a full disk.
            self.sync_data()?;
        }
        let runs_max = RETURNED_RUNS_MAX * self.gauge.space.step_scale();
        let chosen = self.slots.mark_unbacked(max, runs_max);
        self.gauge.space.set_slots(&self.slots);
        let txn = self.base.database().write()?;
        self.write_allocation_tables(&txn)?;
        txn.commit().map_err(MetadataError::from)?;
        let retired = self.allocation_committed();
        assert!(retired.is_empty(), "no other transaction is being built");
        Ok(chosen)
    }

    /// Step 3 for contiguous slots. Returns `false` if some of the space was not freed.
    pub(super) fn punch(&mut self, slots: Range<u64>) -> Result<bool, CheckpointError> {
        for start in slots.clone().step_by(to_usize(PUNCHED_SLOTS_MAX)) {
            let end = slots.end.min(start + PUNCHED_SLOTS_MAX);
            let (offset, len) = (start * CHUNK_BYTES, (end - start) * CHUNK_BYTES);
            match self.base.data().punch_hole(offset, len).map_err(data_error) {
                Ok(true) => {}
                Ok(false) => {
                    if !std::mem::replace(&mut self.cannot_punch, true) {
                        tracing::info!(
                            "hole punching is not supported by the file system: the space \
                             of deleted data is kept for new data"
                        );
                    }
                    self.slots.allocated(&(start..slots.end));
                    return Ok(false);
                }
                // Some file systems need free space to punch a hole.
                Err(CheckpointError::NoSpace) => {
                    self.slots.retry(&(start..slots.end));
                    return Ok(false);
                }
                Err(error) => return Err(error),
            }
        }
        Ok(true)
    }
}
