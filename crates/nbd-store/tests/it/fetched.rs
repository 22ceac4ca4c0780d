//! A replica fetches chunks from another one, and still applies entries of its old log over them.

use std::sync::Arc;

use bytes::Bytes;
use nbd_log::io::{FileDisk, MemoryDisk};
use nbd_log::log::{EntryKind, EntryRecord, HardState, Record};
use nbd_model::{FormatLevel, LogIndex, Term, VolumeId, encode_create_volume};
use nbd_store::offline::{OfflineStore, ReplayLimit};
use nbd_store::{EntryContent, ShardSnapshot};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use crate::common::{self, CHUNK, Model, Node, Op, SHARD, random_op};

const SIZE: usize = 12 * CHUNK;
const TERM: Term = Term(9);
const VOLUME: VolumeId = VolumeId(((SHARD.0 as u64) << 32) | 1);

/// A shard's complete log, and the final content of its volume.
struct History {
    entries: Vec<Bytes>,
    model: Model,
}

impl History {
    fn new(ops: &[Op]) -> Self {
        let create = encode_create_volume("v", SIZE as u64, "").unwrap();
        let mut history =
            Self { entries: vec![create, common::open_session(VOLUME)], model: Model::new(SIZE) };
        for (seq, op) in (1..).zip(ops) {
            history.entries.push(op.encode(seq, VOLUME));
            history.model.apply(*op);
        }
        history
    }
}

/// A replica that has entries up to `appended` in its log, and nothing applied.
fn replica(seed: u64, history: &History, appended: usize) -> (Node, MemoryDisk) {
    let disk = MemoryDisk::new(seed);
    let mut node = Node::open_follower(&disk, common::options()).unwrap();
    for data in &history.entries[..appended] {
        let (index, kind) = (node.index.next(), EntryKind::Command);
        let entry = EntryRecord { shard: SHARD, index, term: TERM, kind, data };
        let position = node.log.append(&[Record::Entry(entry)]).unwrap()[0];
        node.positions.insert(index, position);
        node.index = index;
    }
    (node, disk)
}

fn apply(node: &mut Node, history: &History, through: usize) {
    while (node.writer.applied().0 as usize) < through {
        let index = node.writer.applied().next();
        let data = &history.entries[index.0 as usize - 1];
        node.writer
            .apply(index, TERM, EntryContent::Command(data), node.positions[&index])
            .unwrap();
    }
}

/// Copies the chunks that `node` lacks, page by page. Calls `between` after each page.
fn fetch(node: &mut Node, source: &Node, mut between: impl FnMut(&mut Node)) -> ShardSnapshot {
    let snapshot = source.reader.stored().snapshot().unwrap();
    let (since, upto) = (node.reader.stored().snapshot().unwrap().applied, snapshot.applied);
    let mut after = None;
    loop {
        let page = source.reader.stored().manifest(since, after, 4).unwrap();
        let missing = page.chunks.iter().filter(|stamp| {
            !node.reader.stored().has_chunk(stamp.volume, stamp.chunk, stamp.last_index).unwrap()
        });
        let images = missing
            .map(|stamp| {
                source.reader.stored().read_chunk(stamp.volume, stamp.chunk).unwrap().unwrap()
            })
            .collect();
        node.checkpointer.write_chunks(SHARD, upto, images).unwrap();
        node.checkpointer.remove_absent(SHARD, upto, after, page.next, &page.present).unwrap();
        between(node);
        after = page.next;
        if after.is_none() {
            return snapshot;
        }
    }
}

/// Installs the snapshot, and compares with the source, also after a restart.
fn finish(
    mut node: Node,
    disk: &MemoryDisk,
    source: &Node,
    snapshot: &ShardSnapshot,
    model: &Model,
) {
    let hard_state = HardState { term: TERM, vote: 2, commit: snapshot.applied };
    let digests = |node: &Node| node.reader.stored().digests(None, 100).unwrap();
    node.checkpointer.install(SHARD, snapshot, hard_state).unwrap();
    assert_eq!(digests(&node), digests(source));
    model.check(&node, VOLUME).unwrap();
    drop(node);
    model.check(&Node::open(disk).unwrap(), VOLUME).unwrap();
}

