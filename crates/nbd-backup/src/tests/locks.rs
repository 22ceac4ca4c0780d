//! Two runs at once.

use std::pin::pin;
use std::time::Duration;

use tokio::time::{Instant, timeout};

use super::{assert_recovers, small_history};
use crate::testing::{Fault, World};
use crate::{Error, Id, PruneOptions, Result};

/// A run has the lock after it has read the header, written its lock, and listed the locks.
const LOCKED: usize = 3;

#[derive(Debug, Clone, Copy)]
enum Job {
    Backup,
    Prune,
}

impl Job {
    /// Returns the backup that was reported complete.
    async fn run(self, world: &World) -> Result<Option<Id>> {
        match self {
            Self::Backup => Ok(Some(world.backup().await?.backup.id)),
            Self::Prune => world.prune("hourly:1").await.map(|_| None),
        }
    }
}

#[tokio::test]
async fn a_run_that_is_paused_at_any_request_keeps_others_out() {
    let start = small_history().await;
    for job in [Job::Backup, Job::Prune] {
        for at in LOCKED - 1.. {
            let world = start.fork();
            let first = world.process(Fault::Pause, at);
            let mut run = pin!(job.run(&first));
            if !first.gate.run_to_fault(&mut run).await {
                break;
            }
            world.store.pass_minutes(29);
            for other in [Job::Backup, Job::Prune] {
                assert!(matches!(other.run(&world).await, Err(Error::Locked { .. })));
            }
            first.gate.resume();
            run.await.unwrap();
        }
    }
}

#[tokio::test]
async fn a_run_that_wakes_up_after_its_lock_expired_harms_no_backup() {
    let start = small_history().await;
    let pairs = [(Job::Backup, Job::Prune), (Job::Prune, Job::Backup), (Job::Backup, Job::Backup)];
    for (job, other) in pairs {
        for at in 0.. {
            let world = start.fork();
            let first = world.process(Fault::Pause, at);
            let mut run = pin!(job.run(&first));
            if !first.gate.run_to_fault(&mut run).await {
                break;
            }
            // The first run's own clock stands still, as in a suspended machine.
            world.store.pass_minutes(30);
            let second = other.run(&world).await.unwrap();
            first.gate.resume();
            let reported = run.await.ok().flatten();

            let backups = world.restore_all().await;
            let context = format!("{job:?} paused at {at} during {other:?}");
            assert!(backups.is_sorted_by_key(|backup| backup.snapshot.created), "{context}");
            let base = &backups.last().unwrap().snapshot;
            assert!(world.volume.snapshot_list().contains(base), "{context}");
            for id in reported.into_iter().chain(second) {
                assert!(backups.iter().any(|backup| backup.id == id), "{context}");
            }
            assert_recovers(&world).await;
        }
    }
}

#[tokio::test]
async fn no_backup_builds_on_a_late_manifest_whose_packs_a_paused_prune_will_delete() {
    let start = World::new(4096).await;
    start.volume.write(0, b"data");
    'backups: for backup_at in LOCKED.. {
        for prune_at in LOCKED.. {
            let world = start.fork();
            let [late, pruner] = [backup_at, prune_at].map(|at| world.process(Fault::Pause, at));
            let (mut backup, mut prune) = (pin!(late.backup()), pin!(pruner.prune("hourly:1")));
            if !late.gate.run_to_fault(&mut backup).await {
                break 'backups;
            }
            world.store.pass_minutes(30);
            if !pruner.gate.run_to_fault(&mut prune).await {
                break;
            }
            late.gate.resume_and_kill();
            let _ = backup.await;
            world.check(1.0).await;
            world.store.pass_minutes(30);
            let report = world.backup().await.unwrap();
            pruner.gate.resume();
            let _ = prune.await;
            world.restore(&report.backup).await.unwrap();
        }
    }
}

