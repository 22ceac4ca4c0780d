//! Resync of a replica that is too far behind for the log, while the source keeps changing.

use std::time::Duration;

use bytes::Bytes;
use nbd_log::io::{CrashStyle, MemoryDisk};
use nbd_log::log::{EntryKind, EntryRecord, HardState, Record};
use nbd_model::{
    ChunkIndex, EntryId, Epoch, LogIndex, Outcome, SessionId, Term, VolumeId, encode_add_counter,
    encode_create_volume, encode_delete_volume, encode_open_session, encode_resize_volume,
    encode_write,
};
use nbd_shard::resync::{Resync, ResyncStep, ResyncStepResult, SourceChunks};
use nbd_store::{ChunkKey, ChunkVersion, EntryContent, OpenError, ReceiveError, ShardSnapshot};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use crate::common::{self, CHUNK, Failure, Model, Node, Op, SESSION, SHARD, random_op};

const SIZE: usize = 12 * CHUNK + 512;
const TERM: Term = Term(9);

/// A shard's log and the expected content of its volume.
struct History {
    /// Entry `n` is at `n - 1`.
    entries: Vec<Bytes>,
    volume: VolumeId,
    model: Model,
    rng: StdRng,
    seq: u64,
    /// Volumes created besides the first.
    created: u64,
    /// A temporary volume that a later entry deletes.
    temporary: Option<VolumeId>,
}

impl History {
    fn change(&mut self) {
        let op = random_op(&mut self.rng, SIZE, self.seq);
        self.seq += 1;
        let mut data = op.encode(self.seq, self.volume);
        self.model.apply(op);
        if self.rng.random_ratio(1, 4) {
            let op = random_op(&mut self.rng, SIZE, self.seq);
            self.seq += 1;
            data = [data, op.encode(self.seq, self.volume)].concat().into();
            self.model.apply(op);
        }
        self.entries.push(data);
        if self.rng.random_ratio(1, 8) {
            self.shrink_and_grow();
        }
        if self.rng.random_ratio(1, 6) {
            self.create_or_delete_temporary();
        }
    }

    fn shrink_and_grow(&mut self) {
        let small = self.rng.random_range(SIZE / 1024..SIZE / 512) * 512;
        for size in [small, SIZE] {
            self.entries.push(encode_resize_volume(self.volume, None, size as u64, true, 0));
            self.model.resize(size);
        }
    }

    /// Creates and writes a temporary volume, or force-deletes the existing one.
    fn create_or_delete_temporary(&mut self) {
        if let Some(volume) = self.temporary.take() {
            self.entries.push(encode_delete_volume(volume, true));
            return;
        }
        let name = format!("passing-{}", self.created);
        let create = encode_create_volume(&name, SIZE as u64, "").unwrap();
        self.created += 1;
        let volume = VolumeId(self.volume.0 + self.created);
        let session = SessionId(0xbeef_0000 + u128::from(self.created));
        self.entries.push(create);
        self.entries.push(encode_open_session(session, Epoch(1), volume, common::OWNER));
        let bytes = vec![0x77; 5 * CHUNK];
        self.entries.push(encode_write(session, Epoch(1), 1, volume, 4096, &bytes));
        self.temporary = Some(volume);
    }
}

/// Appends the history up to `append_to`, and applies it up to `apply_to`.
fn follow(node: &mut Node, history: &History, append_to: usize, apply_to: usize) {
    while (node.index.0 as usize) < append_to {
        let (index, kind) = (node.index.next(), EntryKind::Command);
        let data = &history.entries[node.index.0 as usize];
        let entry = EntryRecord { shard: SHARD, index, term: TERM, kind, data };
        let hard_state = HardState { term: TERM, vote: 1, commit: LogIndex(index.0 - 1) };
        let records = [Record::HardState(SHARD, hard_state), Record::Entry(entry)];
        let positions = node.log.append(&records).unwrap();
        node.positions.insert(index, positions[1]);
        node.index = index;
    }
    apply(node, history, apply_to);
}

fn apply(node: &mut Node, history: &History, apply_to: usize) {
    while (node.writer.applied().0 as usize) < apply_to {
        let index = node.writer.applied().next();
        let data = &history.entries[index.0 as usize - 1];
        node.writer
            .apply(index, TERM, EntryContent::Command(data), node.positions[&index])
            .unwrap();
    }
}

