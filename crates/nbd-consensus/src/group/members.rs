//! Membership changes: which ones a leader proposes, and when they take effect.
//!
//! In raft-rs a change takes effect when it is applied, not when it is logged. Majorities overlap
//! only if their memberships differ by at most one change. Two rules keep a replica from using a
//! membership that is two changes old:
//!
//! 1. A replica campaigns only after applying every change that it knows to be committed.
//! 2. A leader proposes a change only after applying the previous one. A change in the log
//!    therefore proves that the previous change is committed.
//!
//! [`known_committed`] restores this knowledge after a restart.

use nbd_model::{LogIndex, Membership, MembershipChange, ReplicaId};
use nbd_planted::{Fault, is_planted};
use raft::eraftpb::{self, EntryType, MessageType};

use super::Group;
use crate::effect::{Effects, RejectReason};
use crate::input::{Entry, EntryKind, Ticket};
use crate::limits::{LEARNERS_MAX, VOTER_LAG_MAX, VOTERS_MAX};
use crate::membership::{decode_change, encode_change, from_conf_state, to_raft_change};

/// The index of the second-to-last membership change in `tail`. This entry is committed regardless
/// of the hard state, because a leader applied it before proposing the last change.
pub(super) fn known_committed(tail: &[Entry]) -> LogIndex {
    let mut changes = tail.iter().rev().filter(|entry| entry.kind != EntryKind::Command);
    changes.nth(1).map_or(LogIndex::ZERO, |entry| entry.index)
}

impl Group {
    /// Whether this replica leads, and a majority of voters knows that the current membership is
    /// committed.
    ///
    /// A membership change is complete only then. If the leader were lost earlier, the other voters
    /// might still use the old membership and be unable to elect a leader. The leader itself counts
    /// once it has stored the commit index. Otherwise it could need a removed voter after a crash.
    #[must_use]
    pub fn is_membership_settled(&self) -> bool {
        let (members, since) = (self.members.current(), self.members.since());
        let knows = |voter: &&ReplicaId| {
            let has_stored = if **voter == self.config.replica {
                !self.pending_appends.change_outstanding()
            } else {
                let progress = self.raw.raft.prs().get(voter.get());
                progress.is_some_and(|progress| progress.committed_index >= since)
            };
            has_stored || is_planted(Fault::ChangeReportedEarly)
        };
        self.is_leader() && members.voters().iter().filter(knows).count() >= members.majority()
    }

    pub(super) fn propose_change(
        &mut self,
        ticket: Ticket,
        change: MembershipChange,
        effects: &mut Effects,
    ) {
        if let Some(reason) = self.change_rejection(change) {
            effects.rejected.push((ticket, reason));
            return;
        }
        let raft = &mut self.raw.raft;
        let (index, term) = (raft.raft_log.last_index() + 1, raft.term);
        let mut entry = eraftpb::Entry { data: encode_change(change).into(), ..Default::default() };
        entry.set_entry_type(EntryType::EntryConfChange);
        let mut message = eraftpb::Message { from: raft.id, ..eraftpb::Message::default() };
        message.set_msg_type(MessageType::MsgPropose);
        message.set_entries(vec![entry].into());
        if raft.step(message).is_err() {
            effects.rejected.push((ticket, RejectReason::Full));
            return;
        }
        self.proposals.logged(index, term, ticket);
    }

    fn change_rejection(&self, change: MembershipChange) -> Option<RejectReason> {
        if let Some(reason) = self.proposal_rejection() {
            return Some(reason);
        }
        // A new leader does not know whether a change that it found in its log is committed.
        let pending = self.raw.raft.has_pending_conf() || !self.is_serving();
        if pending || !self.is_membership_settled() {
            return Some(RejectReason::MembershipBusy);
        }
        let Some(after) = self.members.current().after(change) else {
            return Some(RejectReason::NoEffect);
        };
        if after.voters().len() > VOTERS_MAX || after.learners().len() > LEARNERS_MAX {
            return Some(RejectReason::TooManyMembers);
        }
        match change {
            MembershipChange::AddVoter(replica) if !self.is_caught_up(replica) => {
                Some(RejectReason::NotCaughtUp)
            }
            MembershipChange::Remove(replica)
                if self.members.current().is_voter(replica)
                    && !self.has_working_majority(&after) =>
            {
                Some(RejectReason::QuorumAtRisk)
            }
            _ => None,
        }
    }

    /// Whether the member is active, is nearly up to date, and can catch up from the leader's log.
    /// A small lag is not enough, because the leader may retain only a few large entries.
    fn is_caught_up(&self, replica: ReplicaId) -> bool {
        let (last, compacted) = (self.raw.raft.raft_log.last_index(), self.raw.store().compacted());
        let progress = self.raw.raft.prs().get(replica.get());
        self.is_active(replica)
            && progress.is_some_and(|progress| {
                progress.matched >= compacted && progress.matched + VOTER_LAG_MAX >= last
            })
    }

    /// Whether these voters can commit the next proposal without waiting for a lagging voter.
    fn has_working_majority(&self, members: &Membership) -> bool {
        let own = self.config.replica;
        let works = |voter: &&ReplicaId| {
            let answers = is_planted(Fault::CopyingVoterCounted) && self.is_active(**voter);
            **voter == own || self.is_caught_up(**voter) || answers
        };
        members.voters().iter().filter(works).count() >= members.majority()
    }

    /// Applies a committed membership change. Every replica ignores a malformed or impossible
    /// change in the same way.
    pub(super) fn change_membership(
        &mut self,
        entry: &eraftpb::Entry,
    ) -> Option<(MembershipChange, Membership)> {
        let (shard, index) = (self.config.shard, entry.index);
        let change = match entry.entry_type {
            EntryType::EntryNormal => return None,
            EntryType::EntryConfChange => decode_change(&entry.data),
            // This crate never proposes a `ConfChangeV2`.
            EntryType::EntryConfChangeV2 => None,
        };
        let effective = change.and_then(|change| {
            let after = self.members.current().after(change)?;
            Some((change, after))
        });
        let Some((change, after)) = effective else {
            // A new replica starts with the current members, and then replays earlier changes.
            tracing::debug!(%shard, index, ?change, "membership change has no effect");
            return None;
        };
        let state = self.raw.apply_conf_change(&to_raft_change(change));
        let members = state.ok().as_ref().and_then(from_conf_state);
        assert_eq!(members.as_ref(), Some(&after), "raft-rs has other members after {change}");
        if after.voters() != self.members.current().voters() {
            self.lease.invalidate(self.reads.last());
            self.pending_appends.record_change();
        }
        self.members.change(index, after.clone());
        self.raw.mut_store().set_bytes_max(self.config.cache_bytes(&after));
        if let MembershipChange::Remove(replica) = change {
            self.last_contact.remove(&replica);
            self.active.remove(&replica);
        }
        // raft-rs would let a removed leader keep leading.
        if self.is_leader() && !after.is_voter(self.config.replica) {
            let term = self.raw.raft.term;
            self.raw.raft.become_follower(term, raft::INVALID_ID);
        }
        Some((change, after))
    }
}
