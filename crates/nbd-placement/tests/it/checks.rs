//! The safety rules, checked for each action against the true state of the model.

use std::collections::BTreeMap;
use std::time::Duration;

use nbd_model::{MoveReason, ShardId};
use nbd_placement::{Action, Blocker, Obstacle, Plan, SplitReason};

use crate::world::{GIB, Order, Shard, World, index, name};

/// The shards for which `plan` makes room, each with its node.
pub(crate) fn rooms(plan: &Plan) -> impl Iterator<Item = (ShardId, usize)> {
    plan.obstacles.iter().filter_map(|obstacle| match obstacle {
        Obstacle::Blocked { shard, by: Blocker::MakingRoom { node }, .. }
        | Obstacle::FewVoters { shard, by: Blocker::MakingRoom { node }, .. } => {
            Some((*shard, index(node)))
        }
        _ => None,
    })
}

impl World {
    pub(crate) fn check(&self, action: &Action) {
        match action {
            Action::Move { shard: id, members, from, to, reason, bytes, .. } => {
                let shard = if *reason == MoveReason::Removal {
                    self.check_majority(*id);
                    &self.shards[id.0 as usize]
                } else {
                    self.check_quorums(*id)
                };
                assert!(self.awaited().all(|(other, _)| other != *id), "one move: {action:?}");
                assert!(!self.map.nodes[to].is_leaving, "leaving target: {action:?}");
                // The leader of a shard with a silent member refuses the split.
                let is_silent = self.nodes[index(from)].heard_at < self.now;
                assert!(is_silent || !self.awaits_split(*id), "one change: {action:?}");
                self.check_no_split(shard, action);
                if *reason == MoveReason::Balance {
                    self.check_size(shard, *bytes, action);
                }
                if !shard.has(members) {
                    return assert!(self.is_lossy, "one move: wrong members in {action:?}");
                }
                let (from, to) = (index(from), index(to));
                let mut staying = shard.nodes().into_iter().filter(|node| *node != from);
                assert!(staying.all(|node| self.are_apart(node, to)), "zones: {action:?}");
                let is_silent_removal = *reason == MoveReason::Removal && is_silent;
                self.check_space(*id, to, *reason == MoveReason::Repair || is_silent_removal);
                if *reason == MoveReason::Repair {
                    self.check_death(shard, from);
                }
                if !self.is_lossy {
                    self.check_copies(shard, to);
                }
            }
            Action::Split { shard: id, members, reason, bytes, .. } => {
                let shard = self.check_quorums(*id);
                assert!(self.awaited().all(|(other, _)| other != *id), "one change: {action:?}");
                self.check_no_split(shard, action);
                if !shard.has(members) || shard.splits.len() != self.listed_splits(*id) {
                    return assert!(self.is_lossy, "one change: stale {action:?}");
                }
                assert!(shard.can_split(), "one change: impossible {action:?}");
                assert_eq!(*bytes, shard.bytes, "old report: {action:?}");
                self.check_split(shard, *reason, action);
            }
            Action::Transfer { shard, .. } => {
                assert!(!self.awaits_split(*shard), "one change: {action:?}");
                self.check_no_split(self.check_quorums(*shard), action);
                let start = self.now.saturating_sub(Duration::from_secs(600));
                let is_repeat = (self.history.iter().rev())
                    .take_while(|(at, _)| *at > start.max(self.planner_since))
                    .any(|(_, a)| matches!(a, Action::Transfer { shard: s, .. } if s == shard));
                assert!(self.is_lossy || !is_repeat, "early transfer: {action:?}");
            }
            Action::Add { shard, to, .. } => {
                let (nodes, to) = (self.check_quorums(*shard).nodes(), index(to));
                assert!(nodes.iter().all(|node| self.are_apart(*node, to)), "zones: {action:?}");
                self.check_space(*shard, to, true);
            }
            Action::Cancel { shard, .. } => self.check_majority(*shard),
            Action::Forget { node } => {
                let is_used = |shard: &Shard| {
                    shard.nodes().contains(&index(node)) && !self.may_be_unknown(shard)
                };
                assert!(!self.shards.iter().any(is_used), "forgotten with a member: {node}");
            }
        }
    }

    fn are_apart(&self, a: usize, b: usize) -> bool {
        self.nodes[a].zone != self.nodes[b].zone && self.nodes[a].machine != self.nodes[b].machine
    }

