//! Handles entries that the leader cannot read from its log, such as damaged ones.
//!
//! A follower cannot skip an entry, so a follower that needs an unreadable entry needs a snapshot.
//! Raft offers snapshots only for compacted entries. The leader therefore compacts past the
//! unreadable entry as soon as a checkpoint covers it; see `retention`.

use nbd_consensus::Timestamp;
use nbd_model::LogIndex;
use nbd_planted::{Fault, is_planted};

use super::ShardReplica;
use crate::event::Actions;

impl<R> ShardReplica<R> {
    /// Notes that the entry at `index` could not be read.
    pub(super) fn handle_unreadable(
        &mut self,
        now: Timestamp,
        index: LogIndex,
        actions: &mut Actions<R>,
    ) {
        // A compacted or already reported entry is not new damage.
        let is_gone = index <= self.unreadable.max(self.group.status().compacted);
        if is_gone || is_planted(Fault::DamagedEntryNeeded) {
            return;
        }
        self.unreadable = index;
        tracing::warn!(
            shard = %self.shard, %index,
            "log entry unreadable: followers that need it will resync"
        );
        // This also requests a checkpoint after a restart, when `checkpointed` is still zero.
        actions.checkpoint_wanted |= index > self.checkpointed;
        self.update_retention(now, actions);
    }
}
