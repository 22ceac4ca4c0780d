//! Tick handling: a leader's heartbeats and lease, and a follower's campaigns.

use std::cmp::Reverse;

use nbd_model::{LogIndex, ReplicaId};
use nbd_planted::{Fault, is_planted};
use raft::StateRole;
use raft::eraftpb::{Message, MessageType};

use super::Group;
use crate::config::ReadMode;
use crate::effect::{Effects, RejectReason};
use crate::input::Ticket;
use crate::limits::{
    CAMPAIGN_APPENDS_MAX, READS_WAITING_MAX, SNAPSHOT_OFFER_TICKS, STEP_DOWN_ELECTIONS,
};
use crate::message_flags;
use crate::reads::RoundId;

impl Group {
    pub(super) fn tick(&mut self) {
        self.ticks += 1;
        self.election_timer.tick();
        if self.is_leader() {
            self.step_down_if_damaged();
        }
        if self.is_leader() {
            self.mark_recent_peers_active();
            self.track_advances();
            let target = self.raw.raft.lead_transferee;
            self.raw.tick();
            // raft-rs gives up a transfer after an election timeout. New entries would then make
            // the target lose the election that it has begun, which still deposes this leader.
            if self.is_leader() && self.ticks < self.transfer_until {
                self.raw.raft.lead_transferee = target;
            }
            // Drop the heartbeats of raft-rs. `tick_heartbeat` sends heartbeats with a round id
            // instead.
            self.raw.raft.msgs.retain(|message| message.msg_type != MessageType::MsgHeartbeat);
            if self.is_leader() {
                self.tick_heartbeat();
                self.tick_snapshot_offers();
            }
            return;
        }
        let raft = &self.raw.raft;
        let due = raft.election_elapsed + 1 >= raft.randomized_election_timeout();
        let is_barred = due && !self.may_campaign();
        // Withhold only a tick that would start a forbidden campaign. raft-rs needs the other ticks
        // to decide when it may vote.
        if !is_barred || !raft.promotable() {
            self.raw.tick();
        }
        // raft-rs forgets a silent leader only by campaigning. A replica without a vote, or with a
        // frozen log, would send its node's clients to that leader forever.
        if is_barred && !self.election_timer.in_lease() {
            self.raw.raft.leader_id = raft::INVALID_ID;
        }
        // A follower without a leader may have voted or withdrawn, and must let that election end.
        let raft = &self.raw.raft;
        let is_free = raft.leader_id != raft::INVALID_ID || raft.state == StateRole::PreCandidate;
        if is_free && self.election_timer.is_leader_overdue() {
            self.leader_lost();
        }
        self.campaign_early_if_due();
    }

    /// Extends the quorum check of raft-rs to [`STEP_DOWN_ELECTIONS`] election timeouts. Just
    /// before the check, this function marks a peer as active if the peer sent a message within
    /// this period. If a peer has sent nothing, this leader's election counts as the last contact.
    fn mark_recent_peers_active(&mut self) {
        let raft = &mut self.raw.raft;
        if raft.election_elapsed + 1 < raft.election_timeout() {
            return;
        }
        let since = STEP_DOWN_ELECTIONS * u64::from(self.config.election_ticks);
        for peer in self.members.current().all() {
            let last_contact = self.last_contact.get(&peer).copied().unwrap_or(self.leader_since);
            if let Some(progress) = raft.mut_prs().get_mut(peer.get())
                && self.ticks - last_contact <= since
            {
                progress.recent_active = true;
            }
        }
    }

    pub(super) fn campaign(&mut self) {
        if !self.is_leader() && self.may_campaign() {
            let hup = self.raw.campaign();
            assert!(hup.is_ok(), "campaigning does not fail");
        }
    }

