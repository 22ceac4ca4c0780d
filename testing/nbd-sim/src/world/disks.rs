//! Faults of disks that earlier versions did not bear.

use nbd_model::ShardId;
use nbd_shard::FetchPlan;
use rand::RngExt;

use super::nemesis::Relief;
use super::phases::Phase;
use super::{Planned, World};
use crate::failure::Breach;
use crate::profile::FaultKind;
use crate::time::{MILLISECOND, Nanos, SECOND, SimTime};

/// How long the leader's disk hangs.
const HANG: Nanos = 6 * SECOND;

/// Time for another replica to lead, and for clients to find it.
const HAND_OVER_MAX: Nanos = 4 * SECOND;

/// Time in which some write is answered then.
const ANSWER_MAX: Nanos = SECOND;

/// Reads of a start that may get a flipped bit.
const READS: std::ops::Range<u64> = 1..60;

/// Time between two looks whether a node has a voter again: the leader must be lost before others
/// hear what it knows.
const LOOK_INTERVAL: Nanos = MILLISECOND / 10;

/// Looks at most: for 5 s.
const LOOKS_MAX: u32 = 50_000;

impl World {
    /// Once in a world: each time, a leader waits longer until it hands over.
    pub(super) fn hang_leader(&mut self) {
        let hung = self.nodes.iter().any(|node| node.hangs_until > SimTime::default());
        let Some(leader) = self.leader_of(ShardId(0)).filter(|_| !hung) else { return };
        self.struck(FaultKind::HungLeader, leader);
        self.nodes[leader].hangs_until = self.schedule.now().plus(HANG);
        let next = Relief::ExpectAnswers { before: None };
        self.schedule.after(HAND_OVER_MAX, Planned::Relief(next));
    }

    pub(super) fn expect_answers(&mut self, before: Option<u64>) {
        let answered = self.tally.get("mutations answered").copied().unwrap_or_default();
        match before {
            _ if self.phase != Phase::Busy => {}
            None => {
                let next = Relief::ExpectAnswers { before: Some(answered) };
                self.schedule.after(ANSWER_MAX, Planned::Relief(next));
            }
            Some(before) if before == answered => {
                self.fail(Breach::WaitsForOneDisk(ANSWER_MAX / MILLISECOND));
            }
            Some(_) => {}
        }
    }

    pub(super) fn misread(&mut self) {
        let Some(n) = self.draw_node() else { return };
        self.struck(FaultKind::Misread, n);
        let rng = &mut self.nemesis.rng;
        self.nodes[n].misread = Some((rng.random_range(READS), rng.random()));
        self.crash(n);
    }

    pub(super) fn damage_log(&mut self) {
        self.nemesis.damages_entry = true;
    }

    /// Damages the first entry that a follower needs, if it is time for that.
    pub(super) fn damage_first(&mut self, n: usize, shard: ShardId, plan: &FetchPlan) {
        let Some(first) = plan.places.first() else { return };
        if self.leader_of(shard) == Some(n) && std::mem::take(&mut self.nemesis.damages_entry) {
            self.struck(FaultKind::DamagedLog, n);
            self.nodes[n].damaged.push(first.position);
        }
    }

    pub(super) fn wipe_again(&mut self) {
        let whole = (0..self.nodes.len()).all(|n| self.is_whole(n)) && self.all_know_members();
        let Some(leader) = self.leader_of(ShardId(0)).filter(|_| whole) else { return };
        let node = (leader + 1) % self.nodes.len();
        self.struck(FaultKind::WipeAgain, node);
        self.lose_disk(node);
        let next = Relief::AwaitVoter { node, looks: LOOKS_MAX };
        self.schedule.after(LOOK_INTERVAL, Planned::Relief(next));
    }

    /// Takes the leader's disk away once the leader says that this node has a voter again.
    pub(super) fn await_voter(&mut self, node: usize, looks: u32) {
        if self.phase != Phase::Busy || looks == 0 {
            return;
        }
        let leader = self
            .leader_of(ShardId(0))
            .filter(|leader| self.is_whole(node) && self.is_settled(*leader));
        if let Some(leader) = leader {
            self.struck(FaultKind::WipeAgain, leader);
            self.lose_disk(leader);
            return;
        }
        let next = Relief::AwaitVoter { node, looks: looks - 1 };
        self.schedule.after(LOOK_INTERVAL, Planned::Relief(next));
    }

    /// Whether the leader reports its last change of members as done.
    fn is_settled(&self, leader: usize) -> bool {
        let running = self.nodes[leader].running.as_ref();
        let group = running.and_then(|running| running.groups.get(&ShardId(0)));
        group.is_some_and(|group| group.replica.status().membership_settled)
    }
}