/// A source, far ahead of a receiver that has some of its log still to apply.
struct Setup {
    source: MemoryDisk,
    receiver: MemoryDisk,
    entries: Vec<Bytes>,
    volume: VolumeId,
    model: Model,
    seq: u64,
    created: u64,
    temporary: Option<VolumeId>,
    /// Entries that the receiver has in its log.
    appended: usize,
}

fn setup(seed: u64) -> Setup {
    let (source, receiver) = (MemoryDisk::new(seed), MemoryDisk::new(seed + 100));
    let mut node = Node::open(&source).unwrap();
    let volume = node.prepare("v", SIZE as u64).unwrap();
    let create = |name| encode_create_volume(name, SIZE as u64, "").unwrap();
    let open = common::open_session(volume);
    let mut history = History {
        entries: vec![create("v"), open],
        volume,
        model: Model::new(SIZE),
        rng: StdRng::seed_from_u64(seed),
        seq: 0,
        created: 0,
        temporary: None,
    };
    assert_eq!(node.index, LogIndex(2));
    (0..60).for_each(|_| history.change());
    history.entries.push(create("second"));
    history.created += 1;
    history.entries.push(encode_add_counter(42));
    (0..20).for_each(|_| history.change());

    let appended = 30;
    let mut behind = Node::open(&receiver).unwrap();
    follow(&mut behind, &history, 20, 15);
    behind.checkpoint().unwrap();
    follow(&mut behind, &history, appended, 22);
    let end = history.entries.len();
    for at in 3..=end {
        follow(&mut node, &history, at, at);
        if at % 17 == 0 {
            node.checkpoint().unwrap();
        }
    }
    node.checkpoint().unwrap();
    let History { entries, volume, model, seq, created, temporary, .. } = history;
    Setup { source, receiver, entries, volume, model, seq, created, temporary, appended }
}

/// One resync pass over the manifest, interleaved with activity on both nodes.
struct ResyncPass<'a> {
    source: &'a mut Node,
    history: &'a mut History,
    fetched: usize,
    skipped: usize,
    /// Chunks that the source removed during the copy.
    discarded: usize,
}

impl<'a> ResyncPass<'a> {
    const fn new(source: &'a mut Node, history: &'a mut History) -> Self {
        Self { source, history, fetched: 0, skipped: 0, discarded: 0 }
    }

    /// Applies more mutations at the source, and sometimes checkpoints them.
    fn advance_source(&mut self) {
        (0..3).for_each(|_| self.history.change());
        let end = self.history.entries.len();
        follow(self.source, self.history, end, end);
        if self.history.rng.random() {
            self.source.checkpoint().unwrap();
        }
    }

    /// Drives the production [`Resync`] state machine up to the final comparison.
    fn run(&mut self, node: &mut Node, appended: usize) -> Result<ShardSnapshot, ReceiveError> {
        let mut plan = Resync::new(u64::MAX);
        let mut want = plan.begin();
        let mut taken = None;
        loop {
            let got = match want {
                // Skip the checkpoint, as if there were no space for one.
                ResyncStep::Checkpoint => {
                    let applied =
                        node.reader.stored().manifest(LogIndex::ZERO, None, 1).unwrap().applied;
                    ResyncStepResult::Checkpoint { applied }
                }
                ResyncStep::Snapshot { .. } => {
                    let snapshot = self.source.reader.stored().snapshot().unwrap();
                    taken = Some(snapshot.clone());
                    ResyncStepResult::Snapshot {
                        snapshot: Box::new(snapshot),
                        bytes: 0,
                        flattened: Vec::new(),
                        checkpointed: node.reader.stored().checkpointed().unwrap(),
                    }
                }
                ResyncStep::Page { since, after } => {
                    let page = self.source.reader.stored().manifest(since, after, 3).unwrap();
                    ResyncStepResult::Page {
                        last_flatten: page.last_flatten,
                        chunks: page.chunks,
                        present: page.present,
                        next: page.next,
                    }
                }
                ResyncStep::Fetch { chunks, upto } => {
                    ResyncStepResult::Stored { gone: self.fetch(node, &chunks, upto)? }
                }
                ResyncStep::Discard { chunks, upto } => {
                    self.discarded += chunks.len();
                    node.checkpointer.discard_chunks(SHARD, upto, &chunks)?;
                    ResyncStepResult::Removed
                }
                ResyncStep::Remove(SourceChunks { upto, after, next, present }) => {
                    node.checkpointer.remove_absent(SHARD, upto, after, next, &present)?;
                    // Meanwhile, the old log is applied and checkpointed over the fetched chunks.
                    let to = (node.writer.applied().0 as usize + 2).min(appended);
                    apply(node, self.history, to);
                    node.checkpointer.run().map_err(ReceiveError::Store)?;
                    ResyncStepResult::Removed
                }
                ResyncStep::Compare { .. } => return Ok(taken.unwrap()),
                other => panic!("{other:?}"),
            };
            want = plan.step(Duration::ZERO, got);
        }
    }

