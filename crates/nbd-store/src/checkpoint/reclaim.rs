//! Giving the disk space of free slots back to the file system.
//!
//! ```text
//!   1 choose    free slots, the last ones that would be taken; they can no longer be taken
//!   2 commit    one transaction: "these slots have no space"
//!   3 punch     holes into the data file
//!   4 measure   what the disk can give now
//! ```
//!
//! Between 1 and 4 the space counts neither as the data file's nor as the disk's, so that no
//! mutation is admitted because of space that is gone. After a crash between 2 and 3 the slots
//! still have space: each start punches all holes once more.

use std::ops::Range;

use nbd_model::limits::{CHUNK_BYTES, to_usize};

use super::{CheckpointError, Checkpointer, data_error};
use crate::chunk::database::MetadataError;
use crate::limits::{PUNCHED_SLOTS_MAX, RETURNED_RUNS_MAX, RETURNED_SLOTS_MAX};

impl Checkpointer {
    /// The fewest slots that were free at any time since the last call: their space can be given
    /// back. 0 if the file system cannot take space back.
    pub fn unused_slots(&mut self) -> u64 {
        if self.keeps_space { 0 } else { self.slots.unused() }
    }

    /// Gives the disk space of free slots back: of at most `max`, of no more than one step may
    /// take, and of none that changes in the log may need. Returns their number. Also does a part
    /// of what an earlier life of the node may have left undone.
    ///
    /// # Errors
    /// [`CheckpointError::NoSpace`] if the disk is too full for the metadata, after which
    /// everything goes on as before, or a fatal one.
    pub fn return_space(&mut self, max: u64) -> Result<u64, CheckpointError> {
        if self.keeps_space || (max == 0 && !self.slots.is_unsure()) {
            return Ok(0);
        }
        self.attempt(|this| {
            for _ in 0..RETURNED_RUNS_MAX {
                let Some(slots) = this.slots.next_unsure(RETURNED_SLOTS_MAX) else { break };
                // Where holes are refused, all of these slots still have their space.
                if !this.punch(slots)? && !this.keeps_space {
                    break;
                }
            }
            let before = this.slots.free();
            // Read only now, because mutations were admitted while holes were punched.
            let unclaimed = before.saturating_sub(this.gauge.space.claimed());
            let max = max.min(unclaimed).min(RETURNED_SLOTS_MAX);
            if max > 0 && !this.keeps_space {
                for slots in this.give_up(max)? {
                    this.punch(slots)?;
                }
            }
            let returned = before.saturating_sub(this.slots.free());
            this.gauge.space.measure(this.slots.free()).map_err(data_error)?;
            Ok::<_, CheckpointError>(returned)
        })
    }

    /// Steps 1 and 2.
    fn give_up(&mut self, max: u64) -> Result<Vec<Range<u64>>, CheckpointError> {
        self.changes_max()?;
        if self.slots.needs_sync() {
            // Before the choice: if a full disk refuses this, the slots stay free.
            self.sync_data()?;
        }
        let chosen = self.slots.give_up(max, RETURNED_RUNS_MAX);
        self.gauge.space.set_free_slots(self.slots.free());
        let txn = self.base.database().write()?;
        self.put_books(&txn)?;
        txn.commit().map_err(MetadataError::from)?;
        let left = self.books_are_durable();
        assert!(left.is_empty(), "no other transaction is being built");
        Ok(chosen)
    }

    /// Step 3 for slots that lie together. `false`: the file system did not take all of the space.
    fn punch(&mut self, slots: Range<u64>) -> Result<bool, CheckpointError> {
        for start in slots.clone().step_by(to_usize(PUNCHED_SLOTS_MAX)) {
            let end = slots.end.min(start + PUNCHED_SLOTS_MAX);
            let (offset, len) = (start * CHUNK_BYTES, (end - start) * CHUNK_BYTES);
            match self.base.data().punch_hole(offset, len).map_err(data_error) {
                Ok(true) => {}
                Ok(false) => {
                    if !std::mem::replace(&mut self.keeps_space, true) {
                        tracing::info!(
                            "the file system cannot take space back from the data file: the space \
                             of deleted data is kept for new data"
                        );
                    }
                    self.slots.allocated(&(start..slots.end));
                    return Ok(false);
                }
                // Some file systems need space to take space back.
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
