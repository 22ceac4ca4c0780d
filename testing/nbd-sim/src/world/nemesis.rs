//! Fault injection.

use nbd_consensus::Timestamp;
use nbd_log::io::{Disk, MemoryDisk, OpenMode};
use nbd_model::{ReplicaId, ShardId};
use nbd_shard::ReplicaEvent;
use rand::RngExt;
use rand::rngs::StdRng;

use super::links::{Flapping, LateMessages};
use super::operator::OperatorStep;
use super::phases::Phase;
use super::sick_parts::SickParts;
use super::{ScheduledEvent, TraceEvent, World};
use crate::network::{Host, Side};
use crate::profile::FaultKind;
use crate::random::Draw;
use crate::time::{MILLISECOND, Nanos, SECOND, SimTime};

/// Interval for checking whether a heartbeat round has renewed the lease.
const POLL_INTERVAL: Nanos = MILLISECOND / 5;

/// Polling lasts longer than the time between two heartbeat rounds of a healthy leader.
const POLLS_MAX: u32 = 1_000;

/// The state of the fault injector.
#[derive(Debug)]
pub(super) struct Nemesis {
    pub(super) rng: StdRng,
    /// The only node that gets flipped bits. With two such nodes, the same block could be damaged
    /// on both, and no good copy might remain.
    flipped: Option<usize>,
    /// The next entry that a follower needs from a leader's log is damaged.
    pub(super) damages_entry: bool,
    /// The node whose log other shards keep busy.
    pub(super) busy: Option<usize>,
    pub(super) late: Option<LateMessages>,
    pub(super) flapping: Option<Flapping>,
    pub(super) sick: SickParts,
    /// The replicas that the operator has asked to remove.
    pub(super) removed: Vec<ReplicaId>,
    /// The last time at which a fault was seen to be active.
    pub(super) last_fault: SimTime,
}

/// A later step of a fault, or its end.
#[derive(Debug, Hash)]
pub(super) enum FaultStep {
    /// Ends the partition of these directions.
    Unblock(Vec<(Host, Host)>),
    /// Blocks the leader's messages to one up-to-date follower.
    BlockFollower {
        leader: usize,
        blocked: usize,
    },
    /// Runs just before the blocked follower starts an election. Isolates the leader, and restarts
    /// the other followers so that they forget the last heartbeat.
    RestartFollowers {
        leader: usize,
        blocked: usize,
    },
    /// Stops rejecting connections in these directions.
    Accept(Vec<(Host, Host)>),
    /// Isolates the leader as soon as its lease extends beyond `lease`.
    AwaitRound {
        leader: usize,
        lease: Timestamp,
        polls_left: u32,
    },
    /// Transfers leadership to a node other than `returned`, and later to `returned`.
    TransferElsewhere {
        returned: usize,
    },
    TransferTo {
        node: usize,
    },
    /// Restores the capacity of the node's disk.
    RestoreSpace(usize),
    /// Checks that writes complete although a disk hangs. `before` is the count at the previous
    /// check.
    ExpectAnswers {
        before: Option<u64>,
    },
    /// Wipes the leader's disk once `node` is a voter again.
    AwaitVoter {
        node: usize,
        polls_left: u32,
    },
    /// Restores the links of all nodes except the flapping one.
    EndFlapping,
    /// A link that drops large messages now passes none.
    LosePadding,
    /// Checks that a new leader commits beside sick parts.
    AwaitElection,
    Operator(OperatorStep),
}

impl Nemesis {
    pub(super) fn new(rng: StdRng) -> Self {
        Self {
            rng,
            flipped: None,
            damages_entry: false,
            busy: None,
            late: None,
            flapping: None,
            sick: SickParts::default(),
            removed: Vec::new(),
            last_fault: SimTime(0),
        }
    }
}

impl World {
    pub(super) fn schedule_faults(&mut self) {
        let faults: Vec<_> = self.profile.faults.clone().into_iter().collect();
        for (kind, mean) in faults {
            let wait = self.nemesis.rng.span(50 * MILLISECOND, 2 * mean);
            self.schedule.after(wait, ScheduledEvent::FaultDue(kind));
        }
    }

