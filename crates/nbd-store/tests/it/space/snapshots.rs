//! The slots that snapshots occupy, reserve and return.

use nbd_log::io::MemoryDisk;
use nbd_model::{encode_delete_snapshot, encode_delete_volume};
use nbd_store::limits::RECLAIM_VERSIONS_MAX;
use nbd_store::{CheckpointError, ReservationKind};

use super::{WRITE, reserve};
use crate::common::snapshots::{Step, Store, create, open, whole};
use crate::common::{BLOCK, CHUNK, MIB, Op};

const fn trim(offset: usize, len: usize) -> Step {
    Step::Change(Op::Trim { offset: offset as u64, len: len as u64 })
}

/// Allocates all chunks as zeroes, which needs slots but no data.
const fn allocate(chunks: usize) -> Op {
    Op::Zero { offset: 0, len: (chunks * CHUNK) as u64, no_hole: true }
}

#[test]
fn a_version_stays_until_its_last_snapshot_is_deleted() {
    let mut store = Store::new(1, 8 * CHUNK);
    let mut expect = |steps: &[Step], preserved, used| {
        store.run(steps);
        store.run(&[Step::Checkpoint]);
        assert_eq!((store.preserved(), store.slots_in_use()), (preserved, used), "{steps:?}");
        assert_eq!(store.node.reader.stored().allocated_total().unwrap(), used * CHUNK as u64);
        store.check().unwrap();
    };
    expect(&[whole(0, 1), whole(1, 1), whole(2, 1), Step::Snapshot], 0, 3);
    // Only the first change after a snapshot preserves a version, and a hole needs none.
    expect(&[whole(0, 2), whole(5, 2)], 1, 5);
    expect(&[whole(0, 3), Step::Snapshot, Step::Snapshot], 1, 5);
    expect(&[trim(0, 2 * CHUNK)], 3, 5);
    // The first snapshot has its own chunk 0, and shares chunk 1 with the other two.
    expect(&[Step::Delete(2)], 3, 5);
    expect(&[Step::Delete(1)], 2, 4);
    expect(&[Step::Delete(0)], 0, 2);
    expect(&[Step::Snapshot, whole(2, 4), Step::Delete(0)], 0, 2);
}

#[test]
fn a_shared_chunk_needs_a_slot_once() {
    let mut store = Store::new(1, 200 * CHUNK);
    store.run(&[whole(0, 1), whole(1, 1), whole(2, 1), Step::Checkpoint]);
    let needed = |store: &Store| {
        let needed = |offset: usize, len: usize, kind| {
            let volume = store.expected.volume;
            store
                .node
                .reader
                .stored()
                .slots_needed(volume, offset as u64, len as u64, kind)
                .unwrap()
        };
        let trim = |offset, len| needed(offset, len, ReservationKind::Trim);
        let writes = [needed(0, 3 * CHUNK, WRITE), needed(0, 200 * CHUNK, WRITE)];
        (writes, [trim(0, 3 * CHUNK), trim(BLOCK, 2 * CHUNK), trim(9 * CHUNK, BLOCK)])
    };
    let at_once = |store: &Store| {
        store.node.space.try_reserve(0, BLOCK as u64, ReservationKind::Trim).unwrap().slots()
    };
    assert_eq!((needed(&store), at_once(&store)), (([0, 197], [0, 0, 0]), 0));
    store.run(&[Step::Snapshot]);
    assert_eq!((needed(&store), at_once(&store)), (([3, 200], [0, 2, 0]), 1));
    store.run(&[whole(0, 2)]);
    assert_eq!(needed(&store), ([2, 199], [0, 1, 0]));
    assert_eq!(
        store.node.reader.stored().pending_allocated().unwrap(),
        0,
        "the old slot is shared"
    );
    store.run(&[Step::Checkpoint, whole(0, 3)]);
    assert_eq!(store.node.reader.stored().pending_allocated().unwrap(), 1);
    let store = store.restart(MemoryDisk::clone);
    assert_eq!((needed(&store), at_once(&store)), (([2, 199], [0, 1, 0]), 1));
}

