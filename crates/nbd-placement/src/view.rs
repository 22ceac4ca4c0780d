//! The cluster as it will be after the running moves. The rules add their own moves to this view.
//!
//! Nodes and shards refer to each other by index. Bytes are floating-point numbers, so no report
//! can overflow a sum.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use nbd_model::cluster_map::{FILL_PERCENT_MAX, REPLACE_CORDONED_AFTER, spare_bytes_min};
use nbd_model::{ClusterMap, MoveReason, NodeName, ReplicaId, ShardId, ShardOrigin, Zone};

use crate::cancel::Preemptible;
use crate::limits::{DELAY_MAX, FAILURES_REPORTED, SHARD_BACKOFF_MAX, SILENT_AFTER, STALLED_AFTER};
use crate::machines::Machine;
use crate::memory::{Backoff, ShardMemory};
use crate::obstacle::{Blocker, Obstacle};
use crate::plan::{Action, Plan, RunningMove, RunningSplit};
use crate::planner::Planner;
use crate::report::{MemberReport, NodeReport, ShardReport};
use crate::room::Reservations;

pub(crate) struct View<'a> {
    pub planner: &'a Planner,
    pub now: Duration,
    pub map: &'a ClusterMap,
    /// The nodes of the map, and then the nodes that only reports name.
    pub nodes: Vec<Node<'a>>,
    /// Each machine has the index of its first node. The other entries are unused.
    pub machines: Vec<Machine>,
    /// The shards that have been reported, the largest first, because these fit on fewer nodes.
    pub shards: Vec<Shard<'a>>,
    pub preemptible: Vec<Preemptible>,
    pub reservations: Reservations,
    pub plan: Plan,
    zone_numbers: BTreeMap<&'a Zone, usize>,
    machine_numbers: BTreeMap<&'a str, usize>,
    indexes: BTreeMap<&'a NodeName, usize>,
}

pub(crate) struct Node<'a> {
    pub name: &'a NodeName,
    /// `None` if the map lacks the node.
    pub zone: Option<&'a Zone>,
    /// Stands for the zone, because a plan compares zones millions of times.
    pub zone_number: Option<usize>,
    pub machine: usize,
    pub silent_for: Option<Duration>,
    pub is_leaving: bool,
    pub is_cordoned: bool,
    pub is_resting: bool,
    pub is_disk_hung: bool,
    pub declines_leadership: bool,
    /// The shard for which the node makes room. It takes no other.
    pub reserved_for: Option<ShardId>,
    /// This plan gives the node a replica, now or later.
    pub is_chosen: bool,
    /// The most that can leave the node, as far as a search for room has found out.
    pub movable_bytes: f64,
    /// A split is running or planned on the node.
    pub is_splitting: bool,
    /// The node reports a shard that the map lacks. Any of its other shards may be the parent.
    has_unlisted: bool,
    pub backoff: Backoff,
    /// 0 until the node has reported.
    pub capacity: f64,
    /// The space that even a missing copy leaves free.
    pub spare_bytes: f64,
    /// The usage when all copies have arrived, and before any replica is deleted.
    pub peak: Usage,
    /// The usage when the old replicas are deleted too.
    pub settled: Usage,
    /// The settled bytes that belong to no replica.
    other_bytes: f64,
    /// The bytes that the node lacks of its fair part. Only known while a split is due.
    pub below_fair_part: f64,
}

#[derive(Clone, Copy)]
pub(crate) struct Usage {
    pub bytes: f64,
    pub replicas: usize,
}

#[derive(Clone)]
pub(crate) struct Shard<'a> {
    pub id: ShardId,
    pub memory: &'a ShardMemory,
    pub bytes: f64,
    pub leader: usize,
    pub members: Vec<Member<'a>>,
    /// The nodes of the members after all moves.
    pub homes: Vec<usize>,
    /// The number of voters that the shard should have.
    pub wanted: usize,
    /// The nodes that report a replica.
    pub holders: Vec<usize>,
    /// The nodes whose peak usage includes the shard.
    pub reserved: Vec<usize>,
    /// A recent report shows a leader that hears most voters.
    pub has_majority: bool,
    /// A change is running or planned, or has just failed.
    pub is_busy: bool,
    /// The shard is a part of a split, and some reports may be older than that split.
    pub is_unsound: bool,
    /// The shard's split adds a shard that the map lacks.
    pub adds_shard: bool,
    /// The shard should split, as soon as its nodes are free.
    pub awaits_split: bool,
}

