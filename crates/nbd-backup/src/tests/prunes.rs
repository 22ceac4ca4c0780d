//! Retention, and prunes that are interrupted.

use std::pin::pin;
use std::time::Duration;

use super::{assert_recovers, small_history};
use crate::testing::{Fault, World};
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

#[tokio::test]
async fn a_reader_takes_no_concurrent_prune_for_damage() {
    let world = small_history().await;
    let reader = world.open().await.reader(&world.backups().await[1]);
    let finder = world.process(Fault::Pause, 2);
    let repository = finder.open().await;
    let mut find = pin!(repository.find(world.id, None));
    assert!(finder.gate.run_to_fault(&mut find).await);
    assert_recovers(&world).await;
    assert!(matches!(reader.read_or_zero(0, vec![0; 512]).await, Err(Error::Pruned)));
    finder.gate.resume();
    assert_eq!(find.await.unwrap().unwrap().id, world.backups().await[0].id);
}

#[tokio::test]
async fn retention_counts_each_cluster_apart() {
    let world = World::new(4096).await;
    for (cluster, warnings) in [("a", 0), ("b", 1), ("a", 1), ("a", 0)] {
        world.volume.edit(|it| it.cluster = cluster);
        assert_eq!(world.backup().await.unwrap().warnings.len(), warnings);
        world.prune("hourly:1").await.unwrap();
    }
    assert!(world.backups().await.iter().map(|it| &it.snapshot.cluster).eq(["b", "a"]));
}

#[tokio::test]
async fn a_period_whose_first_backup_is_broken_also_keeps_a_sound_one() {
    let world = World::new(4096).await;
    world.volume.write(0, b"data");
    let mut ids = vec![world.backup().await.unwrap().backup.id];
    world.store.remove(&world.data_packs().pop().unwrap());
    for _ in 0..3 {
        ids.push(world.backup().await.unwrap().backup.id);
    }
    let deleted = world.prune("daily:1").await.unwrap().deleted;
    assert!(deleted.iter().map(|backup| backup.id).eq([ids[2]]));
}

#[tokio::test]
async fn a_damaged_partial_backup_does_not_stop_a_prune() {
    let start = small_history().await;
    let mut killed = start.fork().process(Fault::Kill, 28);
    killed.options.checkpoint_interval = Duration::ZERO;
    killed.backup().await.unwrap_err();
    killed.store.pass_minutes(30);
    assert!(!killed.store.paths(".partial").is_empty());
    let old = start.store.paths("");
    for kind in [".partial", "/packs/"] {
        let world = killed.fork().process(Fault::Kill, usize::MAX);
        for path in world.store.paths(kind).iter().filter(|path| !old.contains(path)) {
            world.store.replace(path, "cut".into());
        }
        world.prune("hourly:9").await.unwrap();
        assert_eq!(world.store.paths(""), old);
    }
}

#[tokio::test(start_paused = true)]
async fn a_slow_index_does_not_hold_up_the_next_ones() {
    let world = World::new(4096).await;
    for round in 1..=4 {
        world.volume.write(0, &[round]);
        world.backup().await.unwrap();
    }
    let backups = world.backups().await;
    // The four indexes are the last requests of both.
    let work = async |world: &World, sweeps| {
        if sweeps {
            world.prune_with(PruneOptions { dry_run: true, ..Default::default() }).await.unwrap();
        } else {
            world.open().await.volume(world.id).find_broken(&backups).await.unwrap();
        }
    };
    for sweeps in [false, true] {
        world.store.take_counts();
        work(&world, sweeps).await;
        let all = world.store.take_counts().requests;
        let process = world.process(Fault::Delay, usize::try_from(all).unwrap() - 4);
        tokio::time::timeout(Duration::from_secs(1), work(&process, sweeps)).await.unwrap_err();
        assert_eq!(world.store.take_counts().requests, all - 1);
    }
}
