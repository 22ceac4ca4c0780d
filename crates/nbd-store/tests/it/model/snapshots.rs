//! Snapshots against one array of bytes each, and the outcomes of their commands.

use bytes::Bytes;
use nbd_log::io::{CrashStyle, Disk as _, MemoryDisk, OpenMode};
use nbd_log::log::LogPosition;
use nbd_model::limits::SNAPSHOTS_PER_VOLUME_MAX;
use nbd_model::{
    ChunkIndex, Epoch, Labels, NewSnapshot, Outcome, Rejection, SessionId, VolumeId,
    encode_add_counter, encode_create_snapshot, encode_create_volume, encode_delete_snapshot,
    encode_delete_volume, encode_open_reader, encode_open_session, encode_trim,
};
use nbd_store::limits::{LAYERS_CHECKPOINT, LAYERS_MAX};
use nbd_store::{EntryContent, MetadataError, OpenError, ReadError};
use proptest::prelude::*;

use super::{SIZE, steps};
use crate::common::snapshots::{Step, Store, create, open, whole};
use crate::common::{CHUNK, Node, OWNER};

/// `None` restarts the node.
fn steps_with_snapshots() -> impl Strategy<Value = Option<Step>> {
    let of_volume = steps().prop_map(|step| match step {
        super::Step::Change(op) => Some(Step::Change(op)),
        super::Step::Read { .. } => Some(Step::Snapshot),
        super::Step::Checkpoint => Some(Step::Checkpoint),
        super::Step::Reopen => None,
    });
    prop_oneof![
        22 => of_volume,
        2 => any::<usize>().prop_map(|n| Some(Step::Delete(n))),
        1 => Just(Some(Step::Reclaim)),
        1 => prop_oneof![8..SIZE / 512, Just(SIZE / 512)].prop_map(|n| Some(Step::Resize(n * 512))),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 48, ..ProptestConfig::default() })]
    #[test]
    fn a_snapshot_is_the_array_at_its_index(
        steps in prop::collection::vec(steps_with_snapshots(), 1..40),
    ) {
        let mut store = Store::new(1, SIZE);
        for step in steps {
            match step {
                Some(step) => store.run(&[step]),
                None => store = store.restart(MemoryDisk::clone),
            }
            prop_assert_eq!(store.check(), Ok(()), "after {:?}", step);
        }
        prop_assert_eq!(store.check_all_is_freed(), Ok(()));
    }
}

fn propose(node: &mut Node, command: Bytes) -> Outcome {
    node.propose(command).unwrap().remove(0)
}

/// A node with two volumes.
fn two_volumes(disk: &MemoryDisk) -> (Node, VolumeId, VolumeId) {
    let mut node = open(disk);
    let first = node.prepare("a", SIZE as u64).unwrap();
    propose(&mut node, encode_create_volume("b", 4096, "").unwrap());
    (node, first, first.next())
}

#[test]
fn one_command_takes_all_its_snapshots_or_none() {
    let disk = MemoryDisk::new(1);
    let (mut node, a, b) = two_volumes(&disk);
    let labels = &Labels::from([("app".to_owned(), "shop".to_owned())]);
    let new = NewSnapshot { volumes: &[b, a], name: "monday", labels, key: Some(7), now_ms: 9 };
    let both = encode_create_snapshot(&new).unwrap();
    let Outcome::SnapshotsCreated(taken) = propose(&mut node, both.clone()) else { panic!() };
    let found: Vec<_> = taken.iter().map(|it| (it.volume, it.size, it.index)).collect();
    assert_eq!(found, [(a, SIZE as u64, node.index), (b, 4096, node.index)]);
    assert_eq!((&*taken[0].labels, taken[0].created_ms), (labels, 9));
    propose(&mut node, create(&[b], "only-b", None));

    node.checkpoint().unwrap();
    drop(node);
    let mut node = open(&disk);
    assert_eq!(node.reader.snapshot_by_name(b, "monday").as_ref(), Some(&taken[1]));
    assert_eq!(propose(&mut node, both), Outcome::SnapshotsRepeated(taken.clone()));
    let exists = Outcome::SnapshotExists(node.reader.snapshot_by_name(b, "only-b").unwrap().into());
    let rejected = Outcome::Rejected;
    for (command, outcome) in [
        (create(&[a], "tuesday", Some(7)), rejected(Rejection::KeyReused)),
        (create(&[a, b], "only-b", None), exists),
        (create(&[a, VolumeId(b.0 + 99)], "x", None), rejected(Rejection::UnknownVolume)),
        (create(&[taken[0].id], "x", None), rejected(Rejection::UnknownVolume)),
        (encode_delete_snapshot(a, true), rejected(Rejection::UnknownVolume)),
        (encode_delete_volume(taken[0].id, true), rejected(Rejection::UnknownVolume)),
        (encode_delete_volume(b, true), rejected(Rejection::HasSnapshots)),
        ([create(&[a], "x", None), encode_add_counter(1)].concat().into(), {
            rejected(Rejection::BadCommand)
        }),
    ] {
        assert_eq!(propose(&mut node, command), outcome);
        assert_eq!(node.reader.snapshot_count(), 3);
    }
}