    pub(super) fn on_fault_due(&mut self, kind: FaultKind) {
        if self.phase != Phase::Busy {
            return;
        }
        let Some(mean) = self.profile.faults.get(&kind).copied() else { return };
        let wait = self.nemesis.rng.span(mean / 4, 7 * mean / 4);
        self.schedule.after(wait, ScheduledEvent::FaultDue(kind));
        if self.volumes.iter().take(self.profile.volumes).any(|volume| volume.id.is_none()) {
            // The workload has not started, so a fault would test nothing.
            return;
        }
        match kind {
            FaultKind::Partition => self.partition(),
            FaultKind::CutLeader => self.cut_leader(),
            FaultKind::CornerLeader => self.corner_leader(),
            FaultKind::CutAfterRound => self.cut_after_round(),
            FaultKind::PauseLeader => self.pause_leader(),
            FaultKind::Crash => self.crash_one(),
            FaultKind::CrashInCheckpoint => self.crash_in_checkpoint(),
            FaultKind::Blackout => self.blackout(),
            FaultKind::Pause => self.pause_one(),
            FaultKind::Reset => self.reset_two(),
            FaultKind::Disconnect => self.disconnect_one(),
            FaultKind::FrontCrash => self.crash_front(),
            FaultKind::Transfer => self.transfer(),
            FaultKind::Strand => self.strand(),
            FaultKind::FailedSync => self.fail_sync(),
            FaultKind::FullDisk => self.fill_disk(),
            FaultKind::HungDisk => self.hang_disk(),
            FaultKind::BitFlip => self.flip_bit(),
            FaultKind::Wipe => self.wipe_one(),
            FaultKind::Resize => self.resize_one(),
            FaultKind::Recreate => self.recreate_one(),
            FaultKind::HungLeader => self.hang_leader(),
            FaultKind::Misread => self.misread(),
            FaultKind::DamagedLog => self.damage_log(),
            FaultKind::WipeAgain => self.wipe_again(),
            FaultKind::Absence => self.begin_absence(),
            FaultKind::BusyDisk => self.keep_disk_busy(),
            FaultKind::RemoveVoter => self.remove_voter(),
            FaultKind::FlappingLink => self.begin_flapping(),
            FaultKind::Replace => self.replace_one(),
            FaultKind::WipeSource => self.wipe_source(),
            FaultKind::SickParts => self.sicken(),
        }
    }

    pub(super) fn record_fault(&mut self, kind: FaultKind, host: Host) {
        self.count("faults");
        if kind != FaultKind::RemoveVoter {
            self.nemesis.last_fault = self.schedule.now();
        }
        self.record(&TraceEvent::FaultInjected { kind, host });
    }

    /// Draws a running node, with a bias towards the leader.
    pub(super) fn draw_node(&mut self) -> Option<usize> {
        let running: Vec<usize> =
            (0..self.nodes.len()).filter(|n| self.nodes[*n].running.is_some()).collect();
        let leader = self.leader_of(ShardId(0));
        if self.nemesis.rng.chance(500_000) && leader.is_some() {
            return leader;
        }
        (!running.is_empty()).then(|| running[self.nemesis.rng.random_range(0..running.len())])
    }

    fn partition(&mut self) {
        let hosts = self.paused.len();
        let mut isolated: Vec<Host> =
            (0..hosts).filter(|_| self.nemesis.rng.random_bool(0.4)).collect();
        if self.nemesis.rng.chance(400_000) {
            isolated = self.draw_node().into_iter().collect();
        }
        let (outbound, inbound) = [(true, true), (true, true), (true, false), (false, true)]
            [self.nemesis.rng.random_range(0..4)];
        let mut pairs = Vec::new();
        for &from in &isolated {
            for to in (0..hosts).filter(|to| !isolated.contains(to)) {
                pairs.extend(outbound.then_some((from, to)));
                pairs.extend(inbound.then_some((to, from)));
            }
        }
        for &(from, to) in &pairs {
            self.network.block(from, to, true);
        }
        // If a firewall rejects packets, each end sees the other as crashed.
        if self.nemesis.rng.chance(300_000) {
            for &(from, to) in &pairs {
                self.notify_connection_lost(from, to);
            }
        }
        self.record_fault(FaultKind::Partition, isolated.first().copied().unwrap_or(hosts));
        let wait = self.nemesis.rng.span(30 * MILLISECOND, 2 * SECOND);
        self.schedule.after(wait, ScheduledEvent::FaultStep(FaultStep::Unblock(pairs)));
    }

