//! A replica loses the log whose snapshots its chunks already show.

use nbd_log::io::{CrashStyle, Disk as _, MemoryDisk, OpenMode};
use nbd_model::{ChunkIndex, FormatLevel, Formation, LogIndex, encode_delete_snapshot_when_unused};
use nbd_store::forced::{ConfirmedShard, Fitness, RecoverError, recover};
use nbd_store::{SourceIndexes, discard_log};

use super::formation;
use crate::common::snapshots::{Step, Store, create, open, options, whole};
use crate::common::{CHUNK, CloneDisk as _, Node, Op, SHARD, decode_change};

const SIZE: usize = 4 * CHUNK;
const TRIM: Step = Step::Change(Op::Trim { offset: CHUNK as u64, len: CHUNK as u64 });
const PART: Step = Step::Change(Op::Write { offset: 5, len: 9, fill: 7 });

const CHECKPOINTED: [Step; 5] =
    [whole(0, 1), Step::Snapshot, whole(1, 1), whole(3, 1), Step::Checkpoint];
const LOST: [Step; 8] = [
    Step::Snapshot,
    whole(0, 2),
    TRIM,
    whole(2, 2),
    Step::Snapshot,
    PART,
    Step::Snapshot,
    whole(3, 3),
];

/// Damages the log of a stopped node, and discards it.
fn without_log(disk: &MemoryDisk) -> MemoryDisk {
    let disk = disk.after_crash_as(CrashStyle::Kept, 0);
    disk.open("log/000000.seg", OpenMode::Existing).unwrap().set_len(8192).unwrap();
    discard_log(&disk.dyn_disk(), &options().node, options().level_max, decode_change).unwrap();
    disk
}

/// Crashes at each sync of the checkpoint for [`LOST`], and discards the log. Then runs `resume`.
fn after_each_crash(resume: impl Fn(&mut Store)) {
    let mut preserved_max = 0;
    for sync in 1.. {
        let mut store = Store::new(1, SIZE);
        store.run(&CHECKPOINTED);
        let (expected, index) = (store.expected.clone(), store.node.index);
        store.run(&LOST);
        store.disk.crash_at(store.disk.sync_points() + sync);
        _ = store.try_run(&[Step::Checkpoint]);
        let preserved = store.preserved();
        let mut store = store.restart(without_log);
        if store.node.index > index {
            break;
        }
        (preserved_max, store.expected) = (preserved_max.max(preserved), expected);
        assert_eq!(store.check(), Ok(()), "sync {sync}");
        resume(&mut store);
        store.run(&[Step::Checkpoint]);
        assert_eq!(store.check(), Ok(()), "sync {sync}");
        assert_eq!(store.check_all_is_freed(), Ok(()), "sync {sync}");
    }
    assert!(preserved_max >= 3, "no crash left versions of lost snapshots");
}

// Bug: a checkpoint skipped new writes, and new snapshots read the versions of lost ones.
#[test]
fn new_entries_can_reuse_the_indexes_of_a_discarded_log() {
    let steps = [whole(1, 4), PART, Step::Snapshot, whole(2, 5), whole(0, 6), Step::Snapshot];
    after_each_crash(|store| store.run(&steps));
}

#[test]
fn a_peer_can_send_the_entries_of_a_discarded_log_again() {
    after_each_crash(|store| store.run(&LOST));
}

/// Two of three voters, after [`CHECKPOINTED`].
fn voters() -> [Store; 2] {
    [1, 2].map(|seed| {
        let disk = MemoryDisk::new(seed);
        let formed = Formation { level: FormatLevel::SNAPSHOTS, ..formation(3) };
        Node::open_with(&disk, options()).unwrap().checkpointer.form(SHARD, &formed).unwrap();
        let mut store = Store::on(disk, SIZE);
        store.run(&CHECKPOINTED);
        store
    })
}

/// Recovers a copy of the store.
fn recover_copy(store: &Store) -> Result<(), RecoverError> {
    let shards = [ConfirmedShard { shard: SHARD, last: (store.node.term, store.node.index) }];
    let disk = store.disk.after_crash_as(CrashStyle::Kept, 0).dyn_disk();
    recover(&disk, &shards, options().level_max, decode_change)
}

