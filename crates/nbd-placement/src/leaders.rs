//! The rule that evens out leaderships.
//!
//! A node with too many may share no shard with a node that has too few. The planner then passes
//! one leadership along a chain of shards, which leaves the nodes in between as they were.

use std::cmp::Reverse;

use crate::limits::PLAN_TRANSFERS_MAX;
use crate::plan::Action;
use crate::view::{Member, View};

/// The index of a shard, and its next leader.
type Link<'a> = (usize, Member<'a>);

impl<'a> View<'a> {
    pub(crate) fn balance_leaders(&mut self) {
        let mut counts = vec![0; self.nodes.len()];
        let mut links = vec![Vec::new(); self.nodes.len()];
        for (index, shard) in self.shards.iter().enumerate().filter(|(_, s)| s.has_majority) {
            let ordered = shard.memory.transfer.as_ref().filter(|transfer| !transfer.has_failed);
            counts[ordered.and_then(|t| self.index_of(&t.to)).unwrap_or(shard.leader)] += 1;
            // A preferred leader would take the shard back.
            let is_claimed = |m: &Member<'_>| shard.prefers(*m) && !self.nodes[m.node].is_cordoned;
            if self.is_steady(shard)
                && shard.memory.transfer.is_none()
                && shard.memory.keeps_leader_until <= self.now
                && !shard.members.iter().any(is_claimed)
            {
                let open = shard.members.iter().filter(|m| self.nodes[m.node].may_lead());
                links[shard.leader].extend(open.map(|member| (index, *member)));
            }
        }
        let limit = self.plan.actions.len() + PLAN_TRANSFERS_MAX;
        while self.plan.actions.len() < limit
            && let Some(chain) = self.find_chain(&counts, &links)
        {
            for (index, next) in chain {
                let (shard, leader) = (self.shards[index].id, self.shards[index].leader);
                counts[leader] -= 1;
                counts[next.node] += 1;
                links[leader].retain(|(other, _)| *other != index);
                let (from, to) = (self.name(leader), self.name(next.node));
                let replica = next.report.replica;
                self.plan.actions.push(Action::Transfer { shard, replica, from, to });
            }
        }
    }

    /// A shortest chain from a node to one that leads at least two shards fewer.
    fn find_chain(&self, counts: &[usize], links: &[Vec<Link<'a>>]) -> Option<Vec<Link<'a>>> {
        let mut starts: Vec<_> = (0..counts.len()).collect();
        starts.sort_by_key(|node| Reverse(counts[*node]));
        // What a failed search has seen is of no use to a later start, which leads no more shards.
        let mut is_seen = vec![false; counts.len()];
        let mut reached_by: Vec<Option<Link<'a>>> = vec![None; counts.len()];
        for start in starts {
            if std::mem::replace(&mut is_seen[start], true) {
                continue;
            }
            let mut level = vec![start];
            while let Some(&end) = level.iter().min_by_key(|node| counts[**node]) {
                if counts[end] + 2 <= counts[start] {
                    let previous = |(shard, _): &Link<'_>| reached_by[self.shards[*shard].leader];
                    return Some(std::iter::successors(reached_by[end], previous).collect());
                }
                for &(shard, next) in std::mem::take(&mut level).iter().flat_map(|n| &links[*n]) {
                    if !std::mem::replace(&mut is_seen[next.node], true) {
                        reached_by[next.node] = Some((shard, next));
                        level.push(next.node);
                    }
                }
            }
        }
        None
    }
}
