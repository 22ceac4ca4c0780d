//! The choice of a base, and backups that are interrupted.

use std::pin::pin;
use std::time::Duration;

use jiff::Timestamp;

use super::{assert_recovers, small_history};
use crate::testing::{CHUNK, Fault, MIB, SECTION, World, noise};
use crate::{Error, FullReason, Snapshot};

#[tokio::test]
async fn a_base_counts_only_if_its_whole_identity_matches() {
    let start = small_history().await;
    assert_eq!(start.fork().backup().await.unwrap().full, None);
    let edits: [fn(&mut Snapshot); 4] = [
        |it| it.cluster.push('1'),
        |it| it.id.push('1'),
        |it| it.name.push('1'),
        |it| it.created += Duration::from_secs(1),
    ];
    for edit in edits {
        let world = start.fork();
        world.volume.edit(|state| edit(&mut state.snapshots[0]));
        assert_eq!(world.backup().await.unwrap().full, Some(FullReason::BaseMissing));
        world.restore_all().await;
    }
}

#[tokio::test]
async fn a_full_backup_shares_no_pack() {
    let mut world = small_history().await;
    let old = world.data_packs();
    world.options.full = true;
    let report = world.backup().await.unwrap();
    assert_eq!(report.full, Some(FullReason::Requested));
    old.iter().for_each(|path| world.store.remove(path));
    world.restore(&report.backup).await.unwrap();
}

#[tokio::test]
async fn a_shrunk_chunk_does_not_get_its_old_end_back() {
    let world = World::new(2 * CHUNK).await;
    world.volume.write(0, &noise(0, 128 << 10));
    for size in [2 * CHUNK, CHUNK + 512, CHUNK + 1024, 3 * CHUNK, CHUNK, 2 * CHUNK] {
        world.volume.resize(size);
        world.backup().await.unwrap();
    }
    assert_eq!(world.restore_all().await.len(), 6);
}

#[tokio::test]
async fn a_backup_that_fails_at_any_request_keeps_all_backups_and_a_base() {
    let start = small_history().await;
    for fault in [Fault::Fail, Fault::LoseAnswer, Fault::Kill] {
        for at in 0.. {
            let world = start.fork();
            let process = world.process(fault, at);
            let result = process.backup().await;
            let newest = world.restore_all().await.pop().unwrap();
            assert!(world.volume.snapshot_list().contains(&newest.snapshot), "{fault:?} at {at}");
            if let Ok(report) = result {
                assert_eq!((report.backup.id, report.full), (newest.id, None));
            }
            assert_recovers(&world).await;
            if !process.gate.was_reached() {
                break;
            }
        }
    }
}

#[tokio::test]
async fn a_pack_that_the_store_does_not_list_prevents_the_manifest() {
    let world = World::new(MIB).await;
    world.volume.write(0, b"data");
    for at in 0.. {
        let process = world.fork().process(Fault::Pause, at);
        let mut backup = pin!(process.backup());
        assert!(process.gate.run_to_fault(&mut backup).await);
        let Some(pack) = process.data_packs().pop() else { continue };
        process.store.remove(&pack);
        process.gate.resume();
        assert!(matches!(backup.await, Err(Error::Damaged(damage)) if damage.path == pack));
        assert_eq!(process.store.paths("/backups/"), [""; 0]);
        assert_eq!(process.volume.snapshot_list(), []);
        break;
    }
}

#[tokio::test]
async fn a_killed_backup_resumes_even_if_its_base_is_lost() {
    for (loses_packs, loses_snapshot) in [(false, false), (true, false), (false, true)] {
        let start = small_history().await;
        start.volume.write(4 * CHUNK, &[0; 500]);
        if loses_packs {
            start.data_packs().iter().for_each(|path| start.store.remove(path));
        }
        let whole = start.fork().backup().await.unwrap().read_bytes;
        let mut resumed = 0;
        // Each checkpoint takes more requests than this step, so the test meets all of them.
        for at in (0..).step_by(4) {
            let world = start.fork();
            let mut process = world.process(Fault::Kill, at);
            process.options.checkpoint_interval = Duration::ZERO;
            if process.backup().await.is_ok() {
                break;
            }
            let interrupted = world.volume.snapshot_list().pop().unwrap();
            if loses_snapshot {
                world.volume.edit(|state| state.snapshots.remove(0));
            }
            world.volume.write(0, b"later");
            world.store.pass_minutes(30);
            if !loses_packs {
                world.prune("hourly:1").await.unwrap();
            }
            let report = world.backup().await.unwrap();
            world.restore(&report.backup).await.unwrap();
            assert_eq!(world.store.paths(".partial"), [""; 0]);
            if report.resumed {
                assert_eq!(report.backup.snapshot, interrupted);
                assert!(loses_snapshot || report.read_bytes < whole);
                assert!(loses_packs || report.warnings.is_empty());
                resumed += 1;
            }
        }
        assert!(resumed >= 3);
    }
}

