//! A test node with volumes, clones and snapshots, and one reference model for each of them.

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::Bytes;
use nbd_log::io::{Disk as _, MemoryDisk, OpenMode};
use nbd_log::log::HardState;
use nbd_model::{
    Epoch, FormatLevel, Labels, LogIndex, NewClone, Outcome, Rollback, VolumeId,
    encode_clone_volume, encode_close_session, encode_copy_inherited, encode_create_volume,
    encode_delete_snapshot_when_unused, encode_delete_volume_when_unused, encode_flatten_volume,
    encode_resize_volume, encode_rollback_volume, encode_set_format_level,
};
use nbd_store::{ChunkKey, ChunkVersion, ManifestPage, RangeDigest};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::snapshots::{create, open};
use super::{BLOCK, CHUNK, Failure, Model, Node, Op, SESSION, SHARD, open_session, random_op};

/// The size of the first volume.
pub(crate) const SIZE: usize = 3 * CHUNK + 512;

/// The entries that raise the level and create the first volume.
const SETUP_ENTRIES: u64 = 2;

/// Each number selects a volume or a snapshot by its position, modulo their number. A step that
/// finds nothing to act on is skipped.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Step {
    Change(usize, Op),
    Resize(usize, usize),
    Snapshot(usize),
    CloneSnapshot(usize),
    CloneVolume(usize),
    /// Rolls back to this snapshot, and keeps the current content if the flag is set.
    Rollback(usize, bool),
    /// Begins a flatten, or copies one chunk.
    FlattenOne(usize),
    Flatten(usize),
    DeleteSnapshot(usize),
    /// Deletes a volume with its snapshots, unless it is the only one.
    DeleteVolume(usize),
    Checkpoint,
    Reclaim,
}

/// Overwrites one whole chunk.
pub(crate) const fn whole(volume: usize, chunk: usize, fill: u64) -> Step {
    Step::Change(volume, Op::Write { offset: (chunk * CHUNK) as u64, len: CHUNK as u64, fill })
}

/// Overwrites one block.
pub(crate) const fn block(volume: usize, block: usize, fill: u64) -> Step {
    Step::Change(volume, Op::Write { offset: (block * BLOCK) as u64, len: BLOCK as u64, fill })
}

pub(crate) const fn trim(volume: usize, offset: usize, len: usize) -> Step {
    Step::Change(volume, Op::Trim { offset: offset as u64, len: len as u64 })
}

/// The command for a clone without labels.
pub(crate) fn clone_of(source: VolumeId, name: &str, key: Option<u128>) -> Bytes {
    let (description, labels, needs_redirect) = ("", &Labels::new(), false);
    let source_name = &source.to_string();
    let new =
        NewClone { source, source_name, name, description, labels, key, now_ms: 5, needs_redirect };
    encode_clone_volume(&new).unwrap()
}

/// A rollback that discards the current content, without force or key.
pub(crate) const fn rollback(volume: VolumeId, snapshot: VolumeId) -> Rollback<'static> {
    Rollback { volume, snapshot, keep_as: None, force: false, key: None, now_ms: 6 }
}

/// Random steps on a few small volumes, which end with a checkpoint.
pub(crate) fn workload(seed: u64, steps: u64) -> Vec<Step> {
    let mut rng = StdRng::seed_from_u64(seed);
    let step = |fill| {
        let n = rng.random_range(0..60);
        match rng.random_range(0..32) {
            0..3 => Step::Snapshot(n),
            3..5 => Step::CloneSnapshot(n),
            5..7 => Step::CloneVolume(n),
            7..9 => Step::Rollback(n, rng.random()),
            9..11 => Step::FlattenOne(n),
            11..13 => Step::Flatten(n),
            13..15 => Step::DeleteSnapshot(n),
            15..17 => Step::DeleteVolume(n),
            17..19 => Step::Checkpoint,
            19 => Step::Reclaim,
            20 => Step::Resize(n, [SIZE, SIZE, CHUNK, CHUNK + 1536][rng.random_range(0..4)]),
            _ => Step::Change(n, random_op(&mut rng, SIZE, seed * 1000 + fill)),
        }
    };
    let first = [whole(0, 0, 1), block(0, 20, 2)];
    first.into_iter().chain((0..steps).map(step)).chain([Step::Checkpoint]).collect()
}

