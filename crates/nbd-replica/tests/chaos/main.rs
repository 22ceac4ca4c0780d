//! Injects random faults into three replicas for about a minute, under a load that verifies every
//! reply. `cargo xtask chaos --minutes N` runs longer, with a release build.

use std::time::Duration;

use nbd_testkit::chaos::{ChaosOptions, run};
use nbd_testkit::load::LoadOptions;

/// Duration of the fault injection. Start-up and the final checks add a few seconds.
const DURATION: Duration = Duration::from_secs(50);

#[test]
fn three_replicas_survive_random_faults() {
    let seed = nbd_testkit::seed();
    let load = LoadOptions { pace: 200, ..LoadOptions::default() };
    let (balancers, program, directory) = (0, None, None);
    let options = ChaosOptions { seed, duration: DURATION, load, balancers, program, directory };
    let report = run(&options).unwrap_or_else(|failure| panic!("{failure}"));
    println!("{report}");
    assert!(report.faults >= 5, "{} faults are too few for a useful test", report.faults);
    assert!(report.checked >= 500, "{} operations are too few for a useful test", report.checked);
}
