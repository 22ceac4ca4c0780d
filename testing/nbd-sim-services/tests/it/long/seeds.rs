//! Runs the real services on simulated machines, with new seeds in each run.

use crate::seeds::simulate;

/// Few seeds keep the suite fast. `cargo xtask sim --services --seeds N` runs more.
const SEEDS: u64 = 16;

#[test]
fn new_seeds_pass() {
    let from = nbd_testkit::seed() >> 1;
    let output = simulate(&[&format!("--seeds={SEEDS}"), &format!("--from={from}")]);
    assert!(output.status.success());
}
