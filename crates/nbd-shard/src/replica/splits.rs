//! What a replica must not do around the split of its shard.
//!
//! - The followers can apply a split before the leader does, and begin to write in the new shard.
//!   So the leader has no lease for reads between its proposal and the entry's outcome.
//! - Only the voters at the split can give the new shard its first majority. So the members do not
//!   change until the split has ended.
//! - A node can host the new shard when it joins the old one. So no new replica may replay the
//!   earlier entries, which change the rows of the new shard.

use nbd_consensus::{Input, Timestamp};
use nbd_model::{Command, EntryId, LogIndex, ShardId, decode_all};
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

    /// Commits the entry at `index` if it creates the shard `new`. Each number is ordered once,
    /// so that entry is the one that the leader has.
    pub(super) fn commit_split(
        &mut self,
        now: Timestamp,
        index: LogIndex,
        new: ShardId,
        actions: &mut Actions<R>,
    ) {
        let Some((term, data)) = self.group.uncommitted_commands(index) else { return };
        let first = decode_all(&data).next().and_then(Result::ok);
        if let Some(Command::SplitShard(order)) = first.and_then(|first| first.parse(&data))
            && order.shard == new
            && order.lost_ids.is_none()
        {
            self.step_group(now, Input::KnownCommitted(EntryId { index, term }), actions);
        }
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