    /// Copies chunks while the source changes. Returns the chunks that the source no longer has.
    fn fetch(
        &mut self,
        node: &mut Node,
        chunks: &[ChunkVersion],
        upto: EntryId,
    ) -> Result<Vec<ChunkKey>, ReceiveError> {
        let (mut images, mut gone) = (Vec::new(), Vec::new());
        for &ChunkVersion { volume, chunk, last_index, .. } in chunks {
            self.advance_source();
            if node.reader.stored().has_chunk(volume, chunk, last_index).unwrap() {
                self.skipped += 1;
                continue;
            }
            match self.source.reader.stored().read_chunk(volume, chunk).unwrap() {
                Some(image) => images.push(image),
                None => gone.push((volume, chunk)),
            }
            self.fetched += 1;
        }
        node.checkpointer.write_chunks(SHARD, upto, images)?;
        Ok(gone)
    }
}

fn install(node: &mut Node, snapshot: &ShardSnapshot) -> Result<(), ReceiveError> {
    let hard_state = HardState { term: TERM, vote: 2, commit: snapshot.applied };
    node.checkpointer.install(SHARD, snapshot, hard_state)?;
    assert_eq!(node.reader.applied(), snapshot.applied);
    node.index = snapshot.applied;
    Ok(())
}

fn assert_same_state(source: &Node, receiver: &Node) {
    let digests = |node: &Node| node.reader.stored().digests(None, 100).unwrap();
    let chunks = |node: &Node| {
        let volume = source.reader.volumes()[0].id;
        node.reader.stored().chunk_digests(volume, ChunkIndex(0)..ChunkIndex(100)).unwrap()
    };
    assert_eq!(chunks(receiver), chunks(source));
    assert_eq!(digests(receiver), digests(source));
    let of = |node: &Node| node.reader.stored().snapshot().unwrap();
    assert_eq!(of(receiver), of(source), "volumes, sessions, counter, members");
    assert_eq!(receiver.reader.volumes(), source.reader.volumes());
    assert_eq!(receiver.reader.counter(), 42);
}

impl Setup {
    /// Opens copies of the disks, so that the setup can be reused.
    fn open(&self, seed: u64) -> (Node, MemoryDisk, History) {
        let source = Node::open(&self.source.after_crash_as(CrashStyle::Kept, 0)).unwrap();
        let history = History {
            entries: self.entries.clone(),
            volume: self.volume,
            model: self.model.clone(),
            rng: StdRng::seed_from_u64(seed),
            seq: self.seq,
            created: self.created,
            temporary: self.temporary,
        };
        (source, self.receiver.after_crash_as(CrashStyle::Kept, 0), history)
    }
}

/// Opens a receiver without applying its uncommitted tail.
fn reopen(disk: &MemoryDisk) -> Result<Node, OpenError> {
    Node::open_follower(disk, common::options())
}

/// Installs the snapshot, applies the later entries, and compares the result with the source.
fn finish(node: &mut Node, source: &mut Node, history: &History, snapshot: &ShardSnapshot) {
    install(node, snapshot).unwrap();
    let end = history.entries.len();
    follow(node, history, end, end);
    history.model.check(node, history.volume).unwrap();
    node.checkpoint().unwrap();
    source.checkpoint().unwrap();
    assert_same_state(source, node);
    history.model.check(node, history.volume).unwrap();
}

