//! Pending snapshots in one store: their states, their storage, and that no client sees them.

mod rounds;

use std::sync::Arc;

use bytes::Bytes;
use nbd_log::io::{CrashStyle, MemoryDisk};
use nbd_model::command::{BeginFill, GuardedDelete, NameVolume, SeenVolume};
use nbd_model::cut::CutState::{self, Changed, Checked, Confirmed, Taken};
use nbd_model::cut::CutStep::{self, Check, Confirm, Discard, DiscardUnchecked};
use nbd_model::cut::{Cut, CutId, CutOrder, CutSnapshot, Reply, TakeCut};
use nbd_model::limits::SNAPSHOTS_PER_VOLUME_MAX;
use nbd_model::{
    ChunkIndex, Fill, FillKind, FormatLevel, Labels, Outcome, Rejection, Rollback, SessionId,
    SnapshotName, VolumeId, WriterId, encode_delete_snapshot, encode_open_reader,
    encode_rollback_volume, encode_set_format_level, encode_update_snapshot,
};
use nbd_planted::{Fault, plant};
use nbd_store::offline::{OfflineStore, ReplayLimit};

use super::{propose, rejected};
use crate::common::branches::{SIZE, Step, Store, block, clone_of, resync, rollback, trim, whole};
use crate::common::snapshots::create;
use crate::common::{CHUNK, CloneDisk as _, Node, OWNER, Op, SHARD, decode_change, open_session};

const VOLUME: VolumeId = VolumeId::new(SHARD, 1);
const CLONE: VolumeId = VolumeId::new(SHARD, 3);
const NAME: &str = "monday";

/// A store with [`VOLUME`], one snapshot of it, and [`CLONE`].
fn new_store() -> Store {
    let disk = MemoryDisk::new(1);
    let node = Node::open(&disk).unwrap();
    let mut store = Store::on(disk, node);
    while store.node.reader.format_level() < FormatLevel::HEALING {
        assert_refused(&mut store.node, &take_of(&[VOLUME]), Rejection::LevelTooLow);
        let next = store.node.reader.format_level().next();
        assert_eq!(propose(&mut store.node, encode_set_format_level(next, &[])), Outcome::Done);
    }
    store.run(&[whole(0, 0, 1), Step::Snapshot(0), Step::CloneSnapshot(0), block(0, 1, 2)]);
    store
}

fn take_of(volumes: &[VolumeId]) -> TakeCut {
    let cut = Cut { id: CutId::new(7).unwrap(), size: 2, first: VOLUME, first_shard: SHARD };
    let (volumes, name, labels) = (volumes.to_vec(), NAME.to_owned(), Labels::new());
    TakeCut { cut, volumes, name, labels, key: 8, fingerprint: 9, now_ms: 5 }
}

fn take(node: &mut Node, volumes: &[VolumeId]) -> Vec<CutSnapshot> {
    match propose(node, take_of(volumes).encode().unwrap()) {
        Outcome::SnapshotsCreated(all) | Outcome::SnapshotsRepeated(all) => {
            all.iter().filter_map(CutSnapshot::of).collect()
        }
        other => panic!("{other:?}"),
    }
}

fn order(step: CutStep, taken: &[CutSnapshot]) -> Bytes {
    let snapshots = taken.iter().map(|it| (it.volume, it.id)).collect();
    CutOrder { step, cut: taken[0].cut.id, snapshots }.encode()
}

fn step(node: &mut Node, step: CutStep, taken: &[CutSnapshot]) -> Vec<CutState> {
    let outcome = propose(node, order(step, taken));
    let Outcome::CutSnapshots(left) = outcome else { panic!("{outcome:?}") };
    left.iter().map(|it| it.state).collect()
}

#[track_caller]
fn assert_refused(node: &mut Node, take: &TakeCut, why: Rejection) {
    assert_eq!(node.reader.ask_cut(take), Reply::Refused(VOLUME, why));
    assert_eq!(propose(node, take.encode().unwrap()), rejected(why));
}

#[test]
fn each_change_of_a_volume_fails_the_check() {
    let zero = Step::Change(0, Op::Zero { offset: 0, len: 512, no_hole: true });
    let resizes = [Step::Resize(0, CHUNK), Step::Resize(0, 2 * SIZE)];
    let others = [block(0, 0, 3), trim(0, 0, CHUNK), zero, Step::Rollback(0, false)];
    for change in resizes.into_iter().chain(others) {
        let mut store = new_store();
        let taken = take(&mut store.node, &[VOLUME, CLONE]);
        store.run(&[change]);
        assert_eq!(step(&mut store.node, Check, &taken), [Changed, Taken], "{change:?}");
        assert_eq!(step(&mut store.node, Confirm, &taken), [Changed, Taken]);
        assert_eq!(step(&mut store.node, DiscardUnchecked, &taken), []);
        store.run(&[Step::Checkpoint, Step::Reclaim]);
        store.expected.check(&store.node).unwrap();
    }
}

