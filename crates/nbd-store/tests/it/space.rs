//! Space reservations and checkpoints on a full disk.

mod branches;
mod snapshots;
mod spare;

use std::sync::Arc;

use nbd_log::io::{Disk as _, MemoryDisk};
use nbd_model::{Epoch, Outcome, VolumeId, encode_write};
use nbd_store::limits::SPARE_SLOTS;
use nbd_store::{
    CheckpointError, ReservationKind, ReservationResult, ReservationTally, SpaceReservation,
};

use crate::common::{self, BLOCK, CHUNK, MIB, Model, Node, Op, SESSION};

const SIZE: usize = 400 * CHUNK;
const WRITE: ReservationKind = ReservationKind::Write;

fn write(chunk: usize, fill: u64) -> Op {
    Op::Write { offset: (chunk * CHUNK) as u64, len: CHUNK as u64, fill }
}

/// Reserves space as the service does, and runs a checkpoint if the store asks for one.
fn reserve(
    node: &mut Node,
    volume: VolumeId,
    (offset, len): (u64, u64),
    kind: ReservationKind,
) -> Option<SpaceReservation> {
    for _ in 0..3 {
        match node.reader.stored().reserve(volume, offset, len, kind).unwrap() {
            ReservationResult::Reserved(reservation) => return Some(reservation),
            ReservationResult::RetryLater | ReservationResult::NoSpace => return None,
            ReservationResult::NeedCheckpoint => node.checkpoint().unwrap(),
        }
    }
    panic!("the reservation is still undecided after checkpoints");
}

struct FullDisk {
    disk: MemoryDisk,
    node: Node,
    volume: VolumeId,
    model: Model,
    seq: u64,
    chunks: usize,
}

impl FullDisk {
    fn change(&mut self, op: Op) {
        self.seq += 1;
        let outcomes = self.node.propose(op.encode(self.seq, self.volume)).unwrap();
        assert_eq!(outcomes, [Outcome::Done]);
        self.model.apply(op);
    }

    fn check(&self) {
        self.model.check(&self.node, self.volume).unwrap();
    }
}

/// Writes new chunks until a reservation is refused, which must happen before any write fails.
fn filled() -> FullDisk {
    let disk = MemoryDisk::new(4);
    let mut node = Node::open(&disk).unwrap();
    let volume = node.prepare("v", SIZE as u64).unwrap();
    node.checkpoint().unwrap();
    // Leave space for the full log, the reserve and some chunks.
    disk.set_capacity(8 * MIB + 12 * MIB + 10 * MIB);
    node.space.refresh().unwrap();
    let (model, seq, chunks) = (Model::new(SIZE), 0, 0);
    let mut store = FullDisk { disk, node, volume, model, seq, chunks };
    while let Some(_reservation) =
        reserve(&mut store.node, volume, write(store.chunks, 1).range(), WRITE)
    {
        store.change(write(store.chunks, 1));
        store.chunks += 1;
        assert!(store.chunks < 1000, "the disk never became full");
    }
    assert!(store.chunks > 100, "{} chunks fitted", store.chunks);
    store.node.checkpoint().unwrap();
    store.check();
    store
}

// Bug: the node acknowledged writes that its data file could not hold, and then failed for good.
#[test]
fn the_greatest_size_of_a_file_limits_the_space() {
    let (disk, slots) = (MemoryDisk::new(4), 200);
    disk.set_file_bytes_max(slots * CHUNK as u64 + 4096);
    let mut node = Node::open(&disk).unwrap();
    let volume = node.prepare("v", SIZE as u64).unwrap();
    let mut store = FullDisk { disk, node, volume, model: Model::new(SIZE), seq: 0, chunks: 0 };
    for round in 1..3 {
        store.chunks = 0;
        while reserve(&mut store.node, volume, write(store.chunks, 1).range(), WRITE).is_some() {
            store.change(write(store.chunks, round));
            store.chunks += 1;
        }
        assert_eq!(store.chunks as u64, slots - SPARE_SLOTS, "round {round}");
        store.node.checkpoint().unwrap();
        store.check();
        // Slots whose space was returned lie within the limit, and so count again.
        store.change(Op::Trim { offset: 0, len: SIZE as u64 });
        store.node.checkpoint().unwrap();
        assert_eq!(store.node.checkpointer.return_space(u64::MAX).unwrap(), slots);
    }
    // An earlier release has acknowledged more than fits. A trim lets the node continue.
    for chunk in 0..slots as usize + 10 {
        store.change(Op::Write { offset: (chunk * CHUNK) as u64, len: 4096, fill: 3 });
    }
    assert!(matches!(store.node.checkpointer.run(), Err(CheckpointError::NoSpace)));
    store.check();
    store.change(Op::Trim { offset: 0, len: 100 * CHUNK as u64 });
    store.node.checkpoint().unwrap();
    store.check();
    drop(store.node);
    store.disk.set_file_bytes_max(slots / 2 * CHUNK as u64);
    let refusal = Node::open(&store.disk).err().unwrap();
    assert!(format!("{refusal:?}").contains("ulimit -f"), "{refusal:?}");
}

