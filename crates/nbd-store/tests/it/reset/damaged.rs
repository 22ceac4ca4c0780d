//! A damaged directory is recognised, and its contents or its log are discarded.

use std::io;
use std::sync::Arc;

use nbd_log::io::{CrashStyle, Disk, MemoryDisk, OpenMode};
use nbd_log::log::{LogOpenError, RecoveryFinding};
use nbd_model::{Formation, LogIndex, ShardId, Term, VolumeId};
use nbd_store::ShardChoice::Configured;
use nbd_store::limits::TERMS_SKIPPED;
use nbd_store::{
    Damage, DamagedStore, DiscardLogError, Identity, MetadataError, NodeStore, OpenError,
    ShardRollback, StoreOptions, discard_log,
};

use super::formation;
use crate::common::{CHUNK, CloneDisk as _, Model, Node, Op, SHARD, decode_change, options};

const SIZE: usize = 64 * CHUNK;
const FIRST_SEGMENT: &str = "log/000000.seg";

/// A stopped node whose log has three segments.
struct Stopped {
    disk: MemoryDisk,
    volume: VolumeId,
    /// The volume and the last entry, as of the checkpoint.
    checkpointed: (Model, LogIndex),
}

fn stopped() -> Stopped {
    let disk = MemoryDisk::new(1);
    let mut node = Node::open(&disk).unwrap();
    node.checkpointer.form(SHARD, &formation(3)).unwrap();
    // A reset raises the log floor above the positions of a new log.
    node.prepare("of the former replica", SIZE as u64).unwrap();
    node.checkpointer.reset(SHARD, &formation(4)).unwrap();
    drop(node);
    let mut node = Node::open(&disk).unwrap();
    let volume = node.prepare("v", SIZE as u64).unwrap();
    let write = |seq: u64| Op::Write { offset: seq * 4096, len: 4 * CHUNK as u64, fill: seq };
    let mut model = Model::new(SIZE);
    node.propose(write(1).encode(1, volume)).unwrap();
    model.apply(write(1));
    node.checkpoint().unwrap();
    let checkpointed = (model, node.index);
    (2..10).for_each(|seq| _ = node.propose(write(seq).encode(seq, volume)).unwrap());
    drop(node);
    NodeStore::open(disk.dyn_disk(), options()).unwrap().record_shards().unwrap();
    Stopped { disk, volume, checkpointed }
}

pub(crate) fn copy(disk: &MemoryDisk) -> MemoryDisk {
    disk.after_crash_as(CrashStyle::Kept, 0)
}

fn damage_log(disk: &MemoryDisk) {
    disk.flip_bit(FIRST_SEGMENT, 4096 + 70);
}

fn truncate(disk: &MemoryDisk, name: &str, len: u64) {
    disk.open(name, OpenMode::Existing).unwrap().set_len(len).unwrap();
}

fn open_error(disk: &MemoryDisk, options: StoreOptions) -> OpenError {
    NodeStore::open(disk.dyn_disk(), options).map(|_| ()).unwrap_err()
}

fn directory(disk: &MemoryDisk) -> u128 {
    Identity::peek(disk).unwrap().unwrap().directory
}

fn run_discard_log(disk: &MemoryDisk) -> Result<Vec<ShardRollback>, DiscardLogError> {
    discard_log(&disk.dyn_disk(), &options().node, options().level_max, decode_change)
}

#[test]
fn lost_wrong_and_unreadable_bytes_are_damage() {
    type Case = (Damage, fn(&MemoryDisk));
    let cases: [Case; 12] = [
        (Damage::Log, damage_log),
        (Damage::Log, |disk| disk.remove("log/000001.seg").unwrap()),
        (Damage::Log, |disk| truncate(disk, FIRST_SEGMENT, 8192)),
        (Damage::Log, |disk| disk.fail_reads(FIRST_SEGMENT, 0..4096)),
        (Damage::Log, |disk| disk.fail_reads(FIRST_SEGMENT, 40_960..45_056)),
        (Damage::Metadata, |disk| disk.remove("meta.redb").unwrap()),
        (Damage::Metadata, |disk| truncate(disk, "meta.redb", 0)),
        (Damage::Metadata, |disk| truncate(disk, "meta.redb", 4096)),
        (Damage::Metadata, |disk| disk.flip_bit("meta.redb", 0)),
        (Damage::Metadata, |disk| disk.fail_reads("meta.redb", 4096..1 << 30)),
        (Damage::Metadata, |disk| disk.remove("data").unwrap()),
        (Damage::Metadata, |disk| {
            disk.remove("data").unwrap();
            disk.remove("meta.redb").unwrap();
        }),
    ];
    let original = stopped().disk;
    for (case, (part, damage)) in cases.into_iter().enumerate() {
        let disk = copy(&original);
        damage(&disk);
        // The first attempt must not hide the damage from the second.
        for _ in 0..2 {
            let error = open_error(&disk, options());
            assert_eq!(error.damage(), Some(part), "case {case}: {error:?}");
        }
        let damaged =
            DamagedStore::lock(disk.dyn_disk(), &[SHARD], Configured, part, options().level_max)
                .unwrap();
        assert!(!damaged.is_unformed(SHARD), "case {case}");
        damaged.discard().unwrap();
        assert_eq!(Node::open(&disk).unwrap().reader.formation(), None, "case {case}");
    }
}

