//! The chunks of a deleted or rolled back volume outlast their checkpoint, and nobody notices.

use nbd_log::io::{Disk as _, OpenMode};
use nbd_model::{ChunkIndex, FormatLevel, Formation, LogIndex, VolumeId};
use nbd_store::limits::{META_HEADROOM_BYTES, RECLAIM_VERSIONS_MAX};
use nbd_store::{CheckpointError, ReservationKind, ReservationResult};

use crate::common::branches::{Step, Store, resync_under_load, run_workload, whole, workload};
use crate::common::{BLOCK, CHUNK, Node, Op, SHARD};
use crate::reset::formation;

/// Two volumes. The first one has this many chunks, and the second is empty.
fn filled(mut store: Store, chunks: usize) -> Store {
    let fill = Op::Zero { offset: 0, len: (chunks * CHUNK) as u64, no_hole: true };
    store.add_volume("other");
    store.run(&[Step::Resize(0, chunks * CHUNK), Step::Change(0, fill), Step::Checkpoint]);
    store
}

/// Leaves only the space for metadata.
fn fill_disk(store: &Store) {
    const CAPACITY: u64 = 1 << 40;
    store.disk.set_capacity(CAPACITY);
    let used = CAPACITY - store.disk.space_available().unwrap();
    store.disk.set_capacity(used + META_HEADROOM_BYTES);
    store.node.space.refresh().unwrap();
}

/// All that other replicas can learn about the stored chunks.
fn seen_by_peers(store: &Store) -> Vec<String> {
    let stored = store.node.reader.stored();
    let page = stored.manifest(LogIndex::ZERO, None, usize::MAX).unwrap();
    let mut seen = vec![format!("{page:?} {:?}", store.digests())];
    for id in (1..40).map(|number| VolumeId::new(SHARD, number)) {
        let chunks = ChunkIndex(0)..ChunkIndex(4);
        let of_snapshots = stored.snapshot_digests(id, chunks.clone(), LogIndex(u64::MAX));
        seen.push(format!("{id} {:?} {of_snapshots:?}", stored.chunk_digests(id, chunks)));
        for chunk in (0..4).map(ChunkIndex) {
            let history = stored.read_for_resync((id, chunk)).unwrap();
            let current = stored.read_chunk(id, chunk).unwrap();
            let versions = history.preserved.iter().map(|it| (it.until, it.image.crcs));
            let current = [history.current, current].map(|it| it.map(|it| it.crcs));
            seen.push(format!("{id} {chunk:?} {current:?} {:?}", Vec::from_iter(versions)));
        }
    }
    assert!(
        page.chunks.iter().all(|it| stored.has_chunk(it.volume, it.chunk, it.last_index).unwrap())
    );
    seen
}

// Bug: one checkpoint removed all rows of the volume, and all shards of the node waited for it.
#[test]
fn the_checkpoint_of_a_deletion_or_rollback_does_not_grow_with_the_volume() {
    let ends = [&[Step::DeleteVolume(0)][..], &[Step::Snapshot(0), Step::Rollback(0, false)]];
    for (end, chunks) in ends.into_iter().flat_map(|end| [(end, 100), (end, 1000)]) {
        let mut store = filled(Store::stepping(1), chunks);
        store.node.checkpointer.set_step_rows(30);
        store.run(end);
        assert_eq!(store.node.checkpointer.run().unwrap().chunks, 30);
        let (freed, kept) = if end.len() == 1 { (chunks - 30, 0) } else { (0, chunks) };
        assert_eq!(store.node.space.freeing_bytes(), (freed * CHUNK) as u64);
        assert_eq!(store.node.space.freeing().volumes, (freed * CHUNK) as u64);
        store.settle();
        assert_eq!((store.slots_in_use(), store.node.space.freeing_bytes()), (kept as u64, 0));
        store.check().unwrap();
    }
}

// Bug: the data of a deleted snapshot counted as that of snapshots until it was freed.
#[test]
fn the_versions_of_a_branch_without_snapshots_count_as_being_freed() {
    let chunks = RECLAIM_VERSIONS_MAX + 100;
    let mut store = filled(Store::stepping(1), chunks);
    let trim = Op::Trim { offset: 0, len: (chunks * CHUNK) as u64 };
    store.run(&[Step::Snapshot(0), Step::Change(0, trim), Step::Checkpoint]);
    assert_eq!(store.node.space.freeing_bytes(), 0);
    store.run(&[Step::DeleteSnapshot(0)]);
    store.node.checkpointer.run().unwrap();
    let left = store.node.reader.preserved_total();
    assert!(left > 0 && store.node.space.freeing().snapshots == left, "{left}");
    store.settle();
    assert_eq!((store.slots_in_use(), store.node.space.freeing_bytes()), (0, 0));
}

// Goal: an earlier release can still open the directory, and would never free these chunks.
#[test]
fn below_level_8_the_checkpoint_removes_all_chunks() {
    let mut store = filled(Store::new(1), 100);
    store.node.checkpointer.set_step_rows(1);
    store.run(&[Step::DeleteVolume(0), Step::Checkpoint]);
    assert_eq!((store.slots_in_use(), store.node.checkpointer.has_reclaimable()), (0, false));
}

#[test]
fn other_replicas_see_no_step() {
    let mut unfinished = 0;
    for seed in 0..12 {
        let (mut at_once, mut stepping) = (Store::new(seed), Store::stepping(seed));
        for step in workload(seed, 40) {
            at_once.run(&[step]);
            stepping.run(&[step]);
            if matches!(step, Step::Checkpoint | Step::Reclaim) {
                assert_eq!(seen_by_peers(&stepping), seen_by_peers(&at_once), "seed {seed}");
                let stored = |store: &Store| store.node.reader.preserved_total();
                unfinished += u32::from(stored(&stepping) != stored(&at_once));
            }
        }
    }
    assert!(unfinished >= 5, "only {unfinished} comparisons have met an unfinished branch");
}

