//! What the leader does about snapshots when its disk is full, or its format level is too low.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use nbd_front::SessionEvent;
use nbd_log::io::MemoryDisk;
use nbd_model::command::{encode_configure_volume, encode_update_snapshot};
use nbd_model::limits::{CHUNK_BYTES, to_usize};
use nbd_model::snapshot::KEEP_LABEL;
use nbd_model::{
    FormatLevel, Labels, NewSnapshot, Outcome, Rejection, Rollback, VolumeId,
    encode_automatic_snapshot, encode_create_snapshot, encode_create_volume,
    encode_delete_snapshot, encode_rollback_volume,
};
use nbd_planted::{Fault, plant};
use nbd_relay::RequestFailure;
use nbd_replica_core::sessions::hosted::ScheduleFailure;
use nbd_store::limits::LAYERS_MAX;

use super::support::{Client, DEADLINE, Leader};
use crate::config::{SnapshotsWhenFull, Tuning};

const CHUNK: usize = to_usize(CHUNK_BYTES);

fn snapshot(volume: VolumeId, name: &str) -> Bytes {
    let (volumes, labels) = (&[volume], &Labels::new());
    encode_automatic_snapshot(&NewSnapshot { volumes, name, labels, key: None, now_ms: 1 }).unwrap()
}

async fn take(leader: &Leader, name: &str) -> Outcome {
    let command = snapshot(leader.volume, name);
    leader.hosted.run_snapshot_command(&[leader.volume], command).await.unwrap()
}

/// Fills `chunks` chunks, takes the snapshot "parent", and rolls back to it. Returns its id.
async fn fill_and_roll_back(leader: &Leader, volume: VolumeId, chunks: u64) -> VolumeId {
    let (shard, volumes) = (&leader.hosted, &[volume]);
    Client::open(&leader.shard, volume).await.zero(0, chunks * CHUNK_BYTES).await;
    shard.run_snapshot_command(volumes, snapshot(volume, "parent")).await.unwrap();
    let snapshot = shard.group.reader().snapshot_by_name(volume, "parent").unwrap().id;
    let rollback = Rollback { volume, snapshot, keep_as: None, force: true, key: None, now_ms: 1 };
    let command = encode_rollback_volume(&rollback).unwrap();
    let outcome = shard.run_snapshot_command(volumes, command).await;
    assert!(matches!(outcome, Ok(Outcome::VolumeRolledBack { .. })), "{outcome:?}");
    snapshot
}

