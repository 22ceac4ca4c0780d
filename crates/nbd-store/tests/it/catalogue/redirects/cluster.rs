//! Three real stores, and the processes that create and delete clones in them.
//!
//! Each process runs the protocol of the services as a future. It pauses before and after each
//! call, so a test can interleave processes, and stop one at any step.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll, Waker};

use bytes::Bytes;
use nbd_log::io::MemoryDisk;
use nbd_model::command::encode_redirect_step;
use nbd_model::redirect::protocol::{self, CloneState, Publication, Shards};
use nbd_model::{
    NameHolder, Outcome, Redirect, RedirectStep, Rejection, ShardId, VolumeId,
    encode_create_volume, encode_delete_volume,
};
use nbd_store::ShardReader;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::{HOME, NAME, clone_command, open_shard};
use crate::catalogue::propose;
use crate::common::Node;

/// A call has timed out, or its shard has no leader.
#[derive(Debug)]
pub(super) struct NoAnswer;

/// A creator, a deleter, or one round of a leader's task.
pub(super) struct Process<'a>(Pin<Box<dyn Future<Output = ()> + 'a>>);

impl<'a> Process<'a> {
    pub(super) fn new<T>(work: impl Future<Output = Result<T, NoAnswer>> + 'a) -> Self {
        Self(Box::pin(async { _ = work.await }))
    }

    /// Runs until the next pause. Returns `false` if the process has ended.
    pub(super) fn step(&mut self) -> bool {
        self.0.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending()
    }

    pub(super) fn finish(mut self) {
        while self.step() {}
    }
}

async fn pause() {
    let mut has_paused = false;
    poll_fn(
        |_| if std::mem::replace(&mut has_paused, true) { Poll::Ready(()) } else { Poll::Pending },
    )
    .await;
}

/// The shards 0 to 2. All names belong to [`HOME`], and the other two hold a volume `source`.
pub(super) struct Cluster {
    state: RefCell<State>,
}

struct State {
    shards: Vec<(MemoryDisk, Node)>,
    rng: StdRng,
    /// The probability that a call gets no answer.
    loss: f64,
    /// The commands of failed calls, which may still reach their log.
    delayed: Vec<(ShardId, Bytes)>,
    /// The volumes whose creator has reported success.
    acknowledged: BTreeSet<VolumeId>,
    /// The volumes that a user has deleted.
    deleted: BTreeSet<VolumeId>,
}

impl Cluster {
    pub(super) fn new() -> Self {
        let shard = |id| {
            let disk = MemoryDisk::new(1);
            let node = open_shard(&disk, ShardId(id));
            (disk, node)
        };
        let state = State {
            shards: (0..3).map(shard).collect(),
            rng: StdRng::seed_from_u64(1),
            loss: 0.0,
            delayed: Vec::new(),
            acknowledged: BTreeSet::new(),
            deleted: BTreeSet::new(),
        };
        Self { state: RefCell::new(state) }
    }

    pub(super) fn set_loss(&self, loss: f64) {
        self.state.borrow_mut().loss = loss;
    }

    pub(super) fn acknowledged(&self) -> usize {
        self.state.borrow().acknowledged.len()
    }

    pub(super) fn reader(&self, shard: ShardId) -> ShardReader {
        self.state.borrow().shards[shard.0 as usize].1.reader.clone()
    }

    /// What [`NAME`] means in each shard.
    pub(super) fn holders(&self) -> [NameHolder; 3] {
        [0, 1, 2].map(|shard| self.reader(ShardId(shard)).name_holder(NAME))
    }

    pub(super) fn apply(&self, shard: ShardId, command: Bytes) -> Outcome {
        propose(&mut self.state.borrow_mut().shards[shard.0 as usize].1, command)
    }

    /// Applies the command of one failed call, if there is one.
    pub(super) fn deliver_late(&self) -> bool {
        let late = {
            let State { delayed, rng, .. } = &mut *self.state.borrow_mut();
            (!delayed.is_empty()).then(|| delayed.swap_remove(rng.random_range(0..delayed.len())))
        };
        late.map(|(shard, command)| self.apply(shard, command)).is_some()
    }

    pub(super) fn restart(&self, shard: ShardId, after_checkpoint: bool) {
        let shards = &mut self.state.borrow_mut().shards;
        let (disk, mut node) = shards.remove(shard.0 as usize);
        if after_checkpoint {
            node.checkpoint().unwrap();
        }
        drop(node);
        let node = open_shard(&disk, shard);
        shards.insert(shard.0 as usize, (disk, node));
    }

    fn is_lost(&self) -> bool {
        let State { rng, loss, .. } = &mut *self.state.borrow_mut();
        rng.random_bool(*loss)
    }

    async fn call(&self, shard: ShardId, command: Bytes) -> Result<Outcome, NoAnswer> {
        pause().await;
        if self.is_lost() {
            self.state.borrow_mut().delayed.push((shard, command));
            return Err(NoAnswer);
        }
        let outcome = self.apply(shard, command);
        pause().await;
        if self.is_lost() { Err(NoAnswer) } else { Ok(outcome) }
    }

