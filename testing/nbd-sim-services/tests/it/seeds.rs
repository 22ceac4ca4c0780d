//! Runs the real services on simulated machines, with fixed seeds.

use std::process::{Command, Output};

pub(crate) fn simulate(arguments: &[&str]) -> Output {
    let mut program = Command::new(env!("CARGO_BIN_EXE_nbd-sim-services"));
    let output = program.args(arguments).output().expect("the program runs");
    println!("{}", String::from_utf8_lossy(&output.stdout));
    output
}

// Bug: a node created an empty volume `vol@snap`, because it did not host the shard of `vol`, and
// its own shard was still below the level of snapshots.
#[test]
fn no_new_volume_hides_a_snapshot_of_another_shard() {
    assert!(simulate(&["--seed=7007"]).status.success());
}

mod long {
    use super::*;

    // Bug: a move had removed the disk's learner, which then waited for an operator.
    #[test]
    fn a_new_disk_joins_again_after_a_failed_move() {
        let flags = ["--seed=1", "--profile=incident", "--fault=failed-move", "--no-snapshots"];
        assert!(simulate(&flags).status.success());
    }

    #[test]
    fn a_silent_source_outlasts_a_lost_target_and_a_new_one() {
        assert!(
            simulate(&["--seed=1", "--profile=incident", "--fault=cut-off-hosts"]).status.success()
        );
    }

    #[test]
    fn the_loss_of_durable_data_is_detected() {
        let output = simulate(&["--seeds=6", "--plant=forgetful-disks"]);
        assert!(!output.status.success());
        let text = String::from_utf8_lossy(&output.stdout);
        assert!(text.contains("not linearizable"), "no read returned old data");
    }
}
