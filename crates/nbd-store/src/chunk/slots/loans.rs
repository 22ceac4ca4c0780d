//! The slots that are lent to the log for direct writes.
//!
//! A slot can have two users: a row of the metadata database, and the log. It becomes free when
//! both have given it up. The stored bitmaps know only the rows, so each start restores the loans
//! from the log.

use std::collections::BTreeSet;

use nbd_planted::{Fault, is_planted};

use super::SlotMap;
use crate::chunk::meta::Slot;

/// The log's size limits both sets.
#[derive(Debug, Default)]
pub(super) struct Loans {
    pub(super) all: BTreeSet<u64>,
    /// The lent slots that are neither in use by a row, nor taken, nor retired.
    pub(super) without_row: BTreeSet<u64>,
}

impl SlotMap {
    /// The number of slots that the log holds.
    pub(crate) fn lent(&self) -> u64 {
        self.loans.all.len() as u64
    }

    /// The number of free slots that are set aside for moving the chunks of lent slots.
    pub(crate) fn set_aside(&self) -> u64 {
        self.free.min(self.lent())
    }

    pub(crate) fn is_lent(&self, slot: Slot) -> bool {
        self.loans.all.contains(&slot.0)
    }

    /// The free slots that are lacking for `count` more loans. Each loan takes one slot, and sets
    /// another one aside. After a crash, even the existing loans can lack some.
    pub(crate) fn missing_for_loans(&self, count: u64) -> u64 {
        let needed =
            if is_planted(Fault::DirectWhenFull) { count } else { self.lent() + 2 * count };
        needed.saturating_sub(self.free)
    }

    /// Lends up to `max` of the lowest free slots. At least as many stay free as are lent.
    pub(crate) fn lend(&mut self, max: u64) -> Vec<u64> {
        let count = max.min(self.free() / 2);
        let count = if is_planted(Fault::DirectWhenFull) && max > 0 { self.free } else { count };
        let mut slots: Vec<_> = (0..count).filter_map(|_| Some(self.take_lowest()?.0)).collect();
        self.loans.without_row.extend(&slots);
        self.loans.all.extend(&slots);
        if is_planted(Fault::DirectInPlace) && self.free() > 0 {
            let has_chunk = |slot: &u64| self.is_used(Slot(*slot)) && !self.is_lent(Slot(*slot));
            slots.extend((0..self.len).find(has_chunk));
            self.loans.all.extend(&slots);
        }
        slots
    }

    /// Restores a loan after all bitmaps are loaded. Returns `false` if the slot is past the end of
    /// the file, or already lent.
    pub(crate) fn restore_loan(&mut self, slot: u64) -> bool {
        if slot >= self.len || self.is_lent(Slot(slot)) {
            return false;
        }
        if self.unbacked.contains(slot) {
            // The slot got its space back after the last transaction.
            self.allocated(&(slot..slot + 1));
        }
        if !self.is_set(Slot(slot)) {
            self.occupy(Slot(slot));
            self.loans.without_row.insert(slot);
        }
        self.loans.all.insert(slot)
    }

    /// Like [`Self::take`], for a lent slot. Returns `false` if a row has the slot already.
    pub(crate) fn adopt(&mut self, slot: Slot) -> bool {
        let is_adopted = self.loans.without_row.remove(&slot.0);
        if is_adopted {
            self.taken.push(slot);
            self.mark_dirty(slot);
        }
        is_adopted
    }

    /// Ends the loans of these slots, and frees those that no row has.
    pub(crate) fn take_back(&mut self, slots: impl IntoIterator<Item = u64>) {
        let mut unused = Vec::new();
        for slot in slots {
            self.loans.all.remove(&slot);
            if self.loans.without_row.remove(&slot) {
                unused.push(Slot(slot));
            }
        }
        self.release(unused);
    }
}
