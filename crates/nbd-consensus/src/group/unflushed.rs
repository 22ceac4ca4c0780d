//! Limits the trims that a follower takes between two of its checkpoints.
//!
//! A follower that is slow, or was away, could otherwise give one checkpoint minutes of work. The
//! log of its node would fill meanwhile, and stop the node's other shards.
//!
//! The follower takes only the first entries of an append. To Raft, the leader has then sent a
//! shorter message, and it sends the rest again after a heartbeat. A follower that the majority
//! needs takes everything, because all clients of the shard would wait for it.

use std::collections::VecDeque;

use nbd_model::ReplicaId;
use nbd_model::command::estimated_rows;
use raft::ProgressState;
use raft::eraftpb::Message;

use super::Group;
use crate::limits::{UNFLUSHED_ROWS_MAX, VOTER_LAG_MAX};
use crate::message_flags;

/// The [`estimated_rows`] of the entries in the log that no checkpoint covers.
#[derive(Debug, Default)]
pub(super) struct UnflushedRows {
    /// The index of each entry that has rows, and the running total with that entry.
    totals: VecDeque<(u64, u64)>,
    /// The running total at the last checkpoint.
    flushed: u64,
}

impl UnflushedRows {
    /// Records an entry, which replaces all others from its index on.
    pub(super) fn appended(&mut self, index: u64, data: &[u8]) {
        while self.totals.pop_back_if(|(other, _)| *other >= index).is_some() {}
        let rows = estimated_rows(data);
        if rows > 0 {
            self.totals.push_back((index, self.flushed + self.through(index) + rows));
        }
    }

    pub(super) fn checkpointed(&mut self, index: u64) {
        while let Some((_, total)) = self.totals.pop_front_if(|(other, _)| *other <= index) {
            self.flushed = total;
        }
    }

    fn through(&self, index: u64) -> u64 {
        let count = self.totals.partition_point(|(other, _)| *other <= index);
        count.checked_sub(1).map_or(0, |last| self.totals[last].1 - self.flushed)
    }
}

impl Group {
    /// The [`estimated_rows`] of the applied entries that no checkpoint covers.
    #[must_use]
    pub fn unflushed_rows(&self) -> u64 {
        self.unflushed.through(self.raw.raft.raft_log.applied)
    }

    /// Sets whether a follower waits for a checkpoint at [`UNFLUSHED_ROWS_MAX`]. It does so by
    /// default. The caller must then start that checkpoint.
    pub const fn limit_unflushed_rows(&mut self, is_limited: bool) {
        self.limits_unflushed_rows = is_limited;
    }

    /// As leader, lets the recipient of an append with rows delay them, unless commits need it.
    pub(super) fn permit_delay(&self, message: &mut Message) {
        if message.entries.iter().all(|entry| estimated_rows(&entry.data) == 0) {
            return;
        }
        let (raft, voters) = (&self.raw.raft, self.members.current().voters());
        // A new leader knows nothing about its followers yet. So both may delay for one election
        // timeout, and then one of them must take everything.
        let is_new = self.ticks - self.leader_since < u64::from(self.config.election_ticks);
        let keeps_up = |voter: ReplicaId| {
            // A follower that delays entries leaves this state, so no other relies on it.
            let is_current = raft.prs().get(voter.get()).is_some_and(|progress| {
                progress.state == ProgressState::Replicate
                    && progress.matched + VOTER_LAG_MAX >= raft.raft_log.committed
            });
            is_new || (is_current && self.is_active(voter))
        };
        let others = voters.iter().filter(|voter| voter.get() != message.to);
        let current = others.filter(|voter| **voter == self.config.replica || keeps_up(**voter));
        // No write is accepted until the target of a transfer has all entries.
        if current.count() > voters.len() / 2 && raft.lead_transferee != Some(message.to) {
            message_flags::set_may_delay(message);
        }
    }

    /// As follower, removes the entries of an append that must wait for a checkpoint.
    pub(super) fn delay_rows(&self, message: &mut Message) {
        if !self.limits_unflushed_rows || !message_flags::may_delay(message) {
            return;
        }
        // No checkpoint can flush an uncommitted entry, and its commit may need the later ones.
        let commit = message.commit;
        let mut unflushed = self.unflushed.through(message.index.min(commit));
        let first_delayed = message.entries.iter().position(|entry| {
            let rows = estimated_rows(&entry.data);
            let is_delayed = rows > 0 && unflushed >= UNFLUSHED_ROWS_MAX;
            unflushed += if entry.index <= commit { rows } else { 0 };
            is_delayed
        });
        if let Some(count) = first_delayed {
            message.entries.truncate(count);
        }
    }
}