    /// Whether this replica may start an election.
    ///
    /// A candidate votes for itself, so every rule that forbids voting also forbids campaigning. A
    /// single voter is exempt, because no other leader can exist. It wins within the same step,
    /// which raft-rs allows only if the whole log is durable.
    fn may_campaign(&self) -> bool {
        let allowed = if self.is_only_voter() {
            self.is_log_persisted()
        } else {
            !self.election_timer.in_restart_wait()
                && !self.election_timer.in_lease()
                && !self.awaits_votes()
                && (self.pending_appends.len() < CAMPAIGN_APPENDS_MAX
                    || is_planted(Fault::LogQueueUnbounded))
        };
        // Two empty voters of a new shard must not elect each other.
        allowed
            && !self.awaits_first_resync()
            && self.raw.raft.promotable()
            && !self.log_frozen
            && self.now >= self.shared_until
            && !self.is_campaign_paused()
    }

    pub(super) fn leader_lost(&mut self) {
        let raft = &mut self.raw.raft;
        if !matches!(raft.state, StateRole::Follower | StateRole::PreCandidate) {
            return;
        }
        let known = ReplicaId::new(raft.leader_id);
        let Some(lost) = known.or_else(|| self.election_timer.leader().and_then(ReplicaId::new))
        else {
            return;
        };
        let ignores_lease = is_planted(Fault::VoteInsideLease);
        if !self.election_timer.leader_has_leases() || ignores_lease {
            if known.is_some() {
                // Without a leader raft-rs grants votes again.
                raft.become_follower(raft.term, raft::INVALID_ID);
            }
            self.election_timer.clear_contact();
        }
        let others = self.members.current().voters().iter().filter(|voter| **voter != lost);
        let before = others.take_while(|voter| **voter < self.config.replica);
        self.election_timer.suspect_leader(u32::try_from(before.count()).unwrap_or(u32::MAX));
        self.campaign_early_if_due();
    }

    /// Campaigns if an early attempt is due for a lost leader. The attempt is harmless if the
    /// leader is alive, because peers that still receive heartbeats grant no vote.
    fn campaign_early_if_due(&mut self) {
        let idle = matches!(self.raw.raft.state, StateRole::Follower | StateRole::PreCandidate);
        if idle && self.election_timer.take_attempt() {
            self.campaign();
        }
    }

    /// Ends this replica's pre-vote if `request` asks for one for a better candidate. That one has
    /// a more complete log, or an equal log and a lower id.
    ///
    /// Two replicas whose requests cross would grant each other the pre-vote, and then vote for
    /// themselves. This split vote would cost a further election timeout.
    pub(super) fn withdraw_for_rival(&mut self, request: &Message) {
        let raft = &mut self.raw.raft;
        if request.msg_type != MessageType::MsgRequestPreVote
            || raft.state != StateRole::PreCandidate
            || request.term <= raft.term
        {
            return;
        }
        let own = (raft.raft_log.last_term(), raft.raft_log.last_index(), Reverse(raft.id));
        let rival = (request.log_term, request.index, Reverse(request.from));
        if rival > own && self.election_timer.withdraw(raft.term) {
            raft.become_follower(raft.term, raft::INVALID_ID);
        }
    }

    pub(super) fn transfer_leader(&mut self, to: ReplicaId) {
        // As a follower raft-rs would pass the request on to the leader.
        if !self.is_leader() {
            return;
        }
        let before = self.raw.raft.lead_transferee;
        self.raw.transfer_leader(to.get());
        if self.raw.raft.lead_transferee != before {
            self.transfer_until = self.ticks + self.disk_timeout();
        }
        if self.raw.raft.lead_transferee.is_some() {
            self.lease.give_up();
        }
    }

    pub(super) fn read(&mut self, tickets: Vec<Ticket>, effects: &mut Effects) {
        let leader = self.current_leadership().leader;
        for ticket in tickets {
            if !self.is_leader() {
                effects.rejected.push((ticket, RejectReason::NotLeader { leader }));
            } else if self.reads.len() >= READS_WAITING_MAX {
                effects.rejected.push((ticket, RejectReason::Full));
            } else {
                self.reads.add(ticket);
            }
        }
    }