/// The nodes that report a replica of each shard, with its bytes.
type Stored = BTreeMap<ShardId, Vec<(usize, f64)>>;

/// The splits of the map that some reports do not show yet.
#[derive(Default)]
struct LateReports {
    /// The shards whose own report lacks a split.
    outdated: BTreeSet<ShardId>,
    /// Both parts of each such split.
    parts: BTreeSet<ShardId>,
}

#[derive(Clone, Copy)]
pub(crate) struct Member<'a> {
    pub node: usize,
    pub report: &'a MemberReport,
}

impl<'a> View<'a> {
    pub(crate) fn new(planner: &'a Planner, now: Duration, map: &'a ClusterMap) -> Self {
        let mut view = Self {
            planner,
            now,
            map,
            nodes: Vec::new(),
            machines: Vec::new(),
            shards: Vec::new(),
            preemptible: Vec::new(),
            reservations: Reservations::new(),
            plan: Plan::default(),
            zone_numbers: BTreeMap::new(),
            machine_numbers: BTreeMap::new(),
            indexes: BTreeMap::new(),
        };
        let mut stored = Stored::new();
        for name in map.nodes.keys() {
            let node = view.add_node(name);
            for replica in planner.node(name).iter().flat_map(|report| &report.replicas) {
                stored.entry(replica.shard).or_default().push((node, replica.bytes as f64));
            }
        }
        for (_, replicas) in stored.iter().filter(|(id, _)| !map.shards.contains_key(id)) {
            replicas.iter().for_each(|(node, _)| view.nodes[*node].has_unlisted = true);
        }
        let late = view.late_reports(&stored);
        for memory in map.shards.keys().filter_map(|id| planner.shards.get(id)) {
            view.add_shard(memory, &stored.remove(&memory.report.shard).unwrap_or_default(), &late);
        }
        let largest = view.shards.iter().map(|shard| shard.bytes).fold(0.0, f64::max);
        // A shard without a report may have a move, which continues when it has a leader again.
        for replicas in stored.values() {
            let complete = replicas.iter().map(|(_, bytes)| *bytes).fold(0.0, f64::max);
            // A lone replica may be the unfinished copy, which does not tell the size.
            let at_most = if replicas.len() == 1 { complete.max(largest) } else { complete };
            for &(node, bytes) in replicas {
                view.nodes[node].peak.add(at_most - bytes);
                view.nodes[node].settled.add(complete - bytes);
            }
        }
        view.shards.sort_by(|a, b| b.bytes.total_cmp(&a.bytes));
        view
    }

    pub(crate) fn index_of(&self, name: &NodeName) -> Option<usize> {
        self.indexes.get(name).copied()
    }

    pub(crate) fn name(&self, node: usize) -> NodeName {
        self.nodes[node].name.clone()
    }

    /// Whether first reports may be on their way, and with them the moves of an earlier planner.
    pub(crate) fn is_starting(&self) -> bool {
        self.now.saturating_sub(self.planner.started_at) <= SILENT_AFTER
            && (self.shards.len() < self.map.shards.len()
                || self.map.nodes.keys().any(|name| self.planner.node(name).is_none()))
    }

    /// The reason why nothing may start, except the removals that an operator has asked for.
    pub(crate) fn halt(&self) -> Option<Obstacle> {
        self.outage().or_else(|| self.is_starting().then_some(Obstacle::Starting))
    }

    pub(crate) fn is_healthy(&self, member: Member<'_>) -> bool {
        member.report.is_voter
            && member.report.has_caught_up
            && member.report.silent_for.is_none()
            && self.nodes[member.node].silent_for.is_none()
    }