#[tokio::test]
async fn a_stopped_backup_saves_its_work_and_unlocks() {
    let world = World::new(200 * CHUNK).await;
    (0..100).for_each(|number| world.volume.write(2 * number * CHUNK, b"data"));
    // This request is one of the later reads.
    let process = world.process(Fault::Delay, 80);
    let mut backup = pin!(process.backup());
    assert!(process.gate.run_to_fault(&mut backup).await);
    process.progress.stop();
    assert!(matches!(backup.await, Err(Error::Stopped)));
    assert!(world.backups().await.is_empty());

    let (done, total) = process.progress.bytes();
    let report = world.backup().await.unwrap();
    assert!(report.resumed);
    assert_eq!((report.read_bytes, report.full), (total - done, Some(FullReason::FirstBackup)));
    assert_eq!(report.backup.data_bytes, 100 * CHUNK);
    world.restore(&report.backup).await.unwrap();
}

// Bug: the resumed run skipped the read-back, and kept a damaged pack whose mark had failed.
#[tokio::test]
async fn a_resumed_backup_keeps_no_damage_that_its_first_attempt_has_found() {
    let mut start = World::new(200 * CHUNK).await;
    start.volume.write(199 * CHUNK, &noise(0, 1 << 16));
    start.backup().await.unwrap();
    start.store.flip(&start.data_packs()[0], 100);
    start.store.pass_minutes(30 * 24 * 60);
    (0..40).for_each(|number| start.volume.write(2 * number * CHUNK, b"data"));
    start.options.read_back = true;
    for at in 0.. {
        let world = start.fork();
        let process = world.process(Fault::Fail, at);
        let stop_after_first_batch = async {
            while process.progress.bytes().0 == 0 {
                tokio::task::yield_now().await;
            }
            process.progress.stop();
            std::future::pending::<()>().await;
        };
        tokio::select! {
            biased;
            () = stop_after_first_batch => {}
            _ = process.backup() => {}
        }
        world.store.pass_minutes(60);
        world.restore(&world.backup().await.unwrap().backup).await.unwrap();
        if !process.gate.was_reached() {
            break;
        }
    }
}

#[tokio::test]
async fn a_resumed_backup_of_an_unchanged_volume_continues_its_read_back() {
    let mut start = World::new(3 * SECTION).await;
    (0..3).for_each(|number| start.volume.write(number * SECTION, &noise(number, 1 << 16)));
    start.backup().await.unwrap();
    (start.options.read_back, start.options.checkpoint_interval) = (true, Duration::ZERO);
    for days in [7, 30] {
        let start = start.fork();
        start.store.pass_minutes(days * 24 * 60);
        start.volume.edit(|it| it.clock = Timestamp::UNIX_EPOCH + Duration::from_hours(days * 24));
        let whole = start.fork().backup().await.unwrap().backup;
        let mut chunks_read = Vec::new();
        for at in 0.. {
            let world = start.fork();
            if world.process(Fault::Kill, at).backup().await.is_ok() {
                break;
            }
            world.store.pass_minutes(3 * 24 * 60);
            world.store.take_counts();
            let report = world.backup().await.unwrap();
            if report.resumed {
                chunks_read.push(world.store.take_counts().received / CHUNK);
                assert_eq!(report.backup.read_back, whole.read_back);
                world.restore(&report.backup).await.unwrap();
                // The next backup makes up for the three days between the attempts.
                let next = world.backup().await.unwrap().backup.read_back;
                assert_eq!(next.wrapping_sub(whole.read_back) / (u32::MAX / 30), 3);
            }
        }
        chunks_read.dedup();
        // Only the whole circle is sure to have all three packs.
        assert!(if days == 30 { chunks_read == [2, 1] } else { !chunks_read.is_empty() });
    }
}