#[test]
fn random_workloads_and_resyncs_match_their_models() {
    for seed in 0..15 {
        assert_eq!(run_workload(Store::stepping, seed), Ok(()), "seed {seed}");
        assert_eq!(resync_under_load(Store::stepping, seed), Ok(()), "seed {seed}");
    }
}

#[test]
fn a_full_disk_frees_an_ended_branch_first() {
    // The deletion comes with the writes, or in an earlier checkpoint.
    for between in [&[][..], &[Step::Checkpoint]] {
        let mut store = filled(Store::stepping(1), 1024);
        assert_eq!(store.node.space.status(0).file, 0, "the data file has no free slot");
        store.run(&[&[Step::DeleteVolume(0)], between].concat());
        store.run(&[Step::Resize(0, 8 * CHUNK)]);
        store.run(&Vec::from_iter((0..8).map(|chunk| whole(0, chunk, 1))));
        fill_disk(&store);
        store.run(&[Step::Checkpoint]);
        let len = store.disk.open("data", OpenMode::Existing).unwrap().len().unwrap();
        assert_eq!(len, 1024 * CHUNK as u64);
        assert!(store.slots_in_use() > 1000, "the checkpoint frees only what it needs");
        store.restart(|disk| disk.after_crash(1)).check_all_is_freed().unwrap();
    }
}

// Bug: a checkpoint without slots went through all rows of a rollback, although none freed a slot.
#[test]
fn a_checkpoint_without_slots_gives_up_after_some_steps_and_continues_later() {
    // The rollback comes with the write, or in an earlier checkpoint.
    for between in [&[][..], &[Step::Checkpoint]] {
        let mut store = filled(Store::stepping(1), 1024);
        store.run(&[&[Step::Snapshot(0), Step::Rollback(0, false)], between].concat());
        store.run(&[whole(0, 0, 1)]);
        fill_disk(&store);
        for _ in 0..2 {
            let before = store.node.reader.preserved_total();
            assert!(matches!(store.node.checkpointer.run(), Err(CheckpointError::NoSpace)));
            let rows = (store.node.reader.preserved_total() - before) / CHUNK as u64;
            assert!((1..100).contains(&rows), "{rows} rows");
        }
        store.disk.set_capacity(1 << 40);
        store.node.checkpointer.set_step_rows(1024);
        store.run(&[Step::Checkpoint]);
        store.restart(|disk| disk.after_crash(1)).check_all_is_freed().unwrap();
    }
}

#[test]
fn a_write_is_refused_only_after_an_ended_branch_is_freed() {
    let mut store = filled(Store::stepping(1), 1024);
    store.run(&[Step::Snapshot(0), Step::Rollback(0, false), Step::Checkpoint]);
    fill_disk(&store);
    let reserve = |store: &Store| {
        let stored = store.node.reader.stored();
        stored.reserve(store.volume(0), 0, 4096, ReservationKind::Write).unwrap()
    };
    assert!(matches!(reserve(&store), ReservationResult::RetryLater));
    store.node.checkpointer.set_step_rows(1024);
    store.settle();
    assert!(matches!(reserve(&store), ReservationResult::NoSpace));
}

// Bug: the disk still seemed full, so one shortage purged one kept volume after the other.
#[test]
fn a_deletion_counts_as_reclaim_until_its_space_is_free() {
    for store in [Store::new(1), Store::stepping(1)] {
        let mut store = filled(store, 3);
        store.run(&[Step::DeleteVolume(0)]);
        assert!(store.node.reader.has_deletions());
        while store.node.reader.is_reclaiming() {
            store.run(&[Step::Checkpoint]);
        }
        assert_eq!(store.slots_in_use(), 0);
    }
}

#[test]
fn a_snapshot_of_an_ended_branch_is_repaired() {
    // The first step frees the chunk that no snapshot has, so nothing is preserved yet.
    let steps =
        [whole(0, 1, 1), Step::Snapshot(0), Step::Checkpoint, whole(0, 0, 2), Step::Checkpoint];
    let [mut store, peer] = [Store::stepping(1), Store::new(2)].map(|mut store| {
        store.run(&[&steps[..], &[Step::Rollback(0, false), Step::Checkpoint]].concat());
        store
    });
    let data = store.disk.open("data", OpenMode::Existing).unwrap();
    data.write_at(&[7; BLOCK], 0).unwrap();
    let [damaged] = store.node.reader.stored().scrub(None, 100).unwrap().damaged[..] else {
        panic!("the scrub must find one damaged chunk");
    };
    assert_eq!((damaged.volume, damaged.chunk), (store.snapshot(0), ChunkIndex(1)));
    let copy = peer.node.reader.stored().read_chunk(damaged.volume, damaged.chunk).unwrap();
    assert!(store.node.checkpointer.restore_chunk(SHARD, peer.node.index, &copy.unwrap()).unwrap());
    store.check().unwrap();
    store.check_all_is_freed().unwrap();
}

// Goal: in another history, a live volume may have the id of the ended branch.
#[test]
fn a_new_replica_forgets_the_ended_branches() {
    let mut store = filled(Store::stepping(1), 100);
    store.run(&[Step::DeleteVolume(0), Step::Checkpoint]);
    let formation = Formation { level: FormatLevel::ENDED_BRANCHES, ..formation(4) };
    store.node.checkpointer.reset(SHARD, &formation).unwrap();
    let restarted = Node::open(&store.disk.after_crash(1)).unwrap();
    assert!(
        !store.node.checkpointer.has_reclaimable() && !restarted.checkpointer.has_reclaimable()
    );
}