    /// Sends a heartbeat if one is due. Each heartbeat starts a read round even if no read waits,
    /// so that the responses renew the lease. The responses also complete earlier, lost rounds.
    fn tick_heartbeat(&mut self) {
        self.heartbeat_elapsed += 1;
        if self.heartbeat_elapsed < self.config.heartbeat_ticks {
            return;
        }
        self.heartbeat_elapsed = 0;
        // raft-rs silently drops a round before the leader's first commit in its term. For a single
        // voter, it completes the round without contacting learners. Send plain heartbeats then.
        if self.raw.raft.commit_to_current_term() && !self.raw.raft.prs().is_singleton() {
            self.send_round();
        } else {
            self.raw.ping();
        }
    }

    fn send_round(&mut self) {
        let context = self.reads.start(self.now);
        self.lease.record_round();
        self.raw.read_index(context);
    }

    /// Starts a round for waiting reads or for the first lease, unless a round is in flight.
    /// Returns whether a round was started.
    pub(super) fn start_round(&mut self) -> bool {
        if !self.is_leader()
            || !self.reads.is_idle()
            || !self.raw.raft.commit_to_current_term()
            || !(self.reads.is_waiting() || self.wants_lease())
        {
            return false;
        }
        self.send_round();
        true
    }

    fn wants_lease(&self) -> bool {
        self.config.read_mode == ReadMode::Lease && self.lease.is_urgent() && !self.is_only_voter()
    }

    /// Releases the reads of a round that a majority has confirmed. `index` is their read index.
    pub(super) fn complete_round(&mut self, context: &[u8], index: u64, effects: &mut Effects) {
        let tickets = self.reads.finish(context).into_iter().flatten();
        effects.reads_ready.extend(tickets.map(|ticket| (ticket, LogIndex(index))));
    }

    /// Renews the lease if the message is a heartbeat response of this term from a voter that
    /// respects leases.
    pub(super) fn renew_lease(&mut self, response: &Message) {
        // No lease is used in this mode.
        if self.config.read_mode == ReadMode::Quorum {
            return;
        }
        let current = self.is_leader() && response.term == self.raw.raft.term;
        if response.msg_type != MessageType::MsgHeartbeatResponse
            || !current
            || !message_flags::respects_leases(response)
        {
            return;
        }
        let members = self.members.current();
        let voter = ReplicaId::new(response.from).filter(|voter| members.is_voter(*voter));
        let (Some(voter), Some(mut round)) = (voter, RoundId::from_context(&response.context))
        else {
            return;
        };
        if round.sent > self.now || is_planted(Fault::LeaseOverlong) {
            round.sent = self.now;
        }
        self.lease.record_ack(voter, round, members.majority() - 1);
    }

    /// Whether the peer responded within the last election timeout, and its disk keeps up.
    pub(super) fn is_active(&self, peer: ReplicaId) -> bool {
        let within =
            |tick: Option<&u64>, limit| tick.is_some_and(|tick| self.ticks - tick <= limit);
        within(self.last_contact.get(&peer), u64::from(self.config.election_ticks))
            && within(self.active.get(&peer), self.disk_timeout())
    }

    /// Ticks for a response that waits for a peer's disk.
    fn disk_timeout(&self) -> u64 {
        u64::from(self.config.election_ticks) + self.sync_time.patience()
    }

    /// Periodically repeats snapshot offers to followers that have not caught up.
    fn tick_snapshot_offers(&mut self) {
        self.offer_elapsed += 1;
        if self.offer_elapsed < SNAPSHOT_OFFER_TICKS {
            return;
        }
        self.offer_elapsed = 0;
        let members: Vec<_> = self.members.current().all().collect();
        for member in members {
            self.retry_snapshot_offer(member);
        }
    }
}