#[test]
fn a_deletion_ends_sessions_only_if_it_is_forced() {
    let mut store = Store::new(1, SIZE);
    store.run(&[whole(0, 1), Step::Snapshot]);
    let (id, session) = (store.snapshot(0), SessionId(77));
    let name = store.node.reader.volume_snapshot(id).unwrap().name;
    let writer = propose(&mut store.node, encode_open_session(session, Epoch(1), id, OWNER));
    assert_eq!(writer, Outcome::Rejected(Rejection::ReadOnly));
    let opened = propose(&mut store.node, encode_open_reader(session, id, OWNER));
    assert_eq!(opened, Outcome::SessionOpened);
    let trim = encode_trim(session, Epoch(1), 1, id, 0, CHUNK as u64);
    assert_eq!(propose(&mut store.node, trim), Outcome::Rejected(Rejection::ReadOnly));
    store.check().unwrap();

    let Store { mut node, expected, .. } = store;
    let refused = propose(&mut node, encode_delete_snapshot(id, false));
    assert_eq!(refused, Outcome::Rejected(Rejection::Attached));
    let deleted = propose(&mut node, encode_delete_snapshot(id, true));
    assert_eq!(deleted, Outcome::SnapshotDeleted { sessions_ended: 1 });
    assert!(matches!(node.read(id, 0, 1), Err(ReadError::UnknownVolume)));
    let again = propose(&mut node, create(&[expected.volume], &name, None));
    assert!(matches!(again, Outcome::SnapshotsCreated(taken) if taken[0].id > id));
}

#[test]
fn snapshots_are_limited_and_many_ask_for_a_checkpoint() {
    let (mut node, a, b) = two_volumes(&MemoryDisk::new(1));
    for n in 0..SNAPSHOTS_PER_VOLUME_MAX {
        assert_eq!(node.checkpointer.should_run(), n >= LAYERS_CHECKPOINT, "{n}");
        assert_eq!(node.reader.has_too_many_layers(a), n >= LAYERS_MAX, "{n}");
        let outcome = propose(&mut node, create(&[a], &n.to_string(), None));
        assert!(matches!(outcome, Outcome::SnapshotsCreated(_)));
    }
    let refused = propose(&mut node, create(&[a, b], "more", None));
    assert_eq!(refused, Outcome::Rejected(Rejection::LimitReached));
    node.checkpoint().unwrap();
    assert!(!node.checkpointer.should_run() && !node.reader.has_too_many_layers(a));
}

#[test]
fn a_lookup_before_the_snapshot_exists_does_not_hide_its_content() {
    let mut store = Store::new(1, SIZE);
    let future = store.expected.volume.next();
    assert_eq!(store.node.reader.stored().read_chunk(future, ChunkIndex(0)).unwrap(), None);
    store.run(&[whole(0, 1), Step::Snapshot, whole(0, 2), Step::Checkpoint]);
    assert_eq!(store.snapshot(0), future);
    store.check().unwrap();
}

#[test]
fn a_second_read_of_a_snapshot_needs_no_lookup() {
    let mut store = Store::new(1, SIZE);
    store.run(&[whole(0, 1), whole(1, 1), Step::Snapshot, whole(0, 2), Step::Checkpoint]);
    store.disk.set_cached_reads(true);
    store.check().unwrap();
    let mut plan = store.node.reader.resolve(store.snapshot(0), 0, SIZE as u64).unwrap();
    assert!(plan.try_read_cached(&mut vec![0; SIZE]).unwrap());
}

#[test]
fn a_program_without_the_level_stops_at_the_command_and_refuses_the_tables() {
    let older = || nbd_store::StoreOptions {
        level_max: nbd_model::FormatLevel::WRITERS,
        ..crate::common::options()
    };
    let mut node = Node::open_with(&MemoryDisk::new(1), older()).unwrap();
    let volume = node.prepare("v", SIZE as u64).unwrap();
    for command in [create(&[volume], "s", None), encode_delete_snapshot(volume, false)] {
        let entry = EntryContent::Command(&command);
        let stopped = node.writer.apply(node.index.next(), node.term, entry, LogPosition(0));
        assert!(stopped.unwrap_err().to_string().contains("unknown command kind"));
    }
    let mut store = Store::new(1, SIZE);
    store.run(&[Step::Snapshot, Step::Checkpoint]);
    let opened =
        Node::open_with(&store.disk.after_crash_as(CrashStyle::Clean, 1), older()).map(drop);
    assert!(matches!(opened, Err(OpenError::Metadata(MetadataError::Newer { .. }))), "{opened:?}");
}

#[test]
fn a_store_without_snapshots_has_none_of_their_tables() {
    let names_table = |store: &Store| {
        let file = store.disk.open("meta.redb", OpenMode::Existing).unwrap();
        let mut bytes = vec![0; file.len().unwrap() as usize];
        file.read_exact_at(&mut bytes, 0).unwrap();
        let text = String::from_utf8_lossy(&bytes);
        ["snapshots", "preserved", "reclaim"].map(|name| text.contains(name))
    };
    let mut store = Store::new(1, SIZE);
    store.run(&[whole(0, 1), whole(1, 1), Step::Checkpoint, whole(0, 2), Step::Resize(CHUNK)]);
    store.run(&[Step::Checkpoint, Step::Reclaim]);
    assert_eq!(names_table(&store), [false; 3]);
    assert!(Node::open(&store.disk.after_crash_as(CrashStyle::Clean, 1)).is_ok());
    store.run(&[Step::Snapshot, whole(0, 3), Step::Checkpoint, Step::Delete(0), Step::Checkpoint]);
    assert_eq!(names_table(&store), [true; 3]);
}
