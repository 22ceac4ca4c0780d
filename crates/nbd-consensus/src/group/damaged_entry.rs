//! Replaces a leader whose copy of an uncommitted entry is damaged.
//!
//! Followers refuse such an entry, so nothing commits. They still get heartbeats, so no election
//! starts. The leader therefore steps down, and its successor replaces the entry.

use raft::eraftpb::EntryType;

use super::Group;
use crate::limits::{DAMAGE_CHECK_ELECTIONS, DAMAGE_PAUSE_ELECTIONS};

impl Group {
    /// Handles a leader's tick. Verifies entries only while commits stall, to save CPU time.
    pub(super) fn step_down_if_damaged(&mut self) {
        let timeout = u64::from(self.config.election_ticks);
        if !self.ticks.is_multiple_of(DAMAGE_CHECK_ELECTIONS * timeout) {
            return;
        }
        let committed = self.raw.raft.raft_log.committed;
        if std::mem::replace(&mut self.committed_at_check, committed) != committed {
            return;
        }
        let Some(index) = self.first_damaged_above(committed) else { return };
        let (shard, members) = (self.config.shard, self.members.current());
        let others = members.voters().iter().filter(|voter| **voter != self.config.replica);
        // This replica votes for no shorter log, so the others need a majority of their own.
        if others.filter(|voter| self.is_active(**voter)).count() < members.majority() {
            tracing::error!(
                %shard, index,
                "an entry was damaged in the leader's memory: writes wait until the other voters \
                 form a majority; see docs/RECOVERY.md, and test this machine's memory"
            );
            return;
        }
        tracing::error!(
            %shard, index,
            "an entry was damaged in the leader's memory: stepping down; test this machine's memory"
        );
        self.no_campaign_before = self.ticks + DAMAGE_PAUSE_ELECTIONS * timeout;
        let raft = &mut self.raw.raft;
        raft.become_follower(raft.term, raft::INVALID_ID);
    }

    /// Whether this replica has just stepped down because of a damaged entry. Its longer log would
    /// win the next election.
    pub(super) const fn is_campaign_paused(&self) -> bool {
        self.ticks < self.no_campaign_before
    }

    /// An unknown command counts as damage, because a flipped bit in a header can look like one.
    fn first_damaged_above(&self, committed: u64) -> Option<u64> {
        let damaged = self.raw.store().cached_above(committed).find(|entry| {
            entry.entry_type == EntryType::EntryNormal
                && (self.config.verify_payload)(&entry.data).is_err()
        });
        damaged.map(|entry| entry.index)
    }
}
