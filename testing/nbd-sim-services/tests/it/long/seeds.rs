//! Runs the real services on simulated machines, with new seeds in each run.

use crate::seeds::simulate;

mod every_run {
    use super::*;

    /// Few seeds keep the suite fast. `cargo xtask sim --services --seeds N` runs more.
    const SEEDS: u64 = 16;

    #[test]
    fn new_seeds_pass() {
        let from = nbd_testkit::first_new_seed();
        let output = simulate(&[&format!("--seeds={SEEDS}"), &format!("--from={from}")]);
        assert!(output.status.success());
    }
}

/// In one seed, the registration gets no answer. In the other, it fails, and the node must exit.
#[test]
fn nodes_join_although_their_first_registration_is_disturbed() {
    for seed in ["--seed=66120016", "--seed=66120023"] {
        assert!(simulate(&[seed, "--profile=growth", "--no-splits"]).status.success(), "{seed}");
    }
}

/// The node has a new disk, and its registration waits for a dead node.
#[test]
fn a_replica_moves_to_a_node_that_is_still_starting() {
    assert!(simulate(&["--seed=2225412646048356704"]).status.success());
}

#[test]
fn a_takeover_is_repeated_if_faults_hide_all_nodes() {
    assert!(simulate(&["--seed=68284762741602"]).status.success());
}

#[test]
fn the_work_ends_although_faults_stop_the_first_raise_of_the_format_level() {
    assert!(simulate(&["--seed=240091660063484"]).status.success());
}

#[test]
fn a_node_that_has_failed_with_the_old_release_starts_with_the_new_one() {
    assert!(simulate(&["--seed=72020100021"]).status.success());
}
