//! Restricts the votes of a replica whose log was copied from elsewhere.
//!
//! The copy may be old. The replica may then have acknowledged entries that it no longer has, and
//! its vote could elect a leader that lacks them. So it votes only for a log that is as complete as
//! those of all other voters. It learns where these logs end from the requests for pre-votes, which
//! each voter repeats while there is no leader.
//!
//! The restriction ends when the log has a committed entry of the current leader's term.

use std::collections::BTreeMap;

use raft::eraftpb::{Message, MessageType};

use super::Group;

/// The term and the index of a log's last entry. A more complete log has a greater end.
type LogEnd = (u64, u64);

/// The log ends of the replicas that have asked for a vote since the start.
#[derive(Debug, Default)]
pub(super) struct CopiedLog(BTreeMap<u64, LogEnd>);

impl Group {
    /// Whether the log is a copy that no leader has confirmed yet.
    #[must_use]
    pub const fn is_unchecked_copy(&self) -> bool {
        self.copied_log.is_some()
    }

    /// Learns from a valid message, before raft-rs gets it.
    pub(super) fn check_copy(&mut self, message: &Message) {
        let Some(CopiedLog(ends)) = &mut self.copied_log else { return };
        let raft = &self.raw.raft;
        match message.msg_type {
            MessageType::MsgRequestPreVote | MessageType::MsgRequestVote
                if raft.prs().get(message.from).is_some() =>
            {
                let end = ends.entry(message.from).or_default();
                *end = (message.log_term, message.index).max(*end);
            }
            // A heartbeat names the last committed entry that this replica has acknowledged.
            MessageType::MsgHeartbeat
                if message.term >= raft.term
                    && raft.raft_log.match_term(message.commit, message.term) =>
            {
                self.copied_log = None;
            }
            _ => {}
        }
    }

    /// Whether the message could elect a leader that lacks entries of another voter.
    pub(super) fn is_too_risky_for_copy(&self, message: &Message) -> bool {
        let Some(CopiedLog(ends)) = &self.copied_log else { return false };
        let log = &self.raw.raft.raft_log;
        let candidate = match message.msg_type {
            MessageType::MsgRequestPreVote | MessageType::MsgRequestVote => {
                (message.log_term, message.index)
            }
            // These would make this replica a candidate.
            MessageType::MsgRequestPreVoteResponse if message.reject => return false,
            MessageType::MsgRequestPreVoteResponse | MessageType::MsgTimeoutNow => {
                (log.last_term(), log.last_index())
            }
            _ => return false,
        };
        let voters = self.members.current().voters().iter();
        let mut others = voters.filter(|voter| **voter != self.config.replica);
        !others.all(|voter| ends.get(&voter.get()).is_some_and(|end| *end <= candidate))
    }
}
