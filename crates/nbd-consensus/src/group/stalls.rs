//! Notices a follower that answers its leader, but takes no entries.

use nbd_model::ReplicaId;

use super::Group;
use crate::limits::FOLLOWER_STALL_TICKS;

/// How far a follower had come when it last advanced, was up to date, or did not answer.
#[derive(Debug, Clone, Copy)]
pub(super) struct LastAdvance {
    matched: u64,
    tick: u64,
}

impl Group {
    /// Handles a leader's tick.
    pub(super) fn track_advances(&mut self) {
        let (raft, tick) = (&self.raw.raft, self.ticks);
        self.advances.retain(|peer, _| self.members.current().contains(*peer));
        for peer in self.members.current().all() {
            let Some(matched) = raft.prs().get(peer.get()).map(|it| it.matched) else { continue };
            let waits = matched < raft.raft_log.committed && self.is_active(peer);
            if !waits || self.advances.get(&peer).is_none_or(|last| last.matched != matched) {
                self.advances.insert(peer, LastAdvance { matched, tick });
            }
        }
    }

    /// Whether the follower has lacked the same committed entry for [`FOLLOWER_STALL_TICKS`].
    pub(super) fn is_stalled(&self, peer: ReplicaId) -> bool {
        self.advances.get(&peer).is_some_and(|last| self.ticks - last.tick >= FOLLOWER_STALL_TICKS)
    }
}