#[test]
fn a_rename_a_flatten_and_writes_without_effect_pass_the_check() {
    let mut store = new_store();
    let write = |seq, offset| Op::Write { offset, len: 512, fill: 3 }.encode(seq, VOLUME);
    propose(&mut store.node, open_session(VOLUME));
    assert_eq!(propose(&mut store.node, write(1, 0)), Outcome::Done);
    let taken = take(&mut store.node, &[VOLUME, CLONE]);
    store.run(&[Step::Flatten(1), Step::Resize(0, SIZE)]);
    let node = &mut store.node;
    assert_eq!(propose(node, write(1, 0)), Outcome::Done);
    assert_eq!(propose(node, write(2, SIZE as u64)), rejected(Rejection::PastEnd));
    let volume = SeenVolume::from(&node.reader.volume(CLONE).unwrap());
    let rename = NameVolume { volume, name: "renamed", needs_redirect: false, now_ms: 6 };
    assert!(matches!(propose(node, rename.encode().unwrap()), Outcome::VolumeChanged(_)));
    // The end of a hold puts writes into the entry of the check.
    node.propose([order(Check, &taken), write(3, 0)].concat().into()).unwrap();
    assert_eq!(step(node, DiscardUnchecked, &taken), [Checked; 2]);
    for late in [Confirm, Confirm, Check, Discard] {
        assert_eq!(step(node, late, &taken), [Confirmed; 2]);
    }
    store.expected.volumes[&CLONE].check(&store.node, taken[1].id).unwrap();
}

#[test]
fn a_late_take_makes_a_snapshot_that_no_step_names() {
    let node = &mut new_store().node;
    let taken = take(node, &[VOLUME]);
    assert_eq!(take(node, &[VOLUME]), taken);
    assert_eq!(step(node, Discard, &taken), []);
    let late = take(node, &[VOLUME]);
    for old in [Check, Confirm, Discard] {
        assert_eq!(step(node, old, &taken), []);
    }
    assert_eq!(node.reader.pending_snapshots(), late);
}

#[test]
fn no_client_sees_a_pending_snapshot() {
    let Store { disk, mut node, .. } = new_store();
    let taken = take(&mut node, &[VOLUME]);
    let (id, volume) = (taken[0].id, node.reader.volume(VOLUME).unwrap().name);
    for (next, is_visible) in [(Confirm, false), (Check, false), (Confirm, true)] {
        step(&mut node, next, &taken);
        node.checkpoint().unwrap();
        let copy = disk.after_crash_as(CrashStyle::Kept, 0).dyn_disk();
        let offline =
            OfflineStore::open_copy(&copy, ReplayLimit::End, FormatLevel::LATEST, decode_change);
        let reader = &node.reader;
        let sights = [
            reader.volume_snapshot(id).is_some(),
            reader.snapshot_by_name(VOLUME, NAME).is_some(),
            // Schedules use this list too.
            reader.snapshots_of(VOLUME).len() == 2,
            reader.snapshots_after(VolumeId(0), 10).0.len() == 2,
            reader.snapshot_count() == 2,
            reader.stored().changes(id, None, ChunkIndex(0), 100).is_ok(),
            node.read(id, 0, 512).is_ok(),
            offline.unwrap().snapshot(SnapshotName { volume: &volume, snapshot: NAME }).is_some(),
        ];
        assert_eq!(sights, [is_visible; 8]);
        for command in [
            encode_open_reader(SessionId(1), id, OWNER),
            clone_of(id, "copy", None),
            encode_rollback_volume(&rollback(VOLUME, id)).unwrap(),
            encode_update_snapshot(id, &Labels::new(), &[]).unwrap(),
            encode_delete_snapshot(id, true),
        ] {
            let outcome = propose(&mut node, command);
            assert_eq!(outcome != rejected(Rejection::UnknownVolume), is_visible, "{outcome:?}");
        }
    }
}

#[test]
fn a_visible_pending_snapshot_is_found() {
    no_client_sees_a_pending_snapshot();
    plant(Some(Fault::PendingVisible));
    assert!(std::panic::catch_unwind(no_client_sees_a_pending_snapshot).is_err());
    plant(None);
}