#[test]
fn overwrites_are_refused_before_the_disk_is_full_and_a_deletion_helps() {
    const CHUNKS: usize = 160;
    let mut store = Store::new(4, CHUNKS * CHUNK);
    store.disk.set_capacity(30 * MIB);
    store.run(&[Step::Change(allocate(CHUNKS)), Step::Checkpoint, Step::Snapshot]);
    store.node.space.refresh().unwrap();
    let overwrite_from = |store: &mut Store, first: usize| {
        (first..CHUNKS).find(|chunk| {
            let op = Op::Write { offset: (chunk * CHUNK) as u64, len: BLOCK as u64, fill: 1 };
            let reserved = reserve(&mut store.node, store.expected.volume, op.range(), WRITE);
            reserved.inspect(|_| store.run(&[Step::Change(op)])).is_none()
        })
    };
    let refused = overwrite_from(&mut store, 0).expect("two copies do not fit");
    assert!(refused > 10, "{refused} chunks fitted");
    store.run(&[Step::Checkpoint]);
    store.check().unwrap();
    store.run(&[Step::Delete(0)]);
    assert_eq!(overwrite_from(&mut store, refused), None);
    store.check_all_is_freed().unwrap();
}

// Goal: the checkpoint can only finish with slots of a snapshot whose deletion it covers. Failed
// attempts leave layers behind, which must stay apart.
#[test]
fn a_checkpoint_without_space_reclaims_first() {
    const CHUNKS: usize = 100;
    let mut store = Store::new(4, CHUNKS * CHUNK);
    store.disk.set_capacity(30 * MIB);
    let all = Step::Change(allocate(CHUNKS));
    store.run(&[all, Step::Snapshot, all, Step::Checkpoint]);
    store.run(&[whole(0, 1), Step::Snapshot, whole(0, 2), Step::Snapshot, all]);
    for fill in 3..5 {
        assert!(matches!(store.node.checkpointer.run(), Err(CheckpointError::NoSpace)));
        store.run(&[Step::Snapshot, whole(0, fill)]);
        store.check().unwrap();
    }
    store.run(&[Step::Delete(0), Step::Delete(1), Step::Checkpoint]);
    store.check().unwrap();
    store.check_all_is_freed().unwrap();
}

#[test]
fn a_long_reclaim_takes_several_steps_and_survives_a_restart() {
    const CHUNKS: usize = RECLAIM_VERSIONS_MAX / 2 + 100;
    let disk = MemoryDisk::new(1);
    let mut node = open(&disk);
    let volume = node.prepare("v", (CHUNKS * CHUNK) as u64).unwrap();
    let trim = Op::Trim { offset: 0, len: (CHUNKS * CHUNK) as u64 };
    for (seq, name) in [(1, "a"), (2, "b")] {
        node.propose(allocate(CHUNKS).encode(seq, volume)).unwrap();
        node.propose(create(&[volume], name, None)).unwrap();
    }
    node.propose(trim.encode(3, volume)).unwrap();
    node.checkpoint().unwrap();
    assert_eq!(node.reader.preserved_bytes(volume), (2 * CHUNKS * CHUNK) as u64);

    let ids: Vec<_> = node.reader.snapshots_of(volume).iter().map(|it| it.id).collect();
    node.propose(encode_delete_snapshot(ids[0], false)).unwrap();
    node.checkpoint().unwrap();
    assert_eq!(node.reader.preserved_bytes(volume), ((CHUNKS + 100) * CHUNK) as u64);
    // The scan has already passed most versions of this snapshot.
    node.propose(encode_delete_snapshot(ids[1], false)).unwrap();
    node.propose(encode_delete_volume(volume, true)).unwrap();
    node.checkpoint().unwrap();
    drop(node);
    let mut node = open(&disk);
    assert!(node.checkpointer.has_reclaimable());
    assert_eq!(node.checkpointer.reclaim().unwrap(), (CHUNKS - 100) as u64);
    assert!(!node.checkpointer.has_reclaimable());
    assert_eq!(node.reader.stored().allocated_total().unwrap(), 0);
}
