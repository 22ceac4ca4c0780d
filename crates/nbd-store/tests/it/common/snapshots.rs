//! A test node with one volume and its snapshots, and one reference model for each of them.

use std::collections::BTreeMap;

use bytes::Bytes;
use nbd_log::io::{Disk as _, MemoryDisk, OpenMode};
use nbd_log::log::HardState;
use nbd_model::{
    FormatLevel, Labels, LogIndex, NewSnapshot, Outcome, VolumeId, encode_create_snapshot,
    encode_delete_snapshot, encode_resize_volume,
};
use nbd_store::{ChunkVersion, StoreOptions};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::{CHUNK, Failure, Model, Node, Op, SHARD, random_op};

/// The options of a program that supports snapshots.
pub(crate) fn options() -> StoreOptions {
    StoreOptions { level_max: FormatLevel::SNAPSHOTS, ..super::options() }
}

/// Opens a node. The first entry of a new shard raises it to the level of snapshots.
pub(crate) fn open(disk: &MemoryDisk) -> Node {
    let mut node = Node::open_with(disk, options()).unwrap();
    if node.index == LogIndex::ZERO {
        let levels = [FormatLevel::CLUSTER_ID, FormatLevel::WRITERS, FormatLevel::SNAPSHOTS];
        let members: Vec<_> = node.reader.membership().all().collect();
        let raises = levels.map(|level| nbd_model::encode_set_format_level(level, &members));
        node.propose(raises.concat().into()).unwrap();
    }
    node
}

/// The command for snapshots without labels.
pub(crate) fn create(volumes: &[VolumeId], name: &str, key: Option<u128>) -> Bytes {
    let labels = &Labels::new();
    encode_create_snapshot(&NewSnapshot { volumes, name, labels, key, now_ms: 5 }).unwrap()
}

/// Overwrites one whole chunk.
pub(crate) const fn whole(chunk: usize, fill: u64) -> Step {
    Step::Change(Op::Write { offset: (chunk * CHUNK) as u64, len: CHUNK as u64, fill })
}

#[derive(Debug, Clone, Copy)]
pub(crate) enum Step {
    /// Skipped if the range does not end within the volume.
    Change(Op),
    Resize(usize),
    Snapshot,
    /// Deletes the snapshot at this position, modulo their number.
    Delete(usize),
    Checkpoint,
    Reclaim,
}

/// Random steps that overwrite the same few chunks between snapshots and checkpoints.
pub(crate) fn workload(seed: u64, size: usize, steps: u64) -> Vec<Step> {
    let mut rng = StdRng::seed_from_u64(seed);
    let step = |fill| match rng.random_range(0..20) {
        0..5 => Step::Snapshot,
        5..7 => Step::Delete(rng.random_range(0..100)),
        7..9 => Step::Checkpoint,
        _ => Step::Change(random_op(&mut rng, size, seed * 1000 + fill)),
    };
    (0..steps).map(step).chain([Step::Checkpoint]).collect()
}

/// The expected content of the volume and of each snapshot.
#[derive(Clone)]
pub(crate) struct Expected {
    pub(crate) volume: VolumeId,
    pub(crate) live: Model,
    pub(crate) snapshots: BTreeMap<VolumeId, Model>,
    last_id: VolumeId,
}

impl Expected {
    /// Applies the step. Returns its command, if it has one.
    fn apply(&mut self, step: Step, seq: u64) -> Option<Bytes> {
        Some(match step {
            Step::Change(op) if op.range().0 + op.range().1 <= self.live.bytes.len() as u64 => {
                self.live.apply(op);
                op.encode(seq, self.volume)
            }
            Step::Resize(size) => {
                self.live.resize(size);
                encode_resize_volume(self.volume, None, size as u64, true, 0)
            }
            Step::Snapshot => {
                self.last_id = self.last_id.next();
                self.snapshots.insert(self.last_id, self.live.clone());
                create(&[self.volume], &format!("s{seq}"), None)
            }
            Step::Delete(n) => {
                let id = *self.snapshots.keys().nth(n % self.snapshots.len().max(1))?;
                self.snapshots.remove(&id);
                encode_delete_snapshot(id, false)
            }
            Step::Change(_) | Step::Checkpoint | Step::Reclaim => return None,
        })
    }

    /// Compares the list of snapshots, and the bytes and status of the volume and each snapshot.
    pub(crate) fn check(&self, node: &Node) -> Result<(), String> {
        let found: Vec<_> = node.reader.snapshots_of(self.volume).iter().map(|it| it.id).collect();
        if !found.iter().eq(self.snapshots.keys()) {
            return Err(format!("the snapshots are {found:?}"));
        }
        let mut all = self.snapshots.iter().chain([(&self.volume, &self.live)]);
        all.try_for_each(|(id, model)| model.check(node, *id).map_err(|why| format!("{id}: {why}")))
    }
}

pub(crate) struct Store {
    pub(crate) disk: MemoryDisk,
    pub(crate) node: Node,
    pub(crate) expected: Expected,
    /// The commands after the first three entries, which prepared the shard and the volume.
    pub(crate) log: Vec<Bytes>,
    /// The state after a command that was not acknowledged.
    in_doubt: Option<Expected>,
    seq: u64,
}

impl Store {
    pub(crate) fn new(seed: u64, size: usize) -> Self {
        Self::on(MemoryDisk::new(seed), size)
    }

    /// Like [`Self::new`], on a disk whose shard may be formed already.
    pub(crate) fn on(disk: MemoryDisk, size: usize) -> Self {
        let mut node = open(&disk);
        let volume = node.prepare("v", size as u64).unwrap();
        let (live, snapshots) = (Model::new(size), BTreeMap::new());
        let expected = Expected { volume, live, snapshots, last_id: volume };
        Self { disk, node, expected, log: Vec::new(), in_doubt: None, seq: 0 }
    }