#[test]
fn a_replica_resyncs_while_the_source_changes() {
    // With the last five seeds, the source removes and rewrites chunks during the copy.
    let (mut fetched, mut discarded) = (0, 0);
    for seed in (0..12).chain([433, 615, 635, 740, 1164]) {
        let setup = setup(seed);
        let (mut source, disk, mut history) = setup.open(seed);
        let mut node = reopen(&disk).unwrap();
        let mut pass = ResyncPass::new(&mut source, &mut history);
        let snapshot = pass.run(&mut node, setup.appended).unwrap();
        (fetched, discarded) = (fetched + pass.fetched, discarded + pass.discarded);
        assert!(pass.history.entries.len() > snapshot.applied.0 as usize);
        finish(&mut node, &mut source, &history, &snapshot);

        // The old log stays discarded after a restart.
        drop(node);
        let mut node = Node::open(&disk).unwrap();
        assert_eq!(node.raft.compacted, (snapshot.applied.next(), TERM), "first retained entry");
        assert_eq!(node.index.0 as usize, history.entries.len());
        history.model.check(&node, history.volume).unwrap();
        assert_eq!(node.raft.hard_state.term, TERM);
        // A mutation that the source already applied is recognized as a duplicate.
        let op = Op::Write { offset: 0, len: 512, fill: 0xdead };
        let again = node.propose(op.encode(history.seq, history.volume)).unwrap();
        assert!(matches!(again[..], [Outcome::Done]), "{again:?}");
        history.model.check(&node, history.volume).unwrap();
    }
    assert!(fetched > 60 && discarded > 4, "{fetched}, {discarded}");
}

#[test]
fn an_empty_replica_is_filled() {
    let setup = setup(77);
    let (mut source, _, mut history) = setup.open(5);
    let disk = MemoryDisk::new(3);
    let mut node = reopen(&disk).unwrap();
    let mut pass = ResyncPass::new(&mut source, &mut history);
    let snapshot = pass.run(&mut node, 0).unwrap();
    finish(&mut node, &mut source, &history, &snapshot);
}

/// Cuts the receiver's power at sync point `n` of a resync. Returns whether the resync finished
/// first.
fn cut_at(n: u64, setup: &Setup, style: CrashStyle) -> bool {
    let (mut source, disk, mut history) = setup.open(n);
    let mut node = reopen(&disk).unwrap();
    disk.crash_at(disk.sync_points() + n);
    let mut pass = ResyncPass::new(&mut source, &mut history);
    let result = pass.run(&mut node, setup.appended);
    let first = pass.fetched;
    let installed = result.and_then(|snapshot| install(&mut node, &snapshot));
    if let Err(error) = &installed {
        assert!(matches!(error, ReceiveError::Store(_)) && disk.crashed(), "{error:?}");
    }
    drop(node);

    let disk = disk.after_crash_as(style, n);
    let mut node = reopen(&disk).unwrap();
    let applied = node.reader.applied();
    let is_old = applied.0 as usize <= setup.appended;
    assert!(is_old || applied.0 as usize >= setup.entries.len(), "neither old nor new state");
    node.checkpoint().unwrap();
    if is_old {
        assert!(installed.is_err(), "an installed snapshot was lost");
        // The committed part of the old log is applied over the chunks already fetched.
        node.positions.extend(node.raft.kept.iter().map(|e| (e.index, e.position)));
        let mut pass = ResyncPass::new(&mut source, &mut history);
        let snapshot = pass.run(&mut node, setup.appended).unwrap();
        assert!(pass.fetched + pass.skipped >= first.min(3));
        finish(&mut node, &mut source, &history, &snapshot);
    } else {
        node.index = applied;
        let end = history.entries.len();
        follow(&mut node, &history, end, end);
        node.checkpoint().unwrap();
        source.checkpoint().unwrap();
        assert_same_state(&source, &node);
        history.model.check(&node, history.volume).unwrap();
    }
    installed.is_ok()
}

#[test]
fn power_loss_at_the_receiver_anywhere_in_a_transfer() {
    for (seed, style) in [(202, CrashStyle::Kept), (201, CrashStyle::Blocks)] {
        let setup = setup(seed);
        let cuts = (1..).take_while(|n| !cut_at(*n, &setup, style)).count();
        assert!(cuts > 20, "{cuts}");
    }
}

