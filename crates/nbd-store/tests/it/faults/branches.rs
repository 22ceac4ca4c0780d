//! The checks of the other tests notice the planted faults of branches.

use nbd_planted::{Fault, plant};

use crate::common::branches::{Store, resync_under_load, run_workload};

/// Checks that one of 100 seeds fails with the fault, and passes without it.
fn check_found(fault: Fault, run: impl Fn(u64) -> Result<(), String>) {
    plant(Some(fault));
    let seed = (0..100).find(|seed| run(*seed).is_err());
    plant(None);
    let seed = seed.unwrap_or_else(|| panic!("no seed finds {fault:?}"));
    assert_eq!(run(seed), Ok(()), "seed {seed} fails even without {fault:?}");
}

#[test]
fn random_workloads_find_a_freed_parent() {
    check_found(Fault::ParentFreed, |seed| run_workload(Store::new, seed));
}

#[test]
fn random_workloads_find_the_leaks_of_ended_branches() {
    for fault in [Fault::EndNotStored, Fault::EndedChunksKept] {
        check_found(fault, |seed| run_workload(Store::stepping, seed));
    }
    check_found(Fault::EndedChunksSent, |seed| resync_under_load(Store::stepping, seed));
}
