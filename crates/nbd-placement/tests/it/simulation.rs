//! A cluster with unequal disks, zones and shards grows to 100 nodes, and then suffers faults.
//! With an odd seed, it begins with 3 nodes and 1 shard.
//!
//! `CINDERBLOCK_SEED` is one seed, or a range such as `0..200`.

use std::collections::BTreeSet;
use std::ops::Range;
use std::time::Duration;

use nbd_model::{MoveReason, Placement};
use nbd_placement::{Action, Blocker, Obstacle};
use nbd_planted::{Fault, plant};
use rand::RngExt;
use rand::rngs::StdRng;

use crate::world::{GIB, HOT, Node, Shard, World, index};

struct Simulation {
    world: World,
    zones: usize,
    figures: Figures,
}

/// The worst value of each bound.
#[derive(Default)]
struct Figures {
    first_move: Duration,
    above_zone: f64,
    leader_gap: usize,
    /// The bytes that each join has moved, and its fair part.
    joins: Vec<(f64, f64)>,
    repair_delay: Duration,
}

/// No family grows beyond an eighth of the smallest disk.
const FAMILY_MAX: u64 = 125 * GIB;

/// Most families are small, and most bytes are in the large ones.
fn new_family(rng: &mut StdRng) -> u64 {
    let scale = GIB >> 3 << rng.random_range(0..9);
    rng.random_range(scale..2 * scale)
}

impl Simulation {
    fn new(seed: u64) -> Self {
        let mut world = World::new(seed);
        world.map.replace_after = Duration::from_secs(120);
        let (founders, shards) = [(12, 256), (3, 1), (3, 64), (3, 1)][(seed % 4) as usize];
        let zones = [3, 4, 6, 1000][world.rng.random_range(0..4)];
        for node in 0..founders {
            world.join(node % zones, 2000 * GIB);
        }
        for shard in 0..shards {
            let nodes = [0, 1, 2].map(|offset| (shard + offset) % founders);
            let bytes = world.rng.random_range(4 * GIB..32 * GIB);
            let writes = world.rng.random_range(0..40u64).pow(2);
            // The 64 shards have one family each, so that they stay few.
            let count = [(1, 100), (256, 1)].iter().find(|it| it.0 == shards).map_or(0, |it| it.1);
            let families: Vec<_> = (0..count).map(|_| new_family(&mut world.rng)).collect();
            let bytes = if families.is_empty() { bytes } else { families.iter().sum() };
            let shard = world.add_shard(&nodes, bytes);
            (shard.writes, shard.families) = (writes, families);
        }
        // As after an upgrade, the first join finds one shard that was never split.
        if seed % 4 == 3 {
            world.map.placement = Placement::Manual;
            return Self { world, zones, figures: Figures::default() };
        }
        world.settle();
        Self { world, zones, figures: Figures::default() }
    }

    fn add_node(&mut self) -> usize {
        let zone = self.world.rng.random_range(0..self.zones);
        let capacity = [1000, 2000, 2000, 4000][self.world.rng.random_range(0..4)];
        self.world.join(zone, capacity * GIB)
    }

    fn any_node(&mut self) -> usize {
        let nodes = self.world.listed();
        nodes[self.world.rng.random_range(0..nodes.len())]
    }

    /// The time, target, reason and size of each move after `start`.
    fn moves(&self, start: Duration) -> Vec<(Duration, usize, MoveReason, u64)> {
        let history = self.world.history.iter().filter(|(at, _)| *at > start);
        let moves = history.filter_map(|(at, action)| match action {
            Action::Move { to, reason, bytes, .. } => {
                Some((*at - start, index(to), *reason, *bytes))
            }
            _ => None,
        });
        moves.collect()
    }

