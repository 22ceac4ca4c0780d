//! Disk space of deleted data goes back to the file system.

use nbd_log::io::{CrashStyle, Disk as _, MemoryDisk};
use nbd_model::{VolumeId, encode_delete_volume};
use nbd_store::{CheckpointError, ReservationKind, ReservationResult};

use crate::common::{self, CHUNK, MIB, Model, Node, Op};

const CHUNKS: usize = 500;
const SIZE: usize = CHUNKS * CHUNK;
const CAPACITY: u64 = 400 * MIB;

struct WrittenVolume {
    disk: MemoryDisk,
    node: Node,
    volume: VolumeId,
    model: Model,
    seq: u64,
}

impl WrittenVolume {
    /// Creates a fully written and checkpointed volume.
    fn new() -> Self {
        let disk = MemoryDisk::new(4);
        disk.set_capacity(CAPACITY);
        let mut node = Node::open(&disk).unwrap();
        let volume = node.prepare("v", SIZE as u64).unwrap();
        let mut store = Self { disk, node, volume, model: Model::new(SIZE), seq: 0 };
        store.fill(0..CHUNKS, 1);
        store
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

    /// Compares the volume with the model after a restart.
    fn check_reopened(self) {
        drop(self.node);
        let node = Node::open(&self.disk).unwrap();
        self.model.check(&node, self.volume).unwrap();
    }
}

/// Returns all unused space to the file system, and reports the number of bytes.
fn return_unused_space(node: &mut Node) -> u64 {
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
    let mut store = WrittenVolume::new();
    let before = store.disk.space_available().unwrap();
    assert!(return_unused_space(&mut store.node) < 65 * MIB, "only preallocated space is unused");
    store.node.propose(encode_delete_volume(store.volume, true)).unwrap();
    store.node.checkpoint().unwrap();
    assert!(return_unused_space(&mut store.node) >= SIZE as u64);
    let after = store.disk.space_available().unwrap();
    assert!(after >= before + SIZE as u64 - MIB, "{before} bytes were free, then {after}");
    store.volume = store.node.prepare("w", SIZE as u64).unwrap();
    (store.model, store.seq) = (Model::new(SIZE), 0);
    store.node.propose(common::open_session(store.volume)).unwrap();
    store.fill(0..CHUNKS, 2);
    store.check();
    store.check_reopened();
}

#[test]
fn recently_used_slots_are_kept() {
    let mut store = WrittenVolume::new();
    return_unused_space(&mut store.node);
    store.trim(0..100);
    store.node.checkpointer.unused_slots();
    store.fill(0..70, 2);
    store.trim(0..70);
    assert_eq!(store.node.checkpointer.unused_slots(), 30);
}

/// Space reservation tracks the real free space. If another program uses the returned space, new
/// data is refused before it is proposed.
#[test]
fn new_data_is_refused_if_the_returned_space_is_gone() {
    let mut store = WrittenVolume::new();
    store.trim(0..300);
    let mutation = |node: &Node, chunks: usize| {
        let len = (chunks * CHUNK) as u64;
        node.reader.stored().reserve(store.volume, 0, len, ReservationKind::Write).unwrap()
    };
    return_unused_space(&mut store.node);
    assert!(matches!(mutation(&store.node, 250), ReservationResult::Reserved(_)));
    // Another program takes the space.
    let used = CAPACITY - store.disk.space_available().unwrap();
    store.disk.set_capacity(used + 16 * MIB);
    store.node.space.refresh().unwrap();
    assert!(matches!(mutation(&store.node, 250), ReservationResult::NoSpace));
    store.disk.set_capacity(CAPACITY);
    let reserved = mutation(&store.node, 250);
    assert!(matches!(reserved, ReservationResult::Reserved(_)));
    drop(reserved);
    store.fill(0..250, 5);
    store.check();
}

#[test]
fn space_that_the_log_needs_is_kept() {
    let mut store = WrittenVolume::new();
    store.trim(0..300);
    for chunk in 0..50 {
        store.change(Op::Write { offset: (chunk * CHUNK) as u64, len: 4096, fill: 3 });
    }
    return_unused_space(&mut store.node);
    // Another program uses all free space except a little for metadata.
    let used = CAPACITY - store.disk.space_available().unwrap();
    store.disk.set_capacity(used + 2 * MIB);
    store.node.checkpoint().unwrap();
    store.check();
}

#[test]
fn a_disk_too_full_for_metadata_is_left_alone() {
    let mut store = WrittenVolume::new();
    store.trim(0..300);
    let used = CAPACITY - store.disk.space_available().unwrap();
    store.disk.set_capacity(used + 1000);
    let refused = store.node.checkpointer.return_space(100);
    assert!(matches!(refused, Err(CheckpointError::NoSpace)), "{refused:?}");
    store.disk.set_capacity(CAPACITY);
    assert!(return_unused_space(&mut store.node) >= 300 * CHUNK as u64);
    store.fill(0..300, 2);
    store.check();
}

#[test]
fn a_file_system_without_holes_keeps_the_space_for_new_data() {
    let mut store = WrittenVolume::new();
    store.disk.disable_hole_punching();
    store.trim(0..300);
    let (disk, available) =
        (store.disk.space_available().unwrap(), store.node.space.available_bytes());
    assert_eq!(return_unused_space(&mut store.node), 0);
    assert_eq!(store.node.checkpointer.unused_slots(), 0, "hole punching is not retried");
    assert_eq!(store.node.space.available_bytes(), available);
    store.fill(0..300, 2);
    assert!(store.disk.space_available().unwrap() >= disk - MIB, "no new space was needed");
    store.check();
    store.check_reopened();
}

/// Power fails at each sync while space is returned. Punched holes survive the crash, so their
/// slots must not count as having disk space.
#[test]
fn holes_are_punched_only_after_the_metadata_commit() {
    let mut store = WrittenVolume::new();
    store.trim(0..CHUNKS);
    drop(store.node);
    let mut reserved = 0;
    for n in 1.. {
        let (disk, mut node) = Node::open_failing_copy(&store.disk, n);
        let done = node.checkpointer.return_space(u64::MAX).is_ok();
        drop(node);
        let disk = disk.after_crash_as(CrashStyle::Kept, n);
        // Another program uses all free space except enough for the log and metadata.
        let used = CAPACITY - disk.space_available().unwrap();
        disk.set_capacity(used + 8 * MIB);
        let mut node = Node::open(&disk).unwrap();
        let result =
            node.reader.stored().reserve(store.volume, 0, SIZE as u64, ReservationKind::Write);
        if let ReservationResult::Reserved(_) = result.unwrap() {
            reserved += 1;
            for (seq, chunk) in (store.seq + 1..).zip(0..CHUNKS) {
                let offset = (chunk * CHUNK) as u64;
                let write = Op::Write { offset, len: CHUNK as u64, fill: 7 };
                node.propose(write.encode(seq, store.volume)).unwrap();
            }
            node.checkpoint().unwrap_or_else(|error| panic!("no space, at {n}: {error:?}"));
        }
        if done {
            assert!(reserved > 0, "the slots had space at first");
            return;
        }
    }
}

/// Power fails at each sync while space is returned and partly allocated again.
#[test]
fn power_loss_while_space_is_given_back() {
    let mut store = WrittenVolume::new();
    store.trim(100..CHUNKS);
    for chunk in 100..160 {
        store.change(Op::Write { offset: (chunk * CHUNK) as u64, len: 4096, fill: 3 });
    }
    let index = store.node.index;
    drop(store.node);
    for n in 1.. {
        let (disk, mut node) = Node::open_failing_copy(&store.disk, n);
        let steps = [node.checkpointer.return_space(u64::MAX).is_ok(), node.checkpoint().is_ok()];
        drop(node);
        for style in [CrashStyle::Clean, CrashStyle::Kept, CrashStyle::Blocks] {
            let disk = disk.after_crash_as(style, n);
            let mut node = Node::open(&disk).unwrap();
            assert_eq!(node.index, index);
            store.model.check(&node, store.volume).unwrap_or_else(|e| panic!("at {n}: {e}"));
            node.checkpoint().unwrap();
            // Complete the interrupted work.
            return_unused_space(&mut node);
            let used = CAPACITY - disk.space_available().unwrap();
            assert!(used < 260 * CHUNK as u64 + 12 * MIB, "{used} bytes are in use, at {n}");
            store.model.check(&node, store.volume).unwrap_or_else(|e| panic!("at {n}: {e}"));
        }
        if steps == [true, true] {
            assert!(n > 5, "more than one transaction");
            return;
        }
    }
}
