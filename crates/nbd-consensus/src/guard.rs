//! Validates peer messages before raft-rs sees them.
//!
//! raft-rs trusts its peers. It panics on a commit index beyond its log, treats term 0 as a local
//! event, and increments received numbers unchecked. This module rejects such messages. It cannot
//! detect plausible lies, such as a false acknowledgement.

use nbd_model::{EntryDefect, ReplicaId};
use nbd_planted::{Fault, is_planted};
use protobuf::ProtobufEnum as _;
use raft::eraftpb::{EntryType, Message, MessageType};

use crate::error::MessageError;
use crate::limits::COUNTER_MAX;
use crate::membership::from_conf_state;
use crate::message_flags;

/// The local state against which a message is validated.
#[derive(Debug, Clone, Copy)]
pub(crate) struct MessageGuard {
    pub(crate) replica: u64,
    pub(crate) term: u64,
    /// Whether this replica leads in `term`.
    pub(crate) leader: bool,
    /// Whether the local membership lists this replica as a voter.
    pub(crate) voter: bool,
    /// Highest index in the log.
    pub(crate) last: u64,
    pub(crate) entry_bytes_max: usize,
    /// Verifies the commands of an entry.
    pub(crate) verify_payload: fn(&[u8]) -> Result<(), EntryDefect>,
}

impl MessageGuard {
    /// Rejects messages that raft-rs must not see. `is_member` checks the local membership.
    ///
    /// The local membership may be stale, so messages from an unknown leader or candidate are
    /// accepted, which is safe in Raft. This includes senders with an earlier term. They learn the
    /// later term only from the response, and may need this replica for a majority.
    pub(crate) fn check(
        &self,
        message: &Message,
        is_member: impl Fn(u64) -> bool,
    ) -> Result<(), MessageError> {
        if message.to != self.replica {
            return Err(MessageError::Recipient { to: message.to });
        }
        let from = message.from;
        let is_past = is_planted(Fault::EarlierLeaderUnanswered) && message.term < self.term;
        let newcomer = is_from_leader_or_candidate(message.msg_type) && !is_past;
        if from == self.replica || from == 0 || !(newcomer || is_member(from)) {
            return Err(MessageError::Sender { from });
        }
        let counters = [
            message.term,
            message.log_term,
            message.index,
            message.commit,
            message.commit_term,
            message.reject_hint,
        ];
        if let Some(&value) = counters.iter().find(|value| **value > COUNTER_MAX) {
            return Err(MessageError::Range { value });
        }
        // Every peer message carries its sender's term. raft-rs would treat 0 as a local event.
        if message.term == 0 {
            return Err(MessageError::Range { value: 0 });
        }
        match message.msg_type {
            MessageType::MsgAppend => self.check_append(message),
            MessageType::MsgHeartbeat => self.check_heartbeat(message),
            MessageType::MsgAppendResponse => self.check_append_response(message),
            MessageType::MsgSnapshot => check_snapshot(message),
            MessageType::MsgHeartbeatResponse
            | MessageType::MsgRequestVote
            | MessageType::MsgRequestVoteResponse
            | MessageType::MsgRequestPreVote
            | MessageType::MsgRequestPreVoteResponse
            | MessageType::MsgTimeoutNow => Ok(()),
            kind => Err(MessageError::Kind { kind: kind.value() }),
        }
    }

    fn check_append(&self, message: &Message) -> Result<(), MessageError> {
        let mut index = message.index;
        let mut term = message.log_term;
        for entry in &message.entries {
            index += 1;
            if entry.index != index || entry.term < term || entry.term > message.term {
                return Err(MessageError::Entries { index });
            }
            term = entry.term;
            let bytes = entry.data.len();
            if bytes > self.entry_bytes_max {
                return Err(MessageError::EntryTooLarge { index, bytes });
            }
            if entry.entry_type == EntryType::EntryNormal {
                (self.verify_payload)(&entry.data).map_err(|defect| match defect {
                    EntryDefect::Damaged => MessageError::Damaged { index },
                    EntryDefect::Unknown(command) => MessageError::Unknown { index, command },
                })?;
            }
        }
        if term > message.term {
            return Err(MessageError::Entries { index });
        }
        Ok(())
    }

    /// Rejects a commit index beyond the log, because a leader sends at most the index that this
    /// replica acknowledged. Heartbeats of earlier terms pass: raft-rs ignores their index, and its
    /// response makes the old leader step down.
    fn check_heartbeat(&self, message: &Message) -> Result<(), MessageError> {
        if message.term >= self.term && message.commit > self.last {
            let other = ReplicaId::new(message.from);
            return Err(MessageError::CommitBeyondLog {
                commit: message.commit,
                last: self.last,
                only_other_voter: other
                    .filter(|_| message_flags::is_one_of_two_voters(message, self.voter)),
            });
        }
        Ok(())
    }

    /// Rejects a response that refers to an index beyond the leader's log. Responses of earlier
    /// terms may refer to truncated entries, but they pass because raft-rs ignores them.
    fn check_append_response(&self, message: &Message) -> Result<(), MessageError> {
        if message.request_snapshot != 0 {
            return Err(MessageError::Kind { kind: MessageType::MsgSnapshot.value() });
        }
        let index = message.index.max(message.reject_hint);
        if self.leader && message.term == self.term && index > self.last {
            return Err(MessageError::IndexBeyondLog { index, last: self.last });
        }
        Ok(())
    }
}

/// Whether messages of this kind come from leaders or candidates.
const fn is_from_leader_or_candidate(kind: MessageType) -> bool {
    matches!(
        kind,
        MessageType::MsgAppend
            | MessageType::MsgHeartbeat
            | MessageType::MsgSnapshot
            | MessageType::MsgRequestVote
            | MessageType::MsgRequestPreVote
    )
}

/// A snapshot must have an index, a term and voters, but no data.
fn check_snapshot(message: &Message) -> Result<(), MessageError> {
    let snapshot = message.get_snapshot();
    let metadata = snapshot.get_metadata();
    let (index, term) = (metadata.index, metadata.term);
    if let Some(&value) = [index, term].iter().find(|value| **value > COUNTER_MAX) {
        return Err(MessageError::Range { value });
    }
    let members = from_conf_state(metadata.get_conf_state());
    let voters = members.map_or(0, |members| members.voters().len());
    let sane = index > 0 && (1..=message.term).contains(&term) && snapshot.data.is_empty();
    if !sane || voters == 0 || !message.entries.is_empty() {
        return Err(MessageError::Snapshot { index });
    }
    Ok(())
}