#[test]
fn a_chunk_recreated_by_the_old_log_is_removed_again() {
    let (source_disk, disk) = (MemoryDisk::new(1), MemoryDisk::new(2));
    let (mut source, mut node) = (reopen(&source_disk).unwrap(), reopen(&disk).unwrap());
    let volume = VolumeId((u64::from(SHARD.0) << 32) | 1);
    let size = SIZE as u64;
    let chunk = |at: u64, fill| Op::Write { offset: at * CHUNK as u64, len: 4096, fill };
    let trim = Op::Trim { offset: 0, len: 5 * CHUNK as u64 };
    let zeroes = Op::Zero { offset: 5 * CHUNK as u64, len: 2 * CHUNK as u64, no_hole: true };
    let all = Op::Trim { offset: 5 * CHUNK as u64, len: size - 5 * CHUNK as u64 };
    let ops = [chunk(9, 1), chunk(3, 2), zeroes, trim, all, chunk(11, 3)];
    let mut model = Model::new(SIZE);
    ops.iter().for_each(|op| model.apply(*op));
    let create = encode_create_volume("v", size, "").unwrap();
    let mut entries = vec![create, common::open_session(volume), encode_add_counter(42)];
    entries.extend((1..).zip(ops).map(|(seq, op)| op.encode(seq, volume)));
    let (rng, seq) = (StdRng::seed_from_u64(1), 100);
    let history = History { entries, volume, model, rng, seq, created: 0, temporary: None };

    // The receiver has not yet applied the entries that write chunks 3, 5 and 6.
    follow(&mut node, &history, 6, 4);
    node.checkpoint().unwrap();
    let end = history.entries.len();
    follow(&mut source, &history, end, end);
    source.checkpoint().unwrap();
    let snapshot = source.reader.stored().snapshot().unwrap();
    let page = source.reader.stored().manifest(LogIndex(4), None, 100).unwrap();
    assert_eq!(page.chunks.len(), 1);
    let image = source.reader.stored().read_chunk(volume, ChunkIndex(11)).unwrap().unwrap();
    let (store, upto) = (&mut node.checkpointer, snapshot.applied);
    store.write_chunks(SHARD, upto, vec![image]).unwrap();
    let removed = store.remove_absent(SHARD, upto, None, page.next, &page.present).unwrap();
    assert_eq!(removed, 1, "chunk 9");
    apply(&mut node, &history, 6);
    node.checkpoint().unwrap();
    assert_eq!(node.reader.stored().manifest(LogIndex(0), None, 100).unwrap().chunks.len(), 4);
    finish(&mut node, &mut source, &history, &snapshot);
}

#[test]
fn a_transfer_that_the_log_has_overtaken_is_refused() {
    let (source_disk, disk) = (MemoryDisk::new(1), MemoryDisk::new(2));
    let (mut source, mut node) = (reopen(&source_disk).unwrap(), reopen(&disk).unwrap());
    let volume = VolumeId((u64::from(SHARD.0) << 32) | 1);
    let create = encode_create_volume("v", SIZE as u64, "").unwrap();
    let write = |at: u64| Op::Write { offset: at * CHUNK as u64, len: 4096, fill: at };
    let trim = Op::Trim { offset: 3 * CHUNK as u64, len: CHUNK as u64 };
    let ops = [write(3), write(5), trim, write(9)];
    let mut model = Model::new(SIZE);
    ops.iter().for_each(|op| model.apply(*op));
    let mut entries = vec![create, common::open_session(volume)];
    entries.extend((1..).zip(ops).map(|(seq, op)| op.encode(seq, volume)));
    let (rng, seq) = (StdRng::seed_from_u64(1), 100);
    let history = History { entries, volume, model, rng, seq, created: 0, temporary: None };

    // The source answers before it trims chunk 3 and writes chunk 9.
    follow(&mut source, &history, 4, 4);
    source.checkpoint().unwrap();
    let upto = source.reader.stored().snapshot().unwrap().applied;
    let page = source.reader.stored().manifest(LogIndex::ZERO, None, 100).unwrap();
    assert_eq!(page.chunks.len(), 2);
    let image = |at| source.reader.stored().read_chunk(volume, ChunkIndex(at)).unwrap().unwrap();
    let images = vec![image(3), image(5)];
    // The answer arrives after the receiver has applied and checkpointed these later entries.
    let end = history.entries.len();
    follow(&mut node, &history, end, end);
    node.checkpoint().unwrap();
    let written = node.checkpointer.write_chunks(SHARD, upto, images);
    assert!(matches!(written, Err(ReceiveError::Stale { .. })), "{written:?}");
    let removed = node.checkpointer.remove_absent(SHARD, upto, None, page.next, &page.present);
    assert!(matches!(removed, Err(ReceiveError::Stale { .. })), "{removed:?}");
    history.model.check(&node, volume).unwrap();
}

