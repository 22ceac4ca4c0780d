//! The rule that adds replicas to shards with fewer voters than they should have.

use crate::obstacle::{Blocker, Obstacle};
use crate::plan::Action;
use crate::room::Room;
use crate::view::{Shard, View};

impl<'a> View<'a> {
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
        let mut shard = shard.clone();
        let (to, mut room) = self.find_place(&shard)?;
        let mut places = vec![to];
        // A second voter needs the place for a third. A shard that waits keeps its places too.
        if shard.homes.len() == 1 && shard.wanted > 2 {
            shard.homes.push(to);
            let (third, third_room) = self.find_place(&shard)?;
            places.push(third);
            room = room.or(third_room);
        }
        if let Some(room) = room {
            wait?;
            places.retain(|place| *place != room.node);
            let by = self.make_room(index, None, room);
            places.into_iter().for_each(|place| self.add_home(index, place));
            return Err(by);
        }
        places.into_iter().for_each(|place| self.add_home(index, place));
        wait?;
        self.take_turn(leader, to, true)?;
        self.count_copy(leader, to);
        let (members, bytes) = (memory.report.member_ids(), memory.report.bytes);
        self.plan.actions.push(Action::Add { shard: id, members, to: self.name(to), bytes });
        Ok(())
    }

    /// The node for a further replica, and the room that it must make first.
    fn find_place(&mut self, shard: &Shard<'_>) -> Result<(usize, Option<Room<'a>>), Blocker> {
        match self.choose_urgently(shard, None) {
            Ok(to) => Ok((to, None)),
            Err(by) => self.find_room(shard, None, true, by).map(|room| (room.node, Some(room))),
        }
    }
}