    /// How old the planner's knowledge may be.
    fn lag(&self) -> Duration {
        Duration::from_secs(if self.is_lossy { 30 } else { 15 })
    }

    /// A late order of the previous planner is in no report yet. Only the nodes can guard that.
    fn may_be_unknown(&self, shard: &Shard) -> bool {
        self.is_lossy
            && shard.running_since.abs_diff(self.planner_since) <= self.lag()
            && self.now <= shard.running_since + self.lag()
    }

    /// The shards and targets of the moves that the planner has ordered and waits for.
    fn awaited(&self) -> impl Iterator<Item = (ShardId, usize)> {
        self.orders.iter().filter_map(|order| match order {
            Order { action: Action::Move { shard, to, members, .. }, is_awaited: true, .. } => {
                self.shards[shard.0 as usize].has(members).then(|| (*shard, index(to)))
            }
            _ => None,
        })
    }

    /// The shards whose splits the planner has ordered and waits for.
    fn awaited_splits(&self) -> impl Iterator<Item = ShardId> {
        self.orders.iter().filter_map(|order| match order {
            Order { action: Action::Split { shard, .. }, is_awaited: true, .. } => {
                // An earlier order that has timed out may have overtaken this one.
                (self.shards[shard.0 as usize].splits.len() == order.splits_known).then_some(*shard)
            }
            _ => None,
        })
    }

    fn awaits_split(&self, id: ShardId) -> bool {
        self.awaited_splits().any(|other| other == id)
    }

    /// A split whose order has timed out, or came from the previous planner, is in no report yet.
    fn may_be_unknown_split(&self, shard: &Shard) -> bool {
        shard.is_split_unanswered && self.now <= shard.split_at + self.lag()
    }

    fn check_no_split(&self, shard: &Shard, action: &Action) {
        assert!(!shard.is_splitting || self.may_be_unknown_split(shard), "one change: {action:?}");
    }

    fn check_size(&self, shard: &Shard, bytes: u64, action: &Action) {
        assert!(bytes == shard.bytes || self.may_be_unknown_split(shard), "old report: {action:?}");
    }

    fn check_split(&self, shard: &Shard, reason: SplitReason, action: &Action) {
        let nodes = shard.nodes();
        let mut others = self.awaited_splits().map(|id| &self.shards[id.0 as usize]);
        // A repair may have changed the members of a shard whose split will be refused.
        let is_shared = |other: &Shard| {
            other.running_since + self.lag() < self.now
                && other.nodes().iter().any(|node| nodes.contains(node))
        };
        assert!(!others.any(is_shared), "a node has two splits: {action:?}");
        let hosted = |node| {
            self.shards.iter().filter(|it| it.members.iter().any(|m| m.node == node)).count()
        };
        assert!(nodes.iter().all(|node| hosted(*node) < 64), "space: too many replicas {action:?}");
        let unknown = self.shards.iter().filter(|it| self.may_be_unknown_split(it)).count();
        let shards = self.shards.len() + self.awaited_splits().count() - unknown;
        let is_needed = match reason {
            SplitReason::FewShards => 3 * shards < 8 * self.map.nodes.len(),
            SplitReason::LargeShard => {
                nodes.iter().any(|n| 8 * shard.bytes > self.nodes[*n].capacity)
            }
        };
        assert!(is_needed && shard.bytes >= 64 << 20, "needless split: {action:?}");
    }

    fn check_majority(&self, id: ShardId) {
        let shard = &self.shards[id.0 as usize];
        let is_led = shard.leader.is_some() || self.now <= shard.leader_since + self.lag();
        assert!(is_led, "dead nodes: shard {id} has no majority");
    }

    fn check_quorums(&self, id: ShardId) -> &Shard {
        self.check_majority(id);
        assert!(!self.is_outage(), "dead nodes: many machines are silent");
        &self.shards[id.0 as usize]
    }

    fn is_outage(&self) -> bool {
        /// Each number of disks up to 16 divides this.
        const WHOLE: usize = 720_720;
        let mut machines = BTreeMap::new();
        for (name, entry) in &self.map.nodes {
            let node = &self.nodes[index(name)];
            let is_silent = node.heard_at + Duration::from_secs(15) <= self.now;
            if !is_silent || !entry.is_leaving && self.map.has_replica_on(name) {
                let (silent, disks) = machines.entry(node.machine).or_insert((0, 0));
                (*silent, *disks) = (*silent + usize::from(is_silent), *disks + 1);
            }
        }
        let silent: usize = machines.values().map(|(silent, disks)| WHOLE / disks * silent).sum();
        3 * silent > WHOLE * machines.len()
    }

