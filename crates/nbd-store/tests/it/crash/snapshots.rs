//! A power loss at any sync point changes no snapshot and leaks no slot.

use nbd_log::io::{CrashStyle, Disk as _};
use nbd_store::ReadError;

use super::is_crash;
use crate::common::snapshots::{Step, Store, open, whole, workload};
use crate::common::{BLOCK, CHUNK, Op};

const SIZE: usize = 3 * CHUNK + 512;

/// Runs the steps with a power loss at their `n`th sync point, and restarts the node. Also returns
/// whether the steps were finished before.
fn crash_during(mut store: Store, steps: &[Step], n: u64) -> (Store, bool) {
    store.disk.crash_at(store.disk.sync_points() + n);
    let result = store.try_run(steps);
    assert!(result.as_ref().err().is_none_or(is_crash), "{result:?}");
    let store = store.restart(|disk| disk.after_crash(n));
    assert_eq!(store.check(), Ok(()), "power loss at sync point {n}");
    (store, result.is_ok())
}

/// Loses power at each sync point of `first`, and again during `second`. Counts the runs.
fn crash_everywhere(setup: &[Step], first: &[Step], second: &[Step]) -> u64 {
    let run = |n: &u64| {
        let mut store = Store::new(*n, SIZE);
        store.run(setup);
        let (store, is_finished) = crash_during(store, first, *n);
        let (mut store, _) = crash_during(store, second, 1 + n * 7 % 23);
        store.run(&[Step::Checkpoint]);
        assert_eq!(store.check(), Ok(()), "power loss at sync point {n}");
        assert_eq!(store.check_all_is_freed(), Ok(()), "power loss at sync point {n}");
        is_finished
    };
    (1..1000).find(run).unwrap()
}

const fn block(block: usize, fill: u64) -> Step {
    Step::Change(Op::Write { offset: (block * BLOCK) as u64, len: BLOCK as u64, fill })
}

const TRIM_FIRST: Step = Step::Change(Op::Trim { offset: 0, len: CHUNK as u64 });

#[test]
fn power_loss_anywhere_changes_no_snapshot() {
    let setup = [whole(0, 1), whole(1, 2), Step::Checkpoint];
    for seed in 0..2 {
        let runs =
            crash_everywhere(&setup, &workload(seed, SIZE, 24), &workload(seed + 9, SIZE, 8));
        assert!(runs > 30, "{runs} runs");
    }
}

// Goal: after the trim, only the preserved version shows that the older write is already flushed.
#[test]
fn a_write_is_not_replayed_over_a_later_trim() {
    let setup = [whole(0, 1), Step::Checkpoint, block(1, 2), Step::Snapshot, TRIM_FIRST];
    let setup = [&setup[..], &[Step::Snapshot, block(20, 3)]].concat();
    let runs = crash_everywhere(&setup, &[Step::Checkpoint], &[Step::Reclaim, Step::Checkpoint]);
    assert!(runs > 10, "{runs} runs");
}

#[test]
fn power_loss_during_reclaim_frees_only_unneeded_versions() {
    let round = |fill| [whole(0, fill), block(16 + fill as usize, fill), Step::Snapshot];
    let mut setup: Vec<_> = (1..5).flat_map(round).collect();
    setup.extend([TRIM_FIRST, Step::Checkpoint, Step::Delete(3), Step::Delete(1), block(17, 9)]);
    let runs = crash_everywhere(&setup, &[Step::Checkpoint], &[Step::Reclaim, Step::Checkpoint]);
    assert!(runs > 5, "{runs} runs");
}

// Goal: without the log, a deleted snapshot is listed again. It must not read as holes.
#[test]
fn a_reclaimed_snapshot_is_unreadable_if_the_log_is_lost() {
    let mut unreadable = 0;
    for n in 1.. {
        let mut store = Store::new(1, SIZE);
        store.run(&[whole(0, 1), Step::Snapshot, whole(0, 2), Step::Checkpoint]);
        let (id, model) = (store.snapshot(0), store.expected.snapshots[&store.snapshot(0)].clone());
        store.run(&[Step::Delete(0)]);
        store.disk.crash_at(store.disk.sync_points() + n);
        if store.try_run(&[Step::Checkpoint]).is_ok() {
            break;
        }
        let disk = store.disk.after_crash_as(CrashStyle::Clean, n);
        disk.rename("identity", "discard-log").unwrap();
        let node = open(&disk);
        match node.read(id, 0, SIZE) {
            Ok(bytes) => assert!(bytes == model.bytes, "power loss at sync point {n}"),
            Err(ReadError::UnknownVolume) => unreadable += node.reader.snapshot_count(),
            Err(error) => panic!("{error}"),
        }
    }
    assert!(unreadable > 0);
}
