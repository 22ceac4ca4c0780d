//! The rule that splits shards, so that they are small enough to move and enough for all nodes.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};

use nbd_model::cluster_map::MAP_SHARDS_MAX;

use crate::limits::{NODE_PARTS, SPLIT_AWAITED_MAX, SPLIT_BYTES_MIN, SPLIT_REPLICAS_MAX};
use crate::plan::{Action, SplitReason};
use crate::view::{Node, Shard, View};

impl View<'_> {
    /// Starts the due splits, the largest first. A node takes part in one at a time, because each
    /// runs checkpoints on all its voters.
    pub(crate) fn split(&mut self) {
        let due = self.due_splits();
        if !due.is_empty() {
            self.measure_fair_parts();
        }
        let unlisted = self.shards.iter().filter(|shard| shard.adds_shard).count();
        let mut count = self.map.shards.len() + unlisted;
        for (index, reason) in due {
            let shard = &self.shards[index];
            let is_free = |home: &usize| {
                let node = &self.nodes[*home];
                !node.is_splitting && node.peak.replicas < SPLIT_REPLICAS_MAX
            };
            let is_ready = shard.memory.stays_whole_until <= self.now && self.is_steady(shard);
            if count < MAP_SHARDS_MAX && is_ready && shard.homes.iter().all(is_free) {
                count += 1;
                self.start_split(index, reason);
            }
            self.shards[index].awaits_split = count < MAP_SHARDS_MAX;
        }
    }

    fn start_split(&mut self, index: usize, reason: SplitReason) {
        let shard = &mut self.shards[index];
        shard.is_busy = true;
        for &home in &shard.homes {
            self.nodes[home].is_splitting = true;
            self.nodes[home].peak.replicas += 1;
        }
        let (report, leader) = (&shard.memory.report, shard.memory.leader.clone());
        let (shard, members, bytes) = (shard.id, report.member_ids(), report.bytes);
        self.plan.actions.push(Action::Split { shard, members, leader, reason, bytes });
    }

    /// The indexes of the shards that should split, now or when they are free.
    ///
    /// The largest piece is halved until the replicas suffice. So no small shard splits only
    /// because a large one, or its halves, must wait.
    fn due_splits(&self) -> BTreeMap<usize, SplitReason> {
        let wanted = NODE_PARTS * self.nodes.iter().filter(|node| node.is_open()).count();
        let unreported = self.map.shards.iter().filter(|it| self.planner.shard(*it.0).is_none());
        let mut replicas: usize = unreported.map(|(_, nodes)| nodes.len()).sum();
        let (mut due, mut pieces) = (BTreeMap::new(), BinaryHeap::new());
        for (index, shard) in self.shards.iter().enumerate() {
            let (bytes, voters) = (shard.memory.report.bytes, shard.homes.len());
            replicas += voters;
            if shard.adds_shard {
                replicas += voters;
                pieces.extend([(bytes / 2, voters, None); 2]);
            } else if shard.is_unsound && self.now < shard.memory.splits_until {
                // Neither part is known yet, and the reported size may be that of one of them.
                pieces.extend([(bytes, voters, None); 2]);
            } else if self.may_split(shard) && self.is_too_large(shard) {
                due.insert(index, SplitReason::LargeShard);
                replicas += voters;
                pieces.extend([(bytes / 2, voters, None); 2]);
            } else if self.may_split(shard) {
                pieces.push((bytes, voters, Some(Reverse(index))));
            }
        }
        while replicas < wanted
            && let Some((bytes @ SPLIT_BYTES_MIN.., voters, index)) = pieces.pop()
        {
            due.extend(index.map(|index| (index.0, SplitReason::FewShards)));
            replicas += voters;
            pieces.extend([(bytes / 2, voters, None); 2]);
        }
        due
    }

    /// Whether the shard can split, once it is healthy and free.
    fn may_split(&self, shard: &Shard<'_>) -> bool {
        let report = &shard.memory.report;
        // A leader with a learner always reports that it cannot split.
        (report.can_split || !report.moves.is_empty())
            && report.bytes >= SPLIT_BYTES_MIN
            && (shard.memory.stays_whole_until <= self.now
                || shard.memory.split_pause <= SPLIT_AWAITED_MAX)
            && shard.homes.iter().all(|n| self.nodes[*n].settled.replicas < SPLIT_REPLICAS_MAX)
    }

    fn is_too_large(&self, shard: &Shard<'_>) -> bool {
        let mut capacities = shard.homes.iter().map(|home| self.nodes[*home].capacity);
        capacities.any(|capacity| capacity > 0.0 && shard.bytes * NODE_PARTS as f64 > capacity)
    }

    /// A node's fair part follows its capacity, but a zone has at most one copy of the data.
    fn measure_fair_parts(&mut self) {
        let mut zones = BTreeMap::new();
        for node in self.nodes.iter().filter(|node| node.is_open()) {
            *zones.entry(node.zone_number).or_insert(0.0) += node.capacity;
        }
        // During a split, the reports of shards count some bytes twice, or not at all. The sum on
        // a node stays the same.
        let copies: f64 = self.nodes.iter().map(Node::replica_bytes).sum();
        let homes: usize = self.shards.iter().map(|shard| shard.homes.len()).sum();
        let data = copies * self.shards.len() as f64 / homes as f64;
        let level = copies / zones.values().sum::<f64>();
        for node in self.nodes.iter_mut().filter(|node| node.is_open()) {
            let fair_part = node.capacity * level.min(data / zones[&node.zone_number]);
            node.below_fair_part = fair_part - node.replica_bytes();
        }
    }
}