    fn grow(&mut self, size: usize) {
        while self.world.nodes.len() < size {
            let (start, first) = (self.world.now, self.world.nodes.len());
            let count = self.world.rng.random_range(1..=first / 4 + 1).min(size - first);
            let overdue = self.overdue_bytes();
            let joined: Vec<_> = (0..count).map(|_| self.add_node()).collect();
            let world = &mut self.world;
            (world.map.placement, world.moved_bytes) = (Placement::Auto, 0);
            if world.shards.iter().any(Shard::can_split) && world.rng.random_bool(0.3) {
                world.is_lossy = true;
                world.run(200);
                world.calm_down();
                world.settle();
            } else {
                world.settle();
                let first_move = self.moves(start).first().map_or(Duration::ZERO, |(at, ..)| *at);
                assert!(first_move.as_secs() <= 30, "the first move came after {first_move:?}");
                self.figures.first_move = self.figures.first_move.max(first_move);
            }

            let moved = self.world.moved_bytes as f64;
            let fair = joined.iter().map(|node| self.fair_part(*node)).sum::<f64>();
            // A fair part can be smaller than one shard.
            let shard = self.world.shards.iter().map(|shard| shard.bytes).max().unwrap() as f64;
            let limit = 1.5 * fair + shard + overdue;
            assert!(moved <= limit, "node {first} moved {:.2} parts", moved / fair);
            self.figures.joins.push((moved, fair));
            self.check_balance();
            self.write_data();
        }
    }

    /// The bytes that wait to move, because each node has the most replicas allowed. The next join
    /// makes room for these moves, but does not cause them. Fills may differ by 5 points each way.
    fn overdue_bytes(&self) -> f64 {
        let nodes = &self.world.nodes;
        if nodes.iter().any(|node| node.replicas.len() < 64) {
            return 0.0;
        }
        let excess = |(number, node): (usize, &Node)| {
            (node.used() as f64 - self.fair_part(number) - 0.05 * node.capacity as f64).max(0.0)
        };
        nodes.iter().enumerate().map(excess).sum()
    }

    /// The bytes of `node` at equal fills, except that a zone has at most one copy of the data.
    fn fair_part(&self, node: usize) -> f64 {
        let World { nodes, shards, .. } = &self.world;
        let mut zones = vec![0.0; self.zones];
        nodes.iter().for_each(|node| zones[node.zone] += node.capacity as f64);
        let own = zones[nodes[node].zone];
        zones.sort_by(|a, b| b.total_cmp(a));
        let level = |full: usize| (3 - full) as f64 / zones[full..].iter().sum::<f64>();
        let data = shards.iter().map(|shard| shard.bytes as f64).sum::<f64>();
        data * nodes[node].capacity as f64 * (0..3).map(level).fold(0.0, f64::max).min(1.0 / own)
    }

    /// Families grow unevenly, and new ones appear.
    fn write_data(&mut self) {
        let world = &mut self.world;
        if world.nodes.iter().all(|node| node.fill() < 60.0) {
            world.shards.iter_mut().for_each(|shard| write(shard, &mut world.rng));
            world.settle();
        }
    }

    /// Only a lack of families or the limit of a node may leave a split undone.
    fn check_splits(&self) {
        let World { nodes, shards, map, .. } = &self.world;
        for (number, shard) in shards.iter().enumerate().filter(|(_, shard)| shard.can_split()) {
            let homes = shard.members.iter().map(|member| &nodes[member.node]);
            if homes.clone().all(|node| node.replicas.len() < 48) {
                assert!(3 * shards.len() >= 8 * map.nodes.len(), "{} shards", shards.len());
                let smallest = homes.map(|node| node.capacity).min().unwrap();
                assert!(8 * shard.bytes <= smallest, "shard {number} is too large");
            }
        }
    }

    /// Whether even the smallest replica of `node` would fill each node of `zone` to 85 %.
    /// The rule for space then forbids each move that would even out the zone.
    fn lacks_space(&self, node: usize, mut zone: impl Iterator<Item = usize>) -> bool {
        let nodes = &self.world.nodes;
        nodes[node].replicas.values().min().is_some_and(|smallest| {
            zone.all(|n| (nodes[n].used() + smallest) * 100 >= nodes[n].capacity * 85)
        })
    }