    /// Whether `member` answers, but does not catch up. The rules for cancellations cover the new
    /// replica of a move.
    pub(crate) fn is_stuck(&self, shard: &Shard<'_>, member: Member<'_>) -> bool {
        let ShardMemory { report, progress, .. } = shard.memory;
        let MemberReport { replica, node, is_voter, silent_for, .. } = member.report;
        if silent_for.is_some() || report.moves.iter().any(|running| running.new == *replica) {
            return false;
        }
        let progress = progress.get(replica);
        let idle = progress.map(|it| self.now.saturating_sub(it.changed_at));
        if *is_voter {
            // A node that has not stored a split yet reports nothing about the new shard.
            let is_reported = progress.is_some_and(|it| it.value.is_some());
            return is_reported && idle >= Some(STALLED_AFTER.max(self.patience(member.node)));
        }
        let node = self.planner.node(node);
        let room = node.and_then(|it| it.replica(shard.id)?.bytes.checked_add(it.free_bytes));
        room.is_some_and(|room| room < report.bytes) || idle >= Some(STALLED_AFTER)
    }

    /// How long a voter on `node` may be out before it is replaced.
    pub(crate) fn patience(&self, node: usize) -> Duration {
        let wait = self.map.replace_after;
        if self.nodes[node].is_cordoned { wait.max(REPLACE_CORDONED_AFTER) } else { wait }
    }

    /// Whether `node` reports a replica of the shard that has stopped for good.
    pub(crate) fn has_stopped(&self, shard: &Shard<'_>, node: usize) -> bool {
        let report = self.planner.node(self.nodes[node].name);
        report.and_then(|it| it.replica(shard.id)).is_some_and(|replica| replica.has_stopped)
    }

    /// Whether balancing or a split may touch the shard.
    pub(crate) fn is_steady(&self, shard: &Shard<'_>) -> bool {
        // A new leader of shard 0 would begin the wait for each silent node again.
        let is_awaited = |obstacle: &Obstacle| {
            let is_repair =
                matches!(obstacle, Obstacle::Blocked { reason: MoveReason::Repair, .. });
            is_repair && !obstacle.needs_operator()
                || matches!(obstacle, Obstacle::Blocked { by: Blocker::MayReturn { .. }, .. })
        };
        let awaits_node = || shard.id == ShardId(0) && self.plan.obstacles.iter().any(is_awaited);
        shard.has_majority
            && !shard.is_busy
            && !shard.is_unsound
            && shard.homes.len() >= shard.wanted
            && !awaits_node()
            && shard.members.iter().all(|member| self.is_healthy(*member))
    }

    /// Counts a move that starts now or later.
    pub(crate) fn assign(&mut self, shard: usize, from: usize, to: usize) {
        self.shards[shard].homes.retain(|home| *home != from);
        self.add_home(shard, to);
        let (source, bytes) = (&mut self.nodes[from], self.shards[shard].bytes);
        source.below_fair_part += bytes;
        source.settled.bytes -= bytes;
        source.settled.replicas = source.settled.replicas.saturating_sub(1);
    }

    /// Counts a copy that starts now or later.
    pub(crate) fn add_home(&mut self, shard: usize, to: usize) {
        let shard = &mut self.shards[shard];
        shard.is_busy = true;
        shard.homes.push(to);
        if !shard.reserved.contains(&to) {
            shard.reserved.push(to);
            self.nodes[to].peak.add(shard.bytes);
        }
        self.nodes[to].settled.add(shard.bytes);
        self.nodes[to].is_chosen = true;
    }

    pub(crate) fn start_move(&mut self, shard: usize, old: Member<'_>, to: usize, why: MoveReason) {
        self.assign(shard, old.node, to);
        let Shard { id, memory, leader, .. } = self.shards[shard];
        self.count_copy(leader, to);
        self.plan.actions.push(Action::Move {
            shard: id,
            members: memory.report.member_ids(),
            old: old.report.replica,
            from: self.name(old.node),
            to: self.name(to),
            reason: why,
            bytes: memory.report.bytes,
        });
    }

