//! A model of nodes, disks, shards and copies around the real planner.
//!
//! A modelled shard rejects stale orders and impossible splits, and checks nothing else. So it
//! hides no wrong decision.

use std::collections::BTreeMap;
use std::time::Duration;

use nbd_model::cluster_map::REPLACE_AFTER_DEFAULT;
use nbd_model::{
    ClusterMap, LogIndex, MapNode, MoveReason, NodeName, Placement, ReplicaAddresses, ReplicaId,
    ShardId, ShardOrigin, Term,
};
use nbd_placement::{
    Action, MemberReport, MoveReport, NodeReport, Plan, Planner, REPORT_INTERVAL, ReplicaReport,
    ShardReport,
};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

pub(crate) const GIB: u64 = 1 << 30;

/// A balancing move of a shard with this many writes a second never ends.
pub(crate) const HOT: u64 = 50_000;

pub(crate) struct World {
    pub rng: StdRng,
    pub now: Duration,
    pub map: ClusterMap,
    pub planner: Planner,
    pub planner_since: Duration,
    pub nodes: Vec<Node>,
    pub shards: Vec<Shard>,
    /// Reports and orders are late or lost.
    pub is_lossy: bool,
    pub copied_per_step: u64,
    pub plan: Plan,
    pub history: Vec<(Duration, Action)>,
    /// The size of all moves that have begun.
    pub moved_bytes: u64,
    pub orders: Vec<Order>,
    reports: Vec<(Duration, NodeReport)>,
    is_calming: bool,
    last_id: u64,
}

/// An order on its way.
pub(crate) struct Order {
    pub arrival: Duration,
    pub action: Action,
    /// The current planner waits for the answer.
    pub is_awaited: bool,
    /// For a split, the earlier ones that the map had.
    pub splits_known: usize,
}

#[derive(Default)]
pub(crate) struct Node {
    pub machine: usize,
    pub zone: usize,
    pub capacity: u64,
    pub other_bytes: u64,
    /// The stored bytes of each shard.
    pub replicas: BTreeMap<usize, u64>,
    pub down_since: Option<Duration>,
    /// The start and end of the last outage.
    pub outage: (Duration, Duration),
    /// The shards reach the node, but its reports are lost.
    pub is_muted: bool,
    /// With either of these, the node reports although its replicas are down.
    pub is_disk_hung: bool,
    pub has_stopped: bool,
    pub declines_leadership: bool,
    /// Copies to the node make no progress.
    pub is_stuck: bool,
    /// The node's voters answer but lag, and apply this many entries in a second.
    pub lags_at: Option<u64>,
    pub refuses: bool,
    /// The node runs no checkpoint, so it does not create the shard of a split.
    pub is_slow: bool,
    pub is_cordoned: bool,
    pub heard_at: Duration,
}

#[derive(Default)]
pub(crate) struct Shard {
    pub bytes: u64,
    pub writes: u64,
    pub members: Vec<Member>,
    pub running: Option<MoveReport>,
    pub running_since: Duration,
    pub leader: Option<usize>,
    /// When the shard got or lost its leader.
    pub leader_since: Duration,
    pub preferred: Vec<NodeName>,
    /// The proportions of the families, in the order of their hashes.
    pub families: Vec<u64>,
    pub splits: Vec<usize>,
    pub is_splitting: bool,
    pub split_at: Duration,
    /// The planner got no answer to the last split.
    pub is_split_unanswered: bool,
    /// The nodes that still store the last split's new shard as a part of this one.
    undivided: Vec<usize>,
    pub term: u64,
    applied: u64,
}

#[derive(Clone, Copy)]
pub(crate) struct Member {
    pub id: ReplicaId,
    pub node: usize,
    pub is_voter: bool,
}

pub(crate) fn name(node: usize) -> NodeName {
    format!("n{node}").parse().unwrap()
}

pub(crate) fn index(name: &NodeName) -> usize {
    name.as_str()[1..].parse().unwrap()
}

fn shard_id(shard: usize) -> ShardId {
    ShardId(shard.try_into().unwrap())
}

impl World {
    pub(crate) fn new(seed: u64) -> Self {
        let (placement, replace_after) = (Placement::Auto, REPLACE_AFTER_DEFAULT);
        Self {
            rng: StdRng::seed_from_u64(seed),
            now: Duration::ZERO,
            map: ClusterMap { placement, replace_after, ..ClusterMap::default() },
            planner: Planner::new(Duration::ZERO),
            planner_since: Duration::ZERO,
            nodes: Vec::new(),
            shards: Vec::new(),
            is_lossy: false,
            copied_per_step: 100 * GIB,
            plan: Plan::default(),
            history: Vec::new(),
            moved_bytes: 0,
            orders: Vec::new(),
            reports: Vec::new(),
            is_calming: false,
            last_id: 0,
        }
    }