    /// Blocks both directions between a node and all other hosts for the time `wait`.
    pub(super) fn isolate(&mut self, n: usize, wait: Nanos) -> Vec<(Host, Host)> {
        let others = (0..self.paused.len()).filter(|host| *host != n);
        let pairs: Vec<_> = others.flat_map(|host| [(n, host), (host, n)]).collect();
        for &(from, to) in &pairs {
            self.network.block(from, to, true);
        }
        self.schedule.after(wait, ScheduledEvent::FaultStep(FaultStep::Unblock(pairs.clone())));
        pairs
    }

    fn cut_leader(&mut self) {
        let Some(leader) = self.leader_of(ShardId(0)) else { return };
        self.record_fault(FaultKind::CutLeader, leader);
        let wait = self.nemesis.rng.span(200 * MILLISECOND, SECOND);
        self.isolate(leader, wait);
        if self.nemesis.rng.chance(600_000) {
            self.refuse_connections(leader);
        }
    }

    /// Breaks a host's connections at the remote ends, like a firewall that rejects packets.
    fn refuse_connections(&mut self, host: Host) {
        for n in 0..self.nodes.len() {
            self.notify_connection_lost(n, host);
        }
        for (connection, side) in self.network.ends_at(host) {
            if self.network.host(connection, side.other()) != Some(host) {
                self.on_broken(connection, side.other());
            }
        }
    }

    fn corner_leader(&mut self) {
        let Some(leader) = self.leader_of(ShardId(0)).filter(|_| !self.workload.quiet) else {
            return;
        };
        self.record_fault(FaultKind::CornerLeader, leader);
        let others = (0..self.nodes.len()).filter(|n| *n != leader);
        let soonest = others.min_by_key(|n| self.election_wait(*n));
        let blocked = soonest.unwrap_or_default();
        self.workload.quiet = true;
        let next = FaultStep::BlockFollower { leader, blocked };
        self.schedule.after(120 * MILLISECOND, ScheduledEvent::FaultStep(next));
    }

    /// Blocks the leader's messages to one follower. Schedules the restart of the other followers
    /// for just before this follower starts an election.
    fn block_follower(&mut self, leader: usize, blocked: usize) {
        self.network.block(leader, blocked, true);
        let early = self.nemesis.rng.span(5 * MILLISECOND, 90 * MILLISECOND);
        let wait = self.election_wait(blocked).saturating_sub(early);
        self.schedule.after(
            wait,
            ScheduledEvent::FaultStep(FaultStep::RestartFollowers { leader, blocked }),
        );
    }

    /// The last step of [`FaultKind::CornerLeader`].
    fn restart_followers(&mut self, leader: usize, blocked: usize) {
        self.network.block(leader, blocked, false);
        self.workload.quiet = false;
        if self.phase != Phase::Busy || self.leader_of(ShardId(0)) != Some(leader) {
            return;
        }
        let wait = self.nemesis.rng.span(150 * MILLISECOND, 500 * MILLISECOND);
        self.isolate(leader, wait);
        self.refuse_connections(leader);
        for n in (0..self.nodes.len()).filter(|n| *n != leader && *n != blocked) {
            if self.nodes[n].running.is_some() {
                self.stop_node(n, false);
                self.lose_power(n);
                let wait = self.nemesis.rng.span(100_000, 3 * MILLISECOND);
                self.schedule.after(wait, ScheduledEvent::Restart { node: n });
            }
        }
    }

    fn cut_after_round(&mut self) {
        let Some(leader) = self.leader_of(ShardId(0)) else { return };
        if let Some(lease) = self.lease_of(leader) {
            self.await_round(leader, lease, POLLS_MAX);
        }
    }

    fn lease_of(&self, n: usize) -> Option<Timestamp> {
        let running = self.nodes[n].running.as_ref()?;
        running.groups.get(&ShardId(0))?.replica.read_lease()
    }

