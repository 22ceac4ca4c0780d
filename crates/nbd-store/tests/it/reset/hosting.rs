//! Shards are added to an open store, and deleted from it.

use std::collections::BTreeSet;

use nbd_log::io::{Disk, FileDisk, OpenMode};
use nbd_store::offline::{OfflineStore, ReplayLimit};
use nbd_store::{Damage, DamagedStore, OpenError, ShardChoice, Supersession, discard_log};

use super::*;
use crate::common::snapshots::create;
use crate::common::{CloneDisk as _, decode_change};

const KEPT: ShardId = SHARDS[0];
const MOVED: ShardId = SHARDS[1];

fn open_stored(disk: Arc<dyn Disk>) -> NodeStore {
    let options = StoreOptions { shards: Vec::new(), ..options() };
    NodeStore::open_with(disk, options, ShardChoice::Stored).unwrap()
}

fn add(store: &mut NodeStore, shard: ShardId, replica: u64) -> Result<(), FormError> {
    store.shards.push(store.checkpointer.add_shard(shard)?);
    store.checkpointer.form(shard, &Formation { level: FormatLevel::GROWTH, ..formation(replica) })
}

fn finish_deletions(store: &mut NodeStore) -> Result<(), FormError> {
    while store.checkpointer.is_deleting() {
        store.checkpointer.continue_deletion()?;
    }
    Ok(())
}

fn delete_last(store: &mut NodeStore) -> Result<(), FormError> {
    let shard = store.shards.pop().unwrap().shard;
    store.checkpointer.delete_shard(shard)?;
    assert!(matches!(store.checkpointer.add_shard(shard), Err(FormError::Occupied)));
    finish_deletions(store)
}

/// [`KEPT`] has 2 chunks. [`MOVED`] has 3 chunks, 2 preserved versions, markers, and further log.
fn filled(disk: Arc<dyn Disk>) -> (NodeStore, VolumeId) {
    let mut store = open_stored(disk);
    SHARDS.into_iter().for_each(|shard| add(&mut store, shard, 3).unwrap());
    let (kept, moved) = (prepare(&mut store, 0), prepare(&mut store, 1));
    write(&mut store, 0, kept, 1..3);
    write(&mut store, 1, moved, 1..4);
    propose(&mut store, 1, &create(&[moved], "s", None));
    write(&mut store, 1, moved, 9..11);
    store.checkpointer.run().unwrap();
    assert_eq!(store.checkpointer.used_slots(), 7);
    write(&mut store, 1, moved, 11..14);
    store.rejoin_markers.record(MOVED, id(3)).unwrap();
    store.rejoin_markers.superseded().record(MOVED, id(3), Supersession::Recovered).unwrap();
    (store, kept)
}

/// The shards that a rebuild would ask about, if the database were lost.
fn listed(disk: &MemoryDisk) -> Result<BTreeSet<ShardId>, OpenError> {
    let disk = disk.after_crash_as(CrashStyle::Kept, 0);
    disk.remove("meta.redb").unwrap();
    let store = DamagedStore::lock(
        disk.dyn_disk(),
        &[],
        ShardChoice::Stored,
        Damage::Metadata,
        FormatLevel::LATEST,
    )?;
    Ok(store.shards().clone())
}

// Bug: the data of a replica that had moved away counted as other files until it was freed.
#[test]
fn the_data_of_a_deleted_replica_counts_as_being_freed_also_after_a_restart() {
    let disk = MemoryDisk::new(1);
    let (mut store, _) = filled(disk.dyn_disk());
    store.shards.pop();
    store.checkpointer.delete_shard(MOVED).unwrap();
    let freeing = store.space.freeing();
    assert_eq!(freeing, nbd_store::Freeing { replicas: 5 << 16, ..Default::default() });
    let mut store = open_stored(disk.after_crash_as(CrashStyle::Kept, 0).dyn_disk());
    assert_eq!(store.space.freeing_bytes(), (store.checkpointer.used_slots() - 2) << 16);
    finish_deletions(&mut store).unwrap();
    assert_eq!(store.space.freeing_bytes(), 0);
}

#[test]
fn a_crash_leaves_the_old_replica_or_nothing_of_it() {
    let original = MemoryDisk::new(1);
    let (store, kept) = filled(original.dyn_disk());
    let (content, last) = (read(&store, 0, kept), store.shards[1].writer.applied());
    drop(store);
    let mut outcomes = BTreeSet::new();
    for seed in 2.. {
        let disk = original.after_crash_as(CrashStyle::Kept, seed);
        let mut store = open_stored(disk.dyn_disk());
        disk.crash_at(disk.sync_points() + seed / 2);
        let is_done = delete_last(&mut store).and_then(|()| add(&mut store, MOVED, 4)).is_ok();
        assert!(is_done || disk.crashed(), "seed {seed}");
        let disk = disk.after_crash(seed);
        let listed = listed(&disk).unwrap();
        let mut store = open_stored(disk.dyn_disk());
        assert!(store.shards.iter().all(|it| listed.contains(&it.shard)), "seed {seed}");
        finish_deletions(&mut store).unwrap();
        assert!(read(&store, 0, kept) == content, "seed {seed}");
        let replica = store.shards.get(1).map(|it| it.formation.as_ref().map(|me| me.replica));
        outcomes.insert(replica);
        if replica == Some(Some(id(3))) {
            assert_eq!(store.shards[1].raft.kept.last().unwrap().index, last, "seed {seed}");
            assert_eq!(store.checkpointer.used_slots(), 7, "seed {seed}");
            continue;
        }
        assert_eq!(store.checkpointer.used_slots(), 2, "seed {seed}");
        assert!(!disk.list("").unwrap().iter().any(|name| name.contains("-9")), "seed {seed}");
        let new = if replica.is_some() {
            store.shards.remove(1)
        } else {
            store.checkpointer.add_shard(MOVED).unwrap()
        };
        assert_eq!(new.raft.hard_state, HardState::default(), "seed {seed}");
        assert!(new.raft.kept.is_empty() && new.reader.volumes().is_empty(), "seed {seed}");
        if is_done {
            break;
        }
    }
    assert_eq!(outcomes, [None, Some(None), Some(Some(id(3))), Some(Some(id(4)))].into());
}