#[test]
fn other_errors_are_not_damage() {
    let disk = stopped().disk;
    damage_log(&disk);
    let io = |action, code| {
        let (file, source) = (FIRST_SEGMENT.to_owned(), io::Error::from_raw_os_error(code));
        OpenError::Log(LogOpenError::Io { action, file, source })
    };
    let mut errors = vec![
        open_error(&disk, StoreOptions { node: "other".parse().unwrap(), ..options() }),
        open_error(&disk, StoreOptions { cluster: "other".parse().unwrap(), ..options() }),
        open_error(&disk, StoreOptions { shards: vec![ShardId(9)], ..options() }),
        open_error(&disk, StoreOptions { segment_bytes: 2 << 20, ..options() }),
        OpenError::Metadata(MetadataError::Version { found: 99 }),
        OpenError::Log(LogOpenError::Version { file: String::new(), expected: 1, found: 2 }),
        OpenError::Log(LogOpenError::Damaged {
            file: String::new(),
            offset: 0,
            expected: RecoveryFinding::Records(1),
            found: RecoveryFinding::BadRecord,
        }),
        // EIO
        io("write", 5),
        io("sync", 5),
        OpenError::Metadata(io::Error::from_raw_os_error(5).into()),
    ];
    // ENOMEM, EACCES, EMFILE, ENOSPC
    for code in [12, 13, 24, 28] {
        errors.extend([io("open", code), io("read", code)]);
        errors.push(OpenError::Metadata(io::Error::from_raw_os_error(code).into()));
    }
    let locked =
        DamagedStore::lock(disk.dyn_disk(), &[SHARD], Configured, Damage::Log, options().level_max)
            .unwrap();
    errors.push(open_error(&disk, options()));
    drop(locked);
    // Both commit slots of redb begin with the version of its file format.
    let database = disk.open("meta.redb", OpenMode::Existing).unwrap();
    [64, 192].into_iter().for_each(|offset| database.write_at(&[99], offset).unwrap());
    errors.push(open_error(&disk, options()));
    for error in errors {
        assert_eq!(error.damage(), None, "{error:?}");
    }
}

#[test]
fn a_directory_with_other_shards_is_not_discarded() {
    let disk = stopped().disk;
    disk.remove("data").unwrap();
    let error = DamagedStore::lock(
        Arc::new(disk),
        &[ShardId(9)],
        Configured,
        Damage::Metadata,
        options().level_max,
    )
    .unwrap_err();
    assert!(matches!(error, OpenError::Shards { .. }), "{error}");
}

#[test]
fn a_lost_database_does_not_hide_a_shard() {
    let disk = stopped().disk;
    disk.remove("meta.redb").unwrap();
    let lock = |shard| {
        DamagedStore::lock(
            disk.dyn_disk(),
            &[shard],
            Configured,
            Damage::Metadata,
            options().level_max,
        )
    };
    assert!(matches!(lock(ShardId(9)), Err(OpenError::ShardsUnknown)));
    lock(SHARD).unwrap();
    disk.remove("shards").unwrap();
    assert!(matches!(lock(SHARD), Err(OpenError::ShardsUnknown)));
}

#[test]
fn a_failed_read_differs_from_wrong_bytes() {
    let original = stopped().disk;
    for name in [FIRST_SEGMENT, "meta.redb"] {
        let disk = copy(&original);
        disk.fail_reads(name, 0..4096);
        assert!(open_error(&disk, options()).is_unreadable(), "{name}");
        let disk = copy(&original);
        truncate(&disk, name, 4096);
        assert!(!open_error(&disk, options()).is_unreadable(), "{name}");
    }
}

#[test]
fn only_segments_are_deleted_with_the_log() {
    let Stopped { disk, checkpointed: (_, applied), .. } = stopped();
    damage_log(&disk);
    let others = ["log/1.seg", "log/.seg", "log/000000.seg.copy"];
    for name in others {
        disk.open(name, OpenMode::CreateNew).unwrap();
    }
    let damaged =
        DamagedStore::lock(disk.dyn_disk(), &[SHARD], Configured, Damage::Log, options().level_max)
            .unwrap();
    let announced = damaged.checkpoints().to_vec();
    drop(damaged);
    assert_eq!((announced[0].applied, announced[0].voters.len()), (applied, 3));
    assert_eq!(run_discard_log(&disk).unwrap(), announced);
    assert_eq!(disk.list("log").unwrap().len(), others.len());
}

