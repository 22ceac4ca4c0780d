//! Handles messages from peers.

use bytes::Bytes;
use nbd_model::ReplicaId;
use nbd_planted::{Fault, is_planted};
use raft::CAMPAIGN_TRANSFER;
use raft::eraftpb::{Message, MessageType};

use super::Group;
use crate::codec;
use crate::config::ReadMode;
use crate::effect::Effects;
use crate::error::MessageError;
use crate::guard::MessageGuard;
use crate::message_flags;

impl Group {
    pub(super) fn handle_message(
        &mut self,
        bytes: &Bytes,
        effects: &mut Effects,
    ) -> Result<(), MessageError> {
        self.handle_decoded(codec::decode(bytes)?, effects)
    }

    /// Handles a heartbeat whose response can bypass the disk, and drops all other messages.
    pub(super) fn handle_message_while_busy(
        &mut self,
        bytes: &Bytes,
        effects: &mut Effects,
    ) -> Result<(), MessageError> {
        let (mut message, raft) = (codec::decode(bytes)?, &self.raw.raft);
        if message.msg_type != MessageType::MsgHeartbeat
            || (message.term, message.from) != (raft.term, raft.leader_id)
            || self.pending_appends.vote_outstanding()
        {
            return Ok(());
        }
        // The commit of a membership change would need an append.
        strip_log_updates(&mut message);
        self.handle_decoded(message, effects)
    }

    fn handle_decoded(
        &mut self,
        mut message: Message,
        effects: &mut Effects,
    ) -> Result<(), MessageError> {
        let raft = &self.raw.raft;
        let guard = MessageGuard {
            replica: self.config.replica.get(),
            term: raft.term,
            leader: self.is_leader(),
            voter: raft.promotable(),
            last: raft.raft_log.last_index(),
            entry_bytes_max: self.config.entry_bytes_max,
            verify_payload: if is_planted(Fault::PayloadUnverified) {
                |_| Ok(())
            } else {
                self.config.verify_payload
            },
        };
        let checked = guard.check(&message, |id| raft.prs().get(id).is_some());
        // Only another history has a second leader in this term. If this replica fell silent for
        // it, its own history could lose the majority that it needs to give the replica a new id.
        let is_second_leader = message.term == raft.term
            && ![raft::INVALID_ID, message.from].contains(&raft.leader_id);
        if is_second_leader && matches!(checked, Err(MessageError::CommitBeyondLog { .. })) {
            return Ok(());
        }
        if let Err(MessageError::CommitBeyondLog { only_other_voter: Some(_), .. }) = checked {
            // The caller now trusts only this voter. The copy may list others that no longer exist.
            self.copied_log = None;
        }
        checked?;
        self.check_copy(&message);
        if let Some(why) = self.drop_reason(&message) {
            let (shard, from, kind) = (self.config.shard, message.from, message.msg_type);
            tracing::debug!(%shard, from, ?kind, why, "peer message dropped");
            return Ok(());
        }
        self.record_contact(&message);
        self.renew_lease(&message);
        self.withdraw_for_rival(&message);
        self.count_vote(&message);
        if self.log_frozen {
            strip_log_updates(&mut message);
        }
        self.delay_rows(&mut message);
        let (kind, from, term) = (message.msg_type, message.from, message.term);
        if kind == MessageType::MsgSnapshot {
            let append = self.append_for_offer(&message);
            self.step_raft(append);
            effects.snapshot_offered = self.wanted_offer(&message);
            return Ok(());
        }
        self.step_raft(message);
        let raft = &self.raw.raft;
        match kind {
            MessageType::MsgAppendResponse if self.is_leader() => self.resume_from_log(from),
            MessageType::MsgRequestVote if (raft.term, raft.vote) == (term, from) => {
                self.election_timer.cancel_early_campaign();
            }
            _ => {}
        }
        Ok(())
    }

    fn step_raft(&mut self, message: Message) {
        if let Err(error) = self.raw.step(message) {
            tracing::debug!(shard = %self.config.shard, %error, "message had no effect");
        }
    }

    /// Returns the reason if the message must not reach raft-rs. A vote for a leadership transfer
    /// is allowed during a lease, because the leader gave up its lease first.
    fn drop_reason(&self, message: &Message) -> Option<&'static str> {
        match message.msg_type {
            _ if self.is_too_risky_for_copy(message) => Some("this log is a copy, and may be old"),
            MessageType::MsgAppend if message.index == 0 && self.awaits_first_resync() => {
                Some("this replica must begin with a snapshot")
            }
            MessageType::MsgRequestPreVote if self.awaits_votes() => {
                Some("the votes of the previous election may still wait for a disk")
            }
            MessageType::MsgRequestVote | MessageType::MsgRequestPreVote => {
                if self.election_timer.in_restart_wait() {
                    Some("too soon after the restart to vote")
                } else if self.election_timer.in_lease() && message.context != CAMPAIGN_TRANSFER {
                    Some("the last leader may still hold a lease")
                } else if self.now < self.shared_until {
                    Some("a front end may still hold a part of this replica's lease")
                } else {
                    None
                }
            }
            MessageType::MsgTimeoutNow if self.election_timer.in_restart_wait() => {
                Some("too soon after the restart to campaign")
            }
            MessageType::MsgTimeoutNow if self.log_frozen => Some("a snapshot is being installed"),
            // raft-rs panics if it wins an election while entries are not durable. Vote requests
            // normally wait for the entries. If a vote still arrives early, treat it as lost.
            MessageType::MsgRequestVoteResponse if !self.is_log_persisted() => {
                Some("vote arrived before the log was durable")
            }
            _ => None,
        }
    }

    /// Records contact with the sender, for leases and quorum checks.
    fn record_contact(&mut self, message: &Message) {
        let term = self.raw.raft.term;
        let leads = matches!(
            message.msg_type,
            MessageType::MsgAppend | MessageType::MsgHeartbeat | MessageType::MsgSnapshot
        );
        if leads && message.term >= term {
            if message.msg_type == MessageType::MsgHeartbeat {
                self.needed_above = message_flags::needed_above(message);
            }
            let ignores =
                is_planted(Fault::ForeignLeaseIgnored) && self.config.read_mode == ReadMode::Quorum;
            self.election_timer
                .record_contact(message.from, message_flags::may_hold_lease(message) && !ignores);
        }
        if self.is_leader() && message.term == term {
            let member =
                ReplicaId::new(message.from).filter(|id| self.members.current().contains(*id));
            self.last_contact.extend(member.map(|member| (member, self.ticks)));
            let works = member.filter(|_| !message_flags::is_ahead_of_disk(message));
            self.active.extend(works.map(|member| (member, self.ticks)));
        }
    }
}

/// Removes the entries and the commit index, so that the message cannot change the log.
fn strip_log_updates(message: &mut Message) {
    if message.msg_type == MessageType::MsgAppend {
        message.set_msg_type(MessageType::MsgHeartbeat);
        message.entries.clear();
        (message.index, message.log_term) = (0, 0);
    }
    (message.commit, message.commit_term) = (0, 0);
}
