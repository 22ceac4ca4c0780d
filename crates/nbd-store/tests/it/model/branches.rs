//! Clones, rollbacks and flattens against one array of bytes each, and the outcomes of their
//! commands.

use bytes::Bytes;
use nbd_log::io::MemoryDisk;
use nbd_model::limits::{CHAIN_BRANCHES_MAX, CHUNKS_PER_VOLUME_MAX, VOLUME_BYTES_MAX};
use nbd_model::{
    ChunkIndex, Epoch, FlattenStep, Outcome, Rejection, Rollback, SessionId, VolumeId, WriterClaim,
    WriterId, encode_add_counter, encode_close_session, encode_copy_inherited,
    encode_delete_snapshot, encode_delete_volume, encode_delete_volume_with_snapshots,
    encode_flatten_volume, encode_open_reader, encode_open_writer, encode_rollback_volume,
};
use nbd_store::ReadError;

use crate::common::branches::{
    SIZE, Step, Store, block, clone_of, rollback, run_workload, trim, whole, workload,
};
use crate::common::snapshots::{create, open};
use crate::common::{CHUNK, Node, OWNER, Op};

fn propose(node: &mut Node, command: Bytes) -> Outcome {
    node.propose(command).unwrap().remove(0)
}

fn roll_back(node: &mut Node, request: Rollback<'_>) -> Outcome {
    propose(node, encode_rollback_volume(&request).unwrap())
}

#[test]
fn each_branch_is_its_array() {
    let seeds = std::env::var("CINDERBLOCK_BRANCH_SEEDS").map_or(12, |it| it.parse().unwrap());
    for seed in 0..seeds {
        assert_eq!(run_workload(Store::new, seed), Ok(()), "seed {seed}");
    }
}

// Goal: the hook runs after each batch, so it reads and changes branches in the middle of a flush.
#[test]
fn branches_are_readable_between_the_passes_of_a_checkpoint() {
    for seed in 0..4 {
        let mut steps = workload(seed, 30);
        steps.pop();
        let mut store = Store::after(&steps);
        // The checkpointer of another store stands in while the real one runs.
        let mut checkpointer = open(&MemoryDisk::new(1)).checkpointer;
        std::mem::swap(&mut checkpointer, &mut store.node.checkpointer);
        let mut load = workload(seed + 100, 30).into_iter();
        let mut between = |_| {
            store.run(&Vec::from_iter(load.by_ref().take(5)));
            store.check().unwrap();
        };
        checkpointer.run_paced(&mut between).unwrap();
        store.node.checkpointer = checkpointer;
        store.check().unwrap();
        store.check_all_is_freed().unwrap();
    }
}

#[test]
fn a_second_read_of_a_clone_needs_no_lookup() {
    let store =
        Store::after(&[whole(0, 0, 1), Step::CloneVolume(0), block(1, 17, 2), Step::Checkpoint]);
    store.disk.set_cached_reads(true);
    store.check().unwrap();
    let mut plan = store.node.reader.resolve(store.volume(1), 0, SIZE as u64).unwrap();
    assert!(plan.try_read_cached(&mut vec![0; SIZE]).unwrap());
}

#[test]
fn a_clone_is_created_once_and_hides_its_snapshot() {
    let Store { mut node, expected, .. } = Store::after(&[whole(0, 0, 1)]);
    let (&volume, model) = expected.volumes.first_key_value().unwrap();
    let command = clone_of(volume, "c", Some(7));
    let Outcome::VolumeCreated(clone) = propose(&mut node, command.clone()) else { panic!() };
    let parent = node.reader.parent_of(clone.id).unwrap();
    assert_eq!((parent.volume, parent.is_hidden, clone.size), (volume, true, SIZE as u64));
    assert_eq!((node.reader.snapshots_of(volume), node.reader.snapshot_count()), (vec![], 0));
    assert!(matches!(node.read(parent.id, 0, 1), Err(ReadError::UnknownVolume)));
    let rejected = Outcome::Rejected;
    for (command, outcome) in [
        (clone_of(volume, "c", None), Outcome::VolumeExists(clone.clone())),
        (clone_of(clone.id, "c", Some(7)), rejected(Rejection::KeyReused)),
        (clone_of(parent.id, "d", None), rejected(Rejection::UnknownVolume)),
        (encode_open_reader(SessionId(1), parent.id, OWNER), rejected(Rejection::UnknownVolume)),
        (encode_delete_snapshot(parent.id, true), rejected(Rejection::UnknownVolume)),
        ([clone_of(volume, "d", None), encode_add_counter(1)].concat().into(), {
            rejected(Rejection::BadCommand)
        }),
        (encode_delete_volume(volume, false), Outcome::VolumeDeleted { sessions_ended: 0 }),
        (command, Outcome::VolumeRepeated(clone.clone())),
    ] {
        assert_eq!(propose(&mut node, command), outcome);
    }
    node.checkpoint().unwrap();
    model.check(&node, clone.id).unwrap();
}

