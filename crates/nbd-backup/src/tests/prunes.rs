//! Retention, and prunes that are interrupted.

use std::pin::pin;

use super::{assert_recovers, small_history};
use crate::testing::Fault;
use crate::{Error, Id, PruneOptions};

#[tokio::test]
async fn a_prune_that_fails_at_any_request_leaves_only_whole_backups() {
    let start = small_history().await;
    let newest = start.backup().await.unwrap().backup.id;
    for fault in [Fault::Fail, Fault::LoseAnswer, Fault::Kill] {
        for at in 0.. {
            let world = start.fork();
            let process = world.process(fault, at);
            let result = process.prune("hourly:2").await;
            let backups = world.restore_all().await;
            assert!(backups.len() >= 2 && backups.last().unwrap().id == newest);
            if !process.gate.was_reached() {
                assert!(result.unwrap().deleted_packs > 0);
                break;
            }
            assert_recovers(&world).await;
        }
    }
}

#[tokio::test]
async fn retention_keeps_the_newest_backup_whatever_the_clock_says() {
    let world = small_history().await;
    for year in [2999, 2026, 1960, 1960] {
        world.volume.edit(|it| it.clock = format!("{year}-01-01T00:00:00Z").parse().unwrap());
        let newest = world.backup().await.unwrap().backup.id;
        // The volume is deleted, and ten years pass.
        world.volume.edit(|it| it.snapshots.clear());
        world.store.pass_minutes(10 * 365 * 24 * 60);
        world.prune("daily:1").await.unwrap();
        assert_eq!(world.restore_all().await.pop().unwrap().id, newest);
        assert_eq!(world.open().await.find(world.id, None).await.unwrap().unwrap().id, newest);
    }
}

#[tokio::test]
async fn a_broken_backup_does_not_displace_older_ones() {
    let start = small_history().await;
    let old = start.store.paths("");
    let broken = start.backup().await.unwrap().backup.id;
    for path in start.store.paths("").iter().filter(|path| !old.contains(path)) {
        let world = start.fork();
        world.store.replace(path, "cut".into());
        assert!(matches!(world.prune("hourly:1").await, Err(Error::Damaged(_))));
        assert_eq!(world.store.paths(""), start.store.paths(""));
        world
            .prune_with(PruneOptions { forget: vec![broken], ..Default::default() })
            .await
            .unwrap();
        assert_eq!(world.store.paths(""), old);
    }
}

#[tokio::test]
async fn forgetting_all_leaves_only_the_header_and_foreign_files() {
    let world = small_history().await;
    let unknown = PruneOptions { forget: vec![Id::random()], ..Default::default() };
    assert!(matches!(world.prune_with(unknown).await, Err(Error::Invalid(_))));
    let foreign = ["backups", "locks", "packs/00"].map(|it| format!("{}/{it}/notes", world.id));
    foreign.iter().for_each(|path| world.store.replace(path, "text".into()));

    let all = |dry_run| PruneOptions { forget_all: true, dry_run, ..Default::default() };
    world.store.take_counts();
    let planned = world.prune_with(all(true)).await.unwrap();
    assert_eq!(world.store.take_counts().writes, 0);
    let done = world.prune_with(all(false)).await.unwrap();
    assert_eq!((done.deleted.len(), done.kept, done.deleted_bytes), (2, 0, planned.deleted_bytes));
    assert_eq!(world.store.paths("/"), foreign);
}

#[tokio::test]
async fn a_check_takes_no_concurrent_prune_for_damage() {
    let start = small_history().await;
    for at in 0.. {
        let world = start.fork();
        let checker = world.process(Fault::Pause, at);
        let mut check = pin!(checker.check(1.0));
        if !checker.gate.run_to_fault(&mut check).await {
            break;
        }
        assert_recovers(&world).await;
        checker.gate.resume();
        assert_eq!(check.await.damage, []);
        assert_eq!(world.store.paths(".damaged"), [""; 0]);
    }
}
