//! The slots that clones occupy, reserve and return.

use nbd_log::io::Disk as _;
use nbd_model::encode_resize_volume;
use nbd_store::limits::META_HEADROOM_BYTES;
use nbd_store::{CheckpointError, ReservationKind, ReservationResult};

use super::WRITE;
use crate::common::branches::{Step, Store, block, trim, whole};
use crate::common::{BLOCK, CHUNK, Op};

const FILLED: [Step; 4] = [whole(0, 0, 1), whole(0, 1, 1), whole(0, 2, 1), Step::Checkpoint];

#[test]
fn a_clone_occupies_only_what_it_changes_or_copies() {
    let mut store = Store::after(&FILLED);
    let mut expect = |steps: &[Step], of_clone: u64, used: u64| {
        store.run(steps);
        store.settle();
        let (reader, clone) = (&store.node.reader, store.expected.volumes.keys().last().unwrap());
        let bytes = (
            reader.stored().allocated_bytes(*clone).unwrap(),
            reader.stored().allocated_total().unwrap(),
        );
        assert_eq!(bytes, (of_clone * CHUNK as u64, used * CHUNK as u64), "{steps:?}");
        assert_eq!(store.slots_in_use(), used, "{steps:?}");
        store.check().unwrap();
    };
    expect(&[Step::CloneVolume(0)], 0, 3);
    expect(&[block(1, 0, 2), trim(1, CHUNK, CHUNK)], 1, 4);
    // The snapshot preserves the hole row, which has no slot.
    expect(&[Step::Snapshot(1), block(1, 16, 3)], 2, 5);
    expect(&[Step::DeleteVolume(0)], 2, 5);
    expect(&[Step::Flatten(0)], 3, 6);
    expect(&[Step::DeleteSnapshot(0)], 3, 3);
    // A rollback frees what only the old branch had.
    expect(&[Step::Snapshot(0), whole(0, 0, 4)], 3, 4);
    expect(&[Step::Rollback(0, false)], 0, 3);
}

#[test]
fn an_inherited_chunk_needs_a_slot_once() {
    let mut store = Store::after(&FILLED);
    store.run(&[Step::CloneVolume(0), Step::Checkpoint]);
    let needed = |store: &Store| {
        let needed = |offset: usize, len: usize, kind| {
            store
                .node
                .reader
                .stored()
                .slots_needed(store.volume(1), offset as u64, len as u64, kind)
                .unwrap()
        };
        let trim = |offset, len| needed(offset, len, ReservationKind::Trim);
        [needed(0, 3 * CHUNK, WRITE), trim(0, 3 * CHUNK), trim(BLOCK, CHUNK)]
    };
    assert_eq!(needed(&store), [3, 1, 2]);
    store.run(&[block(1, 0, 2), trim(1, CHUNK, CHUNK), Step::Checkpoint]);
    assert_eq!(needed(&store), [2, 1, 0], "the hole row has no slot");

    let claimed = |store: &Store| store.node.space.status(0).claimed;
    let before = claimed(&store);
    store.run(&[Step::Flatten(1)]);
    assert_eq!(claimed(&store), before + 1);
    store.run(&[Step::Checkpoint]);
    assert_eq!((needed(&store), claimed(&store)), ([1, 0, 0], before));
}

// Goal: on a full disk, this checkpoint must not keep the parent, or no deletion could help.
#[test]
fn a_deleted_clone_does_not_delay_the_release_of_its_parent() {
    let mut store = Store::after(&FILLED);
    store.run(&[Step::CloneVolume(0), whole(0, 0, 2), Step::Checkpoint]);
    store.run(&[block(1, 0, 3), Step::DeleteVolume(1), Step::Checkpoint]);
    assert_eq!((store.slots_in_use(), store.node.checkpointer.has_reclaimable()), (3, false));
}

