//! Disk space of deleted data goes back to the file system.

#![allow(
    clippy::unwrap_used,
    clippy::cast_possible_truncation,
    reason = "a test may panic, and its numbers are small"
)]

mod common;

use common::{CHUNK, MIB, Model, Node, Op};
use nbd_log::io::{CrashStyle, Disk as _, MemoryDisk};
use nbd_store::{
    CheckpointError, ReservationKind, ReservationResult, VolumeId, encode_delete_volume,
};

const CHUNKS: usize = 500;
const SIZE: usize = CHUNKS * CHUNK;
const CAPACITY: u64 = 400 * MIB;

struct Written {
    disk: MemoryDisk,
    node: Node,
    volume: VolumeId,
    model: Model,
    seq: u64,
}

impl Written {
    /// A volume whose chunks are all at home.
    fn new() -> Self {
        let disk = MemoryDisk::new(4);
        disk.set_capacity(CAPACITY);
        let mut node = Node::open(&disk).unwrap();
        let volume = node.prepare("v", SIZE as u64).unwrap();
        let mut all = Self { disk, node, volume, model: Model::new(SIZE), seq: 0 };
        all.fill(0..CHUNKS, 1);
        all
    }

    fn change(&mut self, op: Op) {
        self.seq += 1;
        self.node.propose(op.encode(self.seq, self.volume)).unwrap();
        self.model.apply(op);
    }

    fn fill(&mut self, chunks: std::ops::Range<usize>, fill: u64) {
        for chunk in chunks {
            self.change(Op::Write { offset: (chunk * CHUNK) as u64, len: CHUNK as u64, fill });
        }
        self.node.checkpoint().unwrap();
    }

    fn trim(&mut self, chunks: std::ops::Range<usize>) {
        let (offset, len) = ((chunks.start * CHUNK) as u64, (chunks.len() * CHUNK) as u64);
        self.change(Op::Trim { offset, len });
        self.node.checkpoint().unwrap();
    }

    fn check(&self) {
        self.model.check(&self.node, self.volume).unwrap();
    }

    /// The same after the node was closed and opened.
    fn check_reopened(self) {
        drop(self.node);
        let node = Node::open(&self.disk).unwrap();
        self.model.check(&node, self.volume).unwrap();
    }
}

/// Gives all space back that nobody needs. Returns it in bytes.
fn give_back(node: &mut Node) -> u64 {
    node.checkpointer.unused_slots();
    let unused = node.checkpointer.unused_slots();
    let mut returned = 0;
    loop {
        match node.checkpointer.return_space(unused - returned).unwrap() {
            0 => return returned * CHUNK as u64,
            slots => returned += slots,
        }
    }
}

#[test]
fn space_of_a_deleted_volume_goes_back_and_is_allocated_again() {
    let mut all = Written::new();
    let before = all.disk.space_available().unwrap();
    assert!(give_back(&mut all.node) < 65 * MIB, "only what the file has grown by in advance");
    all.node.propose(encode_delete_volume(all.volume, true)).unwrap();
    all.node.checkpoint().unwrap();
    assert!(give_back(&mut all.node) >= SIZE as u64);
    let after = all.disk.space_available().unwrap();
    assert!(after >= before + SIZE as u64 - MIB, "{before} bytes were free, then {after}");
    all.volume = all.node.prepare("w", SIZE as u64).unwrap();
    (all.model, all.seq) = (Model::new(SIZE), 0);
    all.node.propose(common::open_session(all.volume)).unwrap();
    all.fill(0..CHUNKS, 2);
    all.check();
    all.check_reopened();
}

#[test]
fn slots_needed_since_the_last_look_are_kept() {
    let mut all = Written::new();
    give_back(&mut all.node);
    all.trim(0..100);
    all.node.checkpointer.unused_slots();
    all.fill(0..70, 2);
    all.trim(0..70);
    assert_eq!(all.node.checkpointer.unused_slots(), 30);
}

/// The disk has exactly as much room as admission thinks: whoever takes returned space makes new
/// data impossible, and that is known before a mutation is admitted.
#[test]
fn returned_space_has_to_be_there_before_new_data_is_admitted() {
    let mut all = Written::new();
    all.trim(0..300);
    let mutation = |node: &Node, chunks: usize| {
        let len = (chunks * CHUNK) as u64;
        node.reader.admit(all.volume, 0, len, ReservationKind::Write).unwrap()
    };
    give_back(&mut all.node);
    assert!(matches!(mutation(&all.node, 250), ReservationResult::Reserved(_)));
    // Another program takes the space.
    let used = CAPACITY - all.disk.space_available().unwrap();
    all.disk.set_capacity(used + 16 * MIB);
    all.node.space.refresh().unwrap();
    assert!(matches!(mutation(&all.node, 250), ReservationResult::NoSpace));
    all.disk.set_capacity(CAPACITY);
    let granted = mutation(&all.node, 250);
    assert!(matches!(granted, ReservationResult::Reserved(_)));
    drop(granted);
    all.fill(0..250, 5);
    all.check();
}