    /// Adds a machine with one disk.
    pub(crate) fn join(&mut self, zone: usize, capacity: u64) -> usize {
        self.add_disk(self.nodes.len(), zone, capacity)
    }

    pub(crate) fn add_disk(&mut self, machine: usize, zone: usize, capacity: u64) -> usize {
        let grpc = format!("m{machine}:{}", self.nodes.len());
        let label = format!("z{zone}").parse().unwrap();
        let entry = MapNode::new(0, ReplicaAddresses { grpc, ..Default::default() }, label);
        self.map.nodes.insert(name(self.nodes.len()), entry);
        // A running planner learns of the node in the next step.
        let heard_at = if self.now.is_zero() { self.now } else { self.now + REPORT_INTERVAL };
        self.nodes.push(Node { machine, zone, capacity, heard_at, ..Node::default() });
        self.nodes.len() - 1
    }

    /// The first of `nodes` leads.
    pub(crate) fn add_shard(&mut self, nodes: &[usize], bytes: u64) -> &mut Shard {
        let shard = self.shards.len();
        self.map.shards.insert(shard_id(shard), nodes.iter().copied().map(name).collect());
        self.shards.push(Shard { bytes, leader: Some(nodes[0]), ..Shard::default() });
        for &node in nodes {
            self.add_member(shard, node, true);
        }
        &mut self.shards[shard]
    }

    pub(crate) fn add_member(&mut self, shard: usize, node: usize, is_voter: bool) -> ReplicaId {
        self.last_id += 1;
        let id = ReplicaId::new(self.last_id).unwrap();
        self.shards[shard].members.push(Member { id, node, is_voter });
        self.nodes[node].replicas.insert(shard, 0);
        id
    }

    pub(crate) fn stop(&mut self, node: usize) {
        self.nodes[node].down_since.get_or_insert(self.now);
    }

    pub(crate) fn start(&mut self, node: usize) {
        if let Some(since) = self.nodes[node].down_since.take() {
            self.nodes[node].outage = (since, self.now);
        }
    }

    pub(crate) fn remove(&mut self, node: usize) -> Result<(), nbd_placement::Obstacle> {
        self.planner.check_removal(self.now, &self.map, &name(node))?;
        self.map.nodes.get_mut(&name(node)).unwrap().is_leaving = true;
        Ok(())
    }

    pub(crate) fn change_planner(&mut self) {
        (self.planner, self.planner_since) = (Planner::new(self.now), self.now);
        self.nodes.iter_mut().for_each(|node| node.heard_at = node.heard_at.max(self.now));
        self.orders.iter_mut().for_each(|order| order.is_awaited = false);
    }

    /// Ends the losses. The checks stay lenient until all late messages and retries are over.
    pub(crate) fn calm_down(&mut self) {
        self.is_calming = true;
        self.settle();
        (self.is_lossy, self.is_calming) = (false, false);
    }

    /// The nodes of the map.
    pub(crate) fn listed(&self) -> Vec<usize> {
        self.map.nodes.keys().map(index).collect()
    }

    pub(crate) fn disks(&self, machine: usize) -> Vec<usize> {
        self.listed().into_iter().filter(|node| self.nodes[*node].machine == machine).collect()
    }

    pub(crate) fn leaderships(&self, node: usize) -> usize {
        self.shards.iter().filter(|shard| shard.leader == Some(node)).count()
    }

    pub(crate) fn run(&mut self, seconds: u64) {
        (0..seconds / REPORT_INTERVAL.as_secs()).for_each(|_| self.step());
    }

    /// Runs until the planner does nothing, even after all its pauses have ended.
    pub(crate) fn settle(&mut self) {
        let mut idle_steps = 0;
        for _ in 0..5000 {
            self.step();
            let is_idle = self.plan.actions.is_empty()
                && self.plan.running.is_empty()
                && self.plan.splitting.is_empty()
                && self.reports.is_empty()
                && self.orders.is_empty();
            idle_steps = if is_idle { idle_steps + 1 } else { 0 };
            match idle_steps {
                1 => self.now += Duration::from_secs(3600),
                2 => return,
                _ => {}
            }
        }
        panic!("the planner does not come to rest: {:?}", self.history.last_chunk::<8>());
    }

