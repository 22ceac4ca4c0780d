//! Clusters of the real services on simulated machines: new seeds in each run.

use std::process::{Command, Output};

/// As many as half a minute allows; `cargo xtask sim --services --seeds N` runs more.
const SEEDS: u64 = 16;

fn simulate(arguments: &[&str]) -> Output {
    let mut program = Command::new(env!("CARGO_BIN_EXE_nbd-sim-services"));
    let output = program.args(arguments).output().expect("the program runs");
    println!("{}", String::from_utf8_lossy(&output.stdout));
    output
}

#[test]
fn no_new_seed_breaks_a_promise() {
    let from = nbd_testkit::seed() >> 1;
    let output = simulate(&[&format!("--seeds={SEEDS}"), &format!("--from={from}")]);
    assert!(output.status.success());
}

#[test]
fn data_that_disks_lose_is_missed() {
    let output = simulate(&["--seeds=6", "--plant=forgetful-disks"]);
    assert!(!output.status.success());
    let text = String::from_utf8_lossy(&output.stdout);
    assert!(text.contains("not linearizable"), "no read has found old data");
}
