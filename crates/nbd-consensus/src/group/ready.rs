//! Converts each `Ready` of raft-rs into effects.

use nbd_model::LogIndex;
use nbd_planted::{Fault, is_planted};
use raft::eraftpb::{self, EntryType, MessageType};

use super::Group;
use crate::codec;
use crate::effect::{Append, CommittedEntry, Effects, RejectReason};
use crate::message_flags;

impl Group {
    /// Converts one `Ready` into effects. raft-rs must not be stepped until the `Ready` is
    /// advanced.
    pub(super) fn handle_ready(&mut self, effects: &mut Effects) {
        let mut ready = self.raw.ready();
        assert!(ready.snapshot().is_empty(), "raft-rs never receives a snapshot");
        self.pending_appends.issue(ready.number());
        for state in ready.take_read_states() {
            self.complete_round(&state.request_ctx, state.index, effects);
        }
        let entries = ready.take_entries();
        let immediate = ready.take_messages();
        let deferred = ready.take_persisted_messages();
        let committed = ready.take_committed_entries();
        let members_change = committed.iter().any(|e| e.entry_type != EntryType::EntryNormal);
        // From here on raft-rs reads the entries through the cache.
        self.raw.mut_store().append(&entries);
        entries.iter().for_each(|entry| self.unflushed.appended(entry.index, &entry.data));
        self.raw.advance_append_async(ready);
        self.emit_append(&entries, immediate, deferred, members_change, effects);
        self.emit_committed(&committed, effects);
    }

    /// Emits the append of the current ready, if it needs one, and its messages.
    fn emit_append(
        &mut self,
        entries: &[eraftpb::Entry],
        immediate: Vec<eraftpb::Message>,
        deferred: Vec<eraftpb::Message>,
        members_change: bool,
        effects: &mut Effects,
    ) {
        let mut hard_state = self.current_hard_state();
        let sent = self.hard_state_sent;
        let vote = (hard_state.term, hard_state.vote) != (sent.term, sent.vote);
        // Persist the commit of a membership change immediately. After a restart, the remaining
        // voters may depend on this replica knowing about it.
        let commits_change = members_change && hard_state.commit > sent.commit;
        let writes = vote || commits_change || !entries.is_empty();
        // A leader may send messages before its entries are durable, but not before its vote is. A
        // single voter wins without any write, and could lead the same term again after a crash.
        let waits_for_vote = vote || self.pending_appends.vote_outstanding();
        let mut send_after_persist = Vec::new();
        let mut encoder = codec::Encoder::default();
        let voters = self.members.current().voters();
        for mut message in immediate {
            message_flags::set_needed_above(&mut message, self.needed_above);
            message_flags::set_lease_flags(&mut message, self.config.read_mode);
            self.permit_delay(&mut message);
            if voters.len() == 2 && voters.iter().any(|voter| voter.get() == message.to) {
                message_flags::set_two_voters(&mut message);
            }
            let out = if waits_for_vote { &mut send_after_persist } else { &mut effects.send_now };
            encoder.encode(message, out);
        }
        // A response may bypass pending appends only if its term is durable.
        let may_bypass =
            !writes && self.pending_appends.len() > 0 && !self.pending_appends.vote_outstanding();
        for mut message in deferred {
            message_flags::set_lease_flags(&mut message, self.config.read_mode);
            // The leader relies on a reported commit index to survive a crash; see
            // `is_membership_settled`. The hard state covers only durable entries, so limit the
            // response to these entries too.
            let reports_commit =
                [MessageType::MsgAppendResponse, MessageType::MsgHeartbeatResponse];
            if reports_commit.contains(&message.msg_type) {
                message.commit = message.commit.min(self.raw.raft.raft_log.persisted);
            }
            let early =
                fault_sends_early(message.msg_type) || (may_bypass && bypass_disk(&mut message));
            let out = if early { &mut effects.send_now } else { &mut send_after_persist };
            encoder.encode(message, out);
        }
        if !writes && self.pending_appends.len() == 0 {
            effects.send_now.append(&mut send_after_persist);
            self.raw.on_persist_ready(self.pending_appends.issued());
            return;
        }
        if !writes && send_after_persist.is_empty() {
            return;
        }
        let mut append_hard_state = None;
        if writes {
            // The commit index must not cover entries of the same append. If a crash kept only the
            // hard state, the index would point past the log or at stale entries.
            if let Some(first) = entries.first() {
                hard_state.commit = hard_state.commit.min(LogIndex(first.index - 1));
            }
            assert!(hard_state.commit >= sent.commit, "commit index decreased");
            append_hard_state = Some(hard_state).filter(|state| *state != sent);
            self.hard_state_sent = hard_state;
        }
        effects.appends.push(Append {
            ready: self.pending_appends.append(vote),
            entries: entries.iter().map(codec::from_raft_entry).collect(),
            hard_state: append_hard_state,
            must_sync: writes,
            send_after_persist,
        });
    }

    fn emit_committed(&mut self, committed: &[eraftpb::Entry], effects: &mut Effects) {
        for entry in committed {
            assert_eq!(entry.index, self.handed_out + 1, "committed entries are not consecutive");
            self.handed_out = entry.index;
            let rejected = &mut effects.rejected;
            let ticket = self.proposals.committed(entry.index, entry.term, |ticket| {
                rejected.push((ticket, RejectReason::Superseded));
            });
            let (change, membership) = self.change_membership(entry).unzip();
            let entry = codec::from_raft_entry(entry);
            effects.apply.push(CommittedEntry { entry, ticket, change, membership });
        }
    }
}

/// Whether a planted fault sends this message before the state that it promises is durable.
fn fault_sends_early(kind: MessageType) -> bool {
    match kind {
        MessageType::MsgRequestVote | MessageType::MsgRequestVoteResponse => {
            is_planted(Fault::VoteBeforePersist)
        }
        MessageType::MsgAppendResponse => is_planted(Fault::AppendAckBeforePersist),
        _ => false,
    }
}

/// Prepares a message to bypass pending appends. Returns false if it must wait for them.
///
/// The leader's reads and quorum checks need heartbeat responses, and must not depend on follower
/// disks. A response to a pre-vote promises nothing, and counts only in one short round.
fn bypass_disk(message: &mut eraftpb::Message) -> bool {
    if message.msg_type == MessageType::MsgRequestPreVoteResponse {
        return true;
    }
    if message.msg_type != MessageType::MsgHeartbeatResponse
        || is_planted(Fault::InstallWaitsForIdleLog)
    {
        return false;
    }
    // A reported commit index must be durable, so report none.
    message.commit = 0;
    message_flags::set_ahead_of_disk(message);
    true
}
