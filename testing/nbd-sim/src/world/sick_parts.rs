//! Lasting faults between working and dead: slow disks, and links that drop large messages.
//!
//! If a run has no other faults, the leader is also lost. The others must then elect a leader and
//! commit, while their disks stay slow.

use std::collections::BTreeMap;

use nbd_model::{ShardId, Term};
use rand::RngExt;

use super::nemesis::FaultStep;
use super::phases::Phase;
use super::{ScheduledEvent, World};
use crate::failure::FailureKind;
use crate::profile::FaultKind;
use crate::random::Draw;
use crate::time::{MILLISECOND, Nanos, SECOND, SimTime};

const SHARD: ShardId = ShardId(0);

/// The longest message that passes an MTU black hole.
const PACKET_BYTES_MAX: usize = 1500;

/// The transport's padding stops the small messages too after this time.
const PADDING_INTERVAL: Nanos = SECOND;

/// The time for a new leader's first commit on fast disks, with a few split votes.
const ELECTION_MAX: Nanos = 4 * SECOND;

/// Two votes and an entry take three syncs, and each can wait for an earlier one. The rest allows
/// for two split votes.
const ELECTION_SYNCS_MAX: u64 = 16;

const POLL_INTERVAL: Nanos = 20 * MILLISECOND;

#[derive(Debug, Default)]
pub(super) struct SickParts {
    /// The longest time of a sync or read, by node.
    slow_disks: BTreeMap<usize, Nanos>,
    /// The node whose links drop large messages.
    black_hole: Option<usize>,
    election: Option<AwaitedElection>,
}

#[derive(Debug, Clone, Copy)]
struct AwaitedElection {
    /// The term of the lost leader.
    term: Term,
    since: SimTime,
    /// The node to restart afterwards.
    stopped: Option<usize>,
}

impl SickParts {
    pub(super) fn drops(&self, (from, to): (usize, usize), bytes: usize) -> bool {
        bytes > PACKET_BYTES_MAX && self.black_hole.is_some_and(|n| n == from || n == to)
    }

    /// The faults must not be healed while this holds.
    pub(super) const fn awaits_election(&self) -> bool {
        self.election.is_some()
    }
}

impl World {
    /// What a slow disk adds to a sync or read. It varies, because simulated election timeouts do
    /// not, and two candidates could otherwise stay in step.
    pub(super) fn slow_disk_delay(&mut self, n: usize) -> Nanos {
        let longest = self.nemesis.sick.slow_disks.get(&n);
        longest.map_or(0, |longest| self.rng.span(longest * 3 / 4, *longest))
    }

    pub(super) fn sicken(&mut self) {
        let Some(leader) = self.leader_of(SHARD) else { return };
        self.record_fault(FaultKind::SickParts, leader);
        let nemesis = &mut self.nemesis;
        if nemesis.sick.slow_disks.is_empty() {
            let slowest = [500 * MILLISECOND, SECOND, 3 * SECOND][nemesis.rng.random_range(0..3)];
            for n in 0..self.nodes.len() {
                if nemesis.rng.chance(600_000) {
                    nemesis.sick.slow_disks.insert(n, nemesis.rng.span(slowest / 2, slowest));
                }
            }
        }
        let is_only_fault = self.profile.faults.len() == 1 && !self.network.is_faulty();
        let all_run = self.nodes.iter().all(|node| node.running.is_some());
        let sick = &self.nemesis.sick;
        if is_only_fault && all_run && sick.black_hole.is_none() && !sick.awaits_election() {
            self.lose_leader(leader);
        }
    }

    fn lose_leader(&mut self, leader: usize) {
        let Some(group) = self.nodes[leader].group(SHARD) else { return };
        let (term, since) = (group.replica.summary().term, self.schedule.now());
        let stopped = self.nemesis.rng.chance(700_000).then_some(leader);
        if stopped.is_some() {
            let noticed = self.nemesis.rng.random();
            self.stop_node(leader, noticed);
            self.lose_power(leader);
        } else {
            self.nemesis.sick.black_hole = Some(leader);
            let wait = self.nemesis.rng.span(0, PADDING_INTERVAL);
            self.schedule.after(wait, ScheduledEvent::FaultStep(FaultStep::LosePadding));
        }
        self.nemesis.sick.election = Some(AwaitedElection { term, since, stopped });
        self.await_election();
    }

    /// Imitates the transport: no message passes after a lost padding.
    pub(super) fn lose_padding(&mut self) {
        if let Some(n) = self.nemesis.sick.black_hole.filter(|_| self.phase == Phase::Busy) {
            self.isolate(n, 60 * SECOND);
        }
    }

    pub(super) fn await_election(&mut self) {
        let sick = &self.nemesis.sick;
        let Some(AwaitedElection { term, since, stopped }) = sick.election else { return };
        let slowest = sick.slow_disks.values().copied().max().unwrap_or_default();
        let waited = self.schedule.now().0 - since.0;
        if self.ledger.term(SHARD, self.ledger.last(SHARD)) > term {
            self.count("elections beside sick parts");
            self.nemesis.sick.election = None;
            if let Some(node) = stopped {
                self.schedule.after(0, ScheduledEvent::Restart { node });
            }
        } else if waited > ELECTION_MAX + ELECTION_SYNCS_MAX * slowest {
            let (waited_ms, sync_ms) = (waited / MILLISECOND, slowest / MILLISECOND);
            self.fail(FailureKind::NoLeader { waited_ms, sync_ms });
        } else {
            self.schedule.after(POLL_INTERVAL, ScheduledEvent::FaultStep(FaultStep::AwaitElection));
        }
    }
}