#[tokio::test]
async fn no_backup_builds_on_a_late_manifest_whose_base_a_paused_prune_has_forgotten() {
    let start = World::new(4096).await;
    start.volume.write(0, b"data");
    let forget = vec![start.backup().await.unwrap().backup.id];
    let options = PruneOptions { forget, ..PruneOptions::default() };
    'backups: for backup_at in LOCKED.. {
        for prune_at in LOCKED.. {
            let world = start.fork();
            let [late, pruner] = [backup_at, prune_at].map(|at| world.process(Fault::Pause, at));
            let mut backup = pin!(late.backup());
            let mut prune = pin!(pruner.prune_with(options.clone()));
            if !late.gate.run_to_fault(&mut backup).await {
                break 'backups;
            }
            world.store.pass_minutes(30);
            if !pruner.gate.run_to_fault(&mut prune).await {
                break;
            }
            late.gate.resume_and_kill();
            let _ = backup.await;
            world.store.pass_minutes(30);
            let report = world.backup().await.unwrap();
            pruner.gate.resume();
            let _ = prune.await;
            let restored = world.restore(&report.backup).await;
            assert!(restored.is_ok(), "paused at {backup_at} and {prune_at}: {restored:?}");
        }
    }
}

#[tokio::test]
async fn of_two_runs_that_start_together_at_most_one_gets_the_lock() {
    let world = small_history().await;
    let [a, b] = [(); 2].map(|()| world.process(Fault::Pause, LOCKED - 1));
    let (mut first, mut second) = (pin!(a.backup()), pin!(b.backup()));
    assert!(a.gate.run_to_fault(&mut first).await && b.gate.run_to_fault(&mut second).await);
    a.gate.resume();
    assert!(matches!(first.await, Err(Error::Locked { .. })));
    b.gate.resume();
    second.await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_slow_run_renews_its_lock_until_somebody_unlocks() {
    let world = small_history().await;
    let slow = world.process(Fault::Delay, LOCKED);
    let mut backup = pin!(slow.backup());
    for _ in 0..20 {
        timeout(Duration::from_mins(5), &mut backup).await.unwrap_err();
        world.store.pass_minutes(5);
        assert!(matches!(world.backup().await, Err(Error::Locked { .. })));
    }
    assert_eq!(world.open().await.unlock(world.id).await.unwrap(), 1);
    assert!(matches!(timeout(Duration::from_mins(2), backup).await, Ok(Err(Error::LockLost))));
    assert_eq!(world.store.paths("/locks/"), [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn a_run_that_cannot_renew_its_lock_stops_after_ten_minutes() {
    let cut_off = small_history().await.process(Fault::Pause, LOCKED);
    let start = Instant::now();
    let result = timeout(Duration::from_mins(11), cut_off.backup()).await;
    assert!(matches!(result, Ok(Err(Error::LockLost))));
    assert!(start.elapsed() >= Duration::from_mins(10));
}

#[tokio::test]
async fn only_the_same_holder_takes_over_a_fresh_lock() {
    let backup = async |world: &World, holder| {
        let repository = world.open().await.with_holder(holder);
        repository.backup(&world.volume, &world.options, &world.progress).await
    };
    let world = small_history().await;
    backup(&world.process(Fault::Kill, LOCKED), "a").await.unwrap_err();
    assert!(matches!(backup(&world, "b").await, Err(Error::Locked { .. })));
    backup(&world, "a").await.unwrap();
}

#[tokio::test]
async fn a_manifest_that_arrives_during_the_next_backup_ranks_below_it() {
    let start = World::new(4096).await;
    for at in LOCKED.. {
        let world = start.fork();
        // The second run has listed the snapshots and the manifests.
        let [late, next] = [at, LOCKED + 2].map(|at| world.process(Fault::Pause, at));
        let (mut first, mut second) = (pin!(late.backup()), pin!(next.backup()));
        if !late.gate.run_to_fault(&mut first).await {
            break;
        }
        world.open().await.unlock(world.id).await.unwrap();
        assert!(next.gate.run_to_fault(&mut second).await);
        late.gate.resume_and_kill();
        let _ = first.await;
        next.gate.resume();
        assert_eq!(second.await.unwrap().backup.id, world.backups().await.pop().unwrap().id);
    }
}

#[tokio::test]
async fn a_prune_without_room_for_its_lock_deletes_nothing() {
    let world = small_history().await;
    let (packs, pruner) = (world.data_packs(), world.process(Fault::Pause, usize::MAX));
    pruner.store.fill_up();
    pruner.prune("hourly:1").await.unwrap_err();
    assert_eq!(world.data_packs(), packs);
}
