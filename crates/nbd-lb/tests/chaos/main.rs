//! Injects random faults into three replicas and two load balancers for half a minute, under a load
//! that verifies every reply. `cargo xtask chaos --balancers 2 --minutes N` runs longer, with a
//! release build.

use std::time::Duration;

use nbd_testkit::chaos::{ChaosOptions, run};
use nbd_testkit::load::LoadOptions;

/// Duration of the fault injection. Start-up and the final checks add a few seconds.
const DURATION: Duration = Duration::from_secs(30);

#[test]
fn clients_of_two_load_balancers_survive_random_faults() {
    let load = LoadOptions { pace: 200, ..LoadOptions::default() };
    let (seed, program, directory) = (nbd_testkit::seed(), None, None);
    let options = ChaosOptions { seed, duration: DURATION, load, balancers: 2, program, directory };
    let report = run(&options).unwrap_or_else(|failure| panic!("{failure}"));
    println!("{report}");
    assert!(report.faults >= 4, "{} faults are too few for a useful test", report.faults);
    assert!(report.checked >= 500, "{} operations are too few for a useful test", report.checked);
}