fn whole_chunk(chunk: usize) -> (u64, u64) {
    ((chunk * CHUNK) as u64, CHUNK as u64)
}

fn trim(chunk: usize) -> Op {
    let (offset, len) = whole_chunk(chunk);
    Op::Trim { offset, len }
}

fn write(chunk: usize, fill: u64) -> Op {
    let (offset, len) = whole_chunk(chunk);
    Op::Write { offset, len, fill }
}

// Goal: trimming an adjacent chunk after a chunk's last write does not remove that chunk.
#[test]
fn a_fetched_chunk_survives_the_trim_of_its_neighbour() {
    let ops = [write(3, 1), trim(3), write(3, 2), trim(4), write(8, 3)];
    let history = History::new(&ops);
    let (mut source, _) = replica(1, &history, 7);
    apply(&mut source, &history, 7);
    source.checkpoint().unwrap();
    let (mut node, disk) = replica(2, &history, 6);
    apply(&mut node, &history, 3);
    node.checkpoint().unwrap();
    let snapshot = fetch(&mut node, &source, |node| {
        apply(node, &history, 6);
        node.checkpoint().unwrap();
    });
    finish(node, &disk, &source, &snapshot, &history.model);
}

#[test]
fn entries_applied_over_fetched_chunks_change_nothing() {
    for seed in 0..100 {
        let mut rng = StdRng::seed_from_u64(seed);
        let ops: Vec<Op> = (1..30)
            .map(|fill| match rng.random_range(0..4) {
                0 => trim(rng.random_range(0..12)),
                1 => write(rng.random_range(0..12), fill),
                _ => random_op(&mut rng, SIZE, fill),
            })
            .collect();
        let history = History::new(&ops);
        let end = history.entries.len();
        let (mut source, _) = replica(seed, &history, end);
        while source.writer.applied() < LogIndex(end as u64) {
            let through = source.writer.applied().0 as usize + rng.random_range(1..12);
            apply(&mut source, &history, through.min(end));
            source.checkpoint().unwrap();
        }
        let appended = rng.random_range(5..end);
        let (mut node, disk) = replica(seed + 1000, &history, appended);
        apply(&mut node, &history, rng.random_range(2..appended));
        node.checkpoint().unwrap();
        let snapshot = fetch(&mut node, &source, |node| {
            let through = node.writer.applied().0 as usize + rng.random_range(0..8);
            apply(node, &history, through.min(appended));
            if rng.random() {
                node.checkpoint().unwrap();
            }
        });
        apply(&mut node, &history, appended);
        node.checkpoint().unwrap();
        finish(node, &disk, &source, &snapshot, &history.model);
    }
}

#[test]
fn an_offline_read_notices_fetched_chunks_and_a_replica_that_does_not_vote() {
    let history = History::new(&[Op::Write { offset: 0, len: 4096, fill: 1 }]);
    let (mut source, _) = replica(1, &history, 3);
    apply(&mut source, &history, 3);
    source.checkpoint().unwrap();
    let directory = tempfile::tempdir().unwrap();
    let disk = Arc::new(FileDisk::open(directory.path()).unwrap());
    let is_ahead = || {
        let (limit, level) = (ReplayLimit::End, FormatLevel::LATEST);
        let store = OfflineStore::open(directory.path(), limit, level, common::decode_change);
        let store = store.unwrap();
        let (shard, _) = store.volume("v").unwrap();
        assert!(!shard.is_voter);
        shard.is_ahead_of_log().unwrap()
    };
    Node::open(&disk).unwrap().prepare("v", SIZE as u64).unwrap();
    assert!(!is_ahead());
    fetch(&mut Node::open(&disk).unwrap(), &source, |_| {});
    assert!(is_ahead());
}
