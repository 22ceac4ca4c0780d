//! Makes mutations wait for their turn.
//!
//! A mutation comes here with its disk space, so a write that waits for a full disk holds no turn.
//! After a wait, the mutation returns to its session, which checks that the client is still there.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use nbd_front::{AttachmentEvent, ReservedMutation};
use nbd_model::limits::BLOCK_BYTES;
use nbd_model::{ShardId, VolumeId};
use parking_lot::Mutex;
use tokio::sync::mpsc::Sender;

use super::shares::{Admitted, Demand, Shares};
use crate::group::clock;

/// The fair shares of one node. Clones share state.
#[derive(Debug, Clone, Default)]
pub struct Admission(Arc<Mutex<Shares<Waiter>>>);

/// Where the mutations of one attachment enter. Drop it before the receiver of its events, so that
/// no turn stays behind in a closed channel.
#[derive(Debug)]
pub(crate) struct Entrance {
    admission: Admission,
    shard: ShardId,
    volume: VolumeId,
    answers: Sender<AttachmentEvent>,
    /// Mutations that have not come back from their wait. Later ones must not overtake them.
    delayed: AtomicUsize,
}

/// Counts a mutation as in flight until dropped.
#[derive(Debug)]
pub(crate) struct Turn {
    admission: Admission,
    admitted: Admitted,
}

#[derive(Debug)]
struct Waiter {
    mutation: ReservedMutation,
    answers: Sender<AttachmentEvent>,
}

impl Admission {
    pub(crate) fn entrance(
        &self,
        shard: ShardId,
        volume: VolumeId,
        answers: Sender<AttachmentEvent>,
    ) -> Entrance {
        Entrance { admission: self.clone(), shard, volume, answers, delayed: AtomicUsize::new(0) }
    }

    /// Records a follower's log write. Its volumes use this disk too, and count as one.
    pub(crate) fn note_follower(&self, shard: ShardId, bytes: u64) {
        // Health probes and other commands without data must not slow a volume.
        if bytes >= BLOCK_BYTES {
            self.0.lock().note(Demand { shard, volume: VolumeId(0), bytes }, now());
        }
    }

    /// Returns a mutation to its session. If that fails, the caller must drop the result without
    /// the lock.
    fn wake(
        &self,
        admitted: Admitted,
        Waiter { mut mutation, answers }: Waiter,
    ) -> Option<AttachmentEvent> {
        mutation.turn = Some(Box::new(Turn { admission: self.clone(), admitted }));
        Some(answers.try_send(AttachmentEvent::Reserved(mutation)).err()?.into_inner())
    }
}

impl Entrance {
    /// Admits a mutation that writes `bytes`. After `None`, it comes back in an
    /// [`AttachmentEvent::Reserved`].
    pub(crate) fn enter(
        &self,
        mutation: ReservedMutation,
        bytes: u64,
    ) -> Option<(ReservedMutation, Turn)> {
        let demand =
            Demand { shard: self.shard, volume: self.volume, bytes: bytes.max(BLOCK_BYTES) };
        let mut shares = self.admission.0.lock();
        let admitted = shares.try_admit(demand, now());
        if let Some(admitted) = admitted
            && self.delayed.load(Ordering::Relaxed) == 0
        {
            return Some((mutation, Turn { admission: self.admission.clone(), admitted }));
        }
        self.delayed.fetch_add(1, Ordering::Relaxed);
        let waiter = Waiter { mutation, answers: self.answers.clone() };
        match admitted {
            Some(admitted) => {
                drop(shares);
                self.admission.wake(admitted, waiter);
            }
            None => shares.wait(demand, waiter),
        }
        None
    }

    /// Takes the turn out of a mutation that has come back with one.
    pub(crate) fn take_turn(&self, mutation: &mut ReservedMutation) -> Option<Turn> {
        let turn = mutation.turn.take()?.downcast().ok()?;
        self.delayed.fetch_sub(1, Ordering::Relaxed);
        Some(*turn)
    }
}

impl Drop for Entrance {
    fn drop(&mut self) {
        let is_own = |waiter: &Waiter| waiter.answers.same_channel(&self.answers);
        // The mutations release their memory and space after the lock.
        let _cancelled = self.admission.0.lock().cancel(self.shard, self.volume, is_own);
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        let (shard, now) = (self.admitted.demand.shard, now());
        let mut shares = self.admission.0.lock();
        shares.finish(self.admitted, now);
        // Sending under the lock keeps the order of each session's mutations.
        let _undelivered: Vec<_> = std::iter::from_fn(|| shares.next(shard, now))
            .filter_map(|(admitted, waiter)| self.admission.wake(admitted, waiter))
            .collect();
        drop(shares);
    }
}

fn now() -> Duration {
    Duration::from_nanos(clock::now().0)
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use tokio::sync::mpsc;

    use super::*;
    use crate::limits::SHARE_WIDE_BYTES;

    fn enter(entrance: &Entrance, seq: u64, bytes: u64) -> Option<Turn> {
        let (command, reservation) = (Bytes::new(), Box::new(()));
        let (share, turn, trace) = (None, None, None);
        let mutation =
            ReservedMutation { seq, command, share, reservation, turn, arrived_ns: 0, trace };
        entrance.enter(mutation, bytes).map(|(_, turn)| turn)
    }

    #[test]
    fn mutations_keep_their_order_and_a_session_that_leaves_passes_its_turn_on() {
        let admission = Admission::default();
        let [a, b, leaving, (staying, mut events)] = [1, 2, 3, 4].map(|volume| {
            let (answers, events) = mpsc::channel(8);
            (admission.entrance(ShardId(0), VolumeId(volume), answers), events)
        });
        // Two volumes in flight keep the shard contended, however slowly this test runs.
        let _light = [&a, &b].map(|(entrance, _)| enter(entrance, 0, 0).unwrap());
        let first = enter(&leaving.0, 0, SHARE_WIDE_BYTES).unwrap();
        assert!((1..3).all(|seq| enter(&leaving.0, seq, SHARE_WIDE_BYTES).is_none()));
        drop(first);
        assert!(enter(&staying, 0, 128 << 10).is_none() && events.is_empty());
        drop(leaving);
        assert!(enter(&staying, 1, 0).is_none(), "the earlier mutation has not come back");
        for seq in 0..2 {
            let Ok(AttachmentEvent::Reserved(mut mutation)) = events.try_recv() else { panic!() };
            assert!(mutation.seq == seq && staying.take_turn(&mut mutation).is_some());
        }
        assert!(enter(&staying, 2, SHARE_WIDE_BYTES).is_some());
    }
}