/// The expected content of all volumes and snapshots.
#[derive(Clone)]
pub(crate) struct Expected {
    pub(crate) volumes: BTreeMap<VolumeId, Model>,
    /// Each snapshot with the id of its volume.
    pub(crate) snapshots: BTreeMap<VolumeId, (VolumeId, Model)>,
    last_id: VolumeId,
}

fn nth<T>(map: &BTreeMap<VolumeId, T>, n: usize) -> Option<VolumeId> {
    map.keys().nth(n % map.len().max(1)).copied()
}

impl Expected {
    fn next_id(&mut self) -> VolumeId {
        self.last_id = self.last_id.next();
        self.last_id
    }

    fn add_snapshot(&mut self, volume: VolumeId) -> String {
        let id = self.next_id();
        self.snapshots.insert(id, (volume, self.volumes[&volume].clone()));
        format!("s{}", id.0)
    }

    fn add_clone(&mut self, source: VolumeId, model: Model) -> Bytes {
        let id = self.next_id();
        self.volumes.insert(id, model);
        clone_of(source, &format!("c{}", id.0), None)
    }

    /// Applies the step. Returns its entry, if it has one.
    fn apply(&mut self, step: Step) -> Option<Bytes> {
        Some(match step {
            Step::Change(n, op) => {
                let id = nth(&self.volumes, n)?;
                let fits = |it: &&mut Model| op.range().0 + op.range().1 <= it.bytes.len() as u64;
                self.volumes.get_mut(&id).filter(fits)?.apply(op);
                let close = encode_close_session(SESSION, Epoch(1));
                [open_session(id), op.encode(1, id), close].concat().into()
            }
            Step::Resize(n, size) => {
                let id = nth(&self.volumes, n)?;
                self.volumes.get_mut(&id)?.resize(size);
                encode_resize_volume(id, None, size as u64, true, 0)
            }
            Step::Snapshot(n) => {
                let id = nth(&self.volumes, n)?;
                create(&[id], &self.add_snapshot(id), None)
            }
            Step::CloneSnapshot(n) => {
                let id = nth(&self.snapshots, n)?;
                self.add_clone(id, self.snapshots[&id].1.clone())
            }
            Step::CloneVolume(n) => {
                let id = nth(&self.volumes, n)?;
                let command = self.add_clone(id, self.volumes[&id].clone());
                let _hidden = self.next_id();
                command
            }
            Step::Rollback(n, keeps) => {
                let snapshot = nth(&self.snapshots, n)?;
                let (volume, model) = self.snapshots[&snapshot].clone();
                let name = keeps.then(|| self.add_snapshot(volume));
                let _branch = self.next_id();
                self.volumes.insert(volume, model);
                let request = Rollback { keep_as: name.as_deref(), ..rollback(volume, snapshot) };
                encode_rollback_volume(&request).unwrap()
            }
            Step::DeleteSnapshot(n) => {
                let id = nth(&self.snapshots, n)?;
                self.snapshots.remove(&id);
                encode_delete_snapshot_when_unused(id, false)
            }
            Step::DeleteVolume(n) => {
                let id = nth(&self.volumes, n).filter(|_| self.volumes.len() > 1)?;
                self.volumes.remove(&id);
                self.snapshots.retain(|_, (volume, _)| *volume != id);
                encode_delete_volume_when_unused(id, false)
            }
            Step::FlattenOne(_) | Step::Flatten(_) | Step::Checkpoint | Step::Reclaim => {
                return None;
            }
        })
    }

    /// Compares the bytes and status of each volume and snapshot.
    pub(crate) fn check(&self, node: &Node) -> Result<(), String> {
        let counts = (node.reader.volume_count(), node.reader.snapshot_count());
        if counts != (self.volumes.len(), self.snapshots.len()) {
            return Err(format!("the numbers of volumes and snapshots are {counts:?}"));
        }
        let snapshots = self.snapshots.iter().map(|(id, (_, model))| (id, model));
        let mut all = self.volumes.iter().chain(snapshots);
        all.try_for_each(|(id, model)| model.check(node, *id).map_err(|why| format!("{id}: {why}")))
    }
}

pub(crate) struct Store {
    pub(crate) disk: MemoryDisk,
    pub(crate) node: Node,
    pub(crate) expected: Expected,
    /// The entries after the setup. The last one may be in doubt.
    log: Vec<Bytes>,
    /// See [`Self::stepping`].
    is_stepping: bool,
}