// Goal: a trimmed chunk has no current version that could show how far ahead it is.
#[test]
fn a_replica_with_a_version_of_a_future_snapshot_is_not_recovered() {
    let [mut store, mut source] = voters();
    source.run(&[Step::Snapshot, TRIM, Step::Checkpoint]);
    let history =
        source.node.reader.stored().read_for_resync((source.expected.volume, ChunkIndex(1)));
    store
        .node
        .checkpointer
        .write_fetched(SHARD, source.node.index, vec![history.unwrap()])
        .unwrap();
    let refused = recover_copy(&store);
    assert!(matches!(refused, Err(RecoverError::Unfit(SHARD, Fitness::Resyncing))), "{refused:?}");
}

/// A replica with a history that lacks the version of a snapshot. Its log has all changes of that
/// history, but not the deletion of the snapshot.
fn ahead_by_a_deletion() -> Store {
    let [mut store, mut source] = voters();
    store.run(&[whole(0, 2)]);
    source.run(&[whole(0, 2), Step::Checkpoint, Step::Delete(0)]);
    let history =
        source.node.reader.stored().read_for_resync((source.expected.volume, ChunkIndex(0)));
    let indexes = SourceIndexes { applied: source.node.index, ..store.node.index.into() };
    store.node.checkpointer.write_fetched(SHARD, indexes, vec![history.unwrap()]).unwrap();
    store
}

// Bug: the recovery brought the snapshot back, and its chunk read as zeroes.
#[test]
fn a_replica_is_not_recovered_before_it_has_the_deletions_of_its_source() {
    let mut store = ahead_by_a_deletion();
    let refused = recover_copy(&store);
    assert!(matches!(refused, Err(RecoverError::Unfit(SHARD, Fitness::Resyncing))), "{refused:?}");
    store.run(&[Step::Delete(0)]);
    recover_copy(&store).unwrap();
}

// Goal: later entries may reuse the indexes, and a resync would wait for entries that never come.
#[test]
fn a_new_replica_and_a_discarded_log_forget_the_sources() {
    let store = ahead_by_a_deletion().restart(without_log);
    assert_eq!(store.node.reader.content_index(), store.node.reader.applied());

    let mut store = ahead_by_a_deletion();
    store.node.checkpointer.reset(SHARD, &formation(4)).unwrap();
    let restarted = store.disk.after_crash_as(CrashStyle::Kept, 0);
    for node in [store.node, Node::open_with(&restarted, options()).unwrap()] {
        assert_eq!(node.reader.content_index(), LogIndex::ZERO);
    }
}

// Bug: the leader found such a snapshot by its name. A rollback to it replaced the volume's content
// with content that nobody can read.
#[test]
fn no_name_leads_to_a_snapshot_whose_deletion_was_discarded() {
    use crate::common::branches::{Step, Store, whole};
    let mut was_released = false;
    for sync in 1.. {
        let mut store = Store::after(&[whole(0, 0, 1), Step::Snapshot(0), Step::CloneSnapshot(0)]);
        store.run(&[whole(0, 0, 2), Step::Checkpoint]);
        let (volume, clone) = (store.volume(0), store.volume(1));
        store.run(&[Step::DeleteVolume(1), Step::DeleteSnapshot(0)]);
        store.disk.crash_at(store.disk.sync_points() + sync);
        _ = store.try_run(&[Step::Checkpoint]);
        let mut node = open(&without_log(&store.disk));
        let Some(listed) = node.reader.snapshots_of(volume).pop() else { break };
        let is_readable = node.read(listed.id, 0, CHUNK).is_ok();
        was_released |= !is_readable;
        assert_eq!(node.reader.snapshot_by_name(volume, &listed.name).is_some(), is_readable);
        node.propose(create(&[clone], "child", None)).unwrap();
        assert_eq!(node.reader.snapshot_by_name(clone, "child").is_some(), is_readable);
        node.propose(encode_delete_snapshot_when_unused(listed.id, false)).unwrap();
        assert_eq!(node.reader.snapshots_of(volume), []);
    }
    assert!(was_released);
}