#[test]
fn a_full_disk_refuses_new_chunks_and_nothing_else() {
    let mut store = filled();
    let (volume, chunks) = (store.volume, store.chunks);
    // Whole and partial overwrites still work, even for all chunks at once. This needs more new
    // slots than are free.
    for round in 2..5 {
        for chunk in 0..chunks {
            let op = match (chunk + round) % 3 {
                0 => write(chunk, round as u64),
                _ => Op::Write {
                    offset: (chunk * CHUNK + 300) as u64,
                    len: BLOCK as u64,
                    fill: round as u64,
                },
            };
            let (offset, len) = op.range();
            let reservation = reserve(&mut store.node, volume, (offset, len), WRITE);
            assert!(reservation.is_some(), "chunk {chunk} has a slot");
            store.change(op);
        }
        store.node.checkpoint().unwrap();
        store.check();
        // One or two chunks might fit, because the file grows by whole slots. Eight must not.
        let some = (((chunks + 10) * CHUNK) as u64, 8 * CHUNK as u64);
        assert!(reserve(&mut store.node, volume, some, WRITE).is_none());
    }
    let no_hole = ReservationKind::WriteZeroes { no_hole: true };
    let some = (((chunks + 10) * CHUNK) as u64, 8 * CHUNK as u64);
    assert!(reserve(&mut store.node, volume, some, no_hole).is_none(), "NO_HOLE needs space");
    let whole = (0, SIZE as u64);
    let hole = ReservationKind::WriteZeroes { no_hole: false };
    assert!(reserve(&mut store.node, volume, whole, hole).is_some());
    assert!(reserve(&mut store.node, volume, whole, ReservationKind::Trim).is_some());
    drop(store.node);
    store.node = Node::open(&store.disk).unwrap();
    store.check();
}

#[test]
fn trims_free_space() {
    let mut store = filled();
    let (volume, chunks) = (store.volume, store.chunks);
    store.change(Op::Trim { offset: 0, len: 20 * CHUNK as u64 });
    let mut taken = 0;
    while let Some(_reservation) =
        reserve(&mut store.node, volume, write(chunks + taken, 9).range(), WRITE)
    {
        store.change(write(chunks + taken, 9));
        taken += 1;
        assert!(taken < 100, "the disk never became full");
    }
    // Allow a difference of one chunk, because the database may have grown by a few pages.
    assert!((19..=21).contains(&taken), "{taken} chunks took the place of 20 trimmed ones");
    store.node.checkpoint().unwrap();
    store.check();
}

#[test]
fn reservations_are_counted_until_they_are_dropped() {
    let store = filled();
    let fast = |len| store.node.space.try_reserve(0, len, WRITE);
    assert!(fast(64 * MIB).is_none());
    assert!(store.node.space.try_reserve(0, u64::MAX, ReservationKind::Trim).is_some());
    store.disk.set_capacity(200 * MIB);
    store.node.space.refresh().unwrap();
    let first = fast(64 * MIB).unwrap();
    let available = store.node.space.available_bytes();
    let second = fast(available).unwrap();
    assert!(fast(CHUNK as u64).is_none());
    drop(first);
    assert_eq!(store.node.space.available_bytes(), 64 * MIB);
    drop(second);
    assert_eq!(store.node.space.available_bytes(), 64 * MIB + available);
}

