//! An operator who removes and replaces replicas, also at bad moments.

use nbd_consensus::RaftStatus;
use nbd_model::{LogIndex, MembershipChange, ReplicaId, ShardId, Term};
use nbd_shard::ReplicaEvent;
use rand::RngExt;

use super::nemesis::FaultStep;
use super::phases::Phase;
use super::{ReplyTo, ScheduledEvent, World};
use crate::failure::FailureKind;
use crate::profile::FaultKind;
use crate::random::Draw;
use crate::time::{MILLISECOND, Nanos, SECOND, SimTime};

/// The shard that the operator changes.
pub(super) const SHARD: ShardId = ShardId(0);

/// The leader's view of its followers is current after this time without a fault: more than an
/// election timeout.
const CALM_MIN: Nanos = 400 * MILLISECOND;

/// An accepted removal takes effect within this time, and clients send further mutations.
const REMOVAL_WAIT: Nanos = 200 * MILLISECOND;

/// Without a fault, the remaining voters must commit an entry within this time.
const COMMIT_MAX: Nanos = SECOND;

/// Interval for checking whether a new replica is a voter.
const POLL_INTERVAL: Nanos = 50 * MILLISECOND;

/// A later step of the operator.
#[derive(Debug, Clone, Copy, Hash)]
pub(super) enum OperatorStep {
    /// Looks whether the removal that was requested at `since` in `term` took effect.
    AwaitRemoval { replica: ReplicaId, since: SimTime, term: Term },
    /// Checks that the remaining voters have committed the entry at `index`.
    ExpectCommit { index: LogIndex, since: SimTime, term: Term },
    /// Transfers leadership to the node once its new replica is a voter.
    Promote { node: usize },
}

impl World {
    /// Asks the leader to remove a follower. The leader must refuse if writes would then stop.
    pub(super) fn remove_voter(&mut self) {
        // The riskiest moment: all replicas answer again, but one still copies data.
        let looks_fine = self.is_calm_since(self.schedule.now()) && self.is_any_copying();
        let is_due = looks_fine || self.nemesis.rng.chance(50_000);
        let is_healthy = (0..self.nodes.len()).all(|n| self.is_healthy_member(n));
        let Some(leader) = self.leader_of(SHARD).filter(|_| is_due && is_healthy) else { return };
        let node = (leader + self.nemesis.rng.random_range(1..self.nodes.len())) % self.nodes.len();
        let Some((replica, status)) = self.nodes[node].replica_id(SHARD).zip(self.leader_status())
        else {
            return;
        };
        self.record_fault(FaultKind::RemoveVoter, node);
        self.nemesis.removed.push(replica);
        let change = MembershipChange::Remove(replica);
        self.step(leader, SHARD, ReplicaEvent::ChangeMembership(change, ReplyTo::Member { node }));
        let (since, term) = (self.schedule.now(), status.term);
        self.schedule_operator(REMOVAL_WAIT, OperatorStep::AwaitRemoval { replica, since, term });
    }

    /// Notes active faults, which excuse a pause after a removal. Gives a new disk to each node
    /// whose removal is complete.
    pub(super) fn watch_removals(&mut self) {
        if !self.profile.faults.contains_key(&FaultKind::RemoveVoter) {
            return;
        }
        if self.has_active_fault() {
            self.nemesis.last_fault = self.schedule.now();
        }
        let Some(status) = self.leader_status().filter(|status| status.membership_settled) else {
            return;
        };
        for n in 0..self.nodes.len() {
            let is_gone =
                |id| self.nemesis.removed.contains(&id) && !status.membership.contains(id);
            if self.nodes[n].replica_id(SHARD).is_some_and(is_gone) {
                self.count("voters removed");
                self.lose_disk(n);
            }
        }
    }

    fn has_active_fault(&self) -> bool {
        let now = self.schedule.now();
        let is_faulty = |node: &super::Node| {
            node.running.is_none()
                || node.disk_full
                || node.hangs_until > now
                || node.disk.crashed()
        };
        self.network.is_faulty()
            || self.profile.disk.stall_ppm > 0
            || self.paused.iter().any(|until| *until > now)
            || self.nodes.iter().any(is_faulty)
    }

    /// Gives a node a new disk, if a majority remains that knows the current members.
    pub(super) fn replace_one(&mut self) {
        let nodes = self.nodes.len();
        let node = self.nemesis.rng.random_range(0..nodes);
        let remaining = (0..nodes).filter(|n| *n != node && self.knows_members(*n)).count();
        if remaining <= nodes / 2 || !(0..nodes).all(|n| self.is_healthy_member(n)) {
            return;
        }
        self.record_fault(FaultKind::Replace, node);
        self.lose_disk(node);
        if self.nemesis.rng.chance(700_000) {
            self.schedule_operator(POLL_INTERVAL, OperatorStep::Promote { node });
        }
    }

    pub(super) fn on_operator_step(&mut self, step: OperatorStep) {
        match step {
            OperatorStep::AwaitRemoval { replica, since, term } => {
                let status = self.undisturbed_leader(since, term);
                if let Some(status) = status.filter(|status| !status.membership.contains(replica)) {
                    let next = OperatorStep::ExpectCommit { index: status.last, since, term };
                    self.schedule_operator(COMMIT_MAX, next);
                }
            }
            OperatorStep::ExpectCommit { index, since, term } => {
                if self.undisturbed_leader(since, term).is_some() && self.ledger.last(SHARD) < index
                {
                    let waited_ms = COMMIT_MAX / MILLISECOND;
                    self.fail(FailureKind::RemovalStopsWrites { index, waited_ms });
                }
            }
            OperatorStep::Promote { .. } if self.phase != Phase::Busy => {}
            OperatorStep::Promote { node } if self.is_healthy_member(node) => {
                self.transfer_to(|n| n == node);
            }
            OperatorStep::Promote { .. } => self.schedule_operator(POLL_INTERVAL, step),
        }
    }

    fn schedule_operator(&mut self, wait: Nanos, step: OperatorStep) {
        self.schedule.after(wait, ScheduledEvent::FaultStep(FaultStep::Operator(step)));
    }

    /// The status of the leader of `term`, unless a fault could excuse a pause after `since`.
    fn undisturbed_leader(&self, since: SimTime, term: Term) -> Option<RaftStatus> {
        self.leader_status().filter(|status| self.is_calm_since(since) && status.term == term)
    }

    /// Whether no fault was active shortly before `since`, or later.
    fn is_calm_since(&self, since: SimTime) -> bool {
        self.nemesis.last_fault.plus(CALM_MIN) < since
    }

    fn leader_status(&self) -> Option<RaftStatus> {
        Some(self.nodes[self.leader_of(SHARD)?].group(SHARD)?.replica.status())
    }
}
