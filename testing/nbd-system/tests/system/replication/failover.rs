//! Clients of the other replicas keep working when the leader is lost.

use std::time::{Duration, Instant};

use nbd_testkit::load::FinishedLoad;
use nbd_testkit::{Cluster, Target};

use crate::replication::{cluster, finish, load};

/// Maximum client stall per election; a split vote needs another election. This is far above the
/// target for release builds, because tests run debug builds on busy machines.
const STALL_MAX: Duration = Duration::from_secs(5);

/// The targets that are not at `index`.
fn others(cluster: &Cluster, index: usize) -> Vec<Target> {
    let mut targets = cluster.targets();
    targets.remove(index);
    targets
}

/// The highest term that any replica reports.
fn term(cluster: &Cluster) -> f64 {
    let terms = (0..3).filter_map(|at| cluster.at(at).metric("raft_term{shard=\"0\"}"));
    terms.fold(0.0, f64::max)
}

/// Asserts that the stall is below [`STALL_MAX`] per elapsed term, counting at least one term.
#[track_caller]
fn assert_bounded(stall: Duration, terms: f64) {
    assert!(stall < STALL_MAX.mul_f64(terms.max(1.0)), "{stall:?} while {terms} terms passed");
}

/// Asserts that no client reconnected or lost a request, and that all stalls were bounded.
#[track_caller]
fn assert_unharmed(finished: &FinishedLoad, terms: f64) {
    assert_eq!((finished.reconnects, finished.lost), (0, 0));
    let longest = finished.stalls.iter().map(nbd_testkit::load::Stall::length).max();
    assert_bounded(longest.unwrap_or_default(), terms);
}

/// Zeroes the volume, because a new load expects it to be empty.
fn fresh_volume(cluster: &Cluster) {
    let mut client = cluster.node().connect("load").unwrap();
    let size = client.size();
    client.write_zeroes(0, size, false).unwrap();
}

#[test]
fn a_client_of_a_killed_replica_finds_its_data_at_another() {
    let mut cluster = cluster();
    let load = load(&cluster.targets());
    for at in [0, 1, 2] {
        load.expect_answers(30);
        cluster.at_mut(at).kill_9();
        load.expect_answers(30);
        cluster.at_mut(at).start();
        cluster.wait_until_serving();
    }
    let finished = finish(load, &mut cluster);
    assert!(finished.reconnects >= 2, "{}", finished.reconnects);
}

mod timed {
    use super::*;

    #[test]
    fn clients_of_followers_survive_a_killed_leader() {
        let mut cluster = cluster();
        for _ in 0..2 {
            let before = term(&cluster);
            let leader = cluster.wait_leader();
            let load = load(&others(&cluster, leader));
            load.expect_answers(50);
            cluster.at_mut(leader).kill_9();
            load.expect_answers(100);
            let next = cluster.wait_leader();
            assert_ne!(next, leader);
            cluster.at_mut(leader).spawn();
            cluster.wait_until_serving();
            assert_unharmed(&finish(load, &mut cluster), term(&cluster) - before);
            fresh_volume(&cluster);
        }
    }

    #[test]
    fn clients_of_followers_survive_a_paused_leader() {
        let mut cluster = cluster();
        let before = term(&cluster);
        let leader = cluster.wait_leader();
        let load = load(&others(&cluster, leader));
        load.expect_answers(50);
        cluster.at_mut(leader).pause();
        load.expect_answers(100);
        assert_ne!(cluster.wait_leader(), leader);
        // The resumed node still believes that it leads, but must not answer as the leader.
        cluster.at_mut(leader).resume();
        load.expect_answers(50);
        assert_unharmed(&finish(load, &mut cluster), term(&cluster) - before);
    }

    #[test]
    fn a_client_of_a_paused_leader_continues_when_it_resumes() {
        let mut cluster = cluster();
        let leader = cluster.wait_leader();
        let load = load(&cluster.targets()[leader..=leader]);
        load.expect_answers(50);
        let before = term(&cluster);
        cluster.at_mut(leader).pause();
        let started = Instant::now();
        nbd_testkit::wait_until("another leader", || {
            cluster.leader().is_some_and(|now| now != leader)
        });
        assert_bounded(started.elapsed(), term(&cluster) - before);
        cluster.at_mut(leader).resume();
        load.expect_answers(50);
        let finished = finish(load, &mut cluster);
        assert_eq!((finished.reconnects, finished.lost), (0, 0));
    }

    #[test]
    fn a_stopping_leader_transfers_leadership_first() {
        let mut cluster = cluster();
        for _ in 0..2 {
            let before = term(&cluster);
            let leader = cluster.wait_leader();
            let load = load(&others(&cluster, leader));
            load.expect_answers(50);
            assert!(cluster.at_mut(leader).terminate().success());
            // A new leader exists already, before any election timeout.
            let leads = |at: &usize| cluster.at(*at).metric("raft_role{shard=\"0\"}") == Some(1.0);
            assert_eq!((0..3).filter(leads).count(), 1);
            load.expect_answers(50);
            cluster.at_mut(leader).start();
            assert_unharmed(&finish(load, &mut cluster), term(&cluster) - before);
            fresh_volume(&cluster);
        }
    }
}
