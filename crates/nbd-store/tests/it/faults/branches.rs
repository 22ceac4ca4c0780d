//! The checks of the other tests notice the planted fault of branches.

use nbd_planted::{Fault, plant};

use crate::common::branches::run_workload;

#[test]
fn random_workloads_find_a_freed_parent() {
    plant(Some(Fault::ParentFreed));
    let seed = (0..100).find(|seed| run_workload(*seed).is_err());
    plant(None);
    let seed = seed.expect("no seed finds the fault");
    assert_eq!(run_workload(seed), Ok(()), "seed {seed} fails even without the fault");
}