// Bug: hole rows took the last free bytes, so that no checkpoint could free space any more.
#[test]
fn a_trim_of_inherited_chunks_leaves_space_for_a_deletion() {
    let mut store = Store::after(&FILLED);
    store.run(&[Step::CloneVolume(0), Step::Checkpoint, trim(1, 0, 2 * CHUNK)]);
    store.disk.disable_hole_punching();
    fill_disk(&store);
    assert!(matches!(store.node.checkpointer.run(), Err(CheckpointError::NoSpace)));
    store.check().unwrap();
    store.run(&[Step::DeleteVolume(1), Step::Checkpoint]);
    store.check().unwrap();
}

/// The chunks of [`large_clone`]. Their hole rows take the space of two slots.
const LARGE: u64 = 200;
const LARGE_BYTES: u64 = LARGE * CHUNK as u64;

/// A clone that inherits [`LARGE`] chunks, of which no checkpoint has stored any.
fn large_clone() -> Store {
    let fill = Op::Zero { offset: 0, len: LARGE_BYTES, no_hole: true };
    let size = LARGE_BYTES as usize;
    Store::after(&[Step::Resize(0, size), Step::Change(0, fill), Step::CloneVolume(0)])
}

/// Leaves the file system too little space for hole rows.
fn fill_disk(store: &Store) {
    const CAPACITY: u64 = 1 << 40;
    store.disk.set_capacity(CAPACITY);
    let used = CAPACITY - store.disk.space_available().unwrap();
    store.disk.set_capacity(used + META_HEADROOM_BYTES / 2 - 1);
    store.node.space.refresh().unwrap();
}

// Bug: the leader accepted the trim, and all later checkpoints failed.
#[test]
fn a_full_disk_refuses_only_the_trims_that_add_hole_rows() {
    let mut store = large_clone();
    store.run(&[whole(1, 0, 2), Step::Checkpoint]);
    fill_disk(&store);
    let space = &store.node.space;
    let _rest = space.try_reserve(0, space.available_bytes(), WRITE).unwrap();
    for kind in [ReservationKind::Trim, ReservationKind::WriteZeroes { no_hole: false }] {
        let fits = |volume, chunks: u64| {
            let (volume, len) = (store.volume(volume), chunks * CHUNK as u64);
            let result = store.node.reader.stored().reserve(volume, 0, len, kind).unwrap();
            matches!(result, ReservationResult::Reserved(_))
        };
        assert!(!fits(1, 2) && !fits(1, LARGE), "inherited chunks");
        assert!(fits(1, 1) && fits(0, LARGE), "own chunks");
    }
}

#[test]
fn hole_rows_claim_space_until_their_checkpoint() {
    const SIZE: u64 = 1 << 40;
    let mut store = large_clone();
    let (clone, reader) = (store.volume(1), store.node.reader.clone());
    store.node.propose(encode_resize_volume(clone, None, SIZE, true, 0)).unwrap();
    let needed = || reader.stored().slots_needed(clone, 0, SIZE, ReservationKind::Trim).unwrap();
    assert_eq!(needed(), 2, "the parent's chunks are not flushed");
    store.run(&[Step::Checkpoint]);
    assert_eq!(needed(), 2);

    let claimed = |store: &Store| store.node.space.status(0).claimed;
    let before = claimed(&store);
    store.run(&[trim(0, 0, CHUNK)]);
    assert_eq!(claimed(&store), before, "the source has no hole rows");
    store.run(&[trim(1, 0, CHUNK), trim(1, 0, CHUNK)]);
    assert_eq!(claimed(&store), before + 1);
    store.run(&[Step::Resize(1, CHUNK)]);
    assert_eq!(claimed(&store), before + 2, "the empty range claims nothing");
    store.run(&[Step::Checkpoint]);
    assert_eq!(claimed(&store), before);
}

// Bug: checkpoints failed although the data file had free slots, which reservations count.
#[test]
fn hole_rows_take_the_space_of_free_slots() {
    let mut store = Store::after(&FILLED);
    store.run(&[Step::CloneVolume(0), Step::Checkpoint, trim(1, 0, 2 * CHUNK)]);
    fill_disk(&store);
    store.run(&[Step::Checkpoint]);
    store.restart(|disk| disk.after_crash(1)).check().unwrap();
}