#[test]
fn a_tally_counts_reservations_up_to_its_limit() {
    let node = Node::open(&MemoryDisk::new(4)).unwrap();
    let reservation = |chunks| node.space.try_reserve(0, chunks * CHUNK as u64, WRITE).unwrap();
    let tally = Arc::new(ReservationTally::default());
    let (mut first, mut second) = (reservation(3), reservation(3));
    assert!(first.count_in(&tally, 5));
    assert!(!second.count_in(&tally, 5), "only two are left");
    assert_eq!((tally.reserved(), tally.released()), (3, 0));
    second.shrink_to(2);
    assert!(second.count_in(&tally, 5));
    drop((first, second));
    assert_eq!((tally.reserved(), tally.released()), (5, 5));
    assert_eq!(node.space.status(0).claimed, SPARE_SLOTS);
}

#[test]
fn a_checkpoint_without_space_loses_nothing_and_can_be_retried() {
    let mut store = filled();
    let (volume, chunks) = (store.volume, store.chunks);
    // Write without reservations, to simulate another program using up the reserved space.
    for chunk in chunks..chunks + 100 {
        let (offset, len) = write(chunk, 5).range();
        let bytes = common::pattern(5, offset, len);
        store.seq += 1;
        let data = encode_write(SESSION, Epoch(1), store.seq, volume, offset, &bytes);
        store.node.propose(data).unwrap();
        store.model.apply(write(chunk, 5));
        if chunk % 20 == 0 {
            let kept = Op::Write { offset: 100, len: 5000, fill: chunk as u64 };
            store.change(kept);
        }
    }
    let full = |node: &mut Node| {
        let result = node.checkpointer.run();
        assert!(matches!(result, Err(CheckpointError::NoSpace)), "{result:?}");
    };
    full(&mut store.node);
    store.check();
    // Later mutations take precedence over the unflushed ones, even after another failed
    // checkpoint.
    store.change(Op::Trim { offset: (chunks * CHUNK) as u64, len: 10 * CHUNK as u64 });
    store.change(Op::Write { offset: (chunks * CHUNK) as u64 + 77, len: 10_000, fill: 6 });
    store.check();
    full(&mut store.node);
    store.check();
    store.change(Op::Trim { offset: CHUNK as u64, len: 70 * CHUNK as u64 });
    store.check();
    store.node.checkpoint().unwrap();
    store.check();
    let index = store.node.index;
    drop(store.node);
    store.node = Node::open(&store.disk).unwrap();
    assert_eq!(store.node.raft.applied, index);
    store.check();
}

/// Power fails in a checkpoint where each transaction reuses the slots that the previous one freed.
#[test]
fn power_loss_between_the_transactions_of_a_checkpoint() {
    let mut store = filled();
    for chunk in 0..store.chunks {
        let offset = (chunk * CHUNK + 300) as u64;
        store.change(Op::Write { offset, len: 700, fill: 2 });
    }
    store.change(Op::Trim { offset: 3 * CHUNK as u64, len: 5 * CHUNK as u64 });
    let index = store.node.index;
    drop(store.node);
    for n in 1.. {
        let (disk, mut node) = Node::open_failing_copy(&store.disk, n);
        let finished = node.checkpoint().is_ok();
        drop(node);
        let mut node = Node::open(&disk.after_crash(n)).unwrap();
        assert_eq!(node.index, index);
        store.model.check(&node, store.volume).unwrap_or_else(|e| panic!("at {n}: {e}"));
        node.checkpoint().unwrap();
        store.model.check(&node, store.volume).unwrap();
        if finished {
            assert!(n > 10, "more than one transaction");
            return;
        }
    }
}