    /// Runs the steps until one fails.
    pub(crate) fn try_run(&mut self, steps: &[Step]) -> Result<(), Failure> {
        for step in steps {
            self.seq += 1;
            let mut next = self.expected.clone();
            match (step, next.apply(*step, self.seq)) {
                (_, Some(command)) => match self.node.propose(command.clone()) {
                    Ok(outcomes) => {
                        assert!(!matches!(outcomes[0], Outcome::Rejected(_)), "{outcomes:?}");
                        self.expected = next;
                        self.log.push(command);
                    }
                    Err(failure) => {
                        self.in_doubt = Some(next);
                        return Err(failure);
                    }
                },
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

    /// Applies the commands of `leader` through entry `index`. The models stay unchanged.
    pub(crate) fn follow(&mut self, leader: &Self, index: LogIndex) {
        while self.node.index < index {
            self.node.propose(leader.log[self.node.index.0 as usize - 3].clone()).unwrap();
        }
    }

    /// Restarts the node on the disk that `change` makes of the old one.
    pub(crate) fn restart(self, change: impl FnOnce(&MemoryDisk) -> MemoryDisk) -> Self {
        let Self { disk, node, expected, log, in_doubt, seq } = self;
        drop(node);
        let disk = change(&disk);
        let node = open(&disk);
        // A command in doubt has taken effect either completely or not at all.
        let expected = in_doubt.filter(|_| expected.check(&node).is_err()).unwrap_or(expected);
        Self { disk, node, expected, log, in_doubt: None, seq }
    }

    pub(crate) fn check(&self) -> Result<(), String> {
        self.expected.check(&self.node)
    }

    /// The id of the snapshot at this position, oldest first.
    pub(crate) fn snapshot(&self, n: usize) -> VolumeId {
        *self.expected.snapshots.keys().nth(n).unwrap()
    }

    /// The number of preserved versions.
    pub(crate) fn preserved(&self) -> u64 {
        self.node.reader.preserved_bytes(self.expected.volume) / CHUNK as u64
    }

    /// The number of slots that the allocator counts as in use.
    pub(crate) fn slots_in_use(&self) -> u64 {
        let len = self.disk.open("data", OpenMode::Existing).unwrap().len().unwrap();
        len / CHUNK as u64 - self.node.space.status(0).file
    }

    /// Deletes all snapshots, and checks that only the volume's chunks occupy slots afterwards.
    pub(crate) fn check_all_is_freed(&mut self) -> Result<(), String> {
        self.run(&vec![Step::Delete(0); self.expected.snapshots.len()]);
        self.run(&[Step::Checkpoint]);
        while self.node.checkpointer.has_reclaimable() {
            self.run(&[Step::Reclaim]);
        }
        let chunks = self.expected.live.status.chunks(16);
        let needed = chunks.filter(|blocks| blocks.iter().any(|it| !it.hole)).count() as u64;
        match (self.preserved(), self.slots_in_use()) {
            (0, used) if used == needed => self.check(),
            (preserved, used) => Err(format!("{preserved} versions, {used} slots for {needed}")),
        }
    }
}

/// Runs a resync while the source keeps working and the receiver applies its old log. Then replays
/// the rest of the log, and compares the receiver with the models.
pub(crate) fn resync_under_load(seed: u64, size: usize) -> Result<(), String> {
    let mut rng = StdRng::seed_from_u64(seed);
    let (mut source, mut receiver) = (Store::new(seed, size), Store::new(seed + 1, size));
    source.run(&workload(seed, size, 40));
    let snapshot = source.node.reader.stored().snapshot().unwrap();
    let upto = snapshot.applied;
    receiver.follow(&source, LogIndex(rng.random_range(3..upto.0)));
    let since = receiver.node.checkpointer.run().unwrap().applied[&SHARD];
    let mut load = workload(seed + 1000, size, 60).into_iter();
    let mut advance = |source: &mut Store, receiver: &mut Store| {
        source.run(&Vec::from_iter(load.by_ref().take(4)));
        receiver.follow(source, upto.min(LogIndex(receiver.node.index.0 + 2)));
        receiver.run(&[Step::Checkpoint]);
    };
    let mut after = None;
    loop {
        let page = source.node.reader.stored().manifest(since, after, 2).unwrap();
        for &ChunkVersion { volume, chunk, last_index, .. } in &page.chunks {
            advance(&mut source, &mut receiver);
            if !receiver.node.reader.stored().has_chunk(volume, chunk, last_index).unwrap() {
                let history = source.node.reader.stored().read_history(volume, chunk).unwrap();
                receiver.node.checkpointer.write_histories(SHARD, upto, &[history]).unwrap();
            }
        }
        let checkpointer = &mut receiver.node.checkpointer;
        checkpointer.remove_absent(SHARD, upto, after, page.next, &page.present).unwrap();
        advance(&mut source, &mut receiver);
        after = page.next;
        if after.is_none() {
            break;
        }
    }
    receiver.node.checkpointer.install(SHARD, &snapshot, HardState::default()).unwrap();
    receiver.node.index = upto;
    while receiver.node.index < source.node.index {
        receiver.run(&[Step::Reclaim]);
        let next = LogIndex(receiver.node.index.0 + rng.random_range(1..9));
        receiver.follow(&source, next.min(source.node.index));
        receiver.run(&[Step::Checkpoint]);
    }
    (receiver.expected, receiver.seq) = (source.expected, source.seq);
    receiver.check()?;
    let mut receiver = receiver.restart(|disk| disk.after_crash(seed));
    receiver.check()?;
    receiver.check_all_is_freed()
}
