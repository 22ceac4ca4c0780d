//! How much of the log a replica keeps for followers that lag.
//!
//! Nothing is kept for a group of one member. A leader keeps what each of its followers lacks, also
//! the one that copies a snapshot: once that is installed, the log behind it must be there. All of
//! this lasts until a write needs the space in the node's log.

use std::collections::BTreeMap;

use nbd_consensus::{Input, PeerStatus, Status, Timestamp};
use nbd_model::{LogIndex, ReplicaId};

use super::ShardReplica;
use crate::event::Actions;
use crate::limits::COPY_SILENT_MAX;

/// The followers that copy a snapshot.
#[derive(Debug, Default)]
pub(super) struct Copying(BTreeMap<ReplicaId, CopyingFollower>);

#[derive(Debug)]
struct CopyingFollower {
    /// The last entry that the snapshot covers.
    upto: LogIndex,
    heard: Timestamp,
}

impl Copying {
    /// A follower copies a snapshot that covers entries up to `upto`.
    pub(super) fn begin(&mut self, now: Timestamp, peer: ReplicaId, upto: LogIndex) {
        self.0.insert(peer, CopyingFollower { upto, heard: now });
    }

    /// The index above which an active follower lacks entries, or will lack them once its snapshot
    /// is installed.
    fn lack_above(&mut self, now: Timestamp, leader: &Status) -> Option<LogIndex> {
        self.0.retain(|id, copy| {
            let Some(peer) = leader.peers.iter().find(|peer| peer.replica == *id) else {
                return false;
            };
            if peer.active {
                copy.heard = now;
            }
            peer.matched < copy.upto && now < copy.heard.after(COPY_SILENT_MAX)
        });
        // The log cannot help the others.
        let fed_by_log = |peer: &&PeerStatus| peer.active && peer.matched >= leader.compacted;
        let fed_by_log = leader.peers.iter().filter(fed_by_log).map(|peer| peer.matched);
        fed_by_log.chain(self.0.values().map(|copy| copy.upto)).min()
    }
}

impl<R> ShardReplica<R> {
    /// Forgets entries that a checkpoint covers and that are not worth keeping: they are too old,
    /// or one of them cannot be read.
    pub(super) fn review_retention(&mut self, now: Timestamp, actions: &mut Actions<R>) {
        let status = self.group.status();
        let bytes = if status.membership.is_alone() { 0 } else { self.retention_bytes };
        let lacked = self.copying.lack_above(now, &status);
        let mut above = self.places.keep_above(self.checkpointed, bytes, lacked);
        if let Some(first) = self.first_kept {
            // The node's log needed the room.
            above = above.max(LogIndex(first.0.saturating_sub(1)).min(self.checkpointed));
        }
        if self.unreadable <= self.checkpointed {
            // A follower that needs this entry, or one before it, gets a snapshot instead.
            above = above.max(self.unreadable);
        }
        if above <= status.compacted {
            return;
        }
        self.places.forget_through(above);
        actions.keep_above = Some(above);
        self.step_group(now, Input::Compacted(above), actions);
    }
}
