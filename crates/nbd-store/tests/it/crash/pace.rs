//! Paced checkpoints: their plan, and crashes between their steps.

use std::time::Duration;

use bytes::Bytes;
use nbd_log::io::{CrashStyle, MemoryDisk};
use nbd_log::log::{EntryKind, EntryRecord, LogWriter, Record};
use nbd_model::{LogIndex, Term, VolumeId};
use nbd_store::limits::{GENTLE_BATCH_BYTES, PACED_TIME_MAX, READ_AHEAD_BYTES};
use nbd_store::{Pace, PacePlan, Progress, Speed, StoreOptions};

use crate::common::{BLOCK, CHUNK, MIB, Model, Node, Op, SHARD, options};

const SIZE: usize = 64 * CHUNK;

/// A node without a log cache, so that checkpoints read the disk.
struct Fixture {
    disk: MemoryDisk,
    node: Node,
    volume: VolumeId,
    model: Model,
    seq: u64,
}

fn uncached() -> StoreOptions {
    StoreOptions { log_bytes_max: 16 * MIB, log_cache_bytes: 0, ..options() }
}

impl Fixture {
    fn new() -> Self {
        let disk = MemoryDisk::new(1);
        let mut node = Node::open_with(&disk, uncached()).unwrap();
        let volume = node.prepare("v", SIZE as u64).unwrap();
        Self { disk, node, volume, model: Model::new(SIZE), seq: 0 }
    }

    /// Writes `count` different blocks in a scattered order. Each takes 8 KiB of log.
    fn scatter(&mut self, count: usize) {
        for nth in 0..count {
            self.seq += 1;
            let offset = (nth * 389 * BLOCK % SIZE) as u64;
            let op = Op::Write { offset, len: BLOCK as u64, fill: self.seq };
            self.node.propose(op.encode(self.seq, self.volume)).unwrap();
            self.model.apply(op);
        }
    }

    /// Runs a checkpoint beside a client that writes whenever the checkpoint waits. Returns the
    /// growth of the log, or `None` if the log became full.
    fn race(&mut self) -> Option<u64> {
        let Node { checkpointer, log, segments, index, term, .. } = &mut self.node;
        let (plan, start) = (checkpointer.pace_plan(), segments.next_position());
        let (speed, is_full) = (Speed::Gentle, false);
        let mut race = Race { plan, log, index: *index, term: *term, speed, is_full };
        checkpointer.run_paced(&mut race).unwrap();
        (!race.is_full).then(|| segments.next_position().0 - start.0)
    }
}

struct Race<'a> {
    plan: PacePlan,
    log: &'a mut LogWriter,
    index: LogIndex,
    term: Term,
    speed: Speed,
    is_full: bool,
}

impl Pace for Race<'_> {
    fn speed(&self) -> Speed {
        self.speed
    }

    fn stepped(&mut self, progress: Progress) {
        let data = Bytes::from(vec![1; CHUNK]);
        while !self.is_full {
            if let Some(speed) = self.plan.speed(progress, Duration::ZERO) {
                self.speed = speed;
                return;
            }
            self.index = self.index.next();
            let (index, term, kind) = (self.index, self.term, EntryKind::Command);
            let entry = EntryRecord { shard: SHARD, index, term, kind, data: &data };
            self.is_full = self.log.append_ordinary(&[Record::Entry(entry)]).is_err();
        }
    }
}

/// Takes gentle steps, and keeps what a power failure after each step would leave.
struct GentleSteps<'a> {
    disk: &'a MemoryDisk,
    crashed: Vec<MemoryDisk>,
}

impl Pace for GentleSteps<'_> {
    fn speed(&self) -> Speed {
        Speed::Gentle
    }

    fn stepped(&mut self, progress: Progress) {
        let styles = [CrashStyle::Kept, CrashStyle::Clean];
        self.crashed.extend(styles.map(|style| self.disk.after_crash_as(style, progress.done)));
    }
}

#[test]
fn a_paced_checkpoint_follows_the_growth_of_the_log() {
    let mut fixture = Fixture::new();
    fixture.scatter(512);
    let grown = fixture.race().unwrap();
    assert!(grown.abs_diff(3 * MIB) <= 2 * CHUNK as u64, "the log grew by {grown} bytes");
    fixture.model.check(&fixture.node, fixture.volume).unwrap();
}