    pub(crate) fn step(&mut self) {
        self.now += REPORT_INTERVAL;
        self.deliver_orders();
        (0..self.shards.len()).for_each(|shard| self.divide(shard));
        (0..self.shards.len()).for_each(|shard| self.advance(shard));
        (0..self.shards.len()).for_each(|shard| self.finish_split(shard));
        self.delete_replicas();
        self.send_reports();
        self.plan = self.planner.plan(self.now, &self.map);
        self.check_plan();
        for action in self.plan.actions.clone() {
            self.check(&action);
            self.planner.started(self.now, &action);
            self.history.push((self.now, action.clone()));
            let times_out = self.happens(0.05);
            if times_out {
                self.planner.failed(self.now, &action);
            }
            if !times_out || self.happens(0.5) {
                let (mut arrival, mut splits_known) = (self.arrival(), 0);
                if let Action::Split { shard, .. } = action {
                    splits_known = self.listed_splits(shard);
                    if !times_out && self.happens(0.2) {
                        arrival = self.now + REPORT_INTERVAL * self.rng.random_range(2..=8);
                    }
                }
                self.orders.push(Order { arrival, action, is_awaited: !times_out, splits_known });
            }
        }
    }

    fn happens(&mut self, probability: f64) -> bool {
        self.is_lossy && !self.is_calming && self.rng.random_bool(probability)
    }

    fn arrival(&mut self) -> Duration {
        let steps = if self.happens(0.1) { self.rng.random_range(1..=3) } else { 0 };
        self.now + REPORT_INTERVAL * steps
    }

    fn deliver_orders(&mut self) {
        let due: Vec<_> = self.orders.extract_if(.., |order| order.arrival <= self.now).collect();
        for order in due {
            if self.obey(&order).is_none() && order.is_awaited {
                self.planner.failed(self.now, &order.action);
            }
        }
    }

    /// `None` is a refusal.
    fn obey(&mut self, order: &Order) -> Option<()> {
        match order.action.clone() {
            Action::Move { shard, members, old, from, to, reason, .. } => {
                let (shard, target) = (shard.0 as usize, &self.nodes[index(&to)]);
                let hosts = target.is_up() && !target.refuses && self.map.nodes.contains_key(&to);
                let is_current =
                    self.shards[shard].has(&members) && !self.shards[shard].is_splitting;
                self.shards[shard].leader.filter(|_| hosts && is_current)?;
                self.moved_bytes += self.shards[shard].bytes;
                assert!(self.shards[shard].running.is_none(), "one move: shard {shard} has two");
                let (new, reason) = (self.add_member(shard, index(&to), false), Some(reason));
                let running = MoveReport { old, new, from, to, reason, is_outpaced: false };
                self.shards[shard].running = Some(running);
                self.shards[shard].running_since = self.now;
            }
            Action::Add { shard, members, to, .. } => {
                let shard = shard.0 as usize;
                self.shards[shard].leader.filter(|_| self.shards[shard].has(&members))?;
                self.add_member(shard, index(&to), true);
            }
            Action::Cancel { shard, new, .. } => {
                let shard = &mut self.shards[shard.0 as usize];
                shard.leader.filter(|leader| Some(*leader) != shard.node_of(new))?;
                shard.running.take_if(|running| running.new == new)?;
                shard.members.retain(|member| member.id != new);
            }
            Action::Split { shard: id, members, .. } => {
                let (number, is_overloaded) = (id.0 as usize, self.happens(0.15));
                let shard = &self.shards[number];
                let is_ready = |node: &usize| {
                    let is_divided = !shard.undivided.contains(node);
                    is_divided && self.nodes[*node].runs(number) && !self.nodes[*node].refuses
                };
                let is_current = shard.has(&members) && shard.splits.len() == order.splits_known;
                let is_possible = shard.can_split() && shard.nodes().iter().all(is_ready);
                shard.leader.filter(|_| is_current && is_possible && !is_overloaded)?;
                self.split(number);
                self.shards[number].is_split_unanswered = !order.is_awaited;
                if order.is_awaited {
                    self.list_split(number);
                }
            }
            Action::Transfer { shard, replica, .. } => {
                let shard = &mut self.shards[shard.0 as usize];
                let node = shard.leader.and_then(|_| shard.node_of(replica))?;
                shard.elect(Some(node), self.now);
            }
            Action::Forget { node } => drop(self.map.nodes.remove(&node)),
        }
        Some(())
    }

