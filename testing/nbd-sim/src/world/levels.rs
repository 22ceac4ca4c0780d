//! Raises the format level of a shard while clients use it.

use nbd_model::{FormatLevel, ShardId, encode_set_format_level};

use super::World;

impl World {
    /// The level of a shard according to its leader.
    pub(super) fn level_of(&self, shard: ShardId) -> Option<FormatLevel> {
        Some(self.reader(self.leader_of(shard)?, shard)?.format_level())
    }

    /// Prepares all members, and proposes the next level. Gives up if a member is away.
    pub(super) fn raise_level(&mut self, shard: ShardId) -> Option<()> {
        let members = Vec::from_iter(self.membership(shard)?.all());
        let level = self.level_of(shard)?.next();
        for id in &members {
            let n = *self.replica_nodes.get(&(shard, *id))?;
            self.nodes[n].replica_id(shard).filter(|hosted| hosted == id)?;
            let running = self.nodes[n].running.as_mut()?;
            if running.checkpointer.prepare(level).is_err() {
                self.fail_node(n);
                return None;
            }
        }
        let command = encode_set_format_level(level, &members);
        self.submit(shard, command, "format levels raised");
        Some(())
    }
}