// Goal: no entry is lost if copying to the end of the log is interrupted and more restarts follow.
#[test]
fn copies_cut_short_lose_nothing() {
    let disk = MemoryDisk::new(1);
    let mut node = reopen(&disk).unwrap();
    let data = |index: u64| Bytes::from(vec![u8::try_from(index).unwrap(); 400_000]);
    let append = |node: &mut Node, indexes: std::ops::RangeInclusive<u64>| {
        for index in indexes {
            let data = data(index);
            let (index, kind) = (LogIndex(index), EntryKind::Command);
            let entry = EntryRecord { shard: SHARD, index, term: Term(2), kind, data: &data };
            node.log.append(&[Record::Entry(entry)]).unwrap();
        }
    };
    // Two entries fill a segment. None is known to be committed.
    append(&mut node, 1..=5);
    append(&mut node, 1..=2);
    for _ in 0..3 {
        drop(node);
        node = reopen(&disk).unwrap();
        let kept: Vec<_> = node.raft.kept.iter().map(|entry| entry.index.0).collect();
        assert_eq!(kept, [1, 2, 3, 4, 5]);
        // Free the unused segments, and record this on disk with the next append.
        node.checkpoint().unwrap();
        let hard_state = HardState { term: Term(2), vote: 1, commit: LogIndex(0) };
        node.log.append(&[Record::HardState(SHARD, hard_state)]).unwrap();
    }
}

#[test]
fn the_last_entry_of_the_old_log_is_discarded_too() {
    // The last entry may be empty, like the first entry of a term. If its record fills a block
    // exactly, its data position equals the end of the log.
    let (source_disk, mut found) = (MemoryDisk::new(1), 0);
    let mut source = reopen(&source_disk).unwrap();
    source.propose(encode_add_counter(42)).unwrap();
    source.checkpoint().unwrap();
    let snapshot = source.reader.stored().snapshot().unwrap();
    for padding in 0..4096_usize {
        let disk = MemoryDisk::new(2);
        let mut node = reopen(&disk).unwrap();
        let padding = vec![0; padding];
        let entry = |index, data| {
            let (index, kind) = (LogIndex(index), EntryKind::Command);
            Record::Entry(EntryRecord { shard: SHARD, index, term: Term(2), kind, data })
        };
        let empty = Bytes::new();
        let padding = Bytes::from(padding);
        let records = [entry(1, &padding), entry(2, &empty), entry(3, &empty)];
        let positions = node.log.append(&records).unwrap();
        if positions[2] < node.segments.next_position() {
            continue;
        }
        found += 1;
        install(&mut node, &snapshot).unwrap();
        drop(node);
        let node = reopen(&disk).unwrap();
        assert_eq!(node.raft.kept, [], "an entry of the old log reappeared");
        assert_eq!(node.reader.counter(), 42);
    }
    assert!(found > 0, "no record ends where its block does");
}

