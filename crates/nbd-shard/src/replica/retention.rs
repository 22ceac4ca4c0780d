//! How much of the log a replica keeps for followers that lag.
//!
//! A group with one member retains nothing. A leader retains the entries that its followers lack. A
//! resyncing follower needs all entries after its snapshot. The node's log evicts retained entries
//! when a write needs the space, so older entries move to the `backlog` before that.

use std::collections::BTreeMap;

use nbd_consensus::{Input, PeerStatus, RaftStatus, Timestamp};
use nbd_model::{LogIndex, ReplicaId};
use nbd_planted::{Fault, is_planted};

use super::{InstallState, RelocationState, ShardReplica};
use crate::event::{Actions, Checkpointed};
use crate::limits::COPY_SILENT_MAX;

/// The followers that are copying a snapshot.
#[derive(Debug, Default)]
pub(super) struct ResyncingFollowers(BTreeMap<ReplicaId, ResyncingFollower>);

#[derive(Debug)]
struct ResyncingFollower {
    /// The last entry that the snapshot covers.
    upto: LogIndex,
    last_contact: Timestamp,
}

impl ResyncingFollowers {
    /// Records that a follower has started to copy a snapshot of the entries up to `upto`.
    pub(super) fn begin(&mut self, now: Timestamp, peer: ReplicaId, upto: LogIndex) {
        self.0.insert(peer, ResyncingFollower { upto, last_contact: now });
    }

    /// Each follower, and the last entry of the snapshot that it copies.
    pub(super) fn snapshots(&self) -> impl Iterator<Item = (ReplicaId, LogIndex)> {
        let snapshots = self.0.iter().map(|(peer, copy)| (*peer, copy.upto));
        snapshots.filter(|_| !is_planted(Fault::LogNotKeptForResync))
    }

    /// The index above which an active follower lacks entries, or will lack them once its snapshot
    /// is installed.
    fn needed_above(&mut self, now: Timestamp, leader: &RaftStatus) -> Option<LogIndex> {
        self.0.retain(|id, copy| {
            let Some(peer) = leader.peers.iter().find(|peer| peer.replica == *id) else {
                return false;
            };
            if peer.active {
                copy.last_contact = now;
            }
            peer.matched < copy.upto && now < copy.last_contact.after(COPY_SILENT_MAX)
        });
        // Retaining entries does not help followers that are inactive or need a snapshot.
        let fed_by_log = |peer: &&PeerStatus| peer.active && peer.matched >= leader.compacted;
        let fed_by_log = leader.peers.iter().filter(fed_by_log).map(|peer| peer.matched);
        fed_by_log.chain(self.0.values().map(|copy| copy.upto)).min()
    }
}

impl<R> ShardReplica<R> {
    pub(super) fn handle_checkpoint(
        &mut self,
        now: Timestamp,
        checkpoint: Checkpointed,
        actions: &mut Actions<R>,
    ) {
        let is_installing = matches!(self.install, InstallState::Running { .. });
        if is_installing && !is_planted(Fault::CheckpointWhileInstalling) {
            // The store may already have the snapshot while the group still has the old log.
            // `finish_install` gives the group the same information as this checkpoint.
            return;
        }
        let Checkpointed { applied, term, first_kept, blocks_log } = checkpoint;
        self.checkpointed = self.checkpointed.max(applied);
        self.first_kept = Some(first_kept);
        self.update_need(now);
        self.backlog.checkpointed(applied, self.writer.reader().checkpointed_total());
        if blocks_log && self.relocation == RelocationState::Idle {
            self.relocation = RelocationState::Wanted;
        }
        self.step_group(now, Input::Checkpointed { index: applied, term }, actions);
        self.update_retention(now, actions);
    }

    /// Compacts checkpointed entries that are too old to retain, or up to an unreadable entry.
    pub(super) fn update_retention(&mut self, now: Timestamp, actions: &mut Actions<R>) {
        self.update_need(now);
        let status = self.group.status();
        let lags = |peer: &PeerStatus| !peer.active || peer.matched < self.checkpointed;
        let is_needed = self.backlog.needed_above.is_some_and(|index| index < self.checkpointed);
        actions.has_lagging_follower = Some(is_needed || status.peers.iter().any(lags));
        let bytes = if status.membership.is_alone() { 0 } else { self.retention_bytes };
        let needed_above = self.resyncing.needed_above(now, &status);
        let needed_above = needed_above.filter(|_| !is_planted(Fault::LogNotKeptForResync));
        let needed_above = needed_above.into_iter().chain(self.backlog.needed_above).min();
        let needed_above = needed_above.map(|index| self.backlog.saved_through(index));
        let mut above = self.locations.keep_above(self.checkpointed, bytes, needed_above);
        if let Some(first) = self.first_kept {
            // The node's log may have evicted entries to free space.
            above = above.max(LogIndex(first.0.saturating_sub(1)).min(self.checkpointed));
        }
        let mut compacted = status.compacted.max(self.compacted_min(status.compacted, actions));
        if self.unreadable <= self.checkpointed {
            // A follower that needs this entry, or one before it, gets a snapshot instead.
            compacted = compacted.max(self.unreadable);
        }
        self.released = self.released.max(status.compacted);
        if above.max(compacted) > self.released {
            self.released = above.max(compacted);
            self.locations.forget_through(self.released);
            actions.keep_above = Some(self.released);
        }
        compacted = compacted.max(self.backlog.kept_above(self.released));
        self.backlog.compact(compacted);
        if compacted > status.compacted {
            self.step_group(now, Input::Compacted(compacted), actions);
        }
    }
}
