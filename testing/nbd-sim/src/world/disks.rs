//! Disk faults that exposed defects in earlier versions.

use nbd_model::ShardId;
use nbd_shard::FetchPlan;
use rand::RngExt;

use super::nemesis::FaultStep;
use super::phases::Phase;
use super::{ScheduledEvent, World};
use crate::failure::FailureKind;
use crate::profile::FaultKind;
use crate::time::{MILLISECOND, Nanos, SECOND, SimTime};

/// How long the leader's disk hangs.
const HANG: Nanos = 6 * SECOND;

/// Time allowed for another replica to take over, and for clients to find it.
const HAND_OVER_MAX: Nanos = 4 * SECOND;

/// After the takeover, at least one write must complete within this time.
const ANSWER_MAX: Nanos = SECOND;

/// The reads during start-up that may get a flipped bit.
const READS: std::ops::Range<u64> = 1..60;

/// Interval for checking whether a wiped node is a voter again. Short, because the leader must fail
/// before the followers learn of the change.
const POLL_INTERVAL: Nanos = MILLISECOND / 10;

/// Limits polling to 5 s.
const POLLS_MAX: u32 = 50_000;

impl World {
    /// Hangs the leader's disk. Happens once per run, because a leader waits longer before each
    /// further handover.
    pub(super) fn hang_leader(&mut self) {
        let hung = self.nodes.iter().any(|node| node.hangs_until > SimTime::default());
        let Some(leader) = self.leader_of(ShardId(0)).filter(|_| !hung) else { return };
        self.record_fault(FaultKind::HungLeader, leader);
        self.nodes[leader].hangs_until = self.schedule.now().plus(HANG);
        let next = FaultStep::ExpectAnswers { before: None };
        self.schedule.after(HAND_OVER_MAX, ScheduledEvent::FaultStep(next));
    }

    pub(super) fn expect_answers(&mut self, before: Option<u64>) {
        let answered = self.counts.get("mutations answered").copied().unwrap_or_default();
        match before {
            _ if self.phase != Phase::Busy => {}
            None => {
                let next = FaultStep::ExpectAnswers { before: Some(answered) };
                self.schedule.after(ANSWER_MAX, ScheduledEvent::FaultStep(next));
            }
            Some(before) if before == answered => {
                self.fail(FailureKind::WaitsForOneDisk(ANSWER_MAX / MILLISECOND));
            }
            Some(_) => {}
        }
    }

    /// Keeps the log of one node busy while clients write.
    pub(super) fn keep_disk_busy(&mut self) {
        if self.nemesis.busy.is_none() {
            let n = self.nemesis.rng.random_range(0..self.nodes.len());
            self.record_fault(FaultKind::BusyDisk, n);
            self.nemesis.busy = Some(n);
        }
    }

    pub(super) fn misread(&mut self) {
        let Some(n) = self.draw_node() else { return };
        self.record_fault(FaultKind::Misread, n);
        let rng = &mut self.nemesis.rng;
        self.nodes[n].misread = Some((rng.random_range(READS), rng.random()));
        self.crash(n);
    }

    pub(super) fn damage_log(&mut self) {
        self.nemesis.damages_entry = true;
    }

    /// Damages the first entry that a follower needs, if `damage_log` has requested this.
    pub(super) fn damage_first(&mut self, n: usize, shard: ShardId, plan: &FetchPlan) {
        let Some(first) = plan.locations.first() else { return };
        if self.leader_of(shard) == Some(n) && std::mem::take(&mut self.nemesis.damages_entry) {
            self.record_fault(FaultKind::DamagedLog, n);
            self.nodes[n].damaged.push(first.position);
        }
    }

    pub(super) fn wipe_again(&mut self) {
        let healthy =
            (0..self.nodes.len()).all(|n| self.is_healthy_member(n)) && self.all_know_members();
        let Some(leader) = self.leader_of(ShardId(0)).filter(|_| healthy) else { return };
        let node = (leader + 1) % self.nodes.len();
        self.record_fault(FaultKind::WipeAgain, node);
        self.lose_disk(node);
        let next = FaultStep::AwaitVoter { node, polls_left: POLLS_MAX };
        self.schedule.after(POLL_INTERVAL, ScheduledEvent::FaultStep(next));
    }

    /// Wipes the leader's disk as soon as the leader reports that `node` is a voter again.
    pub(super) fn await_voter(&mut self, node: usize, polls_left: u32) {
        if self.phase != Phase::Busy || polls_left == 0 {
            return;
        }
        let leader = self
            .leader_of(ShardId(0))
            .filter(|leader| self.is_healthy_member(node) && self.is_settled(*leader));
        if let Some(leader) = leader {
            self.record_fault(FaultKind::WipeAgain, leader);
            self.lose_disk(leader);
            return;
        }
        let next = FaultStep::AwaitVoter { node, polls_left: polls_left - 1 };
        self.schedule.after(POLL_INTERVAL, ScheduledEvent::FaultStep(next));
    }

    /// Whether the leader reports its last membership change as complete.
    fn is_settled(&self, leader: usize) -> bool {
        let running = self.nodes[leader].running.as_ref();
        let group = running.and_then(|running| running.groups.get(&ShardId(0)));
        group.is_some_and(|group| group.replica.status().membership_settled)
    }
}