#[test]
fn clones_keep_their_snapshot_from_being_deleted() {
    let mut store = Store::after(&[whole(0, 0, 1), Step::Snapshot(0), Step::CloneSnapshot(0)]);
    let (volume, clone, snapshot) = (store.volume(0), store.volume(1), store.snapshot(0));
    let refused = Outcome::Rejected(Rejection::HasClones);
    // The snapshot of the clone needs the parent even after the flatten.
    for steps in [&[][..], &[Step::Snapshot(1), Step::Flatten(1)]] {
        store.run(steps);
        let node = &mut store.node;
        assert_eq!(Vec::from_iter(node.reader.clones_of(snapshot).iter().map(|it| it.id)), [clone]);
        assert_eq!(propose(node, encode_delete_snapshot(snapshot, true)), refused);
        assert_eq!(propose(node, encode_delete_volume_with_snapshots(volume, true)), refused);
    }
    // The volume itself is no reason to refuse.
    store.run(&[Step::DeleteSnapshot(1), Step::Rollback(0, false)]);
    let deleted = propose(&mut store.node, encode_delete_snapshot(snapshot, false));
    assert_eq!(deleted, Outcome::SnapshotDeleted { sessions_ended: 0 });
    store.expected.snapshots.clear();
    store.settle();
    assert!(store.node.reader.parent_of(volume).unwrap().is_hidden);
    store.check_all_is_freed().unwrap();
}

#[test]
fn a_rollback_happens_once_and_locks_out_the_last_writer() {
    let mut store = Store::after(&[Step::Snapshot(0), Step::CloneVolume(0), Step::Snapshot(1)]);
    let (volume, snapshot, foreign) = (store.volume(0), store.snapshot(0), store.snapshot(1));
    let (node, session, rejected) = (&mut store.node, SessionId(7), Outcome::Rejected);
    let (writer, replaces) = (WriterId::new(9), SessionId::NONE);
    let claim = WriterClaim { session, volume, owner: OWNER, writer, replaces, resumes: false };
    assert_eq!(propose(node, encode_open_writer(&claim)), Outcome::SessionOpened);
    let request = Rollback { keep_as: Some("old"), key: Some(3), ..rollback(volume, snapshot) };
    assert_eq!(roll_back(node, request), rejected(Rejection::Attached));
    propose(node, encode_close_session(session, Epoch(1)));
    assert_eq!(roll_back(node, request), rejected(Rejection::Attached), "the right is held");
    propose(node, encode_open_reader(SessionId(8), volume, OWNER));

    let request = Rollback { force: true, ..request };
    let of_other = Rollback { snapshot: foreign, ..request };
    assert_eq!(roll_back(node, of_other), rejected(Rejection::UnknownVolume));
    let outcome = roll_back(node, request);
    let Outcome::VolumeRolledBack { volume: info, sessions_ended: 1 } = outcome else { panic!() };
    assert_eq!((info.id, info.parent, info.modified_ms), (volume, Some(snapshot), 6));
    let resumed = propose(node, encode_open_writer(&WriterClaim { resumes: true, ..claim }));
    assert_eq!(resumed, rejected(Rejection::RightLost));

    node.checkpoint().unwrap();
    let node = &mut store.restart(MemoryDisk::clone).node;
    let kept = node.reader.snapshot_by_name(volume, "old").unwrap();
    assert_eq!(roll_back(node, request), Outcome::VolumeRepeated(info));
    let other = Rollback { snapshot: kept.id, ..request };
    assert_eq!(roll_back(node, other), rejected(Rejection::KeyReused));
    assert_eq!(
        roll_back(node, Rollback { key: None, ..request }),
        Outcome::SnapshotExists(kept.into())
    );
}