#[test]
fn a_copy_that_is_restored_over_an_unfinished_command_keeps_its_log() {
    let disk = stopped().disk;
    let mut identity = [0; 176];
    disk.open("identity", OpenMode::Existing).unwrap().read_exact_at(&mut identity, 0).unwrap();
    disk.open("discard-log", OpenMode::CreateNew).unwrap().write_at(&identity, 0).unwrap();
    assert!(matches!(open_error(&disk, options()), OpenError::TwoIdentities));
    let refused = run_discard_log(&disk);
    assert!(matches!(refused, Err(DiscardLogError::Open(OpenError::TwoIdentities))));
    assert!(disk.exists(FIRST_SEGMENT).unwrap());
}

/// Runs `work` on copies of `disk` that lose power at each sync in turn, and checks what remains.
pub(crate) fn at_every_sync(
    disk: &MemoryDisk,
    work: impl Fn(&MemoryDisk) -> bool,
    check: impl Fn(MemoryDisk),
) {
    for sync in 1.. {
        let disk = copy(disk);
        disk.crash_at(disk.sync_points() + sync);
        let is_done = work(&disk);
        (0..4).for_each(|seed| check(disk.after_crash(sync * 4 + seed)));
        if is_done {
            assert!(sync > 4, "the work synced only {sync} times");
            return;
        }
    }
}

// Goal: after any crash, the directory is either still damaged, or empty and has a new id.
#[test]
fn discarding_everything_survives_a_crash_at_any_point() {
    let disk = stopped().disk;
    damage_log(&disk);
    let old = directory(&disk);
    let discard = |disk: &MemoryDisk| {
        DamagedStore::lock(disk.dyn_disk(), &[SHARD], Configured, Damage::Log, options().level_max)
            .and_then(DamagedStore::discard)
            .and_then(|()| Node::open(disk))
            .is_ok()
    };
    at_every_sync(&disk, discard, |disk| {
        if let Err(error) = Node::open(&disk) {
            assert_eq!((error.damage(), directory(&disk)), (Some(Damage::Log), old), "{error}");
            assert!(discard(&disk));
        }
        let node = Node::open(&disk).unwrap();
        assert_eq!((node.reader.formation(), node.index), (None, LogIndex::ZERO));
        assert_ne!(directory(&disk), old);
        assert_eq!(disk.open("data", OpenMode::Existing).unwrap().len().unwrap(), 0);
        assert!(!disk.exists("discard-all").unwrap());
    });
}

// Goal: after any crash, the log is either still damaged, or the node is back at its checkpoint.
#[test]
fn discarding_the_log_survives_a_crash_at_any_point() {
    let Stopped { disk, volume, checkpointed: (model, applied) } = stopped();
    assert!(matches!(run_discard_log(&copy(&disk)), Err(DiscardLogError::Intact)));
    damage_log(&disk);
    let old = directory(&disk);
    let discard = |disk: &MemoryDisk| run_discard_log(disk).is_ok();
    at_every_sync(&disk, discard, |disk| {
        if Node::open(&disk).is_err() {
            assert_eq!(run_discard_log(&disk).unwrap()[0].applied, applied);
        }
        let mut node = Node::open(&disk).unwrap();
        let id = node.reader.formation().map(|Formation { replica, .. }| replica.get());
        assert_eq!((id, directory(&disk), node.index), (Some(4), old, applied));
        assert!(node.raft.hard_state.term >= Term(TERMS_SKIPPED));
        assert_eq!(model.check(&node, volume), Ok(()));
        // The first entry of the new log must not count as obsolete.
        let write = Op::Write { offset: 0, len: 4096, fill: 77 };
        node.propose(write.encode(2, volume)).unwrap();
        let written = node.read(volume, 0, 4096).unwrap();
        assert_ne!(written, [0; 4096]);
        assert_eq!(Node::open(&copy(&disk)).unwrap().read(volume, 0, 4096).unwrap(), written);
    });
}

// Goal: a process dies before it syncs the rename, and the next one loses power. The old id must
// not return without its log and in its old term.
#[test]
fn a_resumed_deletion_first_makes_the_rename_durable() {
    let disk = stopped().disk;
    damage_log(&disk);
    let old = directory(&disk);
    let open: fn(&MemoryDisk) -> bool = |disk| Node::open(disk).is_ok();
    let command: fn(&MemoryDisk) -> bool = |disk| run_discard_log(disk).is_ok();
    for (name, resume) in [("discard-all", open), ("discard-log", open), ("discard-log", command)] {
        let work = |disk: &MemoryDisk| disk.rename("identity", name).is_ok() && resume(disk);
        at_every_sync(&disk, work, |disk| match Node::open(&disk) {
            Ok(_) if name == "discard-all" => assert_ne!(directory(&disk), old),
            Ok(node) => assert!(node.raft.hard_state.term >= Term(TERMS_SKIPPED)),
            Err(error) => assert_eq!(error.damage(), Some(Damage::Log), "{error}"),
        });
    }
}
