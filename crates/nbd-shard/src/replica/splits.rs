//! What a replica must not do around the split of its shard.
//!
//! - The followers can apply a split before the leader does, and begin to write in the new shard.
//!   So the leader has no lease for reads between its proposal and the entry's outcome.
//! - Only the voters at the split can give the new shard its first majority. So the members do not
//!   change until the split has ended.
//! - A node can host the new shard when it joins the old one. So no new replica may replay the
//!   earlier entries, which change the rows of the new shard.

use nbd_model::LogIndex;
use nbd_planted::{Fault, is_planted};

use super::ShardReplica;
use crate::event::Actions;

impl<R> ShardReplica<R> {
    /// Whether this leader has proposed a split, and does not know the outcome yet.
    pub(super) fn is_proposing_split(&self) -> bool {
        self.split_tickets.iter().any(|ticket| self.proposed.contains_key(ticket))
    }

    pub(super) fn must_keep_members(&self) -> bool {
        let is_running = || self.writer.reader().lineage().running_split().is_some();
        self.leads()
            && (self.is_proposing_split() || is_running())
            && !is_planted(Fault::ResyncPastSplit)
    }

    /// The entry up to which the log must be compacted, so that an empty replica gets a resync.
    pub(super) fn compacted_min(&self, compacted: LogIndex, actions: &mut Actions<R>) -> LogIndex {
        if compacted > LogIndex::ZERO || self.writer.reader().lineage().is_empty() {
            return LogIndex::ZERO;
        }
        actions.checkpoint_wanted |= self.leads() && self.checkpointed == LogIndex::ZERO;
        self.checkpointed.min(LogIndex::ZERO.next())
    }
}
