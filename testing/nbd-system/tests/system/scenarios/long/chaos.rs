//! Random faults, under a load that verifies every reply. `cargo xtask chaos` runs longer, with a
//! release build.

use std::time::Duration;

use nbd_system::chaos::{self, ChaosOptions};
use nbd_testkit::load::LoadOptions;

/// Injects faults for `duration`. Start-up and the final checks add a few seconds.
fn survive(duration: Duration, balancers: usize, faults_min: usize) {
    let load = LoadOptions { pace: 200, ..LoadOptions::default() };
    let (seed, program, directory) = (nbd_testkit::seed(), None, None);
    let options = ChaosOptions { seed, duration, load, balancers, program, directory };
    let report = chaos::run(&options).unwrap_or_else(|failure| panic!("{failure}"));
    println!("{report}");
    assert!(report.faults >= faults_min, "{} faults are too few for a useful test", report.faults);
    assert!(report.checked >= 500, "{} operations are too few for a useful test", report.checked);
}

#[test]
fn three_replicas_survive_random_faults() {
    survive(Duration::from_secs(50), 0, 5);
}

#[test]
fn clients_of_two_load_balancers_survive_random_faults() {
    survive(Duration::from_secs(30), 2, 4);
}