// Goal: a delayed retry does not discard what was written after later rollbacks.
#[test]
fn a_rollback_is_recognised_after_later_ones() {
    let mut store = Store::after(&[Step::Snapshot(0)]);
    let plain = rollback(store.volume(0), store.snapshot(0));
    let with_key = |key| Rollback { key: Some(key), ..plain };
    for request in (1..=17).map(with_key).chain([plain]) {
        assert!(matches!(roll_back(&mut store.node, request), Outcome::VolumeRolledBack { .. }));
    }
    store.node.checkpoint().unwrap();
    let node = &mut store.restart(MemoryDisk::clone).node;
    let mut is_known = |key| matches!(roll_back(node, with_key(key)), Outcome::VolumeRepeated(_));
    assert!((2..=17).all(&mut is_known));
    assert!(!is_known(1), "the record has 16 keys");
}

#[test]
fn a_chain_is_limited_until_a_flatten() {
    let mut store = Store::after(&[whole(0, 0, 1), Step::Snapshot(0)]);
    // Repeated rollbacks to one snapshot add no branch to the chain.
    store.run(&[Step::Rollback(0, false); CHAIN_BRANCHES_MAX]);
    let last = CHAIN_BRANCHES_MAX - 2;
    (0..last).for_each(|n| store.run(&[block(n, n, 2), Step::CloneVolume(n)]));
    store.run(&[Step::Snapshot(last)]);
    let (volume, snapshot) = (store.volume(last), store.snapshot(1));
    let refused = Outcome::Rejected(Rejection::ChainTooLong);
    assert_eq!(propose(&mut store.node, clone_of(volume, "x", None)), refused);
    assert_eq!(propose(&mut store.node, clone_of(snapshot, "x", None)), refused);
    assert_eq!(roll_back(&mut store.node, rollback(volume, snapshot)), refused);
    store.run(&[Step::Flatten(last), Step::CloneVolume(last), trim(last + 1, 0, 4096)]);
    store.check().unwrap();
    store.run(&[Step::Checkpoint]);
    store.check().unwrap();
}

#[test]
fn a_flatten_skips_empty_ranges_and_accepts_each_step_once() {
    let mut node = open(&MemoryDisk::new(1));
    let volume = node.prepare("v", VOLUME_BYTES_MAX).unwrap();
    let far = VOLUME_BYTES_MAX - 9 * CHUNK as u64;
    for (seq, offset) in [(1, 0), (2, far)] {
        node.propose(Op::Write { offset, len: 4096, fill: 1 }.encode(seq, volume)).unwrap();
        node.checkpoint().unwrap();
    }
    let Outcome::SnapshotsCreated(taken) = propose(&mut node, create(&[volume], "s", None)) else {
        panic!()
    };
    let Outcome::VolumeCreated(clone) = propose(&mut node, clone_of(taken[0].id, "c", None)) else {
        panic!()
    };
    let id = clone.id;
    assert_eq!(node.reader.stored().inherited_bytes(id).unwrap(), 2 * CHUNK as u64);
    assert_eq!(node.reader.stored().next_flatten_step(id, 1).unwrap(), None);
    for end in [far / CHUNK as u64, CHUNKS_PER_VOLUME_MAX] {
        propose(&mut node, encode_flatten_volume(id));
        assert_eq!(node.reader.flattening().len(), 1);
        let step = node.reader.stored().next_flatten_step(id, 1).unwrap().unwrap();
        assert_eq!((step.end, step.slots), (ChunkIndex(end), 1));
        let moved = Outcome::Rejected(Rejection::FlattenMoved);
        let of_old_branch = FlattenStep { branch: VolumeId(0), ..step };
        assert_eq!(propose(&mut node, encode_copy_inherited(&of_old_branch)), moved);
        propose(&mut node, encode_copy_inherited(&step));
        assert_eq!(propose(&mut node, encode_copy_inherited(&step)), moved);
    }
    assert_eq!((node.reader.flattening(), node.reader.parent_of(id)), (vec![], None));
    assert_eq!(node.checkpointer.run().unwrap().chunks, 2);
    assert_eq!(node.read(id, far, CHUNK).unwrap(), node.read(volume, far, CHUNK).unwrap());
}