    /// Adds the obstacles that belong to no single move.
    pub(crate) fn finish(mut self, halt: Option<Obstacle>) -> Plan {
        if !self.is_starting() {
            let unknown = self.map.shards.keys().filter(|id| !self.planner.shards.contains_key(id));
            self.plan.obstacles.extend(unknown.map(|id| self.planner.unreported(self.now, *id)));
            let lost = self.shards.iter().filter(|shard| !shard.has_majority);
            self.plan.obstacles.extend(lost.map(|shard| Obstacle::NoMajority { shard: shard.id }));
        }
        self.plan.obstacles.extend(halt);
        for node in &self.nodes {
            let failures = node.backoff.failures(self.now);
            if failures >= FAILURES_REPORTED {
                let node = node.name.clone();
                self.plan.obstacles.push(Obstacle::OrdersFail { node, failures });
            }
        }
        self.plan.obstacles.sort_by_key(|obstacle| (!obstacle.needs_operator(), obstacle.shard()));
        self.plan
    }

    fn add_node(&mut self, name: &'a NodeName) -> usize {
        *self.indexes.entry(name).or_insert_with(|| {
            let (entry, memory) = (self.map.nodes.get(name), self.planner.nodes.get(name));
            let report = entry.and(memory).and_then(|memory| memory.report.as_ref());
            let (capacity, free) = report.map_or((0, 0), |r| (r.capacity_bytes, r.free_bytes));
            let usage = Usage { bytes: capacity.saturating_sub(free) as f64, replicas: 0 };
            let freeing = memory.map_or(0.0, |memory| memory.freeing_bytes);
            let (zone, index) = (entry.map(|entry| &entry.zone), self.nodes.len());
            let has_other_leader = |led: &ShardReport| {
                self.planner.shards.get(&led.shard).is_some_and(|shard| shard.leader != *name)
            };
            let machine = self.map.machine_of(name);
            self.machines.push(Machine::default());
            self.nodes.push(Node {
                name,
                zone,
                zone_number: zone.map(|zone| *self.zone_numbers.entry(zone).or_insert(index)),
                machine: machine
                    .map_or(index, |it| *self.machine_numbers.entry(it).or_insert(index)),
                silent_for: self.planner.silent_for(self.now, name),
                is_leaving: entry.is_some_and(|entry| entry.is_leaving),
                is_cordoned: false,
                is_resting: memory.is_some_and(|memory| self.now < memory.rests_until),
                is_disk_hung: report.is_some_and(|report| report.is_disk_hung),
                declines_leadership: report.is_some_and(|report| {
                    // A report from before a leader handed over cannot tell why it did.
                    report.declines_leadership || report.led.iter().any(has_other_leader)
                }),
                reserved_for: None,
                is_chosen: false,
                movable_bytes: f64::INFINITY,
                is_splitting: false,
                has_unlisted: false,
                backoff: memory.map(|memory| memory.backoff).unwrap_or_default(),
                capacity: capacity as f64,
                spare_bytes: spare_bytes_min(capacity) as f64,
                peak: usage,
                settled: Usage { bytes: usage.bytes - freeing, ..usage },
                other_bytes: report.map_or(0.0, NodeReport::other_bytes) - freeing,
                below_fair_part: 0.0,
            });
            index
        })
    }

    fn late_reports(&self, stored: &Stored) -> LateReports {
        let mut late = LateReports::default();
        let nodes = |shard| self.map.shards.get(shard).map_or(&[][..], Vec::as_slice);
        for ShardOrigin { shard: new, parent, .. } in self.map.origins.values() {
            let memory = self.planner.shards.get(parent);
            let is_outdated = memory.is_some_and(|memory| !memory.report.splits.contains(new));
            // A parent that has gone silent must not hold the new shard back for ever.
            let is_running = memory.is_some_and(|ShardMemory { report, heard_at, .. }| {
                self.now.saturating_sub(*heard_at) <= DELAY_MAX
                    && (is_outdated || report.is_splitting && report.splits.last() == Some(new))
            });
            // Until its next checkpoint, a node counts the new shard as a part of the parent.
            let holders = stored.get(new).map_or(&[][..], Vec::as_slice);
            let lags = |name: &NodeName| {
                holders.iter().all(|(node, _)| self.nodes[*node].name != name)
                    && nodes(parent).contains(name)
            };
            if is_running || nodes(new).iter().any(lags) {
                late.parts.extend([parent, new]);
            }
            late.outdated.extend(is_outdated.then_some(parent));
        }
        late
    }