    /// The volume that a client finds under [`NAME`].
    pub(super) fn find(&self) -> Option<VolumeId> {
        let shard = self.reader(HOME).redirect(NAME).map_or(HOME, |to| to.shard);
        self.reader(shard).volume_by_name(NAME).map(|volume| volume.id)
    }

    /// Creates a clone named [`NAME`] in `shard`.
    pub(super) async fn create_clone(&self, shard: ShardId, key: u128) -> Result<(), NoAnswer> {
        let command = clone_command(&self.reader(shard), key, true);
        if let Outcome::VolumeCreated(clone) | Outcome::VolumeRepeated(clone) =
            self.call(shard, command).await?
        {
            let redirect = Redirect::new(clone.name, clone.id);
            if protocol::publish(self, &redirect).await? == Publication::Done {
                self.state.borrow_mut().acknowledged.insert(clone.id);
            }
        }
        Ok(())
    }

    /// Creates an empty volume named [`NAME`], as an attach does.
    pub(super) async fn create_volume(&self) -> Result<(), NoAnswer> {
        match self.call(HOME, encode_create_volume(NAME, 4096, "").unwrap()).await? {
            Outcome::VolumeCreated(volume) | Outcome::VolumeExists(volume) => {
                self.state.borrow_mut().acknowledged.insert(volume.id);
            }
            other => assert_eq!(other, Outcome::Rejected(Rejection::Redirected)),
        }
        Ok(())
    }

    /// Deletes the volume named [`NAME`].
    pub(super) async fn delete(&self) -> Result<(), NoAnswer> {
        let Some(volume) = self.find() else { return Ok(()) };
        let deletion = async {
            self.state.borrow_mut().deleted.insert(volume);
            self.call(volume.creator(), encode_delete_volume(volume, false)).await.map(drop)
        };
        protocol::delete(self, &Redirect::new(NAME, volume), deletion).await
    }

    /// One round of the leader of `shard`. An impatient leader does not wait for creators.
    pub(super) async fn clean_up(
        &self,
        shard: ShardId,
        is_impatient: bool,
    ) -> Result<(), NoAnswer> {
        let redirect = |volume| Redirect::new(NAME, volume);
        let (clone, state) = match self.reader(shard).name_holder(NAME) {
            NameHolder::Redirect(id) => {
                return protocol::release(self, &redirect(id)).await.map(drop);
            }
            NameHolder::Pending(id) if is_impatient => (redirect(id), CloneState::Overdue),
            NameHolder::Pending(id) => (redirect(id), CloneState::Pending),
            NameHolder::Volume(id) if shard != HOME => (redirect(id), CloneState::Confirmed),
            NameHolder::Volume(_) | NameHolder::Nobody => return Ok(()),
        };
        let at_home = self.look_up(HOME, std::slice::from_ref(&clone)).await?[0];
        protocol::settle(self, &clone, state, at_home).await.map(drop)
    }

    /// Checks that a name has one volume, and an acknowledged volume has its name.
    pub(super) fn check_name(&self) -> Result<(), String> {
        let listed = (0..3).flat_map(|shard| self.reader(ShardId(shard)).volumes());
        let listed: Vec<_> = listed.filter(|it| &*it.name == NAME).map(|it| it.id).collect();
        let (found, state) = (self.find(), self.state.borrow());
        if listed != found.as_slice() {
            return Err(format!("the list has {listed:?}, but the name leads to {found:?}"));
        }
        match state.acknowledged.difference(&state.deleted).find(|id| found != Some(**id)) {
            Some(lost) => Err(format!("{lost:?} has lost its name to {found:?}")),
            None => Ok(()),
        }
    }

    /// Lets each leader clean up, and checks that nothing unfinished remains.
    pub(super) fn check_clean_up(&self) -> Result<(), String> {
        for shard in [1, 2, 0] {
            Process::new(self.clean_up(ShardId(shard), true)).finish();
        }
        let mut expected = [NameHolder::Nobody; 3];
        if let Some(id) = self.find() {
            expected[HOME.0 as usize] = NameHolder::Redirect(id);
            expected[id.creator().0 as usize] = NameHolder::Volume(id);
        }
        assert_eq!(self.holders(), expected);
        self.check_name()
    }
}

impl Shards for Cluster {
    type Error = NoAnswer;

    fn home_of(&self, _name: &str) -> ShardId {
        HOME
    }

    async fn look_up(
        &self,
        shard: ShardId,
        redirects: &[Redirect],
    ) -> Result<Vec<NameHolder>, NoAnswer> {
        pause().await;
        let holders = redirects.iter().map(|it| self.reader(shard).name_holder(&it.name)).collect();
        pause().await;
        if self.is_lost() { Err(NoAnswer) } else { Ok(holders) }
    }

    async fn commit(
        &self,
        shard: ShardId,
        step: RedirectStep,
        redirect: &Redirect,
    ) -> Result<NameHolder, NoAnswer> {
        match self.call(shard, encode_redirect_step(step, redirect).unwrap()).await? {
            Outcome::NameHolder(holder) => Ok(holder),
            other => panic!("{step:?}: {other:?}"),
        }
    }
}