    fn check_reported_as_full(&self, node: usize) {
        let obstacles = &self.world.plan.obstacles;
        let is_reported = obstacles.iter().any(|obstacle| match obstacle {
            Obstacle::Blocked { from, by: Blocker::NoSpace { .. }, .. } => index(from) == node,
            _ => false,
        });
        assert!(is_reported, "no obstacle says that node {node} lacks space: {obstacles:?}");
    }

    fn check_balance(&mut self) {
        self.check_splits();
        let (world, listed) = (&self.world, self.world.listed());
        let leaderships: Vec<_> = (0..world.nodes.len()).map(|n| world.leaderships(n)).collect();
        for &number in &listed {
            let node = &world.nodes[number];
            let zone = listed.iter().copied().filter(|n| world.nodes[*n].zone == node.zone);
            let used: u64 = zone.clone().map(|n| world.nodes[n].used()).sum();
            let capacity: u64 = zone.clone().map(|n| world.nodes[n].capacity).sum();
            let above = node.fill() - used as f64 * 100.0 / capacity as f64;
            if above > 10.0 && self.lacks_space(number, zone.clone()) {
                self.check_reported_as_full(number);
            } else if zone.clone().all(|n| world.nodes[n].replicas.len() < 64) {
                // A node with the most replicas allowed cannot relieve its zone.
                assert!(above <= 10.0, "node {number} is {above:.1} points above its zone");
                self.figures.above_zone = self.figures.above_zone.max(above);
            }

            // The nodes of a small zone have many more replicas than those of a large zone.
            let equal = listed.iter().filter(|n| {
                let other = &world.nodes[**n];
                other.capacity == node.capacity
                    && other.replicas.len().abs_diff(node.replicas.len()) <= 1
            });
            let gaps = equal.map(|n| leaderships[number].saturating_sub(leaderships[*n]));
            self.figures.leader_gap = gaps.fold(self.figures.leader_gap, usize::max);
        }

        // Unequal disks can force a gap. It must be one that no series of transfers narrows.
        let mut lowest = leaderships.clone();
        let links = world.shards.iter().flat_map(|shard| {
            shard.members.iter().map(|member| (shard.leader.unwrap(), member.node))
        });
        while let Some((from, to)) = links.clone().find(|(from, to)| lowest[*to] < lowest[*from]) {
            lowest[from] = lowest[to];
        }
        assert!(listed.iter().all(|n| leaderships[*n] <= lowest[*n] + 1), "{leaderships:?}");
    }

    /// A short outage, lost reports, a new planner and a large outage must move nothing.
    fn false_alarms(&mut self) {
        let (start, node) = (self.world.now, self.any_node());
        let world = &mut self.world;
        world.stop(node);
        world.run(50);
        world.change_planner();
        world.run(50);
        world.start(node);
        world.nodes[node].is_muted = true;
        world.run(100);
        world.nodes[node].is_muted = false;
        let hosts = (0..world.nodes.len()).filter(|node| !world.nodes[*node].replicas.is_empty());
        let many = Vec::from_iter(hosts.take(world.nodes.len() / 3 + 1)).into_iter();
        many.clone().for_each(|node| world.stop(node));
        world.run(150);
        for half in [0, 1] {
            many.clone().filter(|node| node % 2 == half).for_each(|node| world.start(node));
            world.run(20);
        }
        world.settle();
        assert_eq!(self.moves(start), []);
    }