    /// `stored` has the bytes of the shard on each node that reports a replica.
    fn add_shard(&mut self, memory: &'a ShardMemory, stored: &[(usize, f64)], late: &LateReports) {
        let report = &memory.report;
        for name in &report.cordoned {
            if let Some(node) = self.index_of(name) {
                self.nodes[node].is_cordoned = true;
            }
        }
        let member =
            |report: &'a MemberReport| Member { node: self.add_node(&report.node), report };
        let members: Vec<_> = report.members.iter().map(member).collect();
        let homes: Vec<_> = members.iter().map(|member| member.node).collect();
        let holders: Vec<_> = stored.iter().map(|(node, _)| *node).collect();
        let mut shard = Shard {
            id: report.shard,
            memory,
            bytes: report.bytes as f64,
            leader: self.add_node(&memory.leader),
            members,
            reserved: [&homes[..], &holders[..]].concat(),
            homes,
            holders,
            wanted: self.map.wanted_voters(report.copies_in(self.map)),
            has_majority: false,
            is_busy: memory.backoff.is_pausing(self.now, SHARD_BACKOFF_MAX)
                || memory.transfer.as_ref().is_some_and(|transfer| !transfer.has_failed),
            is_unsound: late.parts.contains(&report.shard),
            adds_shard: false,
            awaits_split: false,
        };
        shard.has_majority =
            self.now.saturating_sub(memory.heard_at) <= SILENT_AFTER && shard.margin() > 0;
        self.add_copies(&mut shard);
        self.add_split(&mut shard, late.outdated.contains(&report.shard));

        // A node's report can be older or newer than the shard's. So each replica counts with what
        // that report lacks of its complete size.
        for &index in &shard.reserved {
            let has = stored.iter().find(|(node, _)| *node == index).map_or(0.0, |(_, has)| *has);
            let (node, missing) = (&mut self.nodes[index], (shard.bytes - has).max(0.0));
            node.peak.add(missing);
            if shard.homes.contains(&index) {
                // A split moves no bytes, but reports from both sides of it count some twice.
                let is_complete = (shard.is_unsound || node.has_unlisted)
                    && shard.members.iter().any(|m| m.node == index && m.report.is_voter);
                node.settled.add(if is_complete { 0.0 } else { missing });
            } else {
                node.settled.bytes -= has;
            }
        }
        self.shards.push(shard);
    }

    /// Counts the split of `shard`. `is_outdated` says that only the map shows it.
    fn add_split(&mut self, shard: &mut Shard<'a>, is_outdated: bool) {
        let ShardMemory { report, leader, split, splits_until, .. } = shard.memory;
        let is_recent = self.now < *splits_until;
        let order = split.filter(|_| is_recent && !is_outdated);
        let is_unlisted = report.splits.last().is_some_and(|id| !self.map.shards.contains_key(id));
        let is_applied = report.is_splitting || is_outdated || is_unlisted;
        let reason = order.filter(|order| !order.has_failed).map(|order| order.reason);
        if is_applied || reason.is_some() {
            let (leader, bytes) = (leader.clone(), report.bytes);
            self.plan.splitting.push(RunningSplit { shard: shard.id, leader, reason, bytes });
        }
        // The leader refuses a split while it misses a member, so a repair need not wait for that.
        let is_whole = report.members.iter().all(|member| member.silent_for.is_none());
        shard.is_busy |= is_applied || reason.is_some() && is_whole;
        shard.adds_shard = order.is_some() || is_unlisted;
        shard.is_unsound |= is_applied || order.is_some();
        if is_applied || shard.is_unsound && is_recent {
            for member in &shard.members {
                self.nodes[member.node].is_splitting |= is_recent;
                self.nodes[member.node].peak.replicas += 1;
            }
        }
    }