#[test]
fn a_deleted_shard_blocks_no_log_and_its_successor_keeps_its_own_entries() {
    let disk = MemoryDisk::new(2);
    let (mut store, kept) = filled(disk.dyn_disk());
    delete_last(&mut store).unwrap();
    let mut other = open_stored(disk.after_crash(1).dyn_disk());
    // More than the log holds, with and without a restart.
    write(&mut store, 0, kept, 3..140);
    write(&mut other, 0, kept, 3..140);

    let disk = MemoryDisk::new(3);
    let (mut store, _) = filled(disk.dyn_disk());
    delete_last(&mut store).unwrap();
    add(&mut store, MOVED, 4).unwrap();
    let volume = prepare(&mut store, 1);
    write(&mut store, 1, volume, 7..8);
    let content = read(&store, 1, volume);
    assert!(content[..7 * CHUNK].iter().all(|byte| *byte == 0));
    let store = open(&disk.after_crash(2));
    assert_eq!(store.shards[1].writer.applied(), LogIndex(3));
    assert!(read(&store, 1, volume) == content);
}

#[test]
fn a_full_disk_can_delete_a_shard() {
    let disk = MemoryDisk::new(4);
    disk.set_capacity(256 << 20);
    let (mut store, _) = filled(disk.dyn_disk());
    store.checkpointer.keep_spare_file().unwrap();
    disk.set_capacity((256 << 20) - disk.space_available().unwrap());
    assert!(matches!(store.checkpointer.add_shard(ShardId(1)), Err(FormError::Store(_))));
    delete_last(&mut store).unwrap();
    assert_eq!(store.checkpointer.used_slots(), 2);
}

#[test]
fn a_changed_directory_knows_its_shards_after_damage_and_locks_out_earlier_releases() {
    let disk = MemoryDisk::new(5);
    let mut store = open(&disk);
    prepare(&mut store, 0);
    delete_last(&mut store).unwrap();
    drop(store);
    let error = |options| NodeStore::open(disk.dyn_disk(), options).unwrap_err();
    let old = error(StoreOptions { level_max: FormatLevel::DIRECT_WRITES, ..options() });
    assert!(matches!(old, OpenError::Metadata(_)), "{old}");
    let manual = error(StoreOptions { shards: SHARDS.to_vec(), ..options() });
    assert!(matches!(manual, OpenError::Shards { .. }), "{manual}");

    assert_eq!(listed(&disk).unwrap(), [KEPT].into());
    disk.open("shards", OpenMode::Existing).unwrap().write_at(b"2", 33).unwrap();
    assert!(matches!(listed(&disk), Err(OpenError::ShardsUnknown)));

    disk.open("log/000000.seg", OpenMode::Existing).unwrap().set_len(8192).unwrap();
    let rollbacks =
        discard_log(&disk.dyn_disk(), &options().node, FormatLevel::LATEST, decode_change);
    assert_eq!(rollbacks.unwrap().iter().map(|it| it.shard).collect::<Vec<_>>(), [KEPT]);
    assert_eq!(open_stored(disk.dyn_disk()).shards.len(), 1);
}

#[test]
fn a_damaged_database_hides_no_shard_from_a_rebuild() {
    let directory = tempfile::tempdir().unwrap();
    let disk = || Arc::new(FileDisk::open(directory.path()).unwrap());
    drop(filled(disk()));
    let database = redb::Database::open(directory.path().join("meta.redb")).unwrap();
    let txn = database.begin_write().unwrap();
    let mut table = txn.open_table(redb::TableDefinition::<u32, &[u8]>::new("shards")).unwrap();
    let record = table.remove(MOVED.0).unwrap().unwrap().value().to_vec();
    table.insert(MOVED.0 ^ 1, record.as_slice()).unwrap();
    drop(table);
    txn.commit().unwrap();
    drop(database);
    let store =
        DamagedStore::lock(disk(), &[], ShardChoice::Stored, Damage::Metadata, FormatLevel::LATEST);
    assert_eq!(*store.unwrap().shards(), BTreeSet::from(SHARDS));
}

#[test]
fn offline_tools_see_no_deleted_shard() {
    let directory = tempfile::tempdir().unwrap();
    let disk = || Arc::new(FileDisk::open(directory.path()).unwrap());
    drop(filled(disk()));
    for (shard, left) in [(MOVED, 1), (KEPT, 0)] {
        open_stored(disk()).checkpointer.delete_shard(shard).unwrap();
        let store = OfflineStore::open(
            directory.path(),
            ReplayLimit::End,
            FormatLevel::LATEST,
            decode_change,
        );
        assert_eq!(store.unwrap().shards.len(), left);
    }
}
