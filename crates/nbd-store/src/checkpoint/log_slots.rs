//! Lends slots to the log for direct writes, and adopts them as the slots of their chunks.
//!
//! The log must be able to send each of its entries to a follower. A slot that the log holds is
//! therefore never overwritten: a changed chunk moves instead. One free slot is set aside for each
//! slot of the log, so that these moves succeed on a full disk.

use nbd_model::FormatLevel;
use nbd_model::limits::CHUNK_BYTES;
use nbd_planted::{Fault, is_planted};

use super::{CheckpointError, Checkpointer, data_error};
use crate::chunk::meta::Slot;
use crate::limits::{GROWTH_SLOTS, RECALL_FREE_PERCENT, REPLICAS_PER_DISK, RESERVE_PER_DEMAND};
use crate::overlay::OverlayChunk;
use crate::space::SpaceStatus;

impl Checkpointer {
    /// Takes back the slots of freed segments, and refills the log's reserve in proportion to its
    /// demand. Call this several times a second. Checkpoints also do it while they run.
    ///
    /// # Errors
    /// As [`Checkpointer::run`].
    pub fn lend_slots(&mut self) -> Result<(), CheckpointError> {
        self.attempt(Self::refill_reserve)
    }

    /// Takes back as many slots from the log as possible. Followers lose the covered entries that
    /// refer to slots, and all earlier ones. The other slots wait for the steps that
    /// [`nbd_log::log::SegmentPool::slots_need_writer`] and
    /// [`nbd_log::log::SegmentPool::slots_need_checkpoint`] ask for. Returns whether the log has
    /// lost entries.
    pub fn recall_slots(&mut self) -> bool {
        let has_evicted = self.segments.evict_slots();
        let reserve = self.segments.slots().recall();
        self.slots.take_back(reserve.into_iter().chain(self.segments.take_freed_slots()));
        self.gauge.space.set_slots(&self.slots);
        has_evicted
    }

    /// The number of slots that the log holds, including its reserve.
    #[must_use]
    pub fn lent_slots(&self) -> u64 {
        self.slots.lent()
    }

    /// The number of free slots that are set aside for those of the log. After a new loan, this
    /// number equals [`Self::lent_slots`].
    #[must_use]
    pub fn slots_set_aside(&self) -> u64 {
        self.slots.set_aside()
    }

    /// The number of slots that the log has asked for since the start.
    #[must_use]
    pub const fn demanded_slots(&self) -> u64 {
        self.demanded_slots
    }

    /// Whether new data may soon need the space of the log's slots. Ignores the claims of pending
    /// changes, because small overwrites claim far more than they need.
    #[must_use]
    pub fn is_short_of_space(&self) -> bool {
        self.surplus_slots() == 0
    }

    /// The usable space beyond the margin at which the log must give its slots back.
    fn surplus_slots(&self) -> u64 {
        if self.gauge.space.checkpoint_lacks_space() {
            return 0;
        }
        let SpaceStatus { file, disk, total, .. } = self.gauge.space.status(0);
        let margin = self.segments.bytes_max() / CHUNK_BYTES + total * RECALL_FREE_PERCENT / 100;
        (file + disk).saturating_sub(margin)
    }

    /// Implements [`Self::lend_slots`]. An open transaction neither stores nor undoes the loans.
    pub(super) fn refill_reserve(&mut self) -> Result<(), CheckpointError> {
        let freed = self.segments.take_freed_slots();
        let demand = self.segments.slots().take_demand();
        if freed.is_empty() && demand == 0 && self.slots.missing_for_loans(0) == 0 {
            return Ok(());
        }
        self.demanded_slots += demand;
        self.slots.take_back(freed);
        let count = self.slots_to_lend(demand)?;
        while let missing @ 1.. = self.slots.missing_for_loans(count) {
            if !self.allocate_slots(missing.min(GROWTH_SLOTS))? {
                break;
            }
        }
        self.segments.slots().lend(self.slots.lend(count));
        self.gauge.space.measure(&self.slots).map_err(data_error)
    }

    fn slots_to_lend(&self, demand: u64) -> Result<u64, CheckpointError> {
        // An earlier program would take a batch with references for the end of the log.
        let is_prepared = self.base.database().is_prepared(FormatLevel::DIRECT_WRITES)?;
        if !is_prepared && !is_planted(Fault::DirectUnprepared) {
            return Ok(0);
        }
        let log_slots = self.segments.bytes_max() / CHUNK_BYTES;
        let wanted = (demand * RESERVE_PER_DEMAND).min(log_slots / 4);
        // Stop well before a recall is due, so that the node does not alternate between both.
        let kept = log_slots + self.gauge.space.claimed() * REPLICAS_PER_DISK;
        let affordable = self.surplus_slots().saturating_sub(kept) / 2;
        Ok(wanted.saturating_sub(self.segments.slots().reserved()).min(affordable))
    }

    /// Takes the slot in which a direct write has stored the whole changed chunk, if there is one.
    pub(super) fn adopt_slot(&mut self, change: &OverlayChunk) -> Option<Slot> {
        let slot = Slot(self.segments.slots().slot_at(change.contiguous_from()?)?);
        self.slots.adopt(slot).then_some(slot)
    }
}