#[test]
fn space_that_the_log_needs_is_kept() {
    let mut all = Written::new();
    all.trim(0..300);
    for chunk in 0..50 {
        all.change(Op::Write { offset: (chunk * CHUNK) as u64, len: 4096, fill: 3 });
    }
    give_back(&mut all.node);
    // Another program takes all that the disk has left, but for the metadata.
    let used = CAPACITY - all.disk.space_available().unwrap();
    all.disk.set_capacity(used + 2 * MIB);
    all.node.checkpoint().unwrap();
    all.check();
}

#[test]
fn a_disk_too_full_for_metadata_is_left_alone() {
    let mut all = Written::new();
    all.trim(0..300);
    let used = CAPACITY - all.disk.space_available().unwrap();
    all.disk.set_capacity(used + 1000);
    let refused = all.node.checkpointer.return_space(100);
    assert!(matches!(refused, Err(CheckpointError::NoSpace)), "{refused:?}");
    all.disk.set_capacity(CAPACITY);
    assert!(give_back(&mut all.node) >= 300 * CHUNK as u64);
    all.fill(0..300, 2);
    all.check();
}

#[test]
fn a_file_system_without_holes_keeps_the_space_for_new_data() {
    let mut all = Written::new();
    all.disk.refuse_holes();
    all.trim(0..300);
    let (disk, room) = (all.disk.space_available().unwrap(), all.node.space.available_bytes());
    assert_eq!(give_back(&mut all.node), 0);
    assert_eq!(all.node.checkpointer.unused_slots(), 0, "nobody tries again");
    assert_eq!(all.node.space.available_bytes(), room);
    all.fill(0..300, 2);
    assert!(all.disk.space_available().unwrap() >= disk - MIB, "no new space was needed");
    all.check();
    all.check_reopened();
}

/// Power fails at each sync while space is given back. The holes are there afterwards, so the slots
/// must not seem to have space.
#[test]
fn holes_come_only_after_the_slots_are_known_to_have_no_space() {
    let mut all = Written::new();
    all.trim(0..CHUNKS);
    drop(all.node);
    let mut granted = 0;
    for n in 1.. {
        let (disk, mut node) = Node::open_failing_copy(&all.disk, n);
        let done = node.checkpointer.return_space(u64::MAX).is_ok();
        drop(node);
        let disk = disk.after_crash_as(CrashStyle::Kept, n);
        // Another program takes what the disk has left, but for log and metadata.
        let used = CAPACITY - disk.space_available().unwrap();
        disk.set_capacity(used + 8 * MIB);
        let mut node = Node::open(&disk).unwrap();
        let admission = node.reader.admit(all.volume, 0, SIZE as u64, ReservationKind::Write);
        if let ReservationResult::Reserved(_) = admission.unwrap() {
            granted += 1;
            for (seq, chunk) in (all.seq + 1..).zip(0..CHUNKS) {
                let offset = (chunk * CHUNK) as u64;
                let write = Op::Write { offset, len: CHUNK as u64, fill: 7 };
                node.propose(write.encode(seq, all.volume)).unwrap();
            }
            node.checkpoint().unwrap_or_else(|error| panic!("no space, at {n}: {error:?}"));
        }
        if done {
            assert!(granted > 0, "the slots had space at first");
            return;
        }
    }
}

/// Power fails at each sync while space is given back, and while some of it is taken again.
#[test]
fn power_loss_while_space_is_given_back() {
    let mut all = Written::new();
    all.trim(100..CHUNKS);
    for chunk in 100..160 {
        all.change(Op::Write { offset: (chunk * CHUNK) as u64, len: 4096, fill: 3 });
    }
    let index = all.node.index;
    drop(all.node);
    for n in 1.. {
        let (disk, mut node) = Node::open_failing_copy(&all.disk, n);
        let steps = [node.checkpointer.return_space(u64::MAX).is_ok(), node.checkpoint().is_ok()];
        drop(node);
        for style in [CrashStyle::Clean, CrashStyle::Kept, CrashStyle::Blocks] {
            let disk = disk.after_crash_as(style, n);
            let mut node = Node::open(&disk).unwrap();
            assert_eq!(node.index, index);
            all.model.check(&node, all.volume).unwrap_or_else(|e| panic!("at {n}: {e}"));
            node.checkpoint().unwrap();
            // Whatever was cut short is done now.
            give_back(&mut node);
            let used = CAPACITY - disk.space_available().unwrap();
            assert!(used < 260 * CHUNK as u64 + 12 * MIB, "{used} bytes are in use, at {n}");
            all.model.check(&node, all.volume).unwrap_or_else(|e| panic!("at {n}: {e}"));
        }
        if steps == [true, true] {
            assert!(n > 5, "more than one transaction");
            return;
        }
    }
}
