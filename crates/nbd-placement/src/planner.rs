//! The planner's interface: it records reports and orders, and runs the rules.

use std::collections::BTreeMap;
use std::time::Duration;

use nbd_model::{ClusterMap, MoveReason, NodeName, ShardId};

use crate::limits::{
    DELAY_MAX, REPORT_INTERVAL, REST, SILENT_AFTER, STALLED_AFTER, TRANSFER_INTERVAL,
};
use crate::memory::{Backoff, NodeMemory, ShardMemory, SplitOrder, Transfer};
use crate::obstacle::Obstacle;
use crate::plan::{Action, CancelReason, Plan};
use crate::report::{NodeReport, ShardReport};
use crate::room::Reservations;
use crate::view::{Node, View};

/// Each new leader of shard 0 makes a new planner, so that all waits begin again.
#[derive(Debug)]
pub struct Planner {
    pub(crate) started_at: Duration,
    pub(crate) nodes: BTreeMap<NodeName, NodeMemory>,
    pub(crate) shards: BTreeMap<ShardId, ShardMemory>,
    pub(crate) reservations: Reservations,
    /// When the planner learned of each shard of the map that has not reported yet.
    listed_at: BTreeMap<ShardId, Duration>,
    /// When too many nodes were last silent. They return one by one, so the waits begin again.
    pub(crate) outage_at: Duration,
    /// When a plan last had no moves or splits.
    idle_at: Duration,
    has_planned: bool,
}

impl Planner {
    #[must_use]
    pub const fn new(now: Duration) -> Self {
        Self {
            started_at: now,
            nodes: BTreeMap::new(),
            shards: BTreeMap::new(),
            reservations: Reservations::new(),
            listed_at: BTreeMap::new(),
            outage_at: now,
            idle_at: now,
            has_planned: false,
        }
    }

    /// Records a report, which may be late or out of order.
    pub fn report(&mut self, now: Duration, report: NodeReport) {
        for led in &report.led {
            let new = || ShardMemory::new(now, &report.node, led);
            let shard = self.shards.entry(led.shard).or_insert_with(new);
            let target = shard.update(now, &report.node, led);
            if let Some(target) = target.and_then(|target| self.nodes.get_mut(&target)) {
                (target.backoff, shard.backoff) = (Backoff::default(), Backoff::default());
            }
        }
        for replica in &report.replicas {
            let Some(shard) = self.shards.get_mut(&replica.shard) else { continue };
            for (new, _) in shard.report.copies().filter(|(_, node)| **node == report.node) {
                if let Some(progress) = shard.progress.get_mut(&new)
                    && progress.value.replace(replica.progress) != Some(replica.progress)
                {
                    progress.changed_at = now;
                }
            }
        }
        self.nodes.entry(report.node.clone()).or_default().update(now, report);
    }

    /// What should happen next. An action counts only after [`Self::started`], so a caller may
    /// also just display the plan.
    pub fn plan(&mut self, now: Duration, map: &ClusterMap) -> Plan {
        self.follow(now, map);
        let mut view = View::new(self, now, map);
        view.review_moves();
        let halt = view.halt();
        let is_outage = matches!(halt, Some(Obstacle::ManySilent { .. }));
        view.resume_reservations(true);
        if halt.is_none() {
            view.repair(|_| true);
            view.refill();
            view.resume_reservations(false);
            view.evacuate(&[MoveReason::Zone, MoveReason::Removal, MoveReason::Full]);
            view.split();
            view.balance_data();
        } else if is_outage {
            view.repair(|node| node.is_leaving);
            view.resume_reservations(false);
            view.evacuate(&[MoveReason::Removal]);
        }
        let Plan { actions, running, splitting, .. } = &view.plan;
        let is_idle = actions.is_empty() && running.is_empty() && splitting.is_empty();
        // Moves change leaders too, and a shard's next transfer would have to wait long.
        if halt.is_none() && (is_idle || now.saturating_sub(self.idle_at) > TRANSFER_INTERVAL) {
            view.balance_leaders();
        }
        view.forget_nodes();
        let reservations = view.lasting_reservations(halt.is_some());
        let plan = view.finish(halt);
        self.reservations = reservations;
        if is_outage {
            self.outage_at = now;
        }
        if is_idle {
            self.idle_at = now;
        }
        plan
    }