    /// Isolates a leader once its lease extends beyond `lease`.
    fn await_round(&mut self, leader: usize, lease: Timestamp, polls_left: u32) {
        if self.phase != Phase::Busy || polls_left == 0 {
            return;
        }
        if self.lease_of(leader).is_none_or(|until| until <= lease) {
            let next = FaultStep::AwaitRound { leader, lease, polls_left: polls_left - 1 };
            self.schedule.after(POLL_INTERVAL, ScheduledEvent::FaultStep(next));
            return;
        }
        self.record_fault(FaultKind::CutAfterRound, leader);
        let wait = self.nemesis.rng.span(300 * MILLISECOND, 600 * MILLISECOND);
        let pairs = self.isolate(leader, wait);
        for &(from, to) in &pairs {
            self.network.refuse(from, to, true);
        }
        self.schedule.after(wait, ScheduledEvent::FaultStep(FaultStep::Accept(pairs)));
        self.refuse_connections(leader);
    }

    fn pause_leader(&mut self) {
        let Some(leader) = self.leader_of(ShardId(0)) else { return };
        self.record_fault(FaultKind::PauseLeader, leader);
        self.refuse_connections(leader);
        let wait = self.nemesis.rng.span(300 * MILLISECOND, 900 * MILLISECOND);
        self.paused[leader] = self.paused[leader].max(self.schedule.now().plus(wait));
        if self.profile.stops_clocks {
            self.nodes[leader].clock.stop(self.schedule.now(), self.paused[leader]);
            // The network of a migrated machine returns later than its processes.
            self.isolate(leader, wait + 300 * MILLISECOND);
        }
    }

    /// Notifies a node that its connection to a peer broke.
    fn notify_connection_lost(&mut self, node: Host, peer: Host) {
        if node < self.nodes.len() && peer < self.nodes.len() && node != peer {
            let incarnation = self.nodes[node].incarnation;
            let wait = self.nemesis.rng.span(10_000, 5 * MILLISECOND);
            self.schedule.after(wait, ScheduledEvent::ConnectionLost { node, incarnation, peer });
        }
    }

    pub(super) fn on_fault_step(&mut self, step: FaultStep) {
        match step {
            FaultStep::Unblock(pairs) => {
                for (from, to) in pairs {
                    self.network.block(from, to, false);
                }
            }
            FaultStep::TransferElsewhere { returned } => self.transfer_elsewhere(returned),
            FaultStep::TransferTo { node } => self.transfer_to(|n| n == node),
            FaultStep::Accept(pairs) => {
                for (from, to) in pairs {
                    self.network.refuse(from, to, false);
                }
            }
            FaultStep::AwaitRound { leader, lease, polls_left } => {
                self.await_round(leader, lease, polls_left)
            }
            FaultStep::BlockFollower { leader, blocked } => self.block_follower(leader, blocked),
            FaultStep::RestartFollowers { leader, blocked } => {
                self.restart_followers(leader, blocked)
            }
            FaultStep::ExpectAnswers { before } => self.expect_answers(before),
            FaultStep::AwaitVoter { node, polls_left } => self.await_voter(node, polls_left),
            FaultStep::EndFlapping => self.end_flapping(),
            FaultStep::LosePadding => self.lose_padding(),
            FaultStep::AwaitElection => self.await_election(),
            FaultStep::Operator(step) => self.on_operator_step(step),
            FaultStep::RestoreSpace(n) => {
                self.nodes[n].disk_full = false;
                self.nodes[n].disk.set_capacity(self.profile.disk_bytes());
            }
        }
    }

    pub(super) fn crash(&mut self, n: usize) {
        self.record_fault(FaultKind::Crash, n);
        self.tear_log_write(n);
        let noticed = self.nemesis.rng.random_bool(0.5);
        self.stop_node(n, noticed);
        self.lose_power(n);
        let longest = if self.nemesis.rng.random_bool(0.5) { 60 * MILLISECOND } else { 2 * SECOND };
        let wait = self.nemesis.rng.span(5 * MILLISECOND, longest);
        self.schedule.after(wait, ScheduledEvent::Restart { node: n });
    }

    fn crash_one(&mut self) {
        if let Some(n) = self.draw_node() {
            self.crash(n);
        }
    }

    fn blackout(&mut self) {
        for n in 0..self.nodes.len() {
            if self.nodes[n].running.is_some() {
                self.crash(n);
            }
        }
    }

    fn crash_in_checkpoint(&mut self) {
        let Some(n) = self.draw_node() else { return };
        self.record_fault(FaultKind::CrashInCheckpoint, n);
        let disk = &self.nodes[n].disk;
        disk.crash_at(disk.sync_points() + self.nemesis.rng.random_range(1..=14));
        self.checkpoint(n);
    }