/// Another program fills the disk, so checkpoints fail and the log cannot be freed. Overwrites must
/// stop while the log still has space for a trim. They wait instead of failing, because they need
/// no new space.
#[test]
fn a_checkpoint_without_space_leaves_log_space_for_trims() {
    let mut store = filled();
    let (volume, chunks) = (store.volume, store.chunks);
    let taken = 4096;
    let whole_disk = store.disk.space_available().unwrap();
    // A chunk that only the log has.
    store.change(write(chunks, 3));
    // Partial overwrites need new slots, but there is no space for even one.
    for chunk in 0..chunks {
        store.change(Op::Write { offset: (chunk * CHUNK + 300) as u64, len: 512, fill: 7 });
    }
    store.disk.set_capacity(28 * MIB - whole_disk + taken);
    let request_space = |node: &Node, op: Op| {
        let (offset, len) = op.range();
        node.reader.stored().reserve(volume, offset, len, WRITE).unwrap()
    };
    let mut overwrites = 0;
    let (refused, result) = loop {
        let starved = store.node.checkpoint().is_err();
        let op = Op::Write { offset: (overwrites % 50 * CHUNK) as u64, len: 65_536, fill: 9 };
        match request_space(&store.node, op) {
            ReservationResult::Reserved(_reservation) => store.change(op),
            result => break (starved, result),
        }
        overwrites += 1;
        assert!(overwrites < 1000, "the log never became full");
    };
    assert!(refused, "refused although the checkpoint succeeded");
    assert!(matches!(result, ReservationResult::RetryLater), "{result:?}");
    let in_log_only = request_space(&store.node, write(chunks, 4));
    assert!(matches!(in_log_only, ReservationResult::RetryLater), "{in_log_only:?}");
    let new = request_space(&store.node, write(chunks + 1, 4));
    assert!(matches!(new, ReservationResult::NoSpace), "{new:?}");
    assert_eq!(store.node.space.available_bytes(), 0, "operators see that the disk is full");
    // The log still accepts a trim, and writes resume once there is space.
    let trim = Op::Trim { offset: (60 * CHUNK) as u64, len: 30 * CHUNK as u64 };
    assert!(
        store
            .node
            .space
            .try_reserve(trim.range().0, trim.range().1, ReservationKind::Trim)
            .is_some()
    );
    store.change(trim);
    store.disk.set_capacity(30 * MIB);
    store.node.checkpoint().unwrap();
    let op = write(0, 11);
    assert!(reserve(&mut store.node, volume, op.range(), WRITE).is_some());
    store.change(op);
    store.check();
}

/// A chunk that is only in the log has its space already, so it can be overwritten on a full disk.
#[test]
fn overwriting_an_unflushed_chunk_needs_no_more_space() {
    let node = &mut Node::open(&MemoryDisk::new(4)).unwrap();
    let volume = node.prepare("v", SIZE as u64).unwrap();
    let change = |node: &mut Node, seq, op: Op| {
        assert_eq!(node.propose(op.encode(seq, volume)).unwrap(), [Outcome::Done]);
    };
    let needed = |node: &Node, chunks: usize, kind| {
        node.reader.stored().slots_needed(volume, 0, (chunks * CHUNK) as u64, kind).unwrap()
    };
    let zeroes = ReservationKind::WriteZeroes { no_hole: true };
    change(node, 1, Op::Write { offset: 0, len: 4096, fill: 1 });
    change(node, 2, Op::Write { offset: 5 * CHUNK as u64, len: 4096, fill: 1 });
    change(node, 3, Op::Zero { offset: 7 * CHUNK as u64, len: CHUNK as u64, no_hole: true });
    assert_eq!((needed(node, 8, WRITE), needed(node, 100, zeroes)), (5, 98));
    // Trimmed chunks need a slot again.
    change(node, 4, Op::Trim { offset: 0, len: CHUNK as u64 });
    change(node, 5, Op::Trim { offset: 5 * CHUNK as u64, len: 4096 });
    assert_eq!((needed(node, 8, WRITE), needed(node, 100, zeroes)), (7, 100));
    node.checkpoint().unwrap();
    assert_eq!((needed(node, 8, WRITE), needed(node, 100, zeroes)), (7, 99));
}

/// On copy-on-write file systems, overwrites need new space too. Running out of it is a recoverable
/// error.
#[test]
fn a_full_copy_on_write_disk_is_recoverable() {
    let mut store = filled();
    store.disk.copy_on_write();
    let used = 30 * MIB - store.disk.space_available().unwrap();
    // Leave enough space for a checkpoint's metadata, but not for all its blocks.
    store.disk.set_capacity(used + MIB + MIB / 2);
    for chunk in 0..30 {
        store.change(write(chunk, 2));
    }
    store.node.checkpoint().unwrap();
    store.check();
    // Now there is no space for a checkpoint at all.
    for chunk in 0..30 {
        store.change(write(chunk, 3));
    }
    store.disk.set_capacity(used + MIB / 2);
    for _ in 0..2 {
        let result = store.node.checkpointer.run();
        assert!(matches!(result, Err(CheckpointError::NoSpace)), "{result:?}");
    }
    store.check();
    drop(store.node);
    store.node = Node::open(&store.disk).unwrap();
    store.check();
    store.change(Op::Trim { offset: 0, len: 20 * CHUNK as u64 });
    store.check();
    store.disk.set_capacity(used + 2 * MIB);
    store.node.checkpoint().unwrap();
    store.change(write(3, 4));
    store.node.checkpoint().unwrap();
    store.check();
}
