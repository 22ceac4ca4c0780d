//! Tracks appends that are not yet durable.

use std::collections::VecDeque;

use crate::input::ReadyNumber;

/// The ready numbers of appends that are not yet durable. A `Ready` with no writes and no deferred
/// messages gets no append, and completes together with its predecessors.
#[derive(Debug, Default)]
pub(crate) struct PendingAppends {
    /// In ascending order.
    outstanding: VecDeque<u64>,
    /// Number of the last ready, `>=` everything outstanding.
    issued: u64,
    /// Offset for the ready numbers of raft-rs, which restart after a snapshot installation.
    base: u64,
    /// The last outstanding append with a new term or vote.
    vote: Option<u64>,
    /// The last outstanding append that may store the commit of the last change of voters.
    change: Option<u64>,
}

impl PendingAppends {
    /// Records the next `Ready`, given its number in raft-rs.
    pub(crate) fn issue(&mut self, number: u64) {
        let number = self.base + number;
        assert!(number > self.issued, "ready {number} after {}", self.issued);
        self.issued = number;
    }

    /// Records an append for the last `Ready`. `vote` is true if it stores a new term or vote.
    pub(crate) fn append(&mut self, vote: bool) -> ReadyNumber {
        self.outstanding.push_back(self.issued);
        if vote {
            self.vote = Some(self.issued);
        }
        ReadyNumber(self.issued)
    }

    /// Records that a change of voters was applied. Its commit index is durable once all appends
    /// so far are.
    pub(crate) fn record_change(&mut self) {
        self.change = self.outstanding.back().copied();
    }

    /// Continues the numbering for a new raft-rs node, which has nothing to persist.
    pub(crate) const fn start_over(&mut self) {
        self.base = self.issued;
    }

    /// Marks appends up to `number` as durable. Returns the raft-rs number of the last completed
    /// `Ready`, including those without an append. Returns 0 if that `Ready` belongs to a previous
    /// raft-rs node.
    ///
    /// # Panics
    ///
    /// If no append of that number is outstanding.
    pub(crate) fn persisted(&mut self, number: ReadyNumber) -> u64 {
        let position = self.outstanding.binary_search(&number.0);
        let Ok(position) = position else {
            panic!("ready {} is not outstanding: it was repeated or never issued", number.0);
        };
        self.outstanding.drain(..=position);
        self.vote = self.vote.filter(|vote| *vote > number.0);
        self.change = self.change.filter(|change| *change > number.0);
        let through = self.outstanding.front().map_or(self.issued, |next| next - 1);
        through.saturating_sub(self.base)
    }

    /// raft-rs's number of the last ready.
    pub(crate) const fn issued(&self) -> u64 {
        self.issued - self.base
    }

    /// Number of outstanding appends.
    pub(crate) fn len(&self) -> usize {
        self.outstanding.len()
    }

    /// Whether a new term or vote is not yet durable.
    pub(crate) const fn vote_outstanding(&self) -> bool {
        self.vote.is_some()
    }

    /// Whether a crash could make this replica forget the last change of voters.
    pub(crate) const fn change_outstanding(&self) -> bool {
        self.change.is_some()
    }

    pub(crate) fn is_ordered(&self) -> bool {
        self.outstanding.back().is_none_or(|back| *back <= self.issued)
            && self.outstanding.front() <= self.outstanding.back()
    }
}