    /// Records that the caller is about to carry out `action`.
    pub fn started(&mut self, now: Duration, action: &Action) {
        match action {
            Action::Move { shard, members, old, from, to, reason, .. } => {
                let Some(shard) = self.shards.get_mut(shard) else { return };
                // A node that has stopped catching up would stall as a target too.
                let idle = shard.progress.get(old).map(|it| now.saturating_sub(it.changed_at));
                if *reason == MoveReason::Full
                    && idle >= Some(STALLED_AFTER)
                    && let Some(source) = self.nodes.get_mut(from)
                {
                    source.rests_until = now + REST;
                }
                shard.order(now, members, (Some(from), to), *reason);
            }
            Action::Add { shard, members, to, .. } => {
                let Some(shard) = self.shards.get_mut(shard) else { return };
                shard.order(now, members, (None, to), MoveReason::Repair);
            }
            Action::Cancel { shard, new, to, reason, .. } => {
                let Some(shard) = self.shards.get_mut(shard) else { return };
                if let Some(progress) = shard.progress.get_mut(new) {
                    progress.cancelling_until = now + SILENT_AFTER;
                }
                match (reason, self.nodes.get_mut(to)) {
                    (CancelReason::Outpaced, _) => shard.rests_until = now + REST,
                    (CancelReason::Stalled, Some(target)) => target.rests_until = now + REST,
                    // The target may still report, if only the shard's leader cannot reach it.
                    (CancelReason::TargetDead, Some(target)) => target.backoff.fail(now),
                    _ => {}
                }
            }
            Action::Split { shard, reason, .. } => {
                let Some(shard) = self.shards.get_mut(shard) else { return };
                shard.split = Some(SplitOrder { reason: *reason, has_failed: false });
                shard.splits_until = now + DELAY_MAX;
            }
            Action::Transfer { shard, to, .. } => {
                let Some(shard) = self.shards.get_mut(shard) else { return };
                let term = shard.report.term;
                shard.transfer =
                    Some(Transfer { to: to.clone(), term, at: now, has_failed: false });
            }
            Action::Forget { node } => {
                let Some(node) = self.nodes.get_mut(node) else { return };
                node.forgetting_until = now + REPORT_INTERVAL;
            }
        }
    }

    /// Records that a started action was refused, or has timed out and may still happen.
    pub fn failed(&mut self, now: Duration, action: &Action) {
        match action {
            Action::Move { shard, to, .. } | Action::Add { shard, to, .. } => {
                let Some(shard) = self.shards.get_mut(shard) else { return };
                let Some(order) = shard.orders.iter_mut().find(|order| order.to == *to) else {
                    return;
                };
                (order.at, order.has_failed) = (now, true);
                shard.backoff.fail(now);
                if let Some(target) = self.nodes.get_mut(to) {
                    target.backoff.fail(now);
                }
            }
            Action::Split { shard, .. } => {
                let Some(shard) = self.shards.get_mut(shard) else { return };
                let Some(order) = &mut shard.split else { return };
                (order.has_failed, shard.splits_until) = (true, now + SILENT_AFTER);
                shard.split_pause = (shard.split_pause * 2).clamp(SILENT_AFTER, REST);
                shard.stays_whole_until = now + shard.split_pause;
            }
            Action::Transfer { shard, .. } => {
                let Some(shard) = self.shards.get_mut(shard) else { return };
                if let Some(transfer) = &mut shard.transfer {
                    transfer.has_failed = true;
                }
            }
            // The plan repeats these after a pause, for as long as they are needed.
            Action::Cancel { .. } | Action::Forget { .. } => {}
        }
    }

    /// Checks that the staying nodes can take the replicas of `node` and of all leaving nodes.
    pub fn check_removal(
        &self,
        now: Duration,
        map: &ClusterMap,
        node: &NodeName,
    ) -> Result<(), Obstacle> {
        self.check_removal_of(now, map, std::slice::from_ref(node))
    }

    /// Like [`Self::check_removal`], for several nodes that leave together.
    pub fn check_removal_of(
        &self,
        now: Duration,
        map: &ClusterMap,
        nodes: &[NodeName],
    ) -> Result<(), Obstacle> {
        let mut view = View::new(self, now, map);
        if view.is_starting() {
            return Err(Obstacle::Starting);
        }
        let indexes: Vec<_> = nodes.iter().filter_map(|node| view.index_of(node)).collect();
        if indexes.is_empty() {
            return Ok(());
        }
        let is_unknown = |shard| !self.shards.contains_key(shard);
        let is_hit = |homes: &[NodeName]| homes.iter().any(|home| nodes.contains(home));
        let unknown = map.shards.iter().find(|(id, homes)| is_unknown(*id) && is_hit(homes));
        if let Some((&shard, _)) = unknown {
            return Err(self.unreported(now, shard));
        }
        indexes.iter().for_each(|index| view.nodes[*index].is_leaving = true);
        let mut blocked = view.try_removals();
        let own = blocked.iter().position(|(from, _)| indexes.contains(from));
        // Another removal that is blocked anyway is no reason to refuse this one.
        let first = own.unwrap_or_else(|| View::new(self, now, map).try_removals().len());
        let own = (first < blocked.len()).then(|| blocked.swap_remove(first).1);
        let Some(obstacle) = own.or_else(|| self.blocked_repair(now, map, &indexes)) else {
            return Ok(());
        };
        // A node that has just joined may be the target that is missing.
        if map.nodes.keys().any(|name| self.awaits_first_report(now, name)) {
            return Err(Obstacle::Starting);
        }
        Err(obstacle)
    }