    /// Applies the entry of a split, at the median of the bytes.
    pub(crate) fn split(&mut self, number: usize) {
        let new = self.shards.len();
        let old = &mut self.shards[number];
        let total: u64 = old.families.iter().sum();
        let above = |first: usize| old.families[first..].iter().sum::<u64>();
        let first =
            (1..old.families.len()).min_by_key(|it| total.abs_diff(2 * above(*it))).unwrap();
        let part = |whole| u128::from(whole) * u128::from(above(first)) / u128::from(total);
        let [bytes, writes] = [old.bytes, old.writes].map(|it| u64::try_from(part(it)).unwrap());
        (old.bytes, old.writes) = (old.bytes - bytes, old.writes - writes);
        (old.is_splitting, old.split_at) = (true, self.now);
        old.undivided = old.nodes();
        old.applied += 1;
        old.splits.push(new);
        let shard = Shard {
            bytes,
            writes,
            members: old.members.clone(),
            leader_since: self.now,
            preferred: old.preferred.clone(),
            families: old.families.split_off(first),
            ..Shard::default()
        };
        self.shards.push(shard);
    }

    /// Enters the last split of a shard into the map.
    pub(crate) fn list_split(&mut self, number: usize) {
        let shard = shard_id(*self.shards[number].splits.last().unwrap());
        let (parent, root) = (shard_id(number), ShardId(0));
        self.map.add_split(ShardOrigin { shard, parent, root, first_hash: 1, last_hash: 1 });
    }

    pub(crate) fn listed_splits(&self, shard: ShardId) -> usize {
        self.map.origins.values().filter(|origin| origin.parent == shard).count()
    }

    /// Runs the checkpoints that create the new shard of a split.
    fn divide(&mut self, number: usize) {
        for node in std::mem::take(&mut self.shards[number].undivided) {
            if !self.nodes[node].is_up() || self.nodes[node].is_slow || self.happens(0.3) {
                self.shards[number].undivided.push(node);
                continue;
            }
            for part in [number, *self.shards[number].splits.last().unwrap()] {
                self.nodes[node].replicas.insert(part, self.shards[part].bytes);
            }
        }
    }

    fn finish_split(&mut self, number: usize) {
        let shard = &self.shards[number];
        let Some(&new) = shard.splits.last().filter(|_| shard.is_splitting) else { return };
        let are_led = shard.leader.is_some() && self.shards[new].leader.is_some();
        if are_led && self.map.shards.contains_key(&shard_id(new)) && !self.happens(0.3) {
            self.shards[number].is_splitting = false;
        }
    }

    fn advance(&mut self, number: usize) {
        let shard = &mut self.shards[number];
        shard.applied += 1;
        let voters = shard.members.iter().filter(|member| member.is_voter).map(|voter| voter.node);
        let live: Vec<_> = voters.clone().filter(|node| self.nodes[*node].runs(number)).collect();
        if live.len() * 2 <= voters.count() {
            return shard.elect(None, self.now);
        }
        if shard.leader.is_none_or(|leader| !live.contains(&leader)) {
            shard.elect(Some(live[self.rng.random_range(0..live.len())]), self.now);
        }
        for node in live.into_iter().filter(|node| !shard.undivided.contains(node)) {
            self.nodes[node].replicas.insert(number, shard.bytes);
        }
        let Some(running) = &mut shard.running else { return };
        let (source, target) = (index(&running.from), index(&running.to));
        running.is_outpaced = shard.writes >= HOT;
        let is_outpaced = running.is_outpaced && running.reason == Some(MoveReason::Balance);
        if !self.nodes[target].is_up() || self.nodes[target].is_stuck || is_outpaced {
            return;
        }
        let copied = self.nodes[target].replicas.get_mut(&number).unwrap();
        *copied = shard.bytes.min(*copied + self.copied_per_step);
        if *copied < shard.bytes {
            return;
        }
        let new = shard.members.iter_mut().find(|member| member.id == running.new).unwrap();
        // A live voter stays for one step after the promotion.
        if std::mem::replace(&mut new.is_voter, true) || !self.nodes[source].is_up() {
            shard.members.retain(|member| member.node != source);
            shard.running = None;
            let nodes = shard.members.iter().map(|member| name(member.node));
            self.map.shards.insert(shard_id(number), nodes.collect());
            self.advance(number);
        }
    }

    fn delete_replicas(&mut self) {
        for (number, node) in self.nodes.iter_mut().enumerate().filter(|(_, node)| node.is_up()) {
            node.replicas.retain(|shard, _| {
                let shard = &self.shards[*shard];
                shard.members.iter().any(|member| member.node == number)
                    || shard.leader.is_none()
                    || self.is_lossy && self.rng.random_bool(0.7)
            });
        }
    }