    fn lose_node(&mut self) {
        let world = &mut self.world;
        let peers =
            |node: usize| world.nodes.iter().filter(|n| n.zone == world.nodes[node].zone).count();
        let rank = |node: &usize| (peers(*node), world.nodes[*node].replicas.len());
        let node = world.listed().into_iter().max_by_key(rank).unwrap();
        let (due, lost) = (world.now + world.map.replace_after, world.nodes[node].replicas.len());
        world.stop(node);
        world.run(150);
        let mut repairs = self.moves(due - Duration::from_secs(1));
        repairs.retain(|(_, _, reason, _)| *reason == MoveReason::Repair);
        let delay = repairs.first().expect("no repair has started").0 - Duration::from_secs(1);
        self.figures.repair_delay = self.figures.repair_delay.max(delay);
        let targets: BTreeSet<_> = repairs.iter().map(|(_, to, ..)| to).collect();
        assert!(targets.len() >= lost.min(3), "only {targets:?} repair {lost} replicas");
        self.world.settle();
        assert!(self.world.shards.iter().all(|shard| !shard.nodes().contains(&node)));
        self.world.start(node);
        self.world.settle();
    }

    /// Other programs nearly fill most disks, so that space limits the moves. Splits are due too.
    fn chaos(&mut self, steps: usize) {
        let world = &mut self.world;
        for shard in world.shards.iter_mut().filter(|shard| shard.can_split()) {
            write(shard, &mut world.rng);
        }
        world.step();
        for node in &mut world.nodes {
            let used = node.capacity / 100 * world.rng.random_range(72..92);
            node.other_bytes = used.saturating_sub(node.used());
        }
        world.step();
        (world.is_lossy, world.copied_per_step) = (true, 5 * GIB);
        let mut troubled = Vec::new();
        for step in 0..steps {
            if self.world.rng.random_bool(0.2) {
                let node = self.any_node();
                self.disturb(node);
                troubled.push((step + (1 << self.world.rng.random_range(1..9)), node));
            }
            for (_, node) in troubled.extract_if(.., |(end, _)| *end == step || step + 1 == steps) {
                self.world.start(node);
                let node = &mut self.world.nodes[node];
                (node.is_muted, node.is_stuck, node.refuses, node.is_cordoned) = Default::default();
            }
            self.world.step();
        }
        let world = &mut self.world;
        world.nodes.iter_mut().for_each(|node| node.other_bytes = 0);
        world.shards.iter_mut().for_each(|shard| shard.writes %= HOT);
        world.copied_per_step = 100 * GIB;
        world.calm_down();
        world.settle();
        assert_eq!(world.plan.obstacles, []);
        assert!(world.map.nodes.values().all(|node| !node.is_leaving));
        for shard in &world.shards {
            let zones: BTreeSet<_> = shard.nodes().iter().map(|n| world.nodes[*n].zone).collect();
            assert_eq!((shard.members.len(), zones.len()), (3, 3));
        }
        self.check_balance();
    }

    fn disturb(&mut self, node: usize) {
        let world = &mut self.world;
        let shard = world.rng.random_range(0..world.shards.len());
        match world.rng.random_range(0..20) {
            0 => world.change_planner(),
            1 => drop(self.add_node()),
            2 | 3 => drop(world.remove(node)),
            4 | 5 => world.nodes[node].is_muted = true,
            6 | 7 => world.nodes[node].is_stuck = true,
            8 => world.nodes[node].refuses = true,
            9 => world.nodes[node].is_cordoned = true,
            10 | 11 => world.shards[shard].writes = HOT,
            _ => world.stop(node),
        }
    }
}

fn write(shard: &mut Shard, rng: &mut StdRng) {
    if shard.families.is_empty() {
        shard.bytes = FAMILY_MAX.min(shard.bytes / 100 * rng.random_range(90..140));
        return;
    }
    for family in &mut shard.families {
        *family = FAMILY_MAX.min(*family / 100 * rng.random_range(90..120));
    }
    for _ in 0..rng.random_range(0..=2 + shard.families.len() / 8) {
        shard.families.insert(rng.random_range(0..=shard.families.len()), new_family(rng));
    }
    shard.bytes = shard.families.iter().sum();
}

