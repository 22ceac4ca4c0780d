//! Three real stores, and the processes that create, rename and delete clones in them.
//!
//! Each process runs the protocol of the services as a future. It pauses before and after each
//! call, so a test can interleave processes, and stop one at any step.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::future::poll_fn;
use std::num::NonZeroU32;
use std::pin::Pin;
use std::task::{Context, Poll, Waker};

use bytes::Bytes;
use nbd_log::io::{CrashStyle, MemoryDisk};
use nbd_model::command::{GuardedDelete, NameVolume, SeenVolume, SplitOrder, encode_redirect_step};
use nbd_model::redirect::protocol::{self, CloneState, Publication, Shards};
use nbd_model::redirect::{Answer, Side};
use nbd_model::{
    FormatLevel, Formation, NameHolder, Outcome, Redirect, RedirectStep, Rejection, ShardId,
    VolumeId, VolumeInfo, encode_create_volume, name_hash,
};
use nbd_store::{NodeStore, RecoveredShard, ShardReader, StoreOptions};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::{HOME, NAME, clone_command, open_shard};
use crate::catalogue::propose;
use crate::common::{CloneDisk as _, Node, options};
use crate::reset::formation;

const ROOTS: NonZeroU32 = NonZeroU32::new(3).unwrap();

/// A call has timed out, or its shard has no leader.
#[derive(Debug)]
pub(crate) struct NoAnswer;

/// A creator, a deleter, or one round of a leader's task.
pub(crate) struct Process<'a>(Pin<Box<dyn Future<Output = ()> + 'a>>);

impl<'a> Process<'a> {
    pub(crate) fn new<T>(work: impl Future<Output = Result<T, NoAnswer>> + 'a) -> Self {
        Self(Box::pin(async { _ = work.await }))
    }

    /// Runs until the next pause. Returns `false` if the process has ended.
    pub(crate) fn step(&mut self) -> bool {
        self.0.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending()
    }

