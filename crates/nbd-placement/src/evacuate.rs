//! The rules for replicas that must leave their nodes.

use std::collections::BTreeSet;

use nbd_model::MoveReason;
use nbd_model::cluster_map::FILL_PERCENT_MAX;
use nbd_planted::{Fault, is_planted};

use crate::limits::{DEAD_AFTER_MIN, SENDS_MAX};
use crate::obstacle::{Blocker, Obstacle};
use crate::plan::Action;
use crate::targets::Fit;
use crate::view::{Member, Node, Shard, View};

impl View<'_> {
    /// Replaces dead and stuck members. The shards closest to losing their majority come first.
    pub(crate) fn repair(&mut self, is_selected: fn(&Node<'_>) -> bool) {
        let mut missed = Vec::new();
        for (index, shard) in self.shards.iter().enumerate().filter(|(_, s)| s.has_majority) {
            for &old in shard.members.iter().filter(|old| is_selected(&self.nodes[old.node])) {
                // After the change of a disk, the voter stands for both members of its node.
                let has_voter = |m: &Member<'_>| m.node == old.node && m.report.is_voter;
                if old.report.is_voter || !shard.members.iter().any(has_voter) {
                    let stuck = self.is_stuck(shard, old).then_some(Ok(()));
                    let verdict = stuck.or_else(|| self.verdict(shard, old));
                    missed.extend(verdict.map(|verdict| (index, old, verdict)));
                }
            }
        }
        missed.sort_by_key(|(shard, old, _)| (self.shards[*shard].margin(), !old.report.is_voter));
        // A shard with a dead member can make room for another only once its own repair is planned.
        for is_last_try in [false, true] {
            for (shard, old, verdict) in std::mem::take(&mut missed) {
                if !self.stays(&self.shards[shard], old) {
                    continue;
                }
                let is_stuck = self.is_stuck(&self.shards[shard], old);
                let reason = match is_stuck {
                    _ if self.nodes[old.node].is_leaving => MoveReason::Removal,
                    // The leader refuses to repair a member that it hears.
                    true => MoveReason::Full,
                    false => MoveReason::Repair,
                };
                // Nor does it let the successor of a voter that it hears take a well filled node.
                let is_urgent = !(is_stuck && old.report.is_voter);
                match verdict.and_then(|()| self.relocate(shard, old, reason, is_urgent)) {
                    Ok(()) => {}
                    Err(Blocker::NoSpace { .. }) if !is_last_try => {
                        missed.push((shard, old, Ok(())));
                    }
                    Err(by) => self.plan.obstacles.push(self.blocked(shard, old.node, reason, by)),
                }
            }
            self.retry_rooms();
        }
    }

    /// `Ok` if the member is dead, an error if it is missed but must stay, and otherwise `None`.
    pub(crate) fn verdict(
        &self,
        shard: &Shard<'_>,
        member: Member<'_>,
    ) -> Option<Result<(), Blocker>> {
        let node = &self.nodes[member.node];
        let planted = node.silent_for.filter(|_| is_planted(Fault::RepairStorm));
        let by_leader = member.report.silent_for.or(planted)?;
        let wait = self.patience(member.node);
        // The second witness is the planner, the node itself, or the operator who removes it.
        let is_confirmed = node.is_disk_hung && !is_planted(Fault::HungDiskKept)
            || self.has_stopped(shard, member.node)
            || shard.members.iter().any(|m| m.node == member.node && self.is_stuck(shard, *m))
            || node.is_leaving && by_leader >= DEAD_AFTER_MIN;
        let by_witness = is_confirmed.then_some(by_leader);
        let Some(by_planner) = node.silent_for.or(by_witness) else {
            return (by_leader >= wait.max(DEAD_AFTER_MIN) && !shard.is_busy)
                .then(|| Err(Blocker::Disputed { leader: self.name(shard.leader) }));
        };
        let silence =
            by_leader.min(by_planner).min(self.now.saturating_sub(self.planner.outage_at));
        let left = wait.saturating_sub(silence).max(DEAD_AFTER_MIN.saturating_sub(by_planner));
        Some(if node.is_leaving || left.is_zero() {
            Ok(())
        } else {
            Err(Blocker::MayReturn { left })
        })
    }

    /// Moves live replicas out of shared zones, and off leaving and full nodes.
    pub(crate) fn evacuate(&mut self, reasons: &[MoveReason]) {
        for &reason in reasons {
            let mut blocked = Vec::new();
            for index in 0..self.shards.len() {
                let shard = &self.shards[index];
                let members = shard.members.iter().copied();
                let mut olds: Vec<_> =
                    members.filter(|old| self.must_leave(shard, *old, reason)).collect();
                olds.sort_by(|a, b| {
                    let rank = |m: &Member<'_>| (!self.nodes[m.node].is_leaving, shard.prefers(*m));
                    let density = |m: &Member<'_>| self.nodes[m.node].density(0.0);
                    rank(a).cmp(&rank(b)).then_with(|| density(b).total_cmp(&density(a)))
                });
                if reason == MoveReason::Zone {
                    olds.truncate(1);
                }
                for old in olds {
                    if let Err(by) = self.relocate(index, old, reason, false) {
                        blocked.push((index, old.node, by));
                    }
                }
            }
            if reason == MoveReason::Full {
                // Any shard can relieve a node. The smallest one tells why none does.
                let makes_room = |by: &Blocker| matches!(by, Blocker::MakingRoom { .. });
                blocked.retain(|(_, from, by)| {
                    self.is_full(*from) || makes_room(by) || matches!(by, Blocker::NodeBusy { .. })
                });
                blocked.reverse();
                blocked.sort_by_key(|(_, from, _)| *from);
                blocked.dedup_by(|(_, from, by), (_, kept, _)| from == kept && !makes_room(by));
            }
            for (shard, from, by) in blocked {
                self.plan.obstacles.push(self.blocked(shard, from, reason, by));
            }
        }
    }

    /// Takes leaving nodes out of the map once no shard has, or can still get, a member there.
    pub(crate) fn forget_nodes(&mut self) {
        if self.is_starting() {
            return;
        }
        let serving = self.shards.iter().filter(|shard| shard.has_majority);
        let serving: BTreeSet<_> = serving.map(|shard| shard.id).collect();
        for node in self.nodes.iter().filter(|node| node.is_leaving) {
            // No leader tells the members of such a shard, so each trace of a replica counts.
            let mut down = self.map.shards.iter().filter(|(id, _)| !serving.contains(*id));
            let stores =
                |id| self.planner.node(node.name).is_some_and(|it| it.replica(id).is_some());
            if down.any(|(id, nodes)| nodes.contains(node.name) || stores(*id)) {
                continue;
            }
            let is_used = self.shards.iter().any(|Shard { memory, .. }| {
                let ordered = memory.orders.iter().map(|order| &order.to);
                memory.report.nodes().chain(ordered).any(|name| name == node.name)
            });
            let memory = self.planner.nodes.get(node.name);
            if !is_used && memory.is_none_or(|memory| memory.forgetting_until <= self.now) {
                self.plan.actions.push(Action::Forget { node: node.name.clone() });
            }
        }
    }

    /// Places all replicas of leaving nodes. Returns those that find no target, with their nodes.
    pub(crate) fn try_removals(mut self) -> Vec<(usize, Obstacle)> {
        let mut leaving = Vec::new();
        for (index, shard) in self.shards.iter().enumerate() {
            let homes = shard.homes.iter().filter(|home| self.nodes[**home].is_leaving);
            leaving.extend(homes.map(|home| (index, *home)));
        }
        // Repairs come first.
        leaving.sort_by_key(|(_, from)| self.nodes[*from].silent_for.is_none());
        // One move can free the zone that another needs, or let its shard make room for another.
        // So each gets a second try.
        leaving.retain(|&(shard, from)| self.try_removal(shard, from).is_err());
        self.retry_rooms();
        let blocked = leaving.into_iter().filter_map(|(shard, from)| {
            let by = self.try_removal(shard, from).err()?;
            Some((from, self.blocked(shard, from, MoveReason::Removal, by)))
        });
        blocked.collect()
    }

    fn try_removal(&mut self, index: usize, from: usize) -> Result<(), Blocker> {
        let shard = &self.shards[index];
        let to = match self.choose_target(shard, Some(from), Fit::Resting, |_| 0) {
            Ok(to) => to,
            Err(by) => {
                let room = self.find_room(&shard.clone(), Some(from), false, by)?;
                room.evictions.iter().for_each(|it| self.assign(it.shard, room.node, it.to));
                room.node
            }
        };
        self.assign(index, from, to);
        Ok(())
    }

    fn must_leave(&self, shard: &Shard<'_>, member: Member<'_>, reason: MoveReason) -> bool {
        let Member { node, report } = member;
        let applies = match reason {
            MoveReason::Zone => {
                self.nodes[node].zone.is_some() && !self.has_free_zone(shard, Some(node), node)
            }
            MoveReason::Removal => self.nodes[node].is_leaving,
            MoveReason::Full => self.is_full(node),
            MoveReason::Repair | MoveReason::Balance => false,
        };
        applies && shard.has_majority && report.silent_for.is_none() && self.stays(shard, member)
    }

    fn is_full(&self, node: usize) -> bool {
        self.nodes[node].capacity > 0.0 && self.nodes[node].fill() > FILL_PERCENT_MAX as f64
    }

    /// Whether `member` is at neither end of a move.
    pub(crate) fn stays(&self, shard: &Shard<'_>, member: Member<'_>) -> bool {
        let mut moves = shard.memory.report.moves.iter();
        shard.homes.contains(&member.node) && moves.all(|m| m.to != *self.nodes[member.node].name)
    }

    /// Starts the move of `old`, or keeps a place for it, or makes room.
    fn relocate(
        &mut self,
        index: usize,
        old: Member<'_>,
        reason: MoveReason,
        is_dead: bool,
    ) -> Result<(), Blocker> {
        let shard = &self.shards[index];
        if shard.is_busy {
            return Err(Blocker::ShardBusy);
        }
        let target = if is_dead {
            self.choose_urgently(shard, Some(old.node))
        } else {
            self.choose_target(shard, Some(old.node), Fit::Now, |_| 0)
        };
        // A full node can give a smaller shard away instead.
        let has_choice = reason == MoveReason::Full
            && !self.is_stuck(shard, old)
            && !self.nodes[old.node].is_outgrown_by(shard.bytes);
        let (to, room) = match target {
            Ok(to) => (to, None),
            Err(by) if has_choice => return Err(by),
            Err(by) => {
                let room = self.find_room(&shard.clone(), Some(old.node), is_dead, by)?;
                (room.node, Some(room))
            }
        };
        let shard = &self.shards[index];
        // A replica on a full or failing disk may never catch up, and its move does not need it.
        let may_lag = self.nodes[old.node].silent_for.is_none().then_some(old.report.replica);
        let is_weak = |m: &&Member<'_>| {
            // Stuck members would wait for each other for ever.
            let are_stuck = self.is_stuck(shard, old) && self.is_stuck(shard, **m);
            Some(m.report.replica) != may_lag && !self.is_healthy(**m) && !are_stuck
        };
        if !is_dead && let Some(weak) = shard.members.iter().find(is_weak) {
            return Err(Blocker::Degraded { node: self.name(weak.node) });
        }
        if let Some(room) = room {
            return Err(self.make_room(index, Some(old), room));
        }
        let turn = self.take_turn(shard.leader, to, is_dead);
        match turn {
            Ok(()) => self.start_move(index, old, to, reason),
            Err(_) => self.assign(index, old.node, to),
        }
        turn
    }

    /// Succeeds if `sender` can copy to `to` now. Otherwise keeps balancing away from both.
    pub(crate) fn take_turn(
        &mut self,
        sender: usize,
        to: usize,
        is_urgent: bool,
    ) -> Result<(), Blocker> {
        let is_receiving = self.machine(to).receives > 0;
        if !is_receiving && self.machine(sender).sends < SENDS_MAX {
            return Ok(());
        }
        if is_urgent {
            self.preempt(sender, to);
        }
        self.machine_mut(sender).is_wanted = true;
        self.machine_mut(to).is_wanted = true;
        Err(Blocker::NodeBusy { node: self.name(if is_receiving { to } else { sender }) })
    }

    fn blocked(&self, shard: usize, from: usize, reason: MoveReason, by: Blocker) -> Obstacle {
        Obstacle::Blocked { shard: self.shards[shard].id, from: self.name(from), reason, by }
    }
}
