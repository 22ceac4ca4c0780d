//! The rules that even out the fill of the nodes, and their numbers of replicas.
//!
//! The two must not undo each other. So a move for the numbers must also narrow the gap of fill, or
//! keep both nodes close to all others, or carry a tiny shard. A tiny shard never moves for fill.

use nbd_model::MoveReason;

use crate::limits::{
    BALANCE_FILL_MAX, FILL_GAIN_MIN, FILL_GAP_EVEN, FILL_GAP_MAX, SENDS_MAX, TARGET_BACKOFF_MAX,
    TINY_BYTES, TINY_POINTS, WRITE_RATE_STEP,
};
use crate::targets::Fit;
use crate::view::{Member, Node, View};

#[derive(Clone, Copy)]
enum Goal {
    Fill,
    Count,
}

/// The extremes of the cluster.
struct Scale {
    /// False while a node with replicas has not reported, because it may be an extreme.
    is_complete: bool,
    lowest_fill: f64,
    highest_fill: f64,
    tiny_bytes: f64,
}

/// A member, and the index of its shard.
type Replica<'a> = (usize, Member<'a>);

impl<'a> View<'a> {
    /// Gives each free machine at most one replica, from the most loaded node with a suitable one.
    pub(crate) fn balance_data(&mut self) {
        let mut movable = vec![Vec::new(); self.nodes.len()];
        for (index, shard) in self.shards.iter().enumerate() {
            // With scattered single copies, the loss of any node would lose volumes.
            let may_spread = shard.homes.len() > 1 || self.map.replicas == 1;
            if may_spread && self.is_steady(shard) && shard.memory.rests_until <= self.now {
                for &member in shard.members.iter().filter(|member| !shard.prefers(**member)) {
                    movable[member.node].push((index, member));
                }
            }
        }
        let scale = Scale::of(&self.nodes);
        let mut open: Vec<_> = (0..self.nodes.len()).filter(|i| self.nodes[*i].is_open()).collect();
        for goal in [Goal::Fill, Goal::Count] {
            self.sort(&mut open, goal);
            for to in open.clone() {
                let target = &self.nodes[to];
                if self.machine(to).receives > 0
                    || self.machine(to).is_wanted
                    || target.backoff.is_pausing(self.now, TARGET_BACKOFF_MAX)
                {
                    continue;
                }
                let best = (open.iter().rev())
                    .take_while(|from| goal.is_uneven(&self.nodes[**from], target))
                    .find_map(|from| self.best_replica(&movable[*from], to, goal, &scale));
                match best {
                    Some((shard, old)) if self.can_send(shard) => {
                        self.start_move(shard, old, to, MoveReason::Balance);
                        self.sort(&mut open, goal);
                    }
                    // The target waits, because a worse source would need a replica back later.
                    Some(_) => self.machine_mut(to).receives += 1,
                    None => {}
                }
            }
        }
    }

    fn sort(&self, nodes: &mut [usize], goal: Goal) {
        let load = |node: &usize| goal.load(&self.nodes[*node]);
        nodes.sort_by(|a, b| load(a).total_cmp(&load(b)));
    }

    fn can_send(&self, shard: usize) -> bool {
        let sender = self.machine(self.shards[shard].leader);
        sender.sends < SENDS_MAX && !sender.is_wanted
    }

    fn best_replica(
        &self,
        replicas: &[Replica<'a>],
        to: usize,
        goal: Goal,
        scale: &Scale,
    ) -> Option<Replica<'a>> {
        let target = &self.nodes[to];
        let suitable = replicas.iter().copied().filter(|(shard, old)| {
            let shard = &self.shards[*shard];
            !shard.is_busy
                && (!shard.awaits_split || !overshoots(&self.nodes[old.node], target, shard.bytes))
                && goal.is_served(&self.nodes[old.node], target, shard.bytes, scale)
                && self.fit(shard, Some(old.node), to) == Fit::Now
        });
        let rank = |(index, old): &Replica<'_>| {
            let (shard, source) = (&self.shards[*index], &self.nodes[old.node]);
            let writes = shard.memory.report.writes_per_second / WRITE_RATE_STEP;
            // Replicas of the ideal size would even out fill and numbers together.
            let step = source.points(1.0) + target.points(1.0);
            let moves = (source.density(0.0) - target.density(0.0)) * 100.0 / step;
            let ideal = (source.fill() - target.fill()) / step / moves.max(1.0);
            ((!self.can_send(*index), writes.checked_ilog2()), (shard.bytes - ideal).abs())
        };
        let ranked = suitable.map(|replica| (rank(&replica), replica));
        let best = ranked.min_by(|(a, _), (b, _)| a.0.cmp(&b.0).then_with(|| a.1.total_cmp(&b.1)));
        best.map(|(_, replica)| replica)
    }
}

/// Whether a shard of `bytes` would cause further moves after its split. The target would pass a
/// part on, or the source would need much back.
fn overshoots(from: &Node<'_>, to: &Node<'_>, bytes: f64) -> bool {
    bytes > to.below_fair_part || from.below_fair_part + bytes > to.below_fair_part / 4.0
}

impl Goal {
    /// More than half a replica, so that equal disks differ by two replicas before one moves.
    const MARGIN: f64 = 0.75;

    fn load(self, node: &Node<'_>) -> f64 {
        match self {
            Self::Fill => node.fill(),
            Self::Count => node.density(-Self::MARGIN),
        }
    }

    fn is_uneven(self, from: &Node<'_>, to: &Node<'_>) -> bool {
        match self {
            Self::Fill => self.load(from) > to.fill() + FILL_GAP_MAX,
            Self::Count => self.load(from) > to.density(Self::MARGIN),
        }
    }

    /// Whether a move of `bytes` between two uneven nodes helps, and will not be undone.
    fn is_served(self, from: &Node<'_>, to: &Node<'_>, bytes: f64, scale: &Scale) -> bool {
        if bytes < scale.tiny_bytes {
            return matches!(self, Self::Count);
        }
        let (source, target) = (from.fill() - from.points(bytes), to.fill() + to.points(bytes));
        let (gap, reversed) = (from.fill() - to.fill(), target - source);
        let narrows = reversed <= 0.0 || gap - reversed >= FILL_GAIN_MIN;
        let stays_even = matches!(self, Self::Count)
            && scale.is_complete
            && target <= scale.lowest_fill + FILL_GAP_EVEN
            && source >= scale.highest_fill - FILL_GAP_EVEN;
        target <= BALANCE_FILL_MAX && (narrows || stays_even)
    }
}

impl Scale {
    /// Silent nodes count while they have replicas, so that a short outage causes no move.
    fn of(nodes: &[Node<'_>]) -> Self {
        let is_complete =
            nodes.iter().all(|node| node.capacity > 0.0 || node.settled.replicas == 0);
        let known = nodes.iter().filter(|node| node.capacity > 0.0);
        let nodes = known.filter(|node| node.is_open() || node.settled.replicas > 0);
        let point = nodes.clone().map(|node| node.capacity / 100.0).fold(f64::INFINITY, f64::min);
        Self {
            is_complete,
            lowest_fill: nodes.clone().map(Node::fill).fold(f64::INFINITY, f64::min),
            highest_fill: nodes.map(Node::fill).fold(0.0, f64::max),
            tiny_bytes: TINY_BYTES.clamp(TINY_POINTS.0 * point, TINY_POINTS.1 * point),
        }
    }
}