/// Opens a node whose steps remove one row of an ended branch.
fn open_stepping(disk: &MemoryDisk) -> Node {
    let mut node = Node::open(disk).unwrap();
    node.checkpointer.set_step_rows(1);
    if node.index == LogIndex::ZERO {
        let members: Vec<_> = node.reader.membership().all().collect();
        let raise = |level| encode_set_format_level(FormatLevel::reported(level), &members);
        let raises = Vec::from_iter((2..=FormatLevel::ENDED_BRANCHES.get()).map(raise));
        node.propose(raises.concat().into()).unwrap();
    }
    node
}

impl Store {
    /// A store in which the chunks of ended branches outlast their checkpoint.
    pub(crate) fn stepping(seed: u64) -> Self {
        let disk = MemoryDisk::new(seed);
        let node = open_stepping(&disk);
        Self { is_stepping: true, ..Self::on(disk, node) }
    }

    pub(crate) fn new(seed: u64) -> Self {
        let disk = MemoryDisk::new(seed);
        let node = open(&disk);
        Self::on(disk, node)
    }

    /// Begins with a node that has applied one entry.
    pub(crate) fn on(disk: MemoryDisk, mut node: Node) -> Self {
        node.propose(encode_create_volume("v", SIZE as u64, "").unwrap()).unwrap();
        let last_id = node.reader.volume_by_name("v").unwrap().id;
        let volumes = [(last_id, Model::new(SIZE))].into();
        let expected = Expected { volumes, snapshots: BTreeMap::new(), last_id };
        Self { disk, node, expected, log: Vec::new(), is_stepping: false }
    }

    /// Begins another family.
    pub(crate) fn add_volume(&mut self, name: &str) {
        let id = self.expected.next_id();
        self.expected.volumes.insert(id, Model::new(SIZE));
        self.propose(encode_create_volume(name, SIZE as u64, "").unwrap()).unwrap();
    }

    /// A store that has run the steps.
    pub(crate) fn after(steps: &[Step]) -> Self {
        let mut store = Self::new(1);
        store.run(steps);
        store
    }

    /// The id of the volume at this position, oldest first.
    pub(crate) fn volume(&self, n: usize) -> VolumeId {
        nth(&self.expected.volumes, n).unwrap()
    }

    /// The id of the snapshot at this position, oldest first.
    pub(crate) fn snapshot(&self, n: usize) -> VolumeId {
        nth(&self.expected.snapshots, n).unwrap()
    }

    pub(crate) fn propose(&mut self, entry: Bytes) -> Result<(), Failure> {
        self.log.push(entry.clone());
        let outcomes = self.node.propose(entry)?;
        assert!(!outcomes.iter().any(|it| matches!(it, Outcome::Rejected(_))), "{outcomes:?}");
        Ok(())
    }

    /// Begins or continues a flatten. Returns `false` if the volume has no parent.
    fn flatten(&mut self, n: usize, slots_max: u64) -> Result<bool, Failure> {
        let id = self.volume(n);
        match self.node.reader.stored().next_flatten_step(id, slots_max).unwrap() {
            Some(step) => self.propose(encode_copy_inherited(&step))?,
            None if self.node.reader.parent_of(id).is_none() => return Ok(false),
            None => self.propose(encode_flatten_volume(id))?,
        }
        Ok(true)
    }

    /// Runs the steps until one fails.
    pub(crate) fn try_run(&mut self, steps: &[Step]) -> Result<(), Failure> {
        for &step in steps {
            match (step, self.expected.apply(step)) {
                (_, Some(entry)) => self.propose(entry)?,
                (Step::FlattenOne(n), _) => _ = self.flatten(n, 1)?,
                (Step::Flatten(n), _) => while self.flatten(n, 2)? {},
                (Step::Checkpoint, _) => self.node.checkpoint()?,
                (Step::Reclaim, _) => {
                    self.node.checkpointer.reclaim().map_err(Failure::Checkpoint)?;
                }
                _ => {}
            }
        }
        Ok(())
    }

    pub(crate) fn run(&mut self, steps: &[Step]) {
        self.try_run(steps).unwrap();
    }

    /// Applies the entries of `leader` through `index`. The models stay unchanged.
    pub(crate) fn follow(&mut self, leader: &Self, index: LogIndex) {
        while self.node.index < index {
            let entry = &leader.log[(self.node.index.0 - SETUP_ENTRIES) as usize];
            self.node.propose(entry.clone()).unwrap();
        }
    }

