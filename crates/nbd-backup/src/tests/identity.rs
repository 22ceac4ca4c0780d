//! Renames, namesakes and restores, also in the directories of the first release.

use std::time::Duration;

use crate::testing::{World, live};
use crate::{Deletions, Homes, LiveVolume, PruneOptions};

/// In minutes. The clock of the store starts in 1970.
const CENTURY: u64 = 100 * 365 * 24 * 60;

/// A volume `db` with three backups that record only its name.
async fn first_release() -> World {
    let world = World::new(4096).await;
    world.volume.write(0, b"data");
    for _ in 0..3 {
        world.backup().await.unwrap();
    }
    world
}

#[tokio::test]
async fn a_directory_of_the_first_release_goes_only_to_its_own_volume() {
    let start = first_release().await;
    let time = Some(start.backups().await[2].snapshot.created);
    let mut renamed = start.fork();
    let report = renamed.backup_as(&live("store", 1), &[]).await.unwrap();
    assert_eq!((renamed.id, report.full), (start.id, None));
    // The first release derives the directory from this field.
    assert_eq!((&*report.backup.directory_name, &*report.backup.volume), ("db", "store"));

    for (last_backup, is_own) in [(time, true), (None, false)] {
        let mut world = start.fork();
        world.volume.edit(|it| it.snapshots.clear());
        world.backup_as(&LiveVolume { last_backup, ..live("db", 1) }, &[]).await.unwrap();
        assert_eq!(world.id == start.id, is_own);
    }
}

#[tokio::test]
async fn a_namesake_that_the_first_release_has_backed_up_displaces_nothing() {
    let old = first_release().await;
    let last = old.backups().await[2].id;
    let (mut new, mut volume) = (old.with_new_volume(4096), live("db", 2));
    volume.origin.created = Some(new.volume.edit(|it| it.clock));
    new.backup().await.unwrap();
    let newest = new.backup_as(&volume, &[]).await.unwrap().backup.id;
    new.prune("hourly:1").await.unwrap();
    assert!(new.backups().await.iter().map(|it| it.id).eq([last, newest]));
    let repository = new.open().await;
    let found = repository.catalog().await.unwrap().find("db", None).await.unwrap();
    assert!(found.iter().map(|it| it.id).eq([newest, last]));
    assert_eq!(repository.namesake_of(&found[0]).await.unwrap().unwrap().id, last);
    let listing = repository.list(new.id).await.unwrap();
    assert!(found.iter().map(|it| listing.namesake_of(it).unwrap().id).eq([last, newest]));
}

#[tokio::test]
async fn two_clusters_that_continue_one_volume_stay_incremental() {
    let mut original = World::new(4096).await;
    original.backup_as(&live("db", 1), &[]).await.unwrap();
    let mut copy = original.with_new_volume(4096);
    copy.volume.edit(|it| it.cluster = "b");
    let restored = LiveVolume { restored_from: Some(original.id), ..live("db", 1) };
    copy.backup_as(&restored, &[]).await.unwrap();
    assert_eq!(copy.id, original.id);
    assert_eq!(original.backup_as(&live("db", 1), &[]).await.unwrap().full, None);
    assert_eq!(copy.backup_as(&restored, &[]).await.unwrap().full, None);

    // The deletion of the copy says nothing about the original.
    let repository = copy.open().await;
    repository.census("b").await.unwrap().record(&[]).await.unwrap();
    copy.store.pass_minutes(CENTURY);
    let options = PruneOptions { keep_deleted: Some(Duration::ZERO), ..Default::default() };
    let report = copy.prune_with(options).await.unwrap();
    assert!(report.deleted.iter().map(|it| &it.snapshot.cluster).eq(["b", "b"]));
    assert_eq!(original.restore_all().await.len(), 2);
}

#[tokio::test]
async fn a_volume_counts_as_deleted_only_until_its_next_backup() {
    let mut world = World::new(4096).await;
    let (repository, volume) = (world.open().await, live("db", 1));
    let first = world.backup_as(&volume, &[]).await.unwrap().backup;
    let since = async |backup| Deletions::new(&repository).since(backup).await.unwrap();
    repository.census("rebuilt").await.unwrap().record(&[]).await.unwrap();
    assert_eq!(since(&first).await, None);
    repository.census("a").await.unwrap().record(&[]).await.unwrap();
    let noticed = since(&first).await.unwrap();
    repository.census("a").await.unwrap().record(&[]).await.unwrap();
    assert_eq!(since(&first).await, Some(noticed));

    let keeping = |time| PruneOptions { keep_deleted: Some(time), ..Default::default() };
    assert_eq!(world.prune_with(keeping(Duration::from_hours(1))).await.unwrap().kept, 1);
    world.backup_as(&volume, &[]).await.unwrap();
    world.store.pass_minutes(CENTURY);
    assert_eq!(world.prune_with(keeping(Duration::ZERO)).await.unwrap().kept, 2);
}

