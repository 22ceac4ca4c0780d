//! The rule that makes room for a replica which fits on no node.
//!
//! Even fills make every gap as small as possible. So a large replica reserves a node, and others
//! leave that node by ordinary moves. Room is made only if each of these has a target.

use std::collections::BTreeMap;

use nbd_model::cluster_map::FILL_PERCENT_MAX;
use nbd_model::{MoveReason, NodeName, ShardId};
use nbd_planted::{Fault, is_planted};

use crate::limits::ROOM_CHOICES_MAX;
use crate::obstacle::{Blocker, Obstacle};
use crate::targets::Fit;
use crate::view::{Member, Shard, View};

/// They outlast a plan, so that no rule fills a node again while it is being cleared.
pub(crate) type Reservations = BTreeMap<ShardId, Reservation>;

#[derive(Debug, Clone)]
pub(crate) struct Reservation {
    node: NodeName,
    /// `None` if the shard gets a further replica.
    from: Option<NodeName>,
    is_missing: bool,
}

/// A node that can take a replica after some moves.
pub(crate) struct Room<'a> {
    pub node: usize,
    pub evictions: Vec<Eviction<'a>>,
    moved_bytes: f64,
    /// The node will be so full that only a missing copy may take it.
    is_tight: bool,
    /// The leader of shard 0 must leave. Its successor would begin the wait for each repair again.
    moves_planner: bool,
}

#[derive(Clone, Copy)]
pub(crate) struct Eviction<'a> {
    pub shard: usize,
    old: Member<'a>,
    pub to: usize,
}

impl<'a> View<'a> {
    /// Takes over the last plan's reservations, either for missing copies or for live replicas.
    /// The latter end if a repair has taken their node.
    pub(crate) fn resume_reservations(&mut self, is_missing: bool) {
        for (&id, reservation) in &self.planner.reservations {
            if reservation.is_missing == is_missing
                && !self.reservations.contains_key(&id)
                && let Some(node) = self.index_of(&reservation.node)
                && !self.is_taken(node, id)
            {
                self.reserve(id, node, reservation.clone());
            }
        }
    }

    /// The reservations whose replicas still wait for them.
    pub(crate) fn lasting_reservations(&mut self, is_halted: bool) -> Reservations {
        let mut reservations = std::mem::take(&mut self.reservations);
        reservations.retain(|id, reservation| {
            let waits = |obstacle: &Obstacle| {
                let from = match obstacle {
                    Obstacle::Blocked { from, .. } => Some(from),
                    Obstacle::FewVoters { .. } => None,
                    _ => return false,
                };
                obstacle.shard() == Some(*id)
                    && from == reservation.from.as_ref()
                    && !obstacle.needs_operator()
            };
            is_halted || self.plan.obstacles.iter().any(waits)
        });
        reservations
    }

