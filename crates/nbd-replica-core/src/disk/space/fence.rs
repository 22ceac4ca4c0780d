//! Keeps a snapshot from overtaking a mutation whose space was counted without that snapshot.
//!
//! An overwrite needs no new slot, unless a snapshot shares the chunk. While space is plentiful,
//! each mutation reserves a slot for every chunk that it may change. Such a reservation stays valid
//! after a snapshot, so those mutations never use this module and never wait for a snapshot.
//!
//! When space is short, the leader counts exactly. It takes a `Ticket` before the count, and
//! checks the ticket when it proposes the mutation. If a snapshot of the volume came in between,
//! the leader counts again. The group's mailbox keeps its order, so there are two cases:
//!
//! ```text
//!   ticket, count, propose ─▶ snapshot                    the log has the mutation first
//!   snapshot applied ─▶ ticket, count, propose            the count includes the snapshot
//! ```

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use nbd_model::VolumeId;
use nbd_planted::{Fault, is_planted};
use parking_lot::Mutex;
use tokio::sync::{OwnedRwLockReadGuard, OwnedRwLockWriteGuard, RwLock};

/// Counts the snapshot commands of one volume. A command holds the write lock until it is applied.
type Gate = RwLock<u64>;

/// Orders the snapshot commands of a shard's volumes and their exactly counted mutations.
#[derive(Debug, Default)]
pub struct SnapshotFence {
    /// A gate lives while a ticket or a command uses it.
    gates: Mutex<BTreeMap<VolumeId, Weak<Gate>>>,
}

/// Remembers which snapshots a count of slots includes. Delays nothing.
#[derive(Debug)]
pub(crate) struct Ticket {
    gate: Arc<Gate>,
    seen: u64,
}

/// Delays the snapshot commands of one volume until it is dropped.
#[derive(Debug)]
pub struct SnapshotsHeld {
    _guard: Option<OwnedRwLockReadGuard<u64>>,
}

/// Delays the exact counts of some volumes until it is dropped.
#[derive(Debug)]
pub(crate) struct CountsHeld {
    _guards: Vec<OwnedRwLockWriteGuard<u64>>,
}

impl SnapshotFence {
    /// Waits until no snapshot command of `volume` is in flight.
    pub(crate) async fn ticket(&self, volume: VolumeId) -> Ticket {
        let gate = self.gate(volume);
        let seen = *gate.read().await;
        Ticket { gate, seen }
    }

    /// For a caller that counts and proposes in one function, and so needs no `Ticket`.
    pub async fn hold_snapshots(&self, volume: VolumeId) -> SnapshotsHeld {
        SnapshotsHeld { _guard: Some(self.gate(volume).read_owned().await) }
    }

    /// Invalidates the tickets of `volumes`. Keep the result until the snapshot is applied.
    pub(crate) async fn hold_counts(&self, volumes: &[VolumeId]) -> CountsHeld {
        // All callers lock in the same order, so they cannot deadlock.
        let mut volumes = volumes.to_vec();
        volumes.sort_unstable();
        volumes.dedup();
        let mut guards = Vec::with_capacity(volumes.len());
        for volume in volumes {
            let mut commands = self.gate(volume).write_owned().await;
            *commands += 1;
            guards.push(commands);
        }
        CountsHeld { _guards: guards }
    }

    fn gate(&self, volume: VolumeId) -> Arc<Gate> {
        let mut gates = self.gates.lock();
        if let Some(gate) = gates.get(&volume).and_then(Weak::upgrade) {
            return gate;
        }
        gates.retain(|_, gate| gate.strong_count() > 0);
        let gate = Arc::default();
        gates.insert(volume, Arc::downgrade(&gate));
        gate
    }
}

impl Ticket {
    /// Returns `None` if the count is outdated. Otherwise keep the result until the mutation is in
    /// the group's mailbox.
    pub(crate) fn check(&self) -> Option<SnapshotsHeld> {
        let guard = Arc::clone(&self.gate).try_read_owned().ok();
        let guard = guard.filter(|commands| **commands == self.seen);
        (guard.is_some() || is_planted(Fault::CountOutlivesSnapshot))
            .then_some(SnapshotsHeld { _guard: guard })
    }
}

#[cfg(test)]
mod tests {
    use std::pin::{Pin, pin};
    use std::task::{Context, Waker};

    use super::*;

    const A: VolumeId = VolumeId(1);
    const B: VolumeId = VolumeId(2);

    fn waits(future: Pin<&mut impl Future>) -> bool {
        future.poll(&mut Context::from_waker(Waker::noop())).is_pending()
    }

    #[tokio::test]
    async fn a_snapshot_invalidates_only_the_earlier_counts_of_its_volume() {
        let fence = SnapshotFence::default();
        let (earlier, other) = (fence.ticket(A).await, fence.ticket(B).await);
        let in_flight = fence.hold_counts(&[A, A]).await;
        let mut later = pin!(fence.ticket(A));
        assert!(waits(later.as_mut()) && earlier.check().is_none() && other.check().is_some());
        drop(in_flight);
        assert!(later.await.check().is_some() && earlier.check().is_none());
    }

    #[tokio::test]
    async fn a_snapshot_waits_for_a_mutation_that_enters_the_mailbox() {
        let fence = SnapshotFence::default();
        let proposing = fence.ticket(B).await.check().unwrap();
        let mut snapshot = pin!(fence.hold_counts(&[B, A]));
        assert!(waits(snapshot.as_mut()));
        drop(proposing);
        drop(snapshot.await);
        let _ticket = fence.ticket(VolumeId(3)).await;
        assert_eq!(fence.gates.lock().len(), 1, "unused gates are forgotten");
    }
}
