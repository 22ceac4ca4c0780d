//! A power loss at any sync point changes no clone, and leaks no slot.

use super::is_crash;
use crate::common::CHUNK;
use crate::common::branches::{Step, Store, block, trim, whole, workload};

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

/// Loses power at each sync point of `steps`, and again in the next checkpoint. Counts the runs.
fn crash_everywhere(new: fn(u64) -> Store, setup: &[Step], steps: &[Step]) -> u64 {
    let run = |n: &u64| {
        let mut store = new(1);
        store.run(setup);
        let (store, is_finished) = crash_during(store, steps, *n);
        let (mut store, _) =
            crash_during(store, &[Step::Reclaim, Step::Checkpoint], 1 + n * 7 % 19);
        assert_eq!(store.check_all_is_freed(), Ok(()), "power loss at sync point {n}");
        is_finished
    };
    (1..1000).find(run).unwrap()
}

#[test]
fn power_loss_anywhere_changes_no_branch() {
    let runs = crash_everywhere(Store::new, &workload(3, 12), &workload(4, 20));
    assert!(runs > 20, "{runs} runs");
}

// Goal: one checkpoint covers the copies and the deletion of everything that they come from.
#[test]
fn a_deleted_parent_outlives_the_checkpoint_that_copies_it() {
    let parent = [whole(0, 0, 1), whole(0, 1, 2), Step::CloneVolume(0), whole(0, 0, 3)];
    let clone = [Step::Checkpoint, block(1, 1, 4), Step::CloneVolume(1), trim(2, CHUNK, CHUNK)];
    let end = [Step::Flatten(2), Step::DeleteVolume(0), Step::DeleteVolume(0)];
    let runs = crash_everywhere(
        Store::new,
        &[&parent[..], &clone, &end].concat(),
        &[Step::Checkpoint, Step::Reclaim],
    );
    assert!(runs > 10, "{runs} runs");
}

#[test]
fn power_loss_between_the_steps_of_an_ended_branch_leaks_nothing() {
    let fill = |volume| [0, 1, 2].map(|chunk| whole(volume, chunk, 1));
    let clone = [Step::Snapshot(0), whole(0, 1, 2), Step::CloneSnapshot(0)];
    let setup = [&fill(0)[..], &clone, &fill(1), &[Step::Checkpoint]].concat();
    let end = [Step::Rollback(0, false), Step::DeleteVolume(1), Step::Checkpoint];
    let steps = [&end[..], &[Step::Reclaim; 5]].concat();
    let runs = crash_everywhere(Store::stepping, &setup, &steps);
    assert!(runs > 15, "{runs} runs");
}
