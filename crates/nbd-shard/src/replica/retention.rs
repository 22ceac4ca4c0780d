//! How much of the log a replica keeps for followers that lag.
//!
//! A group with one member retains nothing. A leader retains the entries that its followers lack. A
//! resyncing follower needs all entries after its snapshot. The node's log evicts retained entries
//! when a write needs the space.

use std::collections::BTreeMap;

use nbd_consensus::{Input, PeerStatus, RaftStatus, Timestamp};
use nbd_model::{LogIndex, ReplicaId};
use nbd_planted::{Fault, is_planted};

use super::ShardReplica;
use crate::event::Actions;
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
    /// Compacts checkpointed entries that are too old to retain, or up to an unreadable entry.
    pub(super) fn update_retention(&mut self, now: Timestamp, actions: &mut Actions<R>) {
        let status = self.group.status();
        let lags = |peer: &PeerStatus| !peer.active || peer.matched < self.checkpointed;
        actions.has_lagging_follower = Some(status.peers.iter().any(lags));
        let bytes = if status.membership.is_alone() { 0 } else { self.retention_bytes };
        let needed_above = self.resyncing.needed_above(now, &status);
        let needed_above = needed_above.filter(|_| !is_planted(Fault::LogNotKeptForResync));
        let mut above = self.locations.keep_above(self.checkpointed, bytes, needed_above);
        if let Some(first) = self.first_kept {
            // The node's log may have evicted entries to free space.
            above = above.max(LogIndex(first.0.saturating_sub(1)).min(self.checkpointed));
        }
        if self.unreadable <= self.checkpointed {
            // A follower that needs this entry, or one before it, gets a snapshot instead.
            above = above.max(self.unreadable);
        }
        above = above.max(self.compacted_min(status.compacted, actions));
        if above <= status.compacted {
            return;
        }
        self.locations.forget_through(above);
        actions.keep_above = Some(above);
        self.step_group(now, Input::Compacted(above), actions);
    }
}