#[tokio::test]
async fn the_time_of_a_deletion_outlasts_the_last_backup() {
    let mut world = World::new(4096).await;
    let (repository, volume) = (world.open().await, live("db", 1));
    let first = world.backup_as(&volume, &[]).await.unwrap().backup;
    let last = world.backup_as(&volume, &[]).await.unwrap().backup;
    let noticed = async || {
        repository.census("a").await.unwrap().record(&[]).await.unwrap();
        Deletions::new(&repository).since(&first).await.unwrap().unwrap()
    };
    let before = noticed().await;
    world.prune_with(PruneOptions { forget: vec![last.id], ..Default::default() }).await.unwrap();
    assert_eq!(noticed().await, before);
}

#[tokio::test]
async fn a_volume_with_a_directory_takes_no_other_of_its_cluster() {
    let mut deleted = World::new(4096).await;
    deleted.backup_as(&live("db", 1), &[]).await.unwrap();
    let mut world = deleted.with_new_volume(4096);
    world.backup_as(&live("db", 2), &[]).await.unwrap();
    let (own, restored) =
        (world.id, LiveVolume { restored_from: Some(deleted.id), ..live("db", 2) });
    world.backup_as(&restored, &[]).await.unwrap();
    assert!(world.id == own && own != deleted.id);
}

#[tokio::test]
async fn a_restored_volume_finds_its_history_after_an_outage() {
    let mut deleted = World::new(4096).await;
    deleted.backup_as(&live("db", 1), &[]).await.unwrap();
    let (mut world, repository) = (deleted.with_new_volume(4096), deleted.open().await);
    let restored = LiveVolume { restored_from: Some(deleted.id), ..live("db", 2) };
    for _ in 0..2 {
        let home = Homes::new(&repository, "a").find(&restored, &[], None).await.unwrap();
        assert_ne!(home.directory, deleted.id);
        world.options.home = Some(home);
        world.backup().await.unwrap();
    }
    world.backup_as(&restored, &[]).await.unwrap();
    assert_eq!(world.id, deleted.id);
}

#[tokio::test]
async fn the_clock_of_a_client_does_not_end_a_deleted_volume() {
    let options = PruneOptions { keep_deleted: Some(Duration::ZERO), ..Default::default() };
    // This client is first ahead of the store, and then behind the cluster.
    for (clock, centuries) in [("2001-01-01T00:00:00Z", 0), ("2150-01-01T00:00:00Z", 1)] {
        let mut world = World::new(4096).await;
        world.volume.edit(|it| it.clock = clock.parse().unwrap());
        world.backup_as(&live("db", 1), &[]).await.unwrap();
        let repository = world.open().await;
        repository.census("a").await.unwrap().record(&[]).await.unwrap();
        world.store.pass_minutes(centuries * CENTURY);
        assert_eq!(world.prune_with(options.clone()).await.unwrap().kept, 1);
        world.store.pass_minutes(CENTURY);
        assert_eq!(world.prune_with(options.clone()).await.unwrap().kept, 0);
    }
}

#[tokio::test]
async fn the_last_backup_of_a_namesake_is_found_before_any_backup_has_an_identity() {
    let old = first_release().await;
    let (repository, last) = (old.open().await, old.backups().await[2].id);
    let mut new = old.with_new_volume(4096);
    new.volume.write(0, b"other");
    for _ in 0..2 {
        new.backup().await.unwrap();
    }
    let listing = repository.list(old.id).await.unwrap();
    assert!(listing.possible_predecessors().iter().map(|it| it.id).eq([last]));
    new.backup_as(&live("db", 2), &[]).await.unwrap();
    assert!(repository.list(old.id).await.unwrap().possible_predecessors().is_empty());
}

#[tokio::test]
async fn a_restored_volume_that_can_be_undeleted_keeps_the_backups_of_its_original() {
    let mut world = World::new(4096).await;
    world.backup_as(&live("db", 1), &[]).await.unwrap();
    let repository = world.open().await;
    let mut census = repository.census("a").await.unwrap();
    census.add_kept(vec![LiveVolume { restored_from: Some(world.id), ..live("db", 2) }]);
    census.record(&[]).await.unwrap();
    world.store.pass_minutes(CENTURY);
    let options = PruneOptions { keep_deleted: Some(Duration::ZERO), ..Default::default() };
    assert_eq!(world.prune_with(options).await.unwrap().kept, 1);
}
