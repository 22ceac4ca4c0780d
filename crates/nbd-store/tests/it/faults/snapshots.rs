//! The checks of the other tests notice the planted faults of snapshots.

use nbd_planted::{Fault, plant};

use crate::common::CHUNK;
use crate::common::snapshots::{Store, resync_under_load, workload};

const SIZE: usize = 3 * CHUNK;

/// Compares the store with the models after each step of a random workload.
fn run_workload(seed: u64, size: usize) -> Result<(), String> {
    let mut store = Store::new(seed, size);
    for step in workload(seed, size, 50) {
        store.run(&[step]);
        store.check()?;
    }
    store.check_all_is_freed()
}

/// Finds a seed for which `test` fails with the fault, and passes without it.
fn assert_found(fault: Fault, test: fn(u64, usize) -> Result<(), String>) {
    plant(Some(fault));
    let seed = (0..100).find(|seed| test(*seed, SIZE).is_err());
    plant(None);
    let seed = seed.unwrap_or_else(|| panic!("no seed finds {fault:?}"));
    assert_eq!(test(seed, SIZE), Ok(()), "seed {seed} fails even without {fault:?}");
}

#[test]
fn random_workloads_find_the_faults_of_checkpoints() {
    assert_found(Fault::LayerLeftOpen, run_workload);
    assert_found(Fault::OverwriteFirst, run_workload);
    assert_found(Fault::SharedFreed, run_workload);
    assert_found(Fault::NeverReclaimed, run_workload);
}

#[test]
fn resyncs_find_the_faults_of_histories() {
    assert_found(Fault::PartialHistory, resync_under_load);
    assert_found(Fault::EarlyReclaim, resync_under_load);
}