    /// The node on which `shard` needs the least data moved. `by` is why it has no target.
    pub(crate) fn find_room(
        &mut self,
        shard: &Shard<'_>,
        from: Option<usize>,
        is_urgent: bool,
        by: Blocker,
    ) -> Result<Room<'a>, Blocker> {
        let rank = |room: &Room<'_>| (room.is_tight, room.moves_planner, room.moved_bytes);
        let mut best: Option<Room<'a>> = None;
        let mut choices = 0;
        for node in self.candidates(shard, from, &by) {
            let is_own = self.nodes[node].reserved_for == Some(shard.id);
            let least = (false, false, self.excess(node, shard.bytes));
            let is_decided = |best| rank(best) <= least || self.is_taken(node, shard.id);
            if choices == ROOM_CHOICES_MAX || best.as_ref().is_some_and(is_decided) {
                break;
            }
            let Some(room) = self.clear(node, shard.bytes, is_urgent) else { continue };
            // A change of the node would waste the moves so far.
            if is_own {
                return Ok(room);
            }
            choices += 1;
            if best.as_ref().is_none_or(|best| rank(&room) < rank(best)) {
                best = Some(room);
            }
        }
        let from = from.map(|from| self.name(from));
        if self.reservations.get(&shard.id).is_some_and(|it| it.from == from) {
            self.release(shard.id);
        }
        best.ok_or(by)
    }

    /// Reserves the room for the successor of `old`, and starts the moves that clear it.
    pub(crate) fn make_room(
        &mut self,
        index: usize,
        old: Option<Member<'_>>,
        room: Room<'_>,
    ) -> Blocker {
        let (id, node) = (self.shards[index].id, self.name(room.node));
        if self.is_taken(room.node, id) {
            return Blocker::NodeBusy { node };
        }
        let is_missing = old.is_none_or(|old| !self.is_healthy(old));
        let from = old.map(|old| self.name(old.node));
        self.reserve(id, room.node, Reservation { node: node.clone(), from, is_missing });
        let is_cleared =
            room.evictions.is_empty() && self.plan.running.iter().all(|it| it.from != node);
        for Eviction { shard: index, old, to } in room.evictions {
            let shard = &self.shards[index];
            let is_ready = !shard.is_busy && self.fit(shard, Some(old.node), to) == Fit::Now;
            if is_ready && self.take_turn(shard.leader, to, is_missing).is_ok() {
                self.start_move(index, old, to, MoveReason::Full);
            } else {
                self.assign(index, old.node, to);
            }
        }
        match old {
            _ if is_planted(Fault::RoomRefilled) => self.release(id),
            Some(old) => self.assign(index, old.node, room.node),
            None => self.add_home(index, room.node),
        }
        if is_cleared { Blocker::OldReplica { node } } else { Blocker::MakingRoom { node } }
    }

    /// Lets searches try each node again, after moves that have made more shards movable.
    pub(crate) fn retry_rooms(&mut self) {
        self.nodes.iter_mut().for_each(|node| node.movable_bytes = f64::INFINITY);
    }

    fn reserve(&mut self, shard: ShardId, node: usize, reservation: Reservation) {
        self.release(shard);
        self.nodes[node].reserved_for = Some(shard);
        self.reservations.insert(shard, reservation);
    }

    fn release(&mut self, shard: ShardId) {
        if let Some(node) = self.reservations.remove(&shard).and_then(|it| self.index_of(&it.node))
        {
            self.nodes[node].reserved_for = None;
        }
    }

    /// Whether another shard comes first on `node`.
    fn is_taken(&self, node: usize, shard: ShardId) -> bool {
        let node = &self.nodes[node];
        node.reserved_for.map_or(node.is_chosen, |other| other != shard)
    }

    /// The nodes that lack nothing but space, the most promising first.
    fn candidates(&self, shard: &Shard<'_>, from: Option<usize>, by: &Blocker) -> Vec<usize> {
        let is_other = |node: usize| self.nodes[node].reserved_for != Some(shard.id);
        // A deletion ends sooner than any new move.
        let awaits_deletion = matches!(by, Blocker::OldReplica { .. });
        let is_candidate = |&node: &usize| {
            self.fit(shard, from, node) >= Fit::NoSpace
                && !self.nodes[node].is_resting
                && !shard.holders.contains(&node)
                && (!awaits_deletion || !is_other(node) || self.excess(node, shard.bytes) < 0.0)
        };
        let rank = |&node: &usize| {
            (is_other(node), self.is_taken(node, shard.id), self.excess(node, shard.bytes))
        };
        let nodes = (0..self.nodes.len()).filter(is_candidate);
        let mut ranked: Vec<_> = nodes.map(|node| (rank(&node), node)).collect();
        ranked.sort_by(|(a, _), (b, _)| (a.0, a.1).cmp(&(b.0, b.1)).then(a.2.total_cmp(&b.2)));
        ranked.into_iter().map(|(_, node)| node).collect()
    }

    /// By how much `bytes` more would fill `node` beyond the limit for targets.
    fn excess(&self, node: usize, bytes: f64) -> f64 {
        let node = &self.nodes[node];
        node.settled.bytes + bytes - node.capacity * FILL_PERCENT_MAX as f64 / 100.0
    }

    /// The moves after which `node` takes `bytes` more.
    fn clear(&mut self, node: usize, bytes: f64, is_urgent: bool) -> Option<Room<'a>> {
        let (excess, target) = (self.excess(node, bytes), &self.nodes[node]);
        let tight = target.settled.bytes + bytes + target.spare_bytes - target.capacity;
        let suffices = |moved: f64| moved > excess || is_urgent && moved >= tight;
        if !suffices(target.movable_bytes.min(target.replica_bytes())) {
            return None;
        }
        let (moved_bytes, evictions) = self.choose_evictions(node, excess);
        let is_tight = moved_bytes <= excess;
        if is_tight {
            self.nodes[node].movable_bytes = moved_bytes;
        }
        let mut evicted = evictions.iter().map(|it| &self.shards[it.shard]);
        let moves_planner = evicted.any(|shard| shard.id == ShardId(0) && shard.leader == node);
        let room = Room { node, evictions, moved_bytes, is_tight, moves_planner };
        suffices(moved_bytes).then_some(room)
    }

    /// Few bytes above `excess` that can leave `node`, or else all that can.
    ///
    /// From the largest down, a shard is taken if it leaves a rest. Each other one would complete
    /// the choice, and the smallest such sum wins.
    fn choose_evictions(&mut self, node: usize, excess: f64) -> (f64, Vec<Eviction<'a>>) {
        let (mut moved, mut taken, mut usages) = (0.0, Vec::new(), Vec::new());
        if excess < 0.0 {
            return (moved, taken);
        }
        let open = (0..self.nodes.len()).filter(|to| self.nodes[*to].is_open());
        let widest_gap = open.map(|to| -self.excess(to, 0.0)).fold(0.0, f64::max);
        let mut best: Option<(f64, Vec<_>)> = None;
        for (index, old) in self.movable_replicas(node) {
            let shard = &self.shards[index];
            let (bytes, sum) = (shard.bytes, moved + shard.bytes);
            if bytes > widest_gap || best.as_ref().is_some_and(|(least, _)| sum >= *least) {
                continue;
            }
            let delay = |to| u8::from(self.fit(shard, Some(node), to) != Fit::Now);
            let Ok(to) = self.choose_target(shard, Some(node), Fit::AfterDeletion, delay) else {
                continue;
            };
            let eviction = Eviction { shard: index, old, to };
            if sum > excess {
                best = Some((sum, [&taken[..], &[eviction]].concat()));
            } else {
                let target = &mut self.nodes[to];
                usages.push((to, target.peak, target.settled));
                target.peak.add(bytes);
                target.settled.add(bytes);
                taken.push(eviction);
                moved = sum;
            }
        }
        for (to, peak, settled) in usages.into_iter().rev() {
            (self.nodes[to].peak, self.nodes[to].settled) = (peak, settled);
        }
        best.unwrap_or((moved, taken))
    }

    /// The replicas on `node` whose shards are healthy, or will be after their moves.
    fn movable_replicas(&self, node: usize) -> Vec<(usize, Member<'a>)> {
        let movable = self.shards.iter().enumerate().filter_map(|(index, shard)| {
            let old = shard.members.iter().find(|m| m.node == node && self.stays(shard, **m))?;
            let is_sound = |m: &Member<'_>| self.is_healthy(*m) || !self.stays(shard, *m);
            let is_whole = shard.homes.len() >= shard.wanted && shard.members.iter().all(is_sound);
            (shard.has_majority && is_whole).then_some((index, *old))
        });
        movable.collect()
    }
}