    pub(crate) fn finish(mut self) {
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

/// Opens `shard` on a disk that also holds the `others`.
fn open_among(disk: &MemoryDisk, shard: ShardId, others: &[ShardId]) -> Node {
    let options = StoreOptions { shards: [others, &[shard]].concat(), ..options() };
    let NodeStore { log, log_reader, segments, checkpointer, shards, space, lock, .. } =
        NodeStore::open(disk.dyn_disk(), options).unwrap();
    let RecoveredShard { writer, reader, raft, .. } =
        shards.into_iter().find(|it| it.reader.shard() == shard).unwrap();
    Node {
        log,
        log_reader,
        segments,
        checkpointer,
        writer,
        reader,
        space,
        index: raft.applied,
        term: nbd_model::Term(raft.hard_state.term.0 + 1),
        raft,
        last_position: nbd_log::log::LogPosition(0),
        positions: std::collections::BTreeMap::new(),
        lock,
    }
}

/// The shards 0 to 2, each with a volume `source`, and the shards of their splits. [`NAME`] begins
/// in [`HOME`], and no process ever learns of a split.
pub(crate) struct Cluster {
    state: RefCell<State>,
}

struct State {
    shards: Vec<(MemoryDisk, Node)>,
    rng: StdRng,
    /// The probability that a call gets no answer.
    loss: f64,
    /// The commands of failed calls, which may still reach their log.
    delayed: Vec<(ShardId, Bytes)>,
    /// The ids of the names whose creator has reported success.
    acknowledged: BTreeSet<VolumeId>,
    /// The ids of the names that a user has given up.
    deleted: BTreeSet<VolumeId>,
    /// The last volume that a user has renamed, or deleted so that it is kept.
    parked: Option<VolumeId>,
}

impl Cluster {
    pub(crate) fn new() -> Self {
        let shard = |id| {
            let disk = MemoryDisk::new(1);
            // Only a formed replica takes part in a split.
            let formed = Formation { level: FormatLevel::GROWTH, ..formation(3) };
            let own = StoreOptions { shards: vec![ShardId(id)], ..options() };
            Node::open_with(&disk, own).unwrap().checkpointer.form(ShardId(id), &formed).unwrap();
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
            parked: None,
        };
        Self { state: RefCell::new(state) }
    }

    pub(crate) fn set_loss(&self, loss: f64) {
        self.state.borrow_mut().loss = loss;
    }

    pub(crate) fn acknowledged(&self) -> usize {
        self.state.borrow().acknowledged.len()
    }

    pub(crate) fn reader(&self, shard: ShardId) -> ShardReader {
        self.state.borrow().shards[shard.0 as usize].1.reader.clone()
    }

    /// What [`NAME`] means in each shard.
    pub(crate) fn holders(&self) -> Vec<NameHolder> {
        self.readers().iter().map(|reader| reader.name_holder(NAME)).collect()
    }

    pub(crate) fn readers(&self) -> Vec<ShardReader> {
        self.state.borrow().shards.iter().map(|(_, node)| node.reader.clone()).collect()
    }

    /// The shard that is this side of the redirect now.
    fn owner(&self, side: Side, redirect: &Redirect) -> ShardId {
        let mut shard = if side == Side::Home { HOME } else { redirect.shard };
        while let Some(to) = side.moved(&self.reader(shard).lineage(), redirect) {
            shard = to.shard;
        }
        shard
    }

    fn home(&self) -> ShardId {
        self.owner(Side::Home, &Redirect::new(NAME, VolumeId(0)))
    }

    /// Gives the hashes from just below that of `name` to a new shard, unless a clone is pending.
    pub(crate) fn split(&self, parent: ShardId, name: &str) {
        let (lineage, hash) = (self.reader(parent).lineage(), name_hash(name.as_bytes()));
        let range = lineage.hashes(parent);
        let first_hash = hash - (hash - range.first) / 4;
        // Each side needs a family.
        for is_upper in [false, true] {
            let mut names = (0..100_000).map(|number| format!("filler-{number}"));
            let filler = names.find(|name| {
                range.contains(name, ROOTS)
                    && (name_hash(name.as_bytes()) >= first_hash) == is_upper
            });
            self.apply(parent, encode_create_volume(&filler.unwrap(), 4096, "").unwrap());
        }
        let shard = ShardId(self.readers().len().try_into().unwrap());
        let (last_hash, members) = (range.last, self.reader(parent).membership().all().collect());
        let order =
            SplitOrder { shard, first_hash, last_hash, roots: ROOTS, members, lost_ids: None };
        match self.apply(parent, order.encode()) {
            Outcome::Rejected(Rejection::Unsettled) => return,
            outcome => assert_eq!(outcome, Outcome::ShardSplit),
        }
        self.apply(parent, nbd_model::command::encode_finish_split(shard));
        let shards = &mut self.state.borrow_mut().shards;
        let (disk, node) = &mut shards[parent.0 as usize];
        node.checkpoint().unwrap();
        // A test node drives one shard, so the new one continues on a copy of the disk.
        let copy = disk.after_crash_as(CrashStyle::Kept, 0);
        let stored = nbd_store::stored_shards(&copy).unwrap().unwrap();
        let node =
            open_among(&copy, shard, &Vec::from_iter(stored.into_iter().filter(|it| *it != shard)));
        shards.push((copy, node));
    }

    pub(crate) fn apply(&self, shard: ShardId, command: Bytes) -> Outcome {
        propose(&mut self.state.borrow_mut().shards[shard.0 as usize].1, command)
    }

    /// Applies the command of one failed call, if there is one.
    pub(crate) fn deliver_late(&self) -> bool {
        let late = {
            let State { delayed, rng, .. } = &mut *self.state.borrow_mut();
            (!delayed.is_empty()).then(|| delayed.swap_remove(rng.random_range(0..delayed.len())))
        };
        late.map(|(shard, command)| self.apply(shard, command)).is_some()
    }

    pub(crate) fn restart(&self, shard: ShardId, after_checkpoint: bool) {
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

    /// Sends a command about `volume` to its shard, and follows splits.
    async fn call_owner(&self, volume: &Redirect, command: Bytes) -> Result<Outcome, NoAnswer> {
        loop {
            match self.call(self.owner(Side::Volume, volume), command.clone()).await? {
                Outcome::Rejected(Rejection::Moved) => {}
                outcome => return Ok(outcome),
            }
        }
    }

    /// The id of the name that a client finds under [`NAME`].
    pub(crate) fn find(&self) -> Option<VolumeId> {
        self.locate().map(|found| found.volume)
    }

    fn locate(&self) -> Option<Redirect> {
        let (shard, volume) = self.locate_volume()?;
        Some(Redirect { name: volume.name, volume: volume.name_id, shard })
    }

    fn locate_volume(&self) -> Option<(ShardId, VolumeInfo)> {
        let redirect = self.reader(self.home()).redirect(NAME);
        let shard = redirect.map_or_else(|| self.home(), |to| self.owner(Side::Volume, &to));
        Some((shard, self.reader(shard).volume_by_name(NAME)?))
    }

    /// Creates a clone that needs no redirect.
    pub(crate) fn create_clone_at_home(&self) {
        self.apply(HOME, clone_command(&self.reader(HOME), 1, false));
        let clone = self.find().unwrap();
        self.state.borrow_mut().acknowledged.insert(clone);
    }

    /// Creates a clone named [`NAME`] in `shard`.
    pub(crate) async fn create_clone(&self, shard: ShardId, key: u128) -> Result<(), NoAnswer> {
        let source = Redirect::new("source", VolumeId::new(shard, 1));
        let command = clone_command(&self.reader(self.owner(Side::Volume, &source)), key, true);
        if let Outcome::VolumeCreated(clone) | Outcome::VolumeRepeated(clone) =
            self.call_owner(&source, command).await?
        {
            self.publish(clone.id).await?;
        }
        Ok(())
    }

    async fn publish(&self, name_id: VolumeId) -> Result<(), NoAnswer> {
        if protocol::publish(self, &Redirect::new(NAME, name_id)).await? == Publication::Done {
            self.state.borrow_mut().acknowledged.insert(name_id);
        }
        Ok(())
    }

    /// Creates an empty volume named [`NAME`], as an attach does.
    pub(crate) async fn create_volume(&self) -> Result<(), NoAnswer> {
        match self.call(HOME, encode_create_volume(NAME, 4096, "").unwrap()).await? {
            Outcome::VolumeCreated(volume) | Outcome::VolumeExists(volume) => {
                self.state.borrow_mut().acknowledged.insert(volume.name_id);
            }
            other => assert_eq!(other, Outcome::Rejected(Rejection::Redirected)),
        }
        Ok(())
    }

    /// Deletes the volume named [`NAME`].
    pub(crate) async fn delete(&self) -> Result<(), NoAnswer> {
        self.give_up_name(|volume| {
            GuardedDelete { volume, ..GuardedDelete::purge(volume.id, volume.name_id) }.encode()
        })
        .await
    }

    /// Renames the volume named [`NAME`], or deletes it so that it is kept.
    pub(crate) async fn park(&self, renames: bool) -> Result<(), NoAnswer> {
        self.give_up_name(|volume| {
            self.state.borrow_mut().parked = Some(volume.id);
            let (name, purge) =
                (&volume.id.to_string(), GuardedDelete::purge(volume.id, volume.name_id));
            match renames {
                true => {
                    NameVolume { volume, name, needs_redirect: false, now_ms: 1 }.encode().unwrap()
                }
                false => GuardedDelete { volume, keep_until_ms: 1, ..purge }.encode(),
            }
        })
        .await
    }

    async fn give_up_name(&self, command: impl Fn(SeenVolume) -> Bytes) -> Result<(), NoAnswer> {
        let Some((found, (_, volume))) = self.locate().zip(self.locate_volume()) else {
            return Ok(());
        };
        let deletion = async {
            self.state.borrow_mut().deleted.insert(found.volume);
            self.call_owner(&found, command(SeenVolume::from(&volume))).await.map(drop)
        };
        protocol::delete(self, &found, deletion).await
    }

    /// Gives [`NAME`] back to the volume that was parked last.
    pub(crate) async fn bring_back(&self) -> Result<(), NoAnswer> {
        let Some(id) = self.state.borrow().parked else { return Ok(()) };
        let shard = self.owner(Side::Volume, &Redirect::new(NAME, id));
        let Some(volume) = self.reader(shard).stored_volume(id) else { return Ok(()) };
        let (volume, needs_redirect) = (SeenVolume::from(&volume), shard != self.home());
        let command = NameVolume { volume, name: NAME, needs_redirect, now_ms: 1 };
        if let Outcome::VolumeChanged(volume) = self.call(shard, command.encode().unwrap()).await? {
            match volume.wanted {
                Some((_, name_id)) => self.publish(name_id).await?,
                None => _ = self.state.borrow_mut().acknowledged.insert(volume.name_id),
            }
        }
        Ok(())
    }

    /// One round of the leader of `shard`. An impatient leader does not wait for creators.
    pub(crate) async fn clean_up(
        &self,
        shard: ShardId,
        is_impatient: bool,
    ) -> Result<(), NoAnswer> {
        let redirect = |volume| Redirect { name: NAME.into(), volume, shard };
        let (clone, state) = match self.reader(shard).name_holder(NAME) {
            NameHolder::Redirect(_) => {
                let stored = self.reader(shard).redirect(NAME).unwrap();
                return protocol::release(self, &stored).await.map(drop);
            }
            NameHolder::Pending(id) if is_impatient => (redirect(id), CloneState::Overdue),
            NameHolder::Pending(id) => (redirect(id), CloneState::Pending),
            NameHolder::Volume(id) if shard != self.home() => (redirect(id), CloneState::Confirmed),
            NameHolder::Volume(_) | NameHolder::Nobody => return Ok(()),
        };
        let at_home =
            protocol::holders(self, HOME, Side::Home, std::slice::from_ref(&clone)).await?[0];
        protocol::settle(self, &clone, state, at_home).await.map(drop)
    }

    /// Checks that a name has one volume, and an acknowledged volume has its name.
    pub(crate) fn check_name(&self) -> Result<(), String> {
        let listed = self.readers().into_iter().flat_map(|reader| reader.volumes());
        let listed: Vec<_> = listed.filter(|it| &*it.name == NAME).map(|it| it.name_id).collect();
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
    pub(crate) fn check_clean_up(&self) -> Result<(), String> {
        let (shards, home) = (self.readers(), self.home());
        for shard in shards.iter().map(ShardReader::shard).filter(|it| *it != home).chain([home]) {
            Process::new(self.clean_up(shard, true)).finish();
        }
        let mut expected = vec![NameHolder::Nobody; shards.len()];
        if let Some(Redirect { volume, shard, .. }) = self.locate() {
            expected[home.0 as usize] = NameHolder::Redirect(volume);
            expected[shard.0 as usize] = NameHolder::Volume(volume);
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
        side: Side,
        redirects: &[Redirect],
    ) -> Result<Vec<Answer>, NoAnswer> {
        pause().await;
        let reader = self.reader(shard);
        let answer = |it: &Redirect| {
            side.answer(shard, &reader.lineage(), it, reader.name_holder(&it.name)).unwrap()
        };
        let holders = redirects.iter().map(answer).collect();
        pause().await;
        if self.is_lost() { Err(NoAnswer) } else { Ok(holders) }
    }

    async fn commit(
        &self,
        shard: ShardId,
        step: RedirectStep,
        redirect: &Redirect,
    ) -> Result<Answer, NoAnswer> {
        match self.call(shard, encode_redirect_step(step, redirect).unwrap()).await? {
            Outcome::NameHolder(holder) => Ok(Answer::Holder(holder)),
            Outcome::Rejected(Rejection::Moved) => Ok(Answer::Moved(
                step.side().moved(&self.reader(shard).lineage(), redirect).unwrap(),
            )),
            other => panic!("{step:?}: {other:?}"),
        }
    }
}
