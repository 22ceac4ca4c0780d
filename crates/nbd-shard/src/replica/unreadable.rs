//! What a leader does about entries that its log no longer delivers, such as damaged ones.
//!
//! A follower that needs such an entry also needs every entry after it, so the log is of no use to
//! that follower. Raft offers a snapshot to followers that need entries from before the beginning
//! of the log. The log therefore begins behind the unreadable entry, as soon as a checkpoint covers
//! it: see `retention`.

use nbd_consensus::Timestamp;
use nbd_model::LogIndex;
use nbd_planted::{Fault, is_planted};

use super::ShardReplica;
use crate::event::Actions;

impl<R> ShardReplica<R> {
    /// Notes that the entry at `index` could not be read.
    pub(super) fn note_unreadable(
        &mut self,
        now: Timestamp,
        index: LogIndex,
        actions: &mut Actions<R>,
    ) {
        // An entry that is gone cannot be read either, and that is no damage.
        let is_gone = index <= self.unreadable.max(self.group.status().compacted);
        if is_gone || is_planted(Fault::DamagedEntryNeeded) {
            return;
        }
        self.unreadable = index;
        tracing::warn!(
            shard = %self.shard, %index,
            "an entry cannot be read from the log: followers that need it are offered a snapshot"
        );
        // Also after a restart, when the last checkpoint is not known here.
        actions.checkpoint_wanted |= index > self.checkpointed;
        self.review_retention(now, actions);
    }
}