fn simulate(seed: u64, chaos_steps: usize) -> Figures {
    println!("CINDERBLOCK_SEED={seed}");
    let mut simulation = Simulation::new(seed);
    simulation.grow(30);
    simulation.false_alarms();
    simulation.grow(100);
    let World { nodes, shards, .. } = &simulation.world;
    let replicas = nodes.iter().map(|node| node.replicas.len());
    let (fewest, most) = (replicas.clone().min().unwrap(), replicas.max().unwrap());
    let fill = nodes.iter().map(Node::fill).sum::<f64>() / nodes.len() as f64;
    println!("{} shards, {fewest} to {most} replicas on a node, fill {fill:.0} %", shards.len());
    simulation.lose_node();
    let before = simulation.world.shards.len();
    simulation.chaos(chaos_steps);
    println!("{} splits under faults", simulation.world.shards.len() - before);
    let Figures { first_move, above_zone, leader_gap, joins, repair_delay } = &simulation.figures;
    let worst = joins.iter().map(|(moved, fair)| moved / fair).fold(0.0, f64::max);
    let (moved, fair) = joins.iter().fold((0.0, 0.0), |sum, join| (sum.0 + join.0, sum.1 + join.1));
    println!(
        "first move {first_move:?}, points above the zone {above_zone:.1}, gap of leaderships \
         {leader_gap}, fair parts moved {:.2} (worst {worst:.2}), repair {repair_delay:?} late",
        moved / fair
    );
    assert!(moved <= 1.5 * fair);
    simulation.figures
}

pub(crate) fn seeds(default: Range<u64>) -> Range<u64> {
    let Ok(text) = std::env::var("CINDERBLOCK_SEED") else { return default };
    let number = |text: &str| text.parse::<u64>().expect("a seed, or a range such as 0..200");
    match text.split_once("..") {
        Some((first, end)) => number(first)..number(end),
        None => number(&text)..number(&text) + 1,
    }
}

#[test]
fn a_cluster_grows_to_100_nodes_and_heals() {
    (2..4).for_each(|seed| assert!(simulate(seed, 200).leader_gap <= 2));
}

#[test]
fn late_reports_and_refused_splits_let_no_join_overshoot() {
    for seed in [27, 847, 1175, 1183, 2_076_540_111] {
        Simulation::new(seed).grow(4);
    }
}

#[test]
fn a_join_lets_nodes_at_their_limit_of_replicas_even_out() {
    for seed in [75_000_288, 75_000_668] {
        let mut simulation = Simulation::new(seed);
        assert!(simulation.overdue_bytes() > 0.0);
        simulation.grow(13);
        let fills = simulation.world.nodes.iter().map(Node::fill);
        assert!(fills.clone().fold(0.0, f64::max) - fills.fold(100.0, f64::min) <= 10.0);
    }
}

#[test]
fn the_simulation_finds_the_planted_faults() {
    let faults = [
        (Fault::ZoneIgnored, "zones:"),
        (Fault::RepairStorm, "dead nodes:"),
        (Fault::TargetOverfilled, "space:"),
    ];
    for (fault, rule) in faults {
        plant(Some(fault));
        let mut runs = (1..10).map(|seed| std::panic::catch_unwind(|| simulate(2 * seed, 200)));
        let failure = runs.find_map(Result::err).expect(rule).downcast::<String>().unwrap();
        assert!(failure.starts_with(rule), "{fault:?}: {failure}");
    }
}

mod long {
    #[test]
    fn a_short_outage_allows_no_balancing_move() {
        super::simulate(7058, 0);
    }

    #[test]
    fn a_node_in_a_full_zone_is_reported() {
        super::simulate(4_190_997_280, 1000);
    }

    mod every_run {
        use crate::simulation::{seeds, simulate};

        #[test]
        fn fresh_seeds_pass() {
            let first = std::env::var("CINDERBLOCK_FIRST_SEED").map(|it| it.parse().unwrap());
            let first = first.unwrap_or_else(|_| u64::from(rand::random::<u32>()));
            seeds(first..first + 4).for_each(|seed| drop(simulate(seed, 1000)));
        }
    }
}