    fn pause_one(&mut self) {
        let balancer = self.nemesis.rng.random_range(0..self.paused.len());
        let node = self.draw_node();
        let host = node.filter(|_| self.nemesis.rng.chance(850_000)).unwrap_or(balancer);
        self.record_fault(FaultKind::Pause, host);
        let longest =
            if self.nemesis.rng.random_bool(0.5) { 400 * MILLISECOND } else { 2 * SECOND };
        let wait = self.nemesis.rng.span(MILLISECOND, longest);
        if self.nemesis.rng.chance(300_000) {
            self.refuse_connections(host);
        }
        self.paused[host] = self.paused[host].max(self.schedule.now().plus(wait));
    }

    fn reset_two(&mut self) {
        let a = self.draw_node().unwrap_or_default();
        let b = self.nemesis.rng.random_range(0..self.paused.len());
        if a == b {
            return;
        }
        self.record_fault(FaultKind::Reset, a);
        self.notify_connection_lost(a, b);
        self.notify_connection_lost(b, a);
        for (connection, side) in self.network.ends_at(a) {
            let peer = self.network.host(connection, side.other());
            if peer == Some(b) || self.nemesis.rng.chance(100_000) {
                let first = if self.nemesis.rng.random() { Side::Client } else { Side::Server };
                self.on_broken(connection, first);
            }
        }
    }

    fn disconnect_one(&mut self) {
        let client = self.nemesis.rng.random_range(0..self.clients.len());
        if self.clients[client].link.is_some() {
            self.record_fault(FaultKind::Disconnect, client);
            self.drop_client(client, true);
            self.schedule_reconnect(client);
        }
    }

    fn crash_front(&mut self) {
        let front = self.nemesis.rng.random_range(self.nodes.len()..self.fronts.len());
        if self.fronts[front].up {
            self.record_fault(FaultKind::FrontCrash, front);
            for (connection, side) in self.network.ends_at(front) {
                self.send_packet(connection, side.other(), crate::network::Packet::Closed);
            }
            self.kill_front(front);
            let wait = self.nemesis.rng.span(5 * MILLISECOND, SECOND);
            self.schedule.after(wait, ScheduledEvent::FrontUp { front });
        }
    }

    fn transfer(&mut self) {
        let shard = ShardId(self.nemesis.rng.random_range(0..self.profile.shards));
        let Some(leader) = self.leader_of(shard) else { return };
        let Some(running) = &self.nodes[leader].running else { return };
        let Some(group) = running.groups.get(&shard) else { return };
        let others: Vec<_> = group.replica.status().membership.voters().iter().copied().collect();
        let others: Vec<_> = others.into_iter().filter(|id| *id != group.id).collect();
        if others.is_empty() {
            return;
        }
        let to = others[self.nemesis.rng.random_range(0..others.len())];
        self.record_fault(FaultKind::Transfer, leader);
        self.step(leader, shard, ReplicaEvent::TransferLeader(to));
    }

    /// Isolates a follower for so long that it may need a resync.
    fn strand(&mut self) {
        let Some(leader) = self.leader_of(ShardId(0)) else { return };
        let others: Vec<usize> = (0..self.nodes.len()).filter(|n| *n != leader).collect();
        let returned = others[self.nemesis.rng.random_range(0..others.len())];
        self.record_fault(FaultKind::Strand, returned);
        let wait = self.nemesis.rng.span(100 * MILLISECOND, 500 * MILLISECOND);
        self.isolate(returned, wait);
        // A resync takes several steps, so this delay tends to end in the middle of one.
        let step = self.profile.transfer_delay_max;
        let more = self.nemesis.rng.span(step / 2, 4 * step);
        self.schedule.after(
            wait + more,
            ScheduledEvent::FaultStep(FaultStep::TransferElsewhere { returned }),
        );
    }

    fn transfer_elsewhere(&mut self, returned: usize) {
        self.transfer_to(|n| n != returned);
        let wait = self.nemesis.rng.span(50 * MILLISECOND, 300 * MILLISECOND);
        self.schedule
            .after(wait, ScheduledEvent::FaultStep(FaultStep::TransferTo { node: returned }));
    }