    /// Restarts the node on the disk that `change` makes of the old one. Repeats an entry that was
    /// not acknowledged, if it is lost.
    pub(crate) fn restart(self, change: impl FnOnce(&MemoryDisk) -> MemoryDisk) -> Self {
        let Self { disk, node, expected, log, is_stepping } = self;
        drop(node);
        let disk = change(&disk);
        let mut node = if is_stepping { open_stepping(&disk) } else { open(&disk) };
        if let Some(lost) = log.get((node.index.0 - SETUP_ENTRIES) as usize) {
            node.propose(lost.clone()).unwrap();
        }
        Self { disk, node, expected, log, is_stepping }
    }

    pub(crate) fn check(&self) -> Result<(), String> {
        self.expected.check(&self.node)
    }

    /// Runs a checkpoint, and all reclaim that follows it.
    pub(crate) fn settle(&mut self) {
        self.run(&[Step::Checkpoint]);
        while self.node.checkpointer.has_reclaimable() {
            self.run(&[Step::Reclaim]);
        }
    }

    pub(crate) fn digests(&self) -> Vec<RangeDigest> {
        self.node.reader.stored().digests(None, usize::MAX).unwrap()
    }

    /// The chunks for which the scrub would take a hole row from `peer`.
    pub(crate) fn missing_holes(&self, peer: &Self) -> Vec<ChunkKey> {
        let page =
            peer.node.reader.stored().manifest(ManifestPage::ONLY_HOLES, None, usize::MAX).unwrap();
        let rows = page.chunks.iter().map(|it| ((it.volume, it.chunk), it.last_index));
        self.node.reader.stored().missing_holes(&Vec::from_iter(rows)).unwrap()
    }

    /// The number of slots that the allocator counts as in use.
    pub(crate) fn slots_in_use(&self) -> u64 {
        let len = self.disk.open("data", OpenMode::Existing).unwrap().len().unwrap();
        len / CHUNK as u64 - self.node.space.status(0).file
    }

    /// Flattens all volumes and deletes all snapshots, and then all volumes. Checks each time that
    /// only the remaining chunks have slots.
    pub(crate) fn check_all_is_freed(&mut self) -> Result<(), String> {
        self.run(&Vec::from_iter((0..self.expected.volumes.len()).map(Step::Flatten)));
        self.run(&vec![Step::DeleteSnapshot(0); self.expected.snapshots.len()]);
        self.check_slots()?;
        for id in std::mem::take(&mut self.expected.volumes).into_keys() {
            self.propose(encode_delete_volume_when_unused(id, false)).unwrap();
        }
        self.check_slots()?;
        let rows = self.node.reader.stored().manifest(LogIndex::ZERO, None, 1).unwrap().present;
        if rows.is_empty() { Ok(()) } else { Err(format!("rows remain: {rows:?}")) }
    }

    fn check_slots(&mut self) -> Result<(), String> {
        self.settle();
        let chunks = self.expected.volumes.values().flat_map(|model| model.status.chunks(16));
        let needed = chunks.filter(|blocks| blocks.iter().any(|it| !it.hole)).count() as u64;
        let counted = self.node.reader.stored().allocated_total().unwrap() / CHUNK as u64;
        match self.slots_in_use() {
            used if [used, counted] == [needed; 2] => self.check(),
            used => Err(format!("{used} slots in use and {counted} counted, for {needed} chunks")),
        }
    }
}

/// Compares the store with the models after each step of a random workload, and restarts it now and
/// then. A second replica takes its checkpoints at other times, and must get the same digests.
pub(crate) fn run_workload(new: fn(u64) -> Store, seed: u64) -> Result<(), String> {
    let (mut store, mut follower) = (new(seed), new(seed + 1));
    for (at, step) in (seed..).zip(workload(seed, 40)) {
        store.run(&[step]);
        if at % 17 == 0 {
            store = store.restart(MemoryDisk::clone);
        }
        store.check().map_err(|why| format!("after {step:?}: {why}"))?;
        follower.follow(&store, store.node.index);
        if at % (1 + seed % 4 * 9) == 0 {
            follower.run(&[Step::Checkpoint]);
        }
        if !(store.missing_holes(&follower).is_empty() && follower.missing_holes(&store).is_empty())
        {
            return Err(format!("after {step:?}: a hole row seems to be missing"));
        }
    }
    follower.run(&[Step::Checkpoint]);
    store.expected.check(&follower.node)?;
    if follower.digests() != store.digests() {
        return Err("the digests differ".to_owned());
    }
    store.check_all_is_freed()
}

