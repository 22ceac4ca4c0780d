//! Moves what a connection has in a shard, after its session has followed a split.

use super::{Connection, WriterReports};

impl Connection {
    /// Call this after each change of the attachment. Running requests keep their old memory.
    pub(super) fn follow_shard(&mut self) {
        let shard = self.client.shard();
        if shard.id() != self.meter.shard() {
            self.budget = self.front.shards.budget(shard.id());
            self.meter.move_to(shard.id(), shard.metrics());
            // The reports must not depend on the old shard.
            self.writer_reports =
                self.writer_reports.take().and_then(|_| WriterReports::new(&self.client));
        }
    }
}
