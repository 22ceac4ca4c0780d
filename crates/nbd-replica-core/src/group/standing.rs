//! What a node knows about the history of its replica, compared with the rest of the shard.
//!
//! The `SupersessionWatch` of `nbd-replica` finds it out. The group task follows it from its next
//! event on.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use nbd_model::{LogIndex, NodeName, ReplicaId};
use nbd_store::Supersession;
use parking_lot::RwLock;
use tokio_util::sync::CancellationToken;

#[derive(Debug, Default)]
pub struct Standing {
    /// The id of a superseded replica, or 0.
    superseded: AtomicU64,
    why: RwLock<Option<Supersession>>,
    is_unchecked_copy: AtomicBool,
    replayed: AtomicU64,
    /// The id of the running replica while it may answer reads as a follower, or 0.
    readable: AtomicU64,
    is_cordoned: AtomicBool,
    conflicts: RwLock<BTreeMap<NodeName, Conflict>>,
    /// See [`GroupHandle::ended`](super::handle::GroupHandle::ended).
    pub(super) ended: CancellationToken,
}

/// A replica that has committed other entries than this one.
#[derive(Debug, Clone, Copy)]
pub struct Conflict {
    pub id: ReplicaId,
    /// Whether it is a voter in its own history.
    pub votes: bool,
}

impl Standing {
    /// Makes `replica` stop serving for good.
    pub fn supersede(&self, replica: ReplicaId, why: Supersession) {
        *self.why.write() = Some(why);
        self.superseded.store(replica.get(), Ordering::Release);
        self.forget_conflicts();
    }

    /// Why `replica` does not serve, if it is superseded.
    pub fn supersession(&self, replica: ReplicaId) -> Option<Supersession> {
        (self.superseded.load(Ordering::Acquire) == replica.get()).then(|| *self.why.read())?
    }

    /// Whether the data directory is a copy that no leader has confirmed yet.
    pub fn is_unchecked_copy(&self) -> bool {
        self.is_unchecked_copy.load(Ordering::Relaxed)
    }

    pub fn set_unchecked_copy(&self, is_unchecked: bool) {
        self.is_unchecked_copy.store(is_unchecked, Ordering::Relaxed);
    }

    /// The last entry that this replica has applied as a learner far behind its leader.
    pub fn replayed(&self) -> LogIndex {
        LogIndex(self.replayed.load(Ordering::Relaxed))
    }

    pub fn note_replayed(&self, applied: LogIndex) {
        self.replayed.store(applied.0, Ordering::Relaxed);
    }

    /// Whether the replica may answer reads as a follower. Check this before and after a read.
    pub(crate) fn serves_follower_reads(&self) -> bool {
        let readable = self.readable.load(Ordering::Acquire);
        readable != 0
            && readable != self.superseded.load(Ordering::Acquire)
            && !self.has_conflicts()
            && !self.is_cordoned()
    }

    /// Whether the shard's log had cordoned this node at the last tick.
    pub(crate) fn is_cordoned(&self) -> bool {
        self.is_cordoned.load(Ordering::Relaxed)
    }

    pub(super) fn set_cordoned(&self, is_cordoned: bool) {
        self.is_cordoned.store(is_cordoned, Ordering::Relaxed);
    }

    pub(super) fn set_readable(&self, replica: Option<ReplicaId>) {
        self.readable.store(replica.map_or(0, ReplicaId::get), Ordering::Release);
    }

    /// Records which replica of `node` conflicts with this one, if any. True if that is new.
    pub fn set_conflict(&self, node: &NodeName, conflict: Option<Conflict>) -> bool {
        let mut conflicts = self.conflicts.write();
        let before = conflicts.remove(node);
        conflicts.extend(conflict.map(|it| (node.clone(), it)));
        conflict.map(|it| it.id) != before.map(|it| it.id)
    }

    pub fn forget_conflicts(&self) {
        self.conflicts.write().clear();
    }

    pub fn has_conflicts(&self) -> bool {
        !self.conflicts.read().is_empty()
    }

    pub(crate) fn conflicts_with(&self, replica: ReplicaId) -> bool {
        self.conflicts.read().values().any(|conflict| conflict.id == replica)
    }

    pub fn conflicting_voters(&self) -> usize {
        self.conflicts.read().values().filter(|conflict| conflict.votes).count()
    }

    pub fn conflicting_nodes(&self) -> Vec<String> {
        self.conflicts.read().keys().map(ToString::to_string).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_superseded_or_conflicting_replica_serves_no_reads() {
        let (standing, [own, id]) =
            (Standing::default(), [1, 2].map(|n| ReplicaId::new(n).unwrap()));
        standing.set_readable(Some(own));
        assert!(standing.serves_follower_reads());
        standing.set_conflict(&"n2".parse().unwrap(), Some(Conflict { id, votes: true }));
        assert!(!standing.serves_follower_reads());
        standing.supersede(own, Supersession::LostSplit);
        assert!(!standing.has_conflicts() && !standing.serves_follower_reads());
    }
}
