//! Verifies that a random run or a dedicated scenario detects each planted fault.

use std::panic::catch_unwind;

use nbd_consensus::ReadMode;
use nbd_planted::{Fault, plant};

use crate::leases;
use crate::random::{RunConfig, random_run};

/// The number of seeds within which a fault must be detected.
const SEEDS_MAX: u64 = 20;

fn is_caught(fault: Fault) -> bool {
    plant(Some(fault));
    let caught = |seed: &u64| {
        let kind = RunConfig {
            replicas: 3,
            changes_members: false,
            read_mode: ReadMode::Lease,
            upgraded: false,
        };
        catch_unwind(|| random_run(kind, *seed)).is_err()
    };
    let seed = (0..SEEDS_MAX).find(caught);
    println!("{fault:?} is caught by seed {seed:?}");
    seed.is_some()
}

#[test]
fn votes_before_they_are_durable() {
    assert!(is_caught(Fault::VoteBeforePersist));
}

#[test]
fn acknowledgements_before_they_are_durable() {
    assert!(is_caught(Fault::AppendAckBeforePersist));
}

#[test]
fn votes_right_after_a_restart() {
    plant(Some(Fault::NoWaitAfterRestart));
    assert!(catch_unwind(leases::restart_inside_a_lease).is_err());
}

#[test]
fn votes_inside_a_lease() {
    plant(Some(Fault::VoteInsideLease));
    assert!(catch_unwind(leases::connections_break).is_err());
}

#[test]
fn leases_that_last_too_long() {
    plant(Some(Fault::LeaseOverlong));
    assert!(catch_unwind(leases::answers_that_come_late).is_err());
}