    /// Transfers leadership to a voter on a node that matches `fits`.
    pub(super) fn transfer_to(&mut self, fits: impl Fn(usize) -> bool) {
        let shard = ShardId(0);
        let Some(leader) = self.leader_of(shard).filter(|_| self.phase == Phase::Busy) else {
            return;
        };
        let Some(running) = &self.nodes[leader].running else { return };
        let Some(group) = running.groups.get(&shard) else { return };
        let membership = group.replica.status().membership;
        let next = membership.voters().iter().copied().find(|id| {
            let node = self.replica_nodes.get(&(shard, *id));
            node.is_some_and(|at| *at != leader && fits(*at))
        });
        if let Some(next) = next {
            self.step(leader, shard, ReplicaEvent::TransferLeader(next));
        }
    }

    fn fail_sync(&mut self) {
        let Some(n) = self.draw_node() else { return };
        self.record_fault(FaultKind::FailedSync, n);
        let disk = &self.nodes[n].disk;
        disk.fail_sync_at(disk.sync_points() + self.nemesis.rng.random_range(1..=5));
        if self.nemesis.rng.random() {
            self.checkpoint(n);
        }
    }

    fn fill_disk(&mut self) {
        let Some(n) = self.draw_node() else { return };
        if self.nodes[n].disk_full {
            return;
        }
        self.record_fault(FaultKind::FullDisk, n);
        let (node, capacity) = (&mut self.nodes[n], self.profile.disk_bytes());
        let available = node.disk.space_available().unwrap_or(capacity);
        let left = self.nemesis.rng.random_range(0..6 << 20);
        node.disk.set_capacity(capacity - available + left);
        node.disk_full = true;
        let wait = self.nemesis.rng.span(50 * MILLISECOND, 3 * SECOND);
        self.schedule.after(wait, ScheduledEvent::FaultStep(FaultStep::RestoreSpace(n)));
    }

    fn hang_disk(&mut self) {
        let Some(n) = self.draw_node() else { return };
        self.record_fault(FaultKind::HungDisk, n);
        let wait = self.nemesis.rng.span(500 * MILLISECOND, 5 * SECOND);
        self.nodes[n].hangs_until = self.schedule.now().plus(wait);
    }

    fn flip_bit(&mut self) {
        let drawn = self.nemesis.rng.random_range(0..self.nodes.len());
        let first = *self.nemesis.flipped.get_or_insert(drawn);
        let n = if self.profile.flips_everywhere { drawn } else { first };
        let disk = &self.nodes[n].disk;
        let file = disk.open("data", OpenMode::Existing);
        let len = file.and_then(|file| file.len()).unwrap_or_default();
        let likely = 4 * self.profile.volumes as u64 * self.profile.sectors * 512;
        let offset = (len > 0).then(|| self.nemesis.rng.random_range(0..likely.min(len)));
        if let Some(offset) = offset.filter(|offset| !self.may_belong_to_log(n, *offset)) {
            disk.flip_bit("data", offset);
            self.record_fault(FaultKind::BitFlip, n);
        }
    }

    /// Whether no node is down or still being replaced.
    fn survives_wipe(&self) -> bool {
        (0..self.nodes.len()).all(|n| self.is_healthy_member(n)) && self.all_know_members()
    }

    fn wipe_source(&mut self) {
        let mut readers = (0..self.nodes.len()).filter_map(|n| self.reader(n, ShardId(0)));
        let copies = readers.any(|reader| reader.newest_source().index > reader.applied());
        let leader = self.leader_of(ShardId(0)).filter(|_| copies && self.survives_wipe());
        let Some(leader) = leader else { return };
        self.record_fault(FaultKind::WipeSource, leader);
        self.lose_disk(leader);
        if self.nemesis.rng.chance(700_000) {
            self.blackout();
        }
    }

    fn wipe_one(&mut self) {
        let healthy = self.survives_wipe();
        let Some(n) = self.draw_node().filter(|_| healthy) else { return };
        self.record_fault(FaultKind::Wipe, n);
        self.lose_disk(n);
    }

    /// Restarts a node with an empty disk.
    pub(super) fn lose_disk(&mut self, n: usize) {
        self.stop_node(n, true);
        let disk = MemoryDisk::new(self.nemesis.rng.random());
        disk.set_capacity(self.profile.disk_bytes());
        self.nodes[n].disk = disk;
        self.forget_log(n);
        let wait = self.nemesis.rng.span(5 * MILLISECOND, SECOND);
        self.schedule.after(wait, ScheduledEvent::Restart { node: n });
    }
}