    fn send_reports(&mut self) {
        let cordoned = (0..self.nodes.len()).filter(|node| self.nodes[*node].is_cordoned);
        let cordoned: Vec<_> = cordoned.map(name).collect();
        for node in self.listed() {
            if self.nodes[node].reports() && !self.happens(0.02) {
                let arrival = self.arrival();
                self.reports.push((arrival, self.report(node, &cordoned)));
            }
        }
        let due: Vec<_> = self.reports.extract_if(.., |(at, _)| *at <= self.now).collect();
        // Late reports come after the current ones.
        for (_, mut report) in due.into_iter().rev() {
            report.led.retain(|led| self.map.shards.contains_key(&led.shard));
            for led in report.led.iter().filter(|led| led.is_splitting) {
                if led.splits.len() == self.shards[led.shard.0 as usize].splits.len() {
                    self.list_split(led.shard.0 as usize);
                }
            }
            self.nodes[index(&report.node)].heard_at = self.now;
            self.planner.report(self.now, report);
        }
    }

    pub(crate) fn report(&self, number: usize, cordoned: &[NodeName]) -> NodeReport {
        let node = &self.nodes[number];
        let replica = |(&shard, &bytes)| ReplicaReport {
            shard: shard_id(shard),
            bytes,
            progress: bytes + node.lags_at.unwrap_or(0) * self.now.as_secs(),
            has_stopped: node.has_stopped,
        };
        let led = node.replicas.keys().filter(|shard| self.shards[**shard].leader == Some(number));
        NodeReport {
            node: name(number),
            capacity_bytes: node.capacity,
            is_disk_hung: node.is_disk_hung,
            declines_leadership: node.declines_leadership,
            free_bytes: node.capacity.saturating_sub(node.used()),
            replicas: node.replicas.iter().map(replica).collect(),
            led: led.map(|shard| self.shard_report(*shard, number, cordoned)).collect(),
        }
    }

    fn shard_report(&self, number: usize, leader: usize, cordoned: &[NodeName]) -> ShardReport {
        let shard = &self.shards[number];
        let member = |&Member { id, node, is_voter }| {
            let down_since = self.nodes[node].down_since;
            MemberReport {
                replica: id,
                node: name(node),
                is_voter,
                has_caught_up: is_voter
                    && self.nodes[node].runs(number)
                    && self.nodes[node].lags_at.is_none(),
                silent_for: down_since.map(|since| self.now - since.max(shard.leader_since)),
            }
        };
        ShardReport {
            shard: shard_id(number),
            term: Term(shard.term),
            applied: LogIndex(shard.applied),
            bytes: if shard.undivided.contains(&leader) {
                self.nodes[leader].replicas[&number]
            } else {
                shard.bytes
            },
            writes_per_second: shard.writes,
            members: shard.members.iter().map(member).collect(),
            moves: shard.running.iter().cloned().collect(),
            cordoned: cordoned.to_vec(),
            preferred_leaders: shard.preferred.clone(),
            splits: shard.splits.iter().copied().map(shard_id).collect(),
            is_splitting: shard.is_splitting,
            can_split: shard.can_split(),
        }
    }
}

impl Node {
    pub(crate) fn is_up(&self) -> bool {
        self.down_since.is_none()
    }

    pub(crate) fn admits_failure(&self) -> bool {
        self.is_disk_hung || self.has_stopped
    }

    fn reports(&self) -> bool {
        (self.is_up() || self.admits_failure()) && !self.is_muted
    }

    fn runs(&self, shard: usize) -> bool {
        self.is_up() && self.replicas.contains_key(&shard)
    }

    pub(crate) fn used(&self) -> u64 {
        self.other_bytes + self.replicas.values().sum::<u64>()
    }

    pub(crate) fn fill(&self) -> f64 {
        self.used() as f64 * 100.0 / self.capacity as f64
    }
}

impl Shard {
    pub(crate) fn has(&self, members: &[ReplicaId]) -> bool {
        self.members.iter().map(|member| &member.id).eq(members)
    }

    pub(crate) fn nodes(&self) -> Vec<usize> {
        self.members.iter().map(|member| member.node).collect()
    }

    pub(crate) fn can_split(&self) -> bool {
        self.families.len() > 1
            && !self.is_splitting
            && self.members.iter().all(|it| it.is_voter)
            && self.running.is_none()
    }

    pub(crate) fn elect(&mut self, leader: Option<usize>, now: Duration) {
        if self.leader != leader {
            (self.leader, self.leader_since, self.term) = (leader, now, self.term + 1);
        }
    }

    fn node_of(&self, id: ReplicaId) -> Option<usize> {
        self.members.iter().find(|member| member.id == id).map(|member| member.node)
    }
}
