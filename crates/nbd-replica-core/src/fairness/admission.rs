//! Makes mutations wait for their turn.
//!
//! A mutation comes here with its disk space, so a write that waits for a full disk holds no turn.
//! After a wait, the mutation returns to its session, which checks that the client is still there.
//! A mutation of a held volume waits outside the shares, so it takes no turn from other volumes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use nbd_front::{AttachmentEvent, ReservedMutation};
use nbd_model::limits::BLOCK_BYTES;
use nbd_model::{CutId, ShardId, VolumeId};
use parking_lot::Mutex;
use tokio::sync::mpsc::Sender;
use tokio::sync::watch;

use super::holds::Holds;
use super::shares::{Admitted, Demand, Shares};
use crate::group::clock;

/// The fair shares of one node. Clones share state.
#[derive(Debug, Clone, Default)]
pub struct Admission(Arc<Mutex<State>>);

#[derive(Debug, Default)]
struct State {
    shares: Shares<Waiter>,
    holds: Holds<(Demand, Waiter)>,
    /// Each attached volume, with the number of its entrances.
    attached: BTreeMap<(ShardId, VolumeId), (Unproposed, usize)>,
}

/// Has one receiver for each mutation of a volume between its admission and the group's mailbox.
type Unproposed = watch::Sender<()>;

/// Where the mutations of one attachment enter. Drop it before the receiver of its events, so that
/// no turn stays behind in a closed channel.
#[derive(Debug)]
pub(crate) struct Entrance {
    admission: Admission,
    shard: ShardId,
    volume: VolumeId,
    answers: Sender<AttachmentEvent>,
    unproposed: Unproposed,
    /// Mutations that have not come back from their wait. Later ones must not overtake them.
    delayed: AtomicUsize,
}

/// Counts a mutation as in flight until dropped.
#[derive(Debug)]
pub(crate) struct Turn {
    admission: Admission,
    admitted: Admitted,
    /// Take this out, and drop it once the mutation is in the group's mailbox.
    pub(crate) unproposed: Option<watch::Receiver<()>>,
}

#[derive(Debug)]
struct Waiter {
    mutation: ReservedMutation,
    answers: Sender<AttachmentEvent>,
    unproposed: Unproposed,
}

impl Admission {
    pub(crate) fn entrance(
        &self,
        shard: ShardId,
        volume: VolumeId,
        answers: Sender<AttachmentEvent>,
    ) -> Entrance {
        let mut state = self.0.lock();
        let (unproposed, entrances) = state.attached.entry((shard, volume)).or_default();
        *entrances += 1;
        let (unproposed, delayed) = (unproposed.clone(), AtomicUsize::new(0));
        Entrance { admission: self.clone(), shard, volume, answers, unproposed, delayed }
    }

    /// Whether [`Self::hold`] would succeed now.
    pub(crate) fn may_hold(&self, shard: ShardId, volumes: &[VolumeId], cut: CutId) -> bool {
        self.0.lock().holds.may_hold(shard, volumes, cut)
    }

    /// Admits no mutation of `volumes` until [`Self::release`]. Returns `false` and holds nothing
    /// if another cut holds one of the volumes.
    pub(crate) fn hold(&self, shard: ShardId, volumes: &[VolumeId], cut: CutId) -> bool {
        let mut state = self.0.lock();
        if !state.holds.may_hold(shard, volumes, cut) {
            return false;
        }
        for &volume in volumes {
            let waiting = state.shares.cancel(shard, volume, |_| true);
            state.holds.begin(shard, volume, cut, waiting);
        }
        true
    }

    /// Waits until the admitted mutations of held `volumes` are in the group's mailbox. The mailbox
    /// keeps its order, so a later command need not wait for their commit.
    pub(crate) async fn all_proposed(&self, shard: ShardId, volumes: &[VolumeId]) {
        for &volume in volumes {
            let attached = self.0.lock().attached.get(&(shard, volume)).cloned();
            if let Some((unproposed, _)) = attached {
                unproposed.closed().await;
            }
        }
    }

    /// Ends the holds of `cut`. Returns whether it had any.
    pub(crate) fn release(&self, shard: ShardId, cut: CutId) -> bool {
        let (mut state, now) = (self.0.lock(), now());
        let Some(released) = state.holds.end(shard, cut) else { return false };
        let admit = |(demand, waiter)| {
            let Some(admitted) = state.shares.try_admit(demand, now) else {
                state.shares.wait(demand, waiter);
                return None;
            };
            self.wake(admitted, waiter)
        };
        let _undelivered: Vec<_> = released.into_iter().filter_map(admit).collect();
        drop(state);
        true
    }

    /// Records a follower's log write. Its volumes use this disk too, and count as one.
    pub(crate) fn note_follower(&self, shard: ShardId, bytes: u64) {
        // Health probes and other commands without data must not slow a volume.
        if bytes >= BLOCK_BYTES {
            self.0.lock().shares.note(Demand { shard, volume: VolumeId(0), bytes }, now());
        }
    }

    /// The caller must have the lock, so that the next hold sees the mutation.
    fn turn(&self, admitted: Admitted, unproposed: &Unproposed) -> Turn {
        Turn { admission: self.clone(), admitted, unproposed: Some(unproposed.subscribe()) }
    }