/// Copies the chunks of `source` as a resync does. `advance` runs before each request.
pub(crate) fn resync(source: &mut Store, receiver: &mut Store, advance: impl FnMut(&mut Store)) {
    resync_in_passes(source, receiver, 1, advance);
}

fn resync_in_passes(
    source: &mut Store,
    receiver: &mut Store,
    passes_min: u64,
    mut advance: impl FnMut(&mut Store),
) {
    let (mut since, mut passes) = (receiver.node.checkpointer.run().unwrap().applied[&SHARD], 0);
    let snapshot = loop {
        let snapshot = source.node.reader.stored().snapshot().unwrap();
        copy_pass(source, receiver, since..snapshot.applied, passes > 0, &mut advance);
        passes += 1;
        // Only a flatten that the snapshot does not cover can make the pass miss content.
        if passes >= passes_min && source.node.reader.last_flatten() <= snapshot.applied {
            break snapshot;
        }
        since = snapshot.applied;
        source.run(&[Step::Checkpoint]);
    };
    receiver.node.checkpointer.install(SHARD, &snapshot, HardState::default()).unwrap();
    receiver.node.index = snapshot.applied;
}

fn copy_pass(
    source: &mut Store,
    receiver: &mut Store,
    Range { start: since, end: upto }: Range<LogIndex>,
    is_later: bool,
    advance: &mut impl FnMut(&mut Store),
) {
    let mut after = None;
    loop {
        let stored = source.node.reader.stored();
        let page = match is_later {
            true => stored.manifest_of_changes(since, after, 4).unwrap(),
            false => stored.manifest(since, after, 4).unwrap(),
        };
        for &ChunkVersion { volume, chunk, last_index, .. } in &page.chunks {
            advance(source);
            if !receiver.node.reader.stored().has_chunk(volume, chunk, last_index).unwrap() {
                let history = source.node.reader.stored().read_for_resync((volume, chunk)).unwrap();
                receiver.node.checkpointer.write_fetched(SHARD, upto, vec![history]).unwrap();
            }
        }
        let checkpointer = &mut receiver.node.checkpointer;
        checkpointer.remove_absent(SHARD, upto, after, page.next, &page.present).unwrap();
        advance(source);
        after = page.next;
        if after.is_none() {
            break;
        }
    }
}

/// Replays the rest of the source's log after a resync, and compares the receiver with the models.
pub(crate) fn catch_up(mut source: Store, mut receiver: Store, seed: u64) -> Result<(), String> {
    let mut rng = StdRng::seed_from_u64(seed);
    while receiver.node.index < source.node.index {
        receiver.run(&[Step::Reclaim]);
        let next = LogIndex(receiver.node.index.0 + rng.random_range(1..12));
        receiver.follow(&source, next.min(source.node.index));
        receiver.run(&[Step::Checkpoint]);
    }
    source.run(&[Step::Checkpoint]);
    source.expected.check(&receiver.node)?;
    if receiver.digests() != source.digests() {
        return Err("the digests differ".to_owned());
    }
    (receiver.expected, receiver.log) = (source.expected, source.log);
    receiver.restart(|disk| disk.after_crash(seed)).check_all_is_freed()
}

/// Runs a resync while the source clones, rolls back, flattens and deletes.
pub(crate) fn resync_under_load(new: fn(u64) -> Store, seed: u64) -> Result<(), String> {
    let (mut source, mut receiver) = (new(seed), new(seed + 1));
    source.run(&workload(seed, 25));
    receiver.follow(&source, LogIndex(SETUP_ENTRIES + seed % source.log.len() as u64));
    let mut load = workload(seed + 1000, 60).into_iter();
    resync(&mut source, &mut receiver, |source| {
        source.run(&Vec::from_iter(load.by_ref().take(3 + seed as usize % 9)));
        source.run(&[Step::Reclaim]);
    });
    catch_up(source, receiver, seed)
}

/// Like [`resync_under_load`], with so little load that later passes find unchanged regions.
pub(crate) fn resync_of_several_passes(new: fn(u64) -> Store, seed: u64) -> Result<(), String> {
    let (mut source, mut receiver) = (new(seed), new(seed + 1));
    source.run(&workload(seed, 25));
    let mut load = workload(seed + 1000, 60).into_iter();
    resync_in_passes(&mut source, &mut receiver, 2 + seed % 4, |source| {
        source.run(&Vec::from_iter(load.next()));
    });
    catch_up(source, receiver, seed)
}