#[test]
fn chunks_fetched_before_a_crash_are_not_fetched_again() {
    let setup = setup(300);
    let (mut source, disk, mut history) = setup.open(1);
    let mut node = reopen(&disk).unwrap();
    let since = node.reader.stored().manifest(LogIndex::ZERO, None, 1).unwrap().applied;
    let page = source.reader.stored().manifest(since, None, 100).unwrap();
    assert_eq!(page.next, None);
    let images = page.chunks.iter().map(|stamp| {
        let image = source.reader.stored().read_chunk(stamp.volume, stamp.chunk).unwrap().unwrap();
        assert_eq!((image.last_index, image.data.len() as u64), (stamp.last_index, stamp.bytes));
        image
    });
    node.checkpointer.write_chunks(SHARD, page.applied, images.collect()).unwrap();
    node.checkpoint().unwrap();
    drop(node);
    let mut node = reopen(&disk.after_crash_as(CrashStyle::Clean, 1)).unwrap();
    node.checkpoint().unwrap();
    for stamp in &page.chunks {
        let has =
            node.reader.stored().has_chunk(stamp.volume, stamp.chunk, stamp.last_index).unwrap();
        assert!(has, "{stamp:?}");
    }
    let mut pass = ResyncPass::new(&mut source, &mut history);
    node.positions.extend(node.raft.kept.iter().map(|e| (e.index, e.position)));
    let snapshot = pass.run(&mut node, setup.appended).unwrap();
    assert!(pass.skipped > 0);
    finish(&mut node, &mut source, &history, &snapshot);
}

#[test]
fn an_abandoned_transfer_does_no_harm() {
    // The receiver has fetched chunks newer than its log. Then a leader with the complete log takes
    // over.
    for seed in 0..10 {
        let setup = setup(400 + seed);
        let (mut source, disk, mut history) = setup.open(seed);
        let mut node = reopen(&disk).unwrap();
        let mut pass = ResyncPass::new(&mut source, &mut history);
        pass.run(&mut node, setup.appended).unwrap();
        let end = history.entries.len();
        for at in (0..=end).step_by(7).chain([end]) {
            let at = at.max(node.writer.applied().0 as usize);
            follow(&mut node, &history, at, at);
            node.checkpoint().unwrap();
        }
        source.checkpoint().unwrap();
        history.model.check(&node, history.volume).unwrap();
        assert_same_state(&source, &node);
    }
}

#[test]
fn damaged_foreign_and_stale_data_is_rejected() {
    let setup = setup(500);
    let (source, disk, history) = setup.open(1);
    let mut node = reopen(&disk).unwrap();
    let page = source.reader.stored().manifest(LogIndex::ZERO, None, 1).unwrap();
    let stamp = page.chunks[0];
    let good = source.reader.stored().read_chunk(stamp.volume, stamp.chunk).unwrap().unwrap();
    let mut bad = vec![good.clone(); 6];
    let mut data = good.data.to_vec();
    data[100] ^= 1;
    bad[0].data = data.into();
    bad[1].data = good.data.slice(4096..);
    bad[2].volume = VolumeId(good.volume.0 + (1 << 32));
    bad[3].chunk = ChunkIndex(1 << 30);
    bad[4].zero |= good.present;
    bad[5].crcs[0] ^= 1;
    for image in bad {
        let images = vec![good.clone(), image];
        let result = node.checkpointer.write_chunks(SHARD, page.applied, images);
        assert!(matches!(result, Err(ReceiveError::BadChunk { .. })), "{result:?}");
    }
    assert!(!node.reader.stored().has_chunk(stamp.volume, stamp.chunk, stamp.last_index).unwrap());

    let snapshot = source.reader.stored().snapshot().unwrap();
    let mut body = snapshot.body.to_vec();
    body[50] ^= 1;
    let damaged = ShardSnapshot { body: body.into(), ..snapshot.clone() };
    assert!(matches!(install(&mut node, &damaged), Err(ReceiveError::BadSnapshot)));
    let old = node.reader.stored().snapshot().unwrap();
    apply(&mut node, &history, 25);
    assert!(matches!(install(&mut node, &old), Err(ReceiveError::Stale { .. })));
    // These rejections are not disk failures, so the store keeps working.
    node.checkpoint().unwrap();
    let write = Op::Write { offset: 0, len: 512, fill: 1 }.encode(9999, history.volume);
    let proposed: Result<Vec<Outcome>, Failure> = {
        node.index = LogIndex(setup.appended as u64);
        apply(&mut node, &history, setup.appended);
        node.propose(write)
    };
    assert_eq!(proposed.unwrap(), [Outcome::Done]);
    assert_eq!(node.reader.sessions()[0].id, SESSION);
}