#[test]
fn a_checkpoint_speeds_up_as_it_falls_behind() {
    let mut fixture = Fixture::new();
    fixture.scatter(8);
    let plan = fixture.node.checkpointer.pace_plan();
    let speed =
        |done, elapsed| plan.speed(Progress { done, total: 100, is_urgent: false }, elapsed);
    let half = PACED_TIME_MAX / 2;
    assert_eq!(speed(60, half), None);
    assert_eq!(speed(45, half), Some(Speed::Gentle));
    assert_eq!(speed(20, half), Some(Speed::Brisk));
    assert_eq!(speed(120, PACED_TIME_MAX), Some(Speed::Full));
}

#[test]
fn a_checkpoint_that_finds_damage_stops_waiting() {
    let mut fixture = Fixture::new();
    fixture.scatter(512);
    fixture.disk.fail_reads("log/000000.seg", 0..MIB);
    assert_eq!(fixture.race(), Some(0));
}

/// The number of ranges that a checkpoint reads ahead after 40 MiB of scattered writes.
fn ranges_read_ahead(log_cache_bytes: usize) -> u64 {
    const WRITES: u64 = 5120;
    const LEN: u64 = 2 * BLOCK as u64;
    let disk = MemoryDisk::new(1);
    let options = StoreOptions { log_bytes_max: 256 * MIB, log_cache_bytes, ..options() };
    let mut node = Node::open_with(&disk, options).unwrap();
    let volume = node.prepare("v", WRITES * LEN).unwrap();
    for seq in 1..=WRITES {
        let op = Op::Write { offset: seq * 389 % WRITES * LEN, len: LEN, fill: seq };
        node.propose(op.encode(seq, volume)).unwrap();
    }
    let mut work = 0;
    node.checkpointer.run_paced(&mut |progress: Progress| work = progress.total).unwrap();
    (work * CHUNK as u64 - WRITES * LEN) / READ_AHEAD_BYTES
}

// Bug: a checkpoint read the log from the disk, although a large cache had all its blocks.
#[test]
fn a_checkpoint_reads_ahead_only_what_the_cache_will_lack() {
    // The middle cache holds all entries now, but new writes would evict half of them.
    let [none, middle, large] = [0, 64 << 20, 128 << 20].map(ranges_read_ahead);
    assert!(large <= 1 && none / 2 < middle && middle < none, "{none}, {middle}, {large}");
}

/// Whether the log fills during a checkpoint that begins late, with half of the log used.
fn log_fills() -> bool {
    let mut fixture = Fixture::new();
    fixture.scatter(1024);
    fixture.race().is_none()
}

#[test]
fn a_paced_checkpoint_ends_before_the_log_is_full() {
    assert!(!log_fills());
}

#[test]
fn pace_ignores_fill_is_detected() {
    nbd_planted::plant(Some(nbd_planted::Fault::PaceIgnoresFill));
    assert!(log_fills());
    nbd_planted::plant(None);
}

#[test]
fn a_crash_after_any_gentle_step_loses_nothing() {
    let mut fixture = Fixture::new();
    fixture.scatter(256);
    fixture.node.checkpoint().unwrap();
    fixture.scatter(384);
    let Fixture { disk, mut node, volume, model, .. } = fixture;
    let mut pace = GentleSteps { disk: &disk, crashed: Vec::new() };
    let report = node.checkpointer.run_paced(&mut pace).unwrap();
    let steps = pace.crashed.len() as u64 / 2;
    assert!(steps * GENTLE_BATCH_BYTES >= report.bytes, "{steps} steps wrote {report:?}");
    for crashed in &pace.crashed {
        model.check(&Node::open_with(crashed, uncached()).unwrap(), volume).unwrap();
    }
    model.check(&node, volume).unwrap();
}

// Goal: steady writes to one block, which keep checkpoints running, hide no damage beside it.
#[test]
fn the_scrub_finds_damage_in_a_chunk_that_the_running_checkpoint_changes() {
    let Fixture { disk, mut node, volume, .. } = Fixture::new();
    let write = |seq, len| Op::Write { offset: 0, len, fill: seq }.encode(seq, volume);
    node.propose(write(1, 2 * BLOCK as u64)).unwrap();
    node.checkpoint().unwrap();
    disk.flip_bit("data", BLOCK as u64);
    node.propose(write(2, BLOCK as u64)).unwrap();
    let mut damaged = Vec::new();
    let mut scrub = |_| damaged = node.reader.stored().scrub(None, 100).unwrap().damaged;
    node.checkpointer.run_paced(&mut scrub).unwrap();
    assert_eq!(damaged.len(), 1);
}
