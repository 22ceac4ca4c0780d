//! Format levels, and commands that only a later release understands.

use bytes::Bytes;
use nbd_log::io::{CrashStyle, MemoryDisk};
use nbd_log::log::{EntryKind, EntryRecord, HardState, Record};
use nbd_model::{
    FormatLevel, Formation, MembershipChange, Outcome, Rejection, encode_add_counter,
    encode_set_format_level,
};
use nbd_store::{
    EntryContent, FormError, MetadataError, OpenError, ReceiveError, StoreOptions, UnknownEntry,
};

use super::{change, formation, id};
use crate::common::{Node, SHARD, options};

const OLD: FormatLevel = FormatLevel::FIRST;
const NEW: FormatLevel = FormatLevel::CLUSTER_ID;

fn open(disk: &MemoryDisk, level_max: FormatLevel) -> Result<Node, OpenError> {
    Node::open_with(disk, StoreOptions { level_max, ..options() })
}

fn formed(disk: &MemoryDisk, level_max: FormatLevel) -> Node {
    let mut node = open(disk, level_max).unwrap();
    node.checkpointer.form(SHARD, &formation(1)).unwrap();
    node
}

fn raise(level: FormatLevel) -> Bytes {
    encode_set_format_level(level, &[id(1), id(2), id(3)])
}

/// Whether the old release refuses the directory after a power loss.
fn locks_out(disk: &MemoryDisk) -> bool {
    match open(&disk.after_crash_as(CrashStyle::Clean, 1), OLD) {
        Ok(_) => false,
        Err(OpenError::Metadata(MetadataError::Newer { found: 4, .. })) => true,
        Err(other) => panic!("{other}"),
    }
}

/// Stores a committed entry, and tries to apply it.
fn commit(node: &mut Node, data: &Bytes) -> Result<Vec<Outcome>, UnknownEntry> {
    let (index, term) = (node.index.next(), node.term);
    let entry = EntryRecord { shard: SHARD, index, term, kind: EntryKind::Command, data };
    let committed = Record::HardState(SHARD, HardState { term, vote: 1, commit: index });
    let positions = node.log.append(&[Record::Entry(entry), committed]).unwrap();
    node.index = index;
    node.writer.apply(index, term, EntryContent::Command(data), positions[0])
}

// Goal: the known command before the unknown one takes no effect either, now or during replay.
#[test]
fn an_unknown_command_stops_the_replica_before_its_entry() {
    let changed = |byte: usize, value: u8| {
        let mut command = encode_add_counter(1).to_vec();
        command[byte] = value;
        Bytes::from(command)
    };
    let cases = [
        (changed(4, 99), "unknown command kind 99"),
        (changed(5, 0x80), "unknown flag"),
        (changed(28, 1), "reserved field"),
        (raise(NEW), "a raise to format level 2"),
    ];
    for (unknown, reason) in cases {
        let disk = MemoryDisk::new(1);
        let mut node = formed(&disk, OLD);
        commit(&mut node, &encode_add_counter(5)).unwrap();
        let applied = node.reader.applied();
        let entry = [encode_add_counter(2), unknown].concat().into();
        let stopped = commit(&mut node, &entry).unwrap_err();
        let text = stopped.to_string();
        assert!(text.contains(reason) && text.contains("supports levels up to 1"), "{text}");
        assert_eq!((node.reader.applied(), node.reader.counter()), (applied, 5));
        drop(node);
        let replayed = open(&disk, OLD).map(drop);
        assert!(matches!(replayed, Err(OpenError::UnknownEntry(found)) if found == stopped));
    }
}

#[test]
fn a_malformed_known_command_is_rejected() {
    let mut node = formed(&MemoryDisk::new(1), OLD);
    let truncated = encode_add_counter(1).slice(..40);
    assert_eq!(commit(&mut node, &truncated), Ok(vec![Outcome::Rejected(Rejection::BadCommand)]));
}