    /// Counts the moves, orders and learners of `shard`.
    fn add_copies(&mut self, shard: &mut Shard<'a>) {
        let ShardMemory { report, orders, heard_at, .. } = shard.memory;
        let is_copying = |m: &&Member<'_>| {
            !m.report.is_voter && m.report.silent_for.is_none() && !self.is_stuck(shard, **m)
        };
        let mut targets: Vec<_> = shard.members.iter().filter(is_copying).map(|m| m.node).collect();
        let shown = report.moves.iter().map(|it| (Some(&it.from), &it.to, it.reason));
        let ordered = orders.iter().filter(|order| !order.has_failed);
        let ordered = ordered.map(|it| (it.from.as_ref(), &it.to, Some(it.reason)));
        for (from, to, reason) in shown.chain(ordered) {
            let (source, target) = (from.and_then(|from| self.index_of(from)), self.add_node(to));
            shard.homes.retain(|home| Some(*home) != source);
            shard.homes.push(target);
            targets.push(target);
            let Some(from) = from else { continue };
            let (from, to, bytes) = (from.clone(), to.clone(), report.bytes);
            self.plan.running.push(RunningMove { shard: shard.id, from, to, reason, bytes });
        }
        for order in orders.iter().filter(|order| order.has_failed) {
            let target = self.add_node(&order.to);
            shard.reserved.push(target);
            targets.extend(shard.is_busy.then_some(target));
        }
        shard.reserved.extend(&targets);
        for nodes in [&mut targets, &mut shard.homes, &mut shard.reserved] {
            nodes.sort_unstable();
            nodes.dedup();
        }
        shard.is_busy |= !targets.is_empty();
        // A shard without a leader copies nothing, and must not block the repairs of others.
        if self.now.saturating_sub(*heard_at) <= DELAY_MAX {
            for target in targets {
                self.count_copy(shard.leader, target);
            }
        }
    }
}

impl Node<'_> {
    /// Whether the node may get replicas.
    pub(crate) fn is_open(&self) -> bool {
        self.capacity > 0.0
            && self.silent_for.is_none()
            && !self.is_leaving
            && !self.is_cordoned
            && !self.is_disk_hung
    }

    pub(crate) fn may_lead(&self) -> bool {
        self.is_open() && !self.declines_leadership
    }

    /// `bytes` as a percentage of the disk.
    pub(crate) fn points(&self, bytes: f64) -> f64 {
        bytes * 100.0 / self.capacity.max(1.0)
    }

    /// The bytes of the node's replicas after all moves.
    pub(crate) fn replica_bytes(&self) -> f64 {
        self.settled.bytes - self.other_bytes
    }

    /// Whether a replica of `bytes` keeps the node full, whichever others leave.
    pub(crate) fn is_outgrown_by(&self, bytes: f64) -> bool {
        self.points(self.other_bytes + bytes) > FILL_PERCENT_MAX as f64
    }

    pub(crate) fn fill(&self) -> f64 {
        self.points(self.settled.bytes)
    }

    /// Replicas for each byte of capacity, with `more` replicas. Shards grow, so a larger disk
    /// should have more of them.
    pub(crate) fn density(&self, more: f64) -> f64 {
        (self.settled.replicas as f64 + more) / self.capacity.max(1.0)
    }
}

impl Usage {
    pub(crate) fn add(&mut self, bytes: f64) {
        self.bytes += bytes;
        self.replicas += 1;
    }
}

impl<'a> Shard<'a> {
    pub(crate) fn member(&self, replica: ReplicaId) -> Option<Member<'a>> {
        self.members.iter().copied().find(|member| member.report.replica == replica)
    }

    /// The nodes that keep the shard if it leaves `from`.
    pub(crate) fn staying(&self, from: Option<usize>) -> impl Iterator<Item = usize> {
        self.homes.iter().copied().filter(move |home| Some(*home) != from)
    }

    /// The voters that the leader hears, minus those that it misses.
    pub(crate) fn margin(&self) -> i64 {
        let voters = self.members.iter().filter(|member| member.report.is_voter);
        voters.map(|voter| if voter.report.silent_for.is_none() { 1 } else { -1 }).sum()
    }

    pub(crate) fn prefers(&self, member: Member<'_>) -> bool {
        self.memory.report.preferred_leaders.contains(&member.report.node)
    }
}
