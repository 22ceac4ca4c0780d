//! The rule that adds replicas to shards with fewer voters than they should have.

use crate::obstacle::{Blocker, Obstacle};
use crate::plan::Action;
use crate::view::{Shard, View};

impl View<'_> {
    /// Shards with two members come first, because they stop when either fails. Among equals, shard
    /// 0 is first, without which nothing heals.
    pub(crate) fn refill(&mut self) {
        let mut short: Vec<_> = (self.shards.iter().enumerate())
            .filter(|(_, shard)| shard.has_majority && shard.homes.len() < shard.wanted)
            .map(|(index, shard)| ((shard.homes.len() != 2, shard.homes.len()), shard.id, index))
            .collect();
        short.sort_unstable();
        for (_, shard, index) in short {
            if let Err(by) = self.add_replica(index) {
                let wanted = self.shards[index].wanted;
                self.plan.obstacles.push(Obstacle::FewVoters { shard, wanted, by });
            }
        }
    }

    fn add_replica(&mut self, index: usize) -> Result<(), Blocker> {
        let shard = &self.shards[index];
        let weak = shard.members.iter().find(|member| !self.is_healthy(**member));
        let wait = match weak {
            _ if shard.is_busy => Err(Blocker::ShardBusy),
            Some(weak) => Err(Blocker::Degraded { node: self.name(weak.node) }),
            None => Ok(()),
        };
        let Shard { id, memory, leader, .. } = *shard;
        let to = self.choose_urgently(shard, None)?;
        // A second voter needs the place for a third. A shard that waits keeps its places too.
        if shard.homes.len() == 1 && shard.wanted > 2 {
            let homes = vec![shard.homes[0], to];
            let third = self.choose_urgently(&Shard { homes, ..shard.clone() }, None)?;
            self.add_home(index, third);
        }
        self.add_home(index, to);
        wait?;
        self.take_turn(leader, to, true)?;
        self.count_copy(leader, to);
        let (members, bytes) = (memory.report.member_ids(), memory.report.bytes);
        self.plan.actions.push(Action::Add { shard: id, members, to: self.name(to), bytes });
        Ok(())
    }
}
