//! What happens after a log write without the replica, and when the replica must learn of it.

use nbd_shard::ReplicaEvent;
use nbd_shard::limits::DEFERRED_RESULTS_MAX;

use super::{counted, counter};
use crate::common::Cluster;

/// A cluster with one proposal that has reached all replicas, and no disk.
fn with_unwritten_entry() -> Cluster {
    let mut cluster = Cluster::with_leader(3, 1 << 20);
    cluster.run(4);
    cluster.hung.extend([0, 1, 2]);
    cluster.propose(0, vec![(counter(1), 1)]);
    cluster.settle();
    cluster
}

fn awaiting(cluster: &Cluster) -> Vec<bool> {
    cluster.nodes.iter().map(|node| node.replica.awaits_log()).collect()
}

#[test]
fn a_write_commits_without_a_step_of_the_follower_after_its_flush() {
    let mut cluster = with_unwritten_entry();
    assert_eq!(awaiting(&cluster), [false; 3]);
    let (_, write) = cluster.nodes[1].log_writes.pop_front().unwrap();
    cluster.nodes[1].write(&write);
    cluster.send(1, write.acks);
    cluster.settle();
    assert_eq!(awaiting(&cluster), [true, false, false], "only the leader's disk is missing");
    assert!(cluster.nodes[0].answers.is_empty());
    cluster.hung.remove(&0);
    cluster.settle();
    assert_eq!(cluster.nodes[0].answers[&1], counted(1));
    assert_eq!(awaiting(&cluster), [false; 3]);
}

#[test]
fn a_follower_awaits_its_log_once_the_entry_is_committed() {
    let mut cluster = with_unwritten_entry();
    cluster.hung.retain(|at| *at == 2);
    cluster.settle();
    cluster.propose(0, vec![(counter(1), 2)]);
    cluster.settle();
    assert_eq!(awaiting(&cluster), [false, false, true]);
}

#[test]
fn a_leader_awaits_its_log_while_it_holds_proposals_back_or_is_alone() {
    let mut cluster = with_unwritten_entry();
    cluster.propose(0, vec![(counter(1), 2)]);
    assert!(!cluster.nodes[0].replica.accepts_proposals());
    assert_eq!(awaiting(&cluster), [true, false, false]);

    let mut alone = Cluster::with_leader(1, 1 << 20);
    alone.propose(0, vec![(counter(1), 1)]);
    assert_eq!(awaiting(&alone), [true]);
}

#[test]
fn deferred_results_are_bounded() {
    let mut cluster = with_unwritten_entry();
    cluster.hung.remove(&0);
    for tag in (2..).take(DEFERRED_RESULTS_MAX) {
        assert!(!cluster.nodes[1].replica.awaits_log());
        cluster.propose(0, vec![(counter(1), tag)]);
        cluster.settle();
    }
    assert_eq!(awaiting(&cluster), [false, true, true]);
}

#[test]
fn votes_stay_with_the_replica_which_awaits_them() {
    let mut cluster = Cluster::with_leader(3, 1 << 20);
    cluster.run(4);
    cluster.hung.extend([0, 2]);
    cluster.step(0, ReplicaEvent::TransferLeader(nbd_model::ReplicaId::new(2).unwrap()));
    cluster.settle();
    for voter in [0, 2] {
        let (_, vote) = cluster.nodes[voter].log_writes.front().expect("it votes");
        assert!(vote.acks.is_empty() && cluster.nodes[voter].replica.awaits_log());
    }
}