    /// A repair that has a target now, but none without the `leaving` nodes.
    fn blocked_repair(
        &self,
        now: Duration,
        map: &ClusterMap,
        leaving: &[usize],
    ) -> Option<Obstacle> {
        let blocked_without = |removed: &[usize]| {
            let mut view = View::new(self, now, map);
            let is_repaired = |(index, node): (usize, &mut Node<'_>)| {
                let is_repaired = node.silent_for.is_some() && !leaving.contains(&index);
                node.is_leaving |= is_repaired || removed.contains(&index);
                is_repaired
            };
            let repaired = Vec::from_iter(view.nodes.iter_mut().enumerate().map(is_repaired));
            Vec::from_iter(view.try_removals().into_iter().filter(|(from, _)| repaired[*from]))
        };
        let (before, after) = (blocked_without(&[]), blocked_without(leaving));
        if after.len() <= before.len() {
            return None;
        }
        let is_known = |from, shard| before.iter().any(|it| it.0 == from && it.1.shard() == shard);
        let (_, mut obstacle) = after.into_iter().find(|it| !is_known(it.0, it.1.shard()))?;
        if let Obstacle::Blocked { reason, .. } = &mut obstacle {
            *reason = MoveReason::Repair;
        }
        Some(obstacle)
    }

    fn awaits_first_report(&self, now: Duration, node: &NodeName) -> bool {
        let is_new = |it: &NodeMemory| it.report.is_none() && self.silent_for(now, node).is_none();
        self.nodes.get(node).is_none_or(is_new)
    }

    /// The last report of `node`.
    #[must_use]
    pub fn node(&self, node: &NodeName) -> Option<&NodeReport> {
        self.nodes.get(node)?.report.as_ref()
    }

    /// How long this planner has missed `node`. `None` while its reports arrive.
    #[must_use]
    pub fn silent_for(&self, now: Duration, node: &NodeName) -> Option<Duration> {
        let heard_at = self.nodes.get(node).map_or(self.started_at, |node| node.heard_at);
        Some(now.saturating_sub(heard_at)).filter(|silence| *silence > SILENT_AFTER)
    }

    /// The newest report about `shard`, and the leader that sent it.
    #[must_use]
    pub fn shard(&self, shard: ShardId) -> Option<(&NodeName, &ShardReport)> {
        self.shards.get(&shard).map(|shard| (&shard.leader, &shard.report))
    }

    /// Why a shard of the map has no report.
    pub(crate) fn unreported(&self, now: Duration, shard: ShardId) -> Obstacle {
        if self.listed_at.get(&shard).is_none_or(|at| now.saturating_sub(*at) <= SILENT_AFTER) {
            Obstacle::NewShard { shard }
        } else {
            Obstacle::NoMajority { shard }
        }
    }

    /// Begins the wait for each new node and shard of the map, and drops what it no longer has.
    fn follow(&mut self, now: Duration, map: &ClusterMap) {
        let heard_at = if self.has_planned { now } else { self.started_at };
        self.has_planned = true;
        for name in map.nodes.keys() {
            if !self.nodes.contains_key(name) {
                self.nodes.insert(name.clone(), NodeMemory { heard_at, ..NodeMemory::default() });
            }
        }
        let unreported = map.shards.keys().filter(|id| !self.shards.contains_key(id));
        let listed_at = |id: &ShardId| (*id, self.listed_at.get(id).copied().unwrap_or(heard_at));
        self.listed_at = unreported.map(listed_at).collect();
        let is_recent = |heard_at| now.saturating_sub(heard_at) <= SILENT_AFTER;
        self.shards.retain(|id, shard| is_recent(shard.heard_at) || map.shards.contains_key(id));
        self.nodes.retain(|name, node| {
            is_recent(node.heard_at)
                || map.nodes.contains_key(name)
                || self.shards.values().any(|shard| shard.report.nodes().any(|node| node == name))
        });
    }
}