    /// The rules for a plan as a whole.
    pub(crate) fn check_plan(&self) {
        let is_halted = |it: &Obstacle| matches!(it, Obstacle::ManySilent { .. });
        let is_needless = self.plan.obstacles.iter().any(is_halted) && !self.is_outage();
        assert!(!is_needless, "brake: few machines are silent at {:?}", self.now);

        let rooms: Vec<_> = rooms(&self.plan).collect();
        for (number, &(shard, node)) in rooms.iter().enumerate() {
            let is_shared = rooms[..number].iter().any(|it| it.0 == shard || it.1 == node);
            assert!(!is_shared, "room: shard {shard} or node {node} has two reservations");
            let fills = |action: &&Action| match action {
                Action::Move { to, .. } | Action::Add { to, .. } => index(to) == node,
                _ => false,
            };
            assert_eq!(self.plan.actions.iter().find(fills), None, "room: kept for shard {shard}");
        }
        let is_whole = |id: ShardId| {
            let members = &self.shards[id.0 as usize].members;
            let is_at_ease = |node: usize| {
                let state = &self.nodes[node];
                state.is_up() && state.fill() <= 85.0 && !self.map.nodes[&name(node)].is_leaving
            };
            members.len() >= 3 && members.iter().all(|it| it.is_voter && is_at_ease(it.node))
        };
        let needless = rooms.iter().find(|(shard, _)| !self.is_lossy && is_whole(*shard));
        assert_eq!(needless, None, "room: the shard needs no other node");
    }

    fn check_death(&self, shard: &Shard, number: usize) {
        let (node, wait) = (&self.nodes[number], self.map.replace_after);
        let is_confirmed = node.admits_failure() || node.heard_at + wait <= self.now;
        assert!(is_confirmed, "dead nodes: the planner has heard {number}");
        let missed = [node.down_since.map(|since| (since, self.now)), Some(node.outage)];
        let is_long = |(start, end)| start + wait <= end && self.now <= end + self.lag();
        assert!(missed.into_iter().flatten().any(is_long), "dead nodes: {number} is alive");
        let led_for = self.now - shard.leader_since;
        assert!(led_for >= wait || led_for <= self.lag(), "dead nodes: the leader is new");
    }

    fn check_space(&self, id: ShardId, to: usize, is_urgent: bool) {
        let node = &self.nodes[to];
        let is_known = |shard: &Shard| shard.nodes().contains(&to) && !self.may_be_unknown(shard);
        let ordered = self.awaited().filter(|(_, target)| *target == to).map(|(shard, _)| shard);
        let ordered = ordered.chain([id]).map(|id| &self.shards[id.0 as usize]);
        let shards: Vec<_> = self.shards.iter().filter(|s| is_known(s)).chain(ordered).collect();
        let bytes = node.other_bytes + shards.iter().map(|shard| shard.bytes).sum::<u64>();
        let fits = is_urgent && bytes + (10 * GIB).min(node.capacity / 10) <= node.capacity;
        assert!(fits || bytes * 100 < node.capacity * 85, "space: shard {id} overfills node {to}");
        assert!(shards.len() <= 64, "space: node {to} has too many replicas");
    }

    fn check_copies(&self, shard: &Shard, to: usize) {
        let running = self
            .shards
            .iter()
            .filter_map(|shard| Some((Some(shard.leader?), index(&shard.running.as_ref()?.to))));
        let ordered = self.awaited().map(|(id, to)| (self.shards[id.0 as usize].leader, to));
        let copies: Vec<_> = running.chain(ordered).collect();
        let machine = |node: usize| self.nodes[node].machine;
        let mut targets = copies.iter().map(|(_, target)| *target);
        let is_busy =
            targets.any(|it| it == to || machine(it) == machine(to) && self.nodes[it].is_up());
        assert!(!is_busy, "the machine of node {to} receives two copies");
        let sender = shard.leader.map(machine);
        let sent = copies.iter().filter(|(other, _)| other.map(machine) == sender).count();
        assert!(sent < 2, "machine {sender:?} sends three copies");
    }
}