#[test]
fn a_pending_snapshot_reserves_its_name_its_key_and_its_place() {
    let node = &mut new_store().node;
    let taken = take(node, &[VOLUME]);
    let keeping = Rollback { keep_as: Some(NAME), ..rollback(VOLUME, VOLUME.next()) };
    for command in [
        create(&[VOLUME], NAME, None),
        encode_rollback_volume(&keeping).unwrap(),
        take_of(&[VOLUME, CLONE]).encode().unwrap(),
    ] {
        assert!(matches!(propose(node, command), Outcome::SnapshotExists(_)));
    }
    assert_eq!(propose(node, create(&[CLONE], "other", Some(8))), rejected(Rejection::KeyReused));
    assert_refused(node, &TakeCut { fingerprint: 1, ..take_of(&[VOLUME]) }, Rejection::KeyReused);
    for number in 2..SNAPSHOTS_PER_VOLUME_MAX {
        propose(node, create(&[VOLUME], &number.to_string(), None));
    }
    let other = TakeCut { name: "other".to_owned(), ..take_of(&[VOLUME, CLONE]) };
    assert_refused(node, &other, Rejection::LimitReached);
    step(node, Discard, &taken);
    assert_eq!(node.reader.ask_cut(&other), Reply::Snapshots(Vec::new()));
}

#[test]
fn the_states_survive_replays_checkpoints_and_resyncs() {
    let restart = |store: Store| {
        drop(store.node);
        Node::open(&store.disk).unwrap()
    };
    // Each bit asks for a checkpoint at one place.
    for checkpoints in 0..8 {
        let mut store = new_store();
        let checkpoint = |store: &mut Store, bit: u8| {
            store.run((checkpoints & bit != 0).then_some(Step::Checkpoint).as_slice());
        };
        let content = store.expected.volumes[&VOLUME].clone();
        let taken = take(&mut store.node, &[VOLUME, CLONE]);
        checkpoint(&mut store, 1);
        step(&mut store.node, Check, &taken[..1]);
        checkpoint(&mut store, 2);
        store.run(&[whole(0, 0, 3), block(1, 0, 4)]);
        checkpoint(&mut store, 4);
        let mut nodes = Vec::new();
        if checkpoints >= 4 {
            let mut receiver = new_store();
            resync(&mut store, &mut receiver, |_| {});
            nodes.push(receiver.node);
        }
        nodes.push(restart(store));
        for mut node in nodes {
            assert_eq!(node.reader.pending_snapshots().len(), 2);
            assert_eq!(step(&mut node, Confirm, &taken), [Confirmed, Changed]);
            content.check(&node, taken[0].id).unwrap();
        }
    }
}

#[test]
fn a_deletion_discards_the_pending_snapshots_of_its_volume() {
    for keep_until_ms in [0, 1000] {
        let node = &mut new_store().node;
        let taken = take(node, &[VOLUME, CLONE]);
        let volume = SeenVolume::from(&node.reader.volume(CLONE).unwrap());
        let (force, with_snapshots, when_unused) = (false, false, false);
        let delete =
            GuardedDelete { volume, force, with_snapshots, when_unused, now_ms: 6, keep_until_ms };
        assert_eq!(propose(node, delete.encode()), Outcome::VolumeDeleted { sessions_ended: 0 });
        assert_eq!(step(node, Check, &taken), [Taken]);
        assert_eq!(node.reader.pending_snapshots(), taken[..1]);
        let refusal = Reply::Refused(CLONE, Rejection::UnknownVolume);
        assert_eq!(node.reader.ask_cut(&take_of(&[VOLUME, CLONE])), refusal);
    }
}

#[test]
fn a_discard_frees_the_preserved_chunks() {
    let mut store = new_store();
    store.run(&[Step::Checkpoint]);
    let before = store.node.reader.preserved_total();
    let taken = take(&mut store.node, &[VOLUME]);
    store.run(&[whole(0, 0, 3), Step::Checkpoint]);
    assert_eq!(store.node.reader.preserved_total(), before + CHUNK as u64);
    step(&mut store.node, Discard, &taken);
    store.run(&[Step::Checkpoint, Step::Reclaim]);
    assert_eq!(store.node.reader.preserved_total(), before);
}

#[test]
fn a_standby_or_unfinished_volume_joins_no_group() {
    for (kind, why) in
        [(FillKind::Standby, Rejection::Standby), (FillKind::Import, Rejection::Unfinished)]
    {
        let node = &mut new_store().node;
        let writer = WriterId::new(1).unwrap();
        let fill = Arc::new(Fill { kind, writer, source: "s".into(), snapshot: None });
        let (volume, branch) = (VOLUME, VOLUME);
        let begin = BeginFill { volume, branch, fill, replaces: None, keep_as: None, now_ms: 1 };
        propose(node, begin.encode().unwrap());
        assert_refused(node, &take_of(&[VOLUME, CLONE]), why);
    }
}