async fn wait_until(what: &str, holds: impl Fn() -> bool) {
    let polling = async {
        while !holds() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(DEADLINE, polling).await.unwrap_or_else(|_| panic!("waited for {what}"));
}

/// Starts a leader at the level of snapshots.
async fn start_on(disk: &MemoryDisk) -> Leader {
    start_with(disk, Tuning::defaults()).await
}

async fn start_with(disk: &MemoryDisk, tuning: Tuning) -> Leader {
    let leader =
        Leader::start_with(FormatLevel::LATEST, Some(Arc::new(disk.clone())), tuning).await;
    leader.raise_to(FormatLevel::SNAPSHOTS).await;
    leader
}

/// Starts a leader whose disk has space for about `chunks` chunks.
pub(super) async fn start_small(chunks: u64) -> Leader {
    start_small_with(chunks, Tuning::defaults()).await
}

async fn start_small_with(chunks: u64, tuning: Tuning) -> Leader {
    let (disk, mut capacity) = (MemoryDisk::new(1), 4 << 30);
    disk.set_capacity(capacity);
    let leader = start_with(&disk, tuning).await;
    let space = &leader.hosted.hosting.reservations.space;
    // A node allocates this file shortly after its start, and it takes the space of 64 chunks.
    wait_until("the spare file", || space.has_spare_file()).await;
    space.refresh().unwrap();
    while space.available_bytes() > chunks * CHUNK_BYTES {
        capacity -= space.available_bytes() - chunks * CHUNK_BYTES;
        disk.set_capacity(capacity);
        space.refresh().unwrap();
    }
    leader
}

/// Returns whether the write had space.
pub(super) async fn write(client: &mut Client, chunk: u64) -> bool {
    client.write(0, chunk * CHUNK_BYTES, &vec![7; CHUNK]).await;
    is_written(&client.event().await)
}

fn is_written(event: &SessionEvent) -> bool {
    match event {
        SessionEvent::Mutation { outcome: Outcome::Done, .. } => true,
        SessionEvent::Refused { failed: RequestFailure::NoSpace, .. } => false,
        other => panic!("{other:?}"),
    }
}

// Goal: the log gets no write for which a checkpoint has no slot.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_overwrite_is_counted_again_if_a_snapshot_overtakes_it() {
    for fault in [None, Some(Fault::CountOutlivesSnapshot)] {
        let leader = start_small(16).await;
        let mut client = Client::open(&leader.shard, leader.volume).await;
        let mut chunk = 0;
        while write(&mut client, chunk).await {
            chunk += 1;
        }
        assert!(write(&mut client, 0).await, "an overwrite needs no space");
        leader.hosted.hosting.reservations.checkpoints.complete().await;

        client.write(0, 0, &vec![8; CHUNK]).await;
        let reserved = client.session.wait().await;
        assert!(matches!(take(&leader, "s").await, Outcome::SnapshotsCreated(_)));
        plant(fault);
        assert!(client.session.handle(reserved).await.unwrap().is_none());
        plant(None);
        assert_eq!(is_written(&client.event().await), fault.is_some());
        drop(client);
        leader.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_full_disk_costs_only_the_oldest_automatic_snapshot_that_frees_enough() {
    // With the log and the reserve, 5 % of this disk are about 510 chunks. The data file grows in
    // steps of 1024 chunks, so the disk must end near such a step.
    let leader = start_small(2000).await;
    let reader = leader.hosted.group.reader().clone();
    let mut client = Client::open(&leader.shard, leader.volume).await;
    client.zero(0, 600 * CHUNK_BYTES).await;
    take(&leader, "oldest").await;
    client.zero(0, 600 * CHUNK_BYTES).await;
    take(&leader, "older").await;
    take(&leader, "newest").await;
    client.zero(0, 550 * CHUNK_BYTES).await;
    leader.hosted.hosting.reservations.checkpoints.complete().await;

    wait_until("the space of the oldest snapshot", || {
        reader.preserved_bytes(leader.volume) == 550 * CHUNK_BYTES
            && leader.hosted.group.space().shortage().is_none()
    })
    .await;
    let names: Vec<_> = reader.snapshots_of(leader.volume).into_iter().map(|it| it.name).collect();
    assert_eq!(names, ["older".into(), "newest".into()]);
    drop((client, reader));
    leader.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_full_disk_spares_the_snapshots_whose_deletion_frees_nothing() {
    let leader = start_small(900).await;
    let reader = leader.hosted.group.reader().clone();
    fill_and_roll_back(&leader, leader.volume, 300).await;
    let mut client = Client::open(&leader.shard, leader.volume).await;
    client.zero(0, CHUNK_BYTES).await;
    let (volumes, labels) = (&[leader.volume], &Labels::new());
    let mine = NewSnapshot { volumes, name: "mine", labels, key: None, now_ms: 1 };
    let mine = encode_create_snapshot(&mine).unwrap();
    leader.hosted.run_snapshot_command(volumes, mine).await.unwrap();
    take(&leader, "same-as-mine").await;
    client.zero(0, 200 * CHUNK_BYTES).await;
    // Neither of these two frees the chunks alone.
    take(&leader, "older").await;
    take(&leader, "same-as-older").await;
    client.zero(0, 200 * CHUNK_BYTES).await;
    take(&leader, "newest").await;
    leader.hosted.hosting.reservations.checkpoints.complete().await;

    wait_until("a deletion", || reader.snapshot_count() < 6).await;
    let names: Vec<_> = reader.snapshots_of(leader.volume).into_iter().map(|it| it.name).collect();
    assert_eq!(names, ["parent", "mine", "same-as-mine", "same-as-older", "newest"].map(Arc::from));
    drop((client, reader));
    leader.stop().await;
}

/// Starts a leader that lacks about 140 chunks, and whose older snapshot alone holds `freeable`.
async fn short_of_space(freeable: u64, snapshots_when_full: SnapshotsWhenFull) -> Leader {
    let leader = start_small_with(900, Tuning { snapshots_when_full, ..Tuning::defaults() }).await;
    let mut client = Client::open(&leader.shard, leader.volume).await;
    client.zero(0, (700 - freeable) * CHUNK_BYTES).await;
    take(&leader, "older").await;
    client.zero(0, freeable * CHUNK_BYTES).await;
    take(&leader, "newest").await;
    leader.hosted.hosting.reservations.checkpoints.complete().await;
    wait_until("a shortage", || leader.hosted.group.space().shortage().is_some()).await;
    leader
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_snapshot_stays_if_it_cannot_end_the_shortage_or_the_operator_keeps_it() {
    let futile = short_of_space(50, SnapshotsWhenFull::Delete).await;
    let kept = short_of_space(300, SnapshotsWhenFull::Keep).await;
    // This leader starts last, so its deletion shows that the others have had the time for one.
    let count = |leader: &Leader| leader.hosted.group.reader().snapshot_count();
    let helped = short_of_space(300, SnapshotsWhenFull::Delete).await;
    wait_until("a deletion that ends the shortage", || count(&helped) == 1).await;
    helped.stop().await;
    assert_eq!((count(&futile), count(&kept)), (2, 2));
    futile.stop().await;
    kept.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_snapshot_stays_if_it_is_kept_after_its_deletion_was_planned() {
    let leader = start_on(&MemoryDisk::new(1)).await;
    let (group, expiry) = (&leader.hosted.group, &leader.hosted.snapshot_expiry);
    let find = |name| group.reader().snapshot_by_name(leader.volume, name);
    take(&leader, "kept").await;
    take(&leader, "expired").await;
    let labelling = expiry.read().await;
    let schedule = "monthly:1".parse().unwrap();
    group.run(encode_configure_volume(leader.volume, schedule, 1)).await.unwrap();
    wait_until("a deletion that waits for the lock", || expiry.try_read().is_err()).await;
    let keep = Labels::from([(KEEP_LABEL.to_owned(), String::new())]);
    group.run(encode_update_snapshot(find("kept").unwrap().id, &keep, &[]).unwrap()).await.unwrap();
    drop(labelling);

    wait_until("the next deletion", || find("expired").is_none()).await;
    assert!(find("kept").is_some());
    leader.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_deletions_of_one_volume_keep_no_other_overdue() {
    let leader = start_on(&MemoryDisk::new(1)).await;
    let (shard, create) = (&leader.hosted, encode_create_volume("other", 4096, "").unwrap());
    let Ok(Outcome::VolumeCreated(other)) = shard.group.run(create).await else { panic!() };
    take(&leader, "expired").await;
    shard.due.end(other.id, Some(ScheduleFailure::VolumeLimit));
    let no_deletion = shard.snapshot_expiry.read().await;
    for volume in [other.id, leader.volume] {
        let command = encode_configure_volume(volume, "monthly:1".parse().unwrap(), 1);
        shard.group.run(command).await.unwrap();
    }

    wait_until("a deletion that waits", || shard.snapshot_expiry.try_read().is_err()).await;
    assert_eq!(shard.due.failure_of(other.id), None);
    drop(no_deletion);
    leader.stop().await;
}

// Goal: flattens that nobody asked for do not fill the disk together.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn automatic_flattens_run_one_at_a_time() {
    let leader = start_on(&MemoryDisk::new(1)).await;
    let (group, create) = (&leader.hosted.group, encode_create_volume("other", 256 << 20, ""));
    let Ok(Outcome::VolumeCreated(other)) = group.run(create.unwrap()).await else { panic!() };
    let first = fill_and_roll_back(&leader, leader.volume, 400).await;
    let second = fill_and_roll_back(&leader, other.id, 400).await;
    let delete = |id| group.run(encode_delete_snapshot(id, false));
    tokio::try_join!(delete(first), delete(second)).unwrap();

    wait_until("both flattens", || {
        assert!(group.reader().flattening().len() <= 1);
        [leader.volume, other.id].iter().all(|id| group.reader().parent_of(*id).is_none())
    })
    .await;
    leader.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn snapshots_in_a_row_wait_for_checkpoints_and_new_names_have_no_at_sign() {
    let leader = start_on(&MemoryDisk::new(1)).await;
    for n in 0..2 * LAYERS_MAX {
        assert!(matches!(take(&leader, &n.to_string()).await, Outcome::SnapshotsCreated(_)));
    }
    assert_eq!(leader.hosted.is_reserved_name("a@b").await, Ok(true));
    // An earlier level has admitted the name.
    leader.hosted.group.run(encode_create_volume("a@b", 4096, "").unwrap()).await.unwrap();
    assert_eq!(leader.hosted.is_reserved_name("a@b").await, Ok(false));
    leader.stop().await;
}

// Goal: the previous release can still read the log of a shard at level 3.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_snapshot_is_proposed_below_its_level() {
    let leader = Leader::start_at(FormatLevel::WRITERS).await;
    // This program would stop at the entry.
    assert_eq!(take(&leader, "s").await, Outcome::Rejected(Rejection::LevelTooLow));
    let create = encode_create_volume("a@b", 4096, "").unwrap();
    let created = leader.hosted.run(create, nbd_front::Subject::Named).await;
    assert!(matches!(created, Ok(Outcome::VolumeCreated(_))));
    leader.stop().await;
}
