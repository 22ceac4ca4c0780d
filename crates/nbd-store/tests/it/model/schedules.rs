//! The commands that label snapshots, set schedules and delete a volume with its snapshots.

use bytes::Bytes;
use nbd_log::io::MemoryDisk;
use nbd_model::limits::LABELS_MAX;
use nbd_model::{
    FormatLevel, Labels, NewSnapshot, Outcome, Rejection, Schedule, SessionId, VolumeId,
    encode_automatic_snapshot, encode_close_session, encode_configure_volume, encode_create_volume,
    encode_delete_snapshot, encode_delete_volume_with_snapshots, encode_open_reader,
    encode_set_format_level, encode_update_snapshot,
};

use crate::common::snapshots::{Step, Store, create, whole};
use crate::common::{CHUNK, Node, OWNER, SESSION};

fn propose(node: &mut Node, command: Bytes) -> Outcome {
    node.propose(command).unwrap().remove(0)
}

fn labels(names: impl IntoIterator<Item = impl ToString>) -> Labels {
    names.into_iter().map(|name| (name.to_string(), "x".to_owned())).collect()
}

#[test]
fn the_level_of_the_shard_decides_about_snapshots() {
    let mut node = Node::open(&MemoryDisk::new(1)).unwrap();
    let volume = node.prepare("v", 4096).unwrap();
    for level in [FormatLevel::CLUSTER_ID, FormatLevel::WRITERS, FormatLevel::SNAPSHOTS] {
        for command in [
            create(&[volume], "s", None),
            encode_delete_snapshot(volume, false),
            encode_update_snapshot(volume, &Labels::new(), &[]).unwrap(),
            encode_configure_volume(volume, Schedule::NONE, 0),
            encode_delete_volume_with_snapshots(volume, true),
        ] {
            assert_eq!(propose(&mut node, command), Outcome::Rejected(Rejection::LevelTooLow));
        }
        assert_eq!(propose(&mut node, encode_set_format_level(level, &[])), Outcome::Done);
    }
    let taken = propose(&mut node, create(&[volume], "s", None));
    assert!(matches!(taken, Outcome::SnapshotsCreated(_)), "{taken:?}");
    // A joining replica replays this command from an earlier level, so only the leader checks it.
    let created = propose(&mut node, encode_create_volume("old@name", 4096, "").unwrap());
    assert!(matches!(created, Outcome::VolumeCreated(_)), "{created:?}");
}

#[test]
fn labels_schedules_and_the_automatic_mark_survive_a_restart() {
    let mut store = Store::new(1, CHUNK);
    let (volume, schedule) = (store.expected.volume, "daily:7".parse().unwrap());
    let (volumes, old) = (&[volume], &labels(["a", "b"]));
    let new = NewSnapshot { volumes, name: "auto", labels: old, key: None, now_ms: 1 };
    propose(&mut store.node, encode_automatic_snapshot(&new).unwrap());
    propose(&mut store.node, create(volumes, "manual", None));
    store.node.checkpoint().unwrap();

    let (node, id) = (&mut store.node, volume.next());
    let update = encode_update_snapshot(id, &labels(["c"]), &["a".to_owned()]).unwrap();
    let Outcome::SnapshotChanged(changed) = propose(node, update) else { panic!() };
    assert_eq!((&*changed.labels, changed.is_automatic), (&labels(["b", "c"]), true));
    let too_many = encode_update_snapshot(id, &labels(0..LABELS_MAX), &[]).unwrap();
    assert_eq!(propose(node, too_many), Outcome::Rejected(Rejection::LimitReached));
    let of_snapshot = propose(node, encode_configure_volume(id, schedule, 7));
    assert_eq!(of_snapshot, Outcome::Rejected(Rejection::UnknownVolume));
    propose(node, encode_configure_volume(volume, schedule, 7));
    node.checkpoint().unwrap();

    let Store { mut node, .. } = store.restart(|disk| disk.after_crash(1));
    assert_eq!(node.reader.snapshots_after(VolumeId(0), 1), (vec![*changed], true));
    let (rest, more) = node.reader.snapshots_after(id, 2);
    assert_eq!((&*rest[0].name, rest[0].is_automatic, more), ("manual", false, false));
    assert_eq!(node.reader.schedules_after(VolumeId(0), 9), (vec![(volume, schedule)], false));
    propose(&mut node, encode_configure_volume(volume, Schedule::NONE, 8));
    assert_eq!(node.reader.schedules_after(VolumeId(0), 9), (vec![], false));
}

#[test]
fn a_volume_is_deleted_with_all_its_snapshots_or_not_at_all() {
    let mut store = Store::new(1, 2 * CHUNK);
    store.run(&[whole(0, 1), whole(1, 1), Step::Snapshot, whole(0, 2), Step::Checkpoint]);
    store.run(&[Step::Snapshot, whole(1, 3)]);
    let (volume, snapshot) = (store.expected.volume, store.snapshot(1));
    propose(&mut store.node, encode_close_session(SESSION, nbd_model::Epoch::FIRST));
    propose(&mut store.node, encode_open_reader(SessionId(77), snapshot, OWNER));
    let refused = propose(&mut store.node, encode_delete_volume_with_snapshots(volume, false));
    assert_eq!(refused, Outcome::Rejected(Rejection::Attached));
    store.check().unwrap();

    let deleted = propose(&mut store.node, encode_delete_volume_with_snapshots(volume, true));
    assert_eq!(deleted, Outcome::VolumeDeleted { sessions_ended: 1 });
    store.run(&[Step::Checkpoint, Step::Reclaim]);
    assert_eq!((store.node.reader.snapshot_count(), store.slots_in_use()), (0, 0));
}
