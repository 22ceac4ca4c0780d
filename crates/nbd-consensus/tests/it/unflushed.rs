//! Followers that delay trims until their next checkpoint.

use nbd_consensus::Input;
use nbd_consensus::limits::UNFLUSHED_ROWS_MAX;

use crate::harness::{Cluster, ProposalOutcome, TRIM_ROWS};

const AWAY: usize = 2;

/// The last replica has missed three times as many trims as one checkpoint may have, and is back.
fn after_return() -> Cluster {
    let mut cluster = Cluster::new(3, 1, |_| ());
    cluster.run(15);
    cluster.isolate(AWAY);
    cluster.propose_trims(0, 3 * UNFLUSHED_ROWS_MAX / TRIM_ROWS);
    cluster.run(3);
    (0..2).for_each(|at| cluster.checkpoint(at));
    cluster.cut.clear();
    cluster.run(10);
    cluster
}

// Bug: one checkpoint got all trims that a follower had missed.
#[test]
fn a_follower_takes_missed_trims_between_its_checkpoints() {
    let mut cluster = after_return();
    for _ in 0..3 {
        assert_eq!(cluster.group(AWAY).unflushed_rows(), UNFLUSHED_ROWS_MAX);
        let write = cluster.propose(0, 1)[0];
        cluster.run(40);
        assert_eq!(cluster.outcomes[&write], ProposalOutcome::Applied);
        cluster.checkpoint(AWAY);
        cluster.run(10);
    }
    assert_eq!(cluster.group(AWAY).unflushed_rows(), 0);
    cluster.check_end();
}

#[test]
fn a_follower_that_the_majority_needs_delays_nothing() {
    for lost in [0, 1] {
        let mut cluster = after_return();
        cluster.isolate(lost);
        cluster.run(60);
        assert_eq!(cluster.group(AWAY).unflushed_rows(), 3 * UNFLUSHED_ROWS_MAX);
        cluster.check_end();
    }
}

#[test]
fn a_follower_that_cannot_checkpoint_delays_nothing() {
    let mut cluster = after_return();
    cluster.nodes[AWAY].group.limit_unflushed_rows(false);
    cluster.check_end();
}

#[test]
fn a_new_leader_lets_the_follower_delay_too() {
    let mut cluster = after_return();
    cluster.step(0, Input::TransferLeader(cluster.id(1)));
    cluster.run(30);
    assert_eq!(cluster.leader(), Some(1));
    assert_eq!(cluster.group(AWAY).unflushed_rows(), UNFLUSHED_ROWS_MAX);
}

#[test]
fn the_target_of_a_transfer_delays_nothing() {
    let mut cluster = after_return();
    cluster.step(0, Input::TransferLeader(cluster.id(AWAY)));
    cluster.run(10);
    assert_eq!(cluster.leader(), Some(AWAY));
    cluster.check_end();
}

#[test]
fn two_followers_never_delay_a_commit_for_long() {
    let mut cluster = Cluster::new(3, 1, |_| ());
    cluster.run(40);
    for _ in 0..3 * UNFLUSHED_ROWS_MAX / TRIM_ROWS {
        let trim = cluster.propose_trims(0, 1)[0];
        cluster.run(8);
        assert_eq!(cluster.outcomes.get(&trim), Some(&ProposalOutcome::Applied));
    }
}