#[test]
fn the_old_release_returns_until_the_directory_is_prepared() {
    let disk = MemoryDisk::new(1);
    let mut node = formed(&disk, NEW);
    node.prepare("v", 4096).unwrap();
    node.checkpoint().unwrap();
    assert!(!locks_out(&disk));
    node.checkpointer.prepare(NEW).unwrap();
    assert!(locks_out(&disk));
    node.checkpointer.prepare(OLD).unwrap();
    assert!(locks_out(&disk), "a preparation is never undone");
    assert!(matches!(node.checkpointer.prepare(NEW.next()), Err(FormError::Level(_))));
    assert_eq!(node.reader.format_level(), OLD, "only the log raises the level");
}

#[test]
fn a_level_rises_by_one_and_survives_restarts() {
    let (disk, third) = (MemoryDisk::new(1), NEW.next());
    let mut node = formed(&disk, third);
    let rejected = Ok(vec![Outcome::Rejected(Rejection::BadCommand)]);
    assert_eq!(commit(&mut node, &raise(third)), rejected);
    for level in [NEW, NEW, OLD] {
        assert_eq!(commit(&mut node, &raise(level)), Ok(vec![Outcome::Done]));
        assert_eq!(node.reader.format_level(), NEW);
    }
    // The level comes from the log first, and then from the checkpoint.
    for _ in 0..2 {
        drop(node);
        node = open(&disk, third).unwrap();
        assert_eq!(node.reader.format_level(), NEW);
        node.checkpoint().unwrap();
    }
    drop(node);
    assert!(locks_out(&disk), "a checkpoint makes up for a missing preparation");
    nbd_store::node::undo_preparation(&disk).unwrap();
    assert!(matches!(open(&disk, OLD).map(drop), Err(OpenError::Level { shard: SHARD, .. })));
}

// Goal: a replica that joins during the preparation is not surprised by the raise.
#[test]
fn all_releases_reject_a_raise_that_omits_a_member() {
    for level_max in [OLD, NEW] {
        let mut node = formed(&MemoryDisk::new(1), level_max);
        change(&mut node, MembershipChange::AddLearner(id(4)));
        let outcomes = commit(&mut node, &raise(NEW));
        assert_eq!(outcomes, Ok(vec![Outcome::Rejected(Rejection::BadCommand)]));
        assert_eq!(node.reader.format_level(), OLD);
    }
}

#[test]
fn a_replica_that_joins_a_raised_shard_prepares_its_directory() {
    let raised = |replica| Formation { level: NEW, next_replica: 9, ..formation(replica) };
    let refused = open(&MemoryDisk::new(1), OLD).unwrap().checkpointer.form(SHARD, &raised(4));
    assert!(matches!(refused, Err(FormError::Level(_))), "{refused:?}");

    let disk = MemoryDisk::new(2);
    open(&disk, NEW).unwrap().checkpointer.form(SHARD, &raised(4)).unwrap();
    assert!(locks_out(&disk));

    let disk = MemoryDisk::new(3);
    let readmitted = formed(&disk, NEW).checkpointer.reset(SHARD, &raised(5)).unwrap();
    assert_eq!(readmitted.reader.format_level(), NEW);
    assert!(locks_out(&disk));
}

#[test]
fn a_snapshot_has_the_version_of_its_shard_and_not_of_its_program() {
    let mut source = formed(&MemoryDisk::new(1), NEW);
    let mut snapshot_after = |command: &Bytes| {
        commit(&mut source, command).unwrap();
        source.checkpoint().unwrap();
        source.reader.stored().snapshot().unwrap()
    };
    let (before, after) = (snapshot_after(&encode_add_counter(1)), snapshot_after(&raise(NEW)));
    assert_eq!((before.body[0], after.body[0]), (2, 3));

    let mut old = formed(&MemoryDisk::new(2), OLD);
    old.checkpointer.install(SHARD, &before, HardState::default()).unwrap();
    let refused = old.checkpointer.install(SHARD, &after, HardState::default());
    assert!(matches!(refused, Err(ReceiveError::Level(_))), "{refused:?}");

    let disk = MemoryDisk::new(3);
    let mut new = formed(&disk, NEW);
    new.checkpointer.install(SHARD, &after, HardState::default()).unwrap();
    assert_eq!(new.reader.format_level(), NEW);
    assert!(locks_out(&disk));
}
