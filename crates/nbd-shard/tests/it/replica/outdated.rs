//! A replica restarts with an old copy of its data directory.

use nbd_consensus::Role;
use nbd_model::{MembershipChange, ReplicaId};
use nbd_shard::{ReplicaEvent, ReplicaReply};

use super::{counted, counter};
use crate::common::Cluster;

/// Restarts a follower from a copy that lacks one acknowledged entry.
fn with_outdated_follower(replicas: usize) -> Cluster {
    let mut cluster = Cluster::with_leader(replicas, 1 << 20);
    let copy = cluster.copy_of(1);
    cluster.propose(0, vec![(counter(1), 1)]);
    cluster.run(4);
    assert_eq!(cluster.nodes[1].reader.counter(), 1);
    cluster.restore(1, copy);
    assert_eq!(cluster.nodes[1].reader.counter(), 0);
    cluster
}

// Goal: a replica that has lost acknowledged state no longer counts toward any majority.
#[test]
fn an_outdated_replica_takes_no_part_in_its_group() {
    let mut cluster = with_outdated_follower(3);
    cluster.run(4);
    assert!(cluster.nodes[1].replica.is_outdated());
    let peers = cluster.nodes[0].replica.status().peers;
    cluster.run(20);
    let active = |at: usize| cluster.nodes[0].replica.status().peers[at].active;
    assert!(!active(0) && active(1), "{peers:?}");
    // The replica grants no vote to any candidate.
    cluster.cut.insert(0);
    cluster.step(2, ReplicaEvent::LeaderLost);
    cluster.run(100);
    for at in [1, 2] {
        assert_ne!(cluster.nodes[at].replica.status().role, Role::Leader);
    }
    assert_eq!(cluster.nodes[2].replica.status().leader, None);
}

#[test]
fn a_replica_that_restarts_with_all_it_acknowledged_is_not_outdated() {
    let mut cluster = Cluster::with_leader(3, 1 << 20);
    for round in 1..=5 {
        cluster.propose(0, vec![(counter(1), round)]);
        cluster.run(1);
        let copy = cluster.copy_of(1);
        // Committed while the replica is away.
        cluster.cut.insert(1);
        cluster.propose(0, vec![(counter(1), 10 + round)]);
        cluster.run(1);
        cluster.cut.remove(&1);
        cluster.restore(1, copy);
        cluster.run(10);
        assert!(!cluster.nodes[1].replica.is_outdated());
        assert_eq!(cluster.nodes[1].reader.counter(), 2 * i64::from(round));
    }
}

// Goal: a group of two recovers in place, because removing a voter would need both votes.
#[test]
fn one_of_two_voters_gets_back_what_it_has_lost() {
    let mut cluster = with_outdated_follower(2);
    cluster.propose(0, vec![(counter(1), 2)]);
    cluster.run(100);
    assert!(!cluster.nodes[1].replica.is_outdated());
    let leader = cluster.leader().unwrap();
    assert_eq!(leader, 0, "only the first has all entries");
    cluster.propose(leader, vec![(counter(1), 3)]);
    cluster.run(4);
    assert_eq!(cluster.nodes[0].answers[&3], counted(3));
    assert_eq!(cluster.nodes[1].reader.counter(), 3);
}