    /// Returns a mutation to its session. If that fails, the caller must drop the result without
    /// the lock.
    fn wake(
        &self,
        admitted: Admitted,
        Waiter { mut mutation, answers, unproposed }: Waiter,
    ) -> Option<AttachmentEvent> {
        mutation.turn = Some(Box::new(self.turn(admitted, &unproposed)));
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
        let mut state = self.admission.0.lock();
        if let Some(held) = state.holds.queue(self.shard, self.volume) {
            held.push((demand, self.delay(mutation)));
            return None;
        }
        let admitted = state.shares.try_admit(demand, now());
        if let Some(admitted) = admitted
            && self.delayed.load(Ordering::Relaxed) == 0
        {
            return Some((mutation, self.admission.turn(admitted, &self.unproposed)));
        }
        let waiter = self.delay(mutation);
        match admitted {
            Some(admitted) => {
                let _undelivered = self.admission.wake(admitted, waiter);
                drop(state);
            }
            None => state.shares.wait(demand, waiter),
        }
        None
    }

    fn delay(&self, mutation: ReservedMutation) -> Waiter {
        self.delayed.fetch_add(1, Ordering::Relaxed);
        Waiter { mutation, answers: self.answers.clone(), unproposed: self.unproposed.clone() }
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
        let (mut state, key) = (self.admission.0.lock(), (self.shard, self.volume));
        let _cancelled = match state.holds.queue(self.shard, self.volume) {
            Some(held) => held.extract_if(.., |(_, waiter)| is_own(waiter)).collect(),
            None => state.shares.cancel(self.shard, self.volume, is_own),
        };
        match state.attached.get_mut(&key) {
            Some((_, entrances)) if *entrances > 1 => *entrances -= 1,
            _ => _ = state.attached.remove(&key),
        }
        // The mutations release their memory and space after the lock.
        drop(state);
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        let (shard, now) = (self.admitted.demand.shard, now());
        let mut state = self.admission.0.lock();
        state.shares.finish(self.admitted, now);
        // Sending under the lock keeps the order of each session's mutations.
        let _undelivered: Vec<_> = std::iter::from_fn(|| state.shares.next(shard, now))
            .filter_map(|(admitted, waiter)| self.admission.wake(admitted, waiter))
            .collect();
        drop(state);
    }
}

fn now() -> Duration {
    Duration::from_nanos(clock::now().0)
}

#[cfg(test)]
mod tests {
    use std::num::NonZeroU64;
    use std::pin::pin;
    use std::task::{Context, Waker};

    use bytes::Bytes;
    use tokio::sync::mpsc;

    use super::*;
    use crate::limits::SHARE_WIDE_BYTES;

    const SHARD: ShardId = ShardId(0);
    const A: VolumeId = VolumeId(1);
    const B: VolumeId = VolumeId(2);
    const CUT: CutId = CutId(NonZeroU64::MIN);

    type Events = mpsc::Receiver<AttachmentEvent>;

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

    fn attach(admission: &Admission, volume: VolumeId) -> (Entrance, Events) {
        let (answers, events) = mpsc::channel(8);
        (admission.entrance(SHARD, volume, answers), events)
    }

    /// Finishes each mutation that comes back, and returns their numbers.
    fn finish_all((entrance, events): &mut (Entrance, Events)) -> Vec<u64> {
        let mut numbers = Vec::new();
        while let Ok(AttachmentEvent::Reserved(mut mutation)) = events.try_recv() {
            assert!(entrance.take_turn(&mut mutation).is_some());
            numbers.push(mutation.seq);
        }
        numbers
    }

    #[test]
    fn a_hold_keeps_the_order_and_takes_no_turn_from_other_volumes() {
        let admission = Admission::default();
        let [mut held, mut other] = [A, B].map(|volume| attach(&admission, volume));
        let _light = [&held, &other].map(|(entrance, _)| enter(entrance, 0, 0).unwrap());
        let admitted = enter(&held.0, 1, SHARE_WIDE_BYTES).unwrap();
        assert!([&held, &other].iter().all(|it| enter(&it.0, 2, SHARE_WIDE_BYTES).is_none()));
        assert!(admission.hold(SHARD, &[A], CUT));
        assert!(enter(&held.0, 3, 0).is_none());
        drop(admitted);
        assert!(held.1.is_empty());
        assert_eq!(finish_all(&mut other), [2]);
        assert!(admission.release(SHARD, CUT));
        assert!(enter(&held.0, 4, 0).is_none());
        assert_eq!(finish_all(&mut held), [2, 3, 4]);
        assert!(enter(&held.0, 5, 0).is_some());
    }

    #[test]
    fn a_volume_has_one_hold_which_outlasts_its_sessions() {
        let (admission, rival) = (Admission::default(), CutId(NonZeroU64::MAX));
        assert!(admission.hold(SHARD, &[A], CUT));
        assert!(!admission.hold(SHARD, &[B, A], rival) && !admission.release(SHARD, rival));
        let [(leaving, events), mut staying] = [A, A].map(|volume| attach(&admission, volume));
        assert!(enter(&leaving, 1, 0).is_none() && enter(&staying.0, 2, 0).is_none());
        drop(leaving);
        assert!(admission.hold(SHARD, &[A], CUT), "a take may arrive twice");
        assert!(admission.release(SHARD, CUT) && events.is_empty());
        assert_eq!(finish_all(&mut staying), [2]);
        drop(staying);
        assert!(admission.0.lock().attached.is_empty());
    }

    #[test]
    fn a_take_waits_for_the_proposal_of_an_admitted_mutation_and_not_for_its_commit() {
        let admission = Admission::default();
        let [held, other] = [A, B].map(|volume| attach(&admission, volume));
        let [mut turn, _other] = [&held, &other].map(|it| enter(&it.0, 0, 0).unwrap());
        assert!(admission.hold(SHARD, &[A], CUT) && enter(&held.0, 1, 0).is_none());
        let mut proposed = pin!(admission.all_proposed(SHARD, &[A]));
        let mut context = Context::from_waker(Waker::noop());
        assert!(proposed.as_mut().poll(&mut context).is_pending());
        drop(turn.unproposed.take());
        assert!(proposed.poll(&mut context).is_ready());
    }
}
