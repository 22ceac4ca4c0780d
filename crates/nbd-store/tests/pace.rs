//! Paced checkpoints, and how checkpoints read the log.

#![allow(
    clippy::unwrap_used,
    clippy::cast_possible_truncation,
    reason = "a test may panic, and its numbers are small"
)]

mod common;

use std::time::Duration;

use bytes::Bytes;
use common::{BLOCK, CHUNK, MIB, Model, Node, Op, SHARD, options};
use nbd_log::io::{CrashStyle, MemoryDisk};
use nbd_log::log::{EntryKind, EntryRecord, LogWriter, Record};
use nbd_model::{LogIndex, Term, VolumeId};
use nbd_store::limits::{GENTLE_BATCH_BYTES, PACED_TIME_MAX};
use nbd_store::{
    CheckpointError, Pace, PacePlan, PartialDamagePolicy, Progress, Speed, StoreFault, StoreOptions,
};

const SIZE: usize = 64 * CHUNK;

/// A node without a log cache, so that checkpoints read the disk.
struct Fixture {
    disk: MemoryDisk,
    node: Node,
    volume: VolumeId,
    model: Model,
    seq: u64,
}

fn uncached(fault: Option<StoreFault>) -> StoreOptions {
    StoreOptions { log_bytes_max: 16 * MIB, log_cache_bytes: 0, fault, ..options() }
}

impl Fixture {
    fn new(fault: Option<StoreFault>) -> Self {
        let disk = MemoryDisk::new(1);
        let mut node = Node::open_with(&disk, uncached(fault)).unwrap();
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
    fn race(&mut self, growth_bytes: u64) -> Option<u64> {
        let Node { checkpointer, log, segments, index, term, .. } = &mut self.node;
        let (plan, start) = (checkpointer.pace_plan(growth_bytes), segments.next_position());
        let (speed, is_full) = (Speed::Gentle, false);
        let mut race = Race { plan, log, index: *index, term: *term, speed, is_full };
        checkpointer.run_with_policy(PartialDamagePolicy::Accept, &mut race).unwrap();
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

/// Takes this many gentle steps, and then halts.
struct GentleSteps {
    left: usize,
    done: u64,
}

impl Pace for GentleSteps {
    fn speed(&self) -> Speed {
        if self.left == 0 { Speed::Halt } else { Speed::Gentle }
    }

    fn stepped(&mut self, progress: Progress) {
        assert!((progress.done - self.done) * BLOCK as u64 <= GENTLE_BATCH_BYTES);
        (self.left, self.done) = (self.left - 1, progress.done);
    }
}

#[test]
fn a_paced_checkpoint_follows_the_growth_of_the_log() {
    let mut fixture = Fixture::new(None);
    fixture.scatter(512);
    let grown = fixture.race(2 * MIB).unwrap();
    assert!(grown.abs_diff(2 * MIB) <= 2 * CHUNK as u64, "the log grew by {grown} bytes");
    fixture.model.check(&fixture.node, fixture.volume).unwrap();
}

#[test]
fn a_checkpoint_speeds_up_as_it_falls_behind() {
    let plan = Fixture::new(None).node.checkpointer.pace_plan(MIB);
    let speed = |done, elapsed| plan.speed(Progress { done, total: 100 }, elapsed);
    let half = PACED_TIME_MAX / 2;
    assert_eq!(speed(60, half), None);
    assert_eq!(speed(45, half), Some(Speed::Gentle));
    assert_eq!(speed(20, half), Some(Speed::Brisk));
    assert_eq!(speed(120, PACED_TIME_MAX), Some(Speed::Full));
}

/// Whether the log fills during a checkpoint that begins late, with half of the log used.
fn log_fills(fault: Option<StoreFault>) -> bool {
    let mut fixture = Fixture::new(fault);
    fixture.scatter(1024);
    fixture.race(8 * MIB).is_none()
}

#[test]
fn a_paced_checkpoint_ends_before_the_log_is_full() {
    assert!(!log_fills(None));
}

#[cfg(feature = "planted-faults")]
#[test]
fn pace_ignores_fill_is_detected() {
    assert!(log_fills(Some(StoreFault::PaceIgnoresFill)));
}

#[test]
fn an_interrupted_checkpoint_loses_nothing() {
    let mut fixture = Fixture::new(None);
    fixture.scatter(256);
    fixture.node.checkpoint().unwrap();
    fixture.scatter(384);
    let Fixture { disk, mut node, volume, model, .. } = fixture;
    let backlog = node.checkpointer.dirty_log_bytes();
    let mut pace = GentleSteps { left: 3, done: 0 };
    let ended = node.checkpointer.run_with_policy(PartialDamagePolicy::Accept, &mut pace);
    assert!(matches!(ended, Err(CheckpointError::Interrupted)), "{ended:?}");
    assert_eq!(node.checkpointer.dirty_log_bytes(), backlog);
    for style in [CrashStyle::Kept, CrashStyle::Clean] {
        let restarted = Node::open_with(&disk.after_crash_as(style, 1), uncached(None)).unwrap();
        model.check(&restarted, volume).unwrap();
    }
    node.checkpoint().unwrap();
    model.check(&node, volume).unwrap();
}

#[test]
fn scattered_blocks_share_the_reads_of_the_log() {
    let mut fixture = Fixture::new(None);
    fixture.scatter(512);
    let before = fixture.disk.reads();
    fixture.node.checkpoint().unwrap();
    let reads = fixture.disk.reads() - before;
    assert!(reads < 32, "{reads} reads for 512 blocks in 4 MiB of log");
    fixture.model.check(&fixture.node, fixture.volume).unwrap();
}

#[test]
fn a_bad_sector_between_two_blocks_damages_neither() {
    let mut fixture = Fixture::new(None);
    fixture.scatter(8);
    let hidden = fixture.node.last_position.0 % MIB;
    // These writes replace all earlier ones but the last two, and then the last one too.
    fixture.scatter(6);
    fixture.seq += 1;
    let op = Op::Trim { offset: (7 * 389 * BLOCK % SIZE) as u64, len: BLOCK as u64 };
    fixture.node.propose(op.encode(fixture.seq, fixture.volume)).unwrap();
    fixture.model.apply(op);
    fixture.disk.fail_reads("log/000000.seg", hidden..hidden + 512);
    assert_eq!(fixture.node.checkpointer.run().unwrap().corrupt_blocks, 0);
    fixture.model.check(&fixture.node, fixture.volume).unwrap();
}

#[test]
fn only_writes_of_a_chunk_or_more_count_as_large() {
    let mut fixture = Fixture::new(None);
    fixture.scatter(3);
    let op = Op::Write { offset: 512, len: CHUNK as u64, fill: 1 };
    fixture.node.propose(op.encode(4, fixture.volume)).unwrap();
    let gauge = fixture.node.checkpointer.gauge();
    assert_eq!(gauge.large_write_bytes(), CHUNK as u64);
    fixture.node.checkpoint().unwrap();
    assert_eq!(gauge.large_write_bytes(), 0);
}