// Goal: the group recovers without a restart, and elects no leader that lacks committed entries.
#[test]
fn one_of_two_voters_may_remember_a_third_one() {
    for third_is_there in [false, true] {
        let mut cluster = Cluster::with_leader(3, 1 << 20);
        let copy = cluster.copy_of(1);
        // The third replica never learns of its removal.
        cluster.cut.insert(2);
        let removal = MembershipChange::Remove(ReplicaId::new(3).unwrap());
        cluster.step(0, ReplicaEvent::ChangeMembership(removal, 1));
        cluster.run(10);
        assert_eq!(cluster.nodes[0].answers.get(&1), Some(&ReplicaReply::Changed));
        cluster.propose(0, vec![(counter(1), 2)]);
        cluster.run(4);
        assert_eq!(cluster.nodes[0].answers[&2], counted(1));

        cluster.restore(1, copy);
        if third_is_there {
            cluster.cut.clear();
        }
        cluster.run(400);
        assert!(!cluster.nodes[1].replica.is_outdated());
        assert_eq!(cluster.leader(), Some(0), "only the first has all entries");
        cluster.propose(0, vec![(counter(1), 3)]);
        cluster.run(4);
        assert_eq!(cluster.nodes[0].answers.get(&3), Some(&counted(2)));
        assert_eq!(cluster.nodes[1].reader.counter(), 2);
    }
}

#[test]
fn one_of_two_voters_may_remember_being_a_learner() {
    // With two voters at first, the learner replaces the second one.
    for learner in [1, 2] {
        let mut cluster = Cluster::with_learner(learner);
        let copy = cluster.copy_of(learner);
        let promotion = MembershipChange::AddVoter(ReplicaId::new(learner as u64 + 1).unwrap());
        let removal = MembershipChange::Remove(ReplicaId::new(2).unwrap());
        for (change, tag) in [(promotion, 10), (removal, 11)].into_iter().take(learner) {
            cluster.step(0, ReplicaEvent::ChangeMembership(change, tag));
            cluster.run(10);
            assert_eq!(cluster.nodes[0].answers.get(&tag), Some(&ReplicaReply::Changed));
        }
        cluster.propose(0, vec![(counter(1), 1)]);
        cluster.run(4);

        cluster.restore(learner, copy);
        assert!(!cluster.nodes[learner].replica.summary().voter);
        cluster.run(400);
        assert_eq!(cluster.leader(), Some(0), "only the first has all entries");
        cluster.propose(0, vec![(counter(1), 2)]);
        cluster.run(4);
        assert_eq!(cluster.nodes[0].answers.get(&2), Some(&counted(2)));
        assert_eq!(cluster.nodes[learner].reader.counter(), 2);
        assert!(cluster.nodes[learner].replica.summary().voter);
    }
}

// Goal: a learner does not wait for the leader to step down, because the voters can remove it.
#[test]
fn a_learner_beside_two_voters_is_outdated_at_once() {
    let mut cluster = Cluster::with_learner(2);
    let copy = cluster.copy_of(2);
    cluster.propose(0, vec![(counter(1), 1)]);
    cluster.run(4);
    cluster.restore(2, copy);
    cluster.run(4);
    assert!(cluster.nodes[2].replica.is_outdated());
}

// Goal: a vote given before the loss is noticed may be the second one in its term.
#[test]
fn a_vote_that_waits_for_the_disk_is_dropped_when_entries_are_missing() {
    let mut cluster = Cluster::new(3, 1 << 20);
    let copy = cluster.copy_of(1);
    cluster.run(15);
    assert_eq!(cluster.leader(), Some(0));
    cluster.cut.insert(1);
    cluster.restore(1, copy);
    // Wait until the restarted replica may vote again.
    cluster.run(15);
    cluster.hung.insert(1);
    // The requests of the first election arrive once more.
    for message in cluster.delivered.remove(&1).unwrap() {
        cluster.step(1, ReplicaEvent::Message(message));
        if !cluster.nodes[1].log_writes.is_empty() {
            break;
        }
    }
    let (_, vote) = cluster.nodes[1].log_writes.front().expect("it votes");
    assert!(vote.entries.is_empty() && vote.hard_state.is_some_and(|state| state.vote.is_some()));

    cluster.cut.clear();
    cluster.run(8);
    assert!(cluster.nodes[1].replica.is_outdated());
    let sent = cluster.sent[&1];
    cluster.hung.clear();
    cluster.run(4);
    assert!(cluster.nodes[1].log_writes.is_empty());
    assert_eq!(cluster.sent[&1], sent, "the vote must not be sent");
}
