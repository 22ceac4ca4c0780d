//! Adding, promoting and removing members, and catching up by snapshot.

use nbd_consensus::{Input, RejectReason, Role};
use nbd_model::MembershipChange::{AddLearner, AddVoter, Remove};
use nbd_model::{LogIndex, Membership, ReplicaId};

use crate::harness::{Cluster, ProposalOutcome};

fn id(id: u64) -> ReplicaId {
    ReplicaId::new(id).expect("above 0")
}

fn members(voters: &[u64], learners: &[u64]) -> Membership {
    let ids = |ids: &[u64]| ids.iter().map(|n| id(*n)).collect::<Vec<_>>();
    Membership::new(ids(voters), ids(learners)).expect("disjoint")
}

fn group(size: usize) -> Cluster {
    let mut cluster = Cluster::new(size, 1, |_| ());
    cluster.run(15);
    assert_eq!(cluster.leader(), Some(0));
    cluster
}

/// A group of three whose leader has compacted its log and just added a learner.
fn with_newcomer() -> Cluster {
    let mut cluster = group(3);
    cluster.compacts_eagerly = true;
    cluster.propose(0, 20);
    cluster.run(3);
    cluster.checkpoint(0);
    let newcomer = cluster.newcomer();
    assert_eq!(cluster.change_refused(0, AddLearner(newcomer)), None);
    cluster
}

#[test]
fn a_newcomer_learns_is_promoted_and_replaces_another() {
    let mut cluster = group(3);
    cluster.propose(0, 20);
    cluster.run(3);
    let newcomer = cluster.newcomer();
    let learner = cluster.change(0, AddLearner(newcomer));
    cluster.run(3);
    assert_eq!(cluster.outcomes[&learner], ProposalOutcome::Applied);
    let status = cluster.group(0).status();
    assert_eq!(status.membership, members(&[1, 2, 3], &[4]));
    let peer = status.peers.iter().find(|peer| peer.replica == newcomer).expect("listed");
    assert!(peer.learner && peer.active && !peer.snapshot);
    assert_eq!(peer.matched, status.last);
    assert_eq!(cluster.change_refused(0, AddVoter(newcomer)), None);
    cluster.run(3);
    assert_eq!(cluster.change_refused(0, Remove(id(2))), None);
    cluster.run(3);
    for at in [0, 2, 3] {
        assert_eq!(cluster.group(at).status().membership, members(&[1, 3, 4], &[]));
    }
    // Without the leader, a majority now needs the new voter.
    cluster.isolate(0);
    cluster.run(40);
    assert!([2, 3].contains(&cluster.leader().expect("a majority of the new members")));
    cluster.check_end();
    assert_eq!(cluster.installed, 0);
}

#[test]
fn a_learner_neither_campaigns_nor_counts_for_the_majority() {
    let mut cluster = group(1);
    let newcomer = cluster.newcomer();
    cluster.change(0, AddLearner(newcomer));
    cluster.run(10);
    assert_eq!(cluster.group(1).status().applied, cluster.group(0).status().applied);
    cluster.step(1, Input::Campaign);
    cluster.isolate(1);
    let ticket = cluster.propose(0, 1)[0];
    cluster.run(40);
    assert_eq!(cluster.outcomes[&ticket], ProposalOutcome::Applied);
    assert_eq!(cluster.group(1).status().role, Role::Follower, "a learner never campaigns");
    assert!(cluster.group(0).read_lease().is_some());
    cluster.check_end();
}

// Goal: the node asks others for the leader only while its own replica knows none.
#[test]
fn a_replica_without_a_vote_forgets_a_silent_leader() {
    let mut cluster = group(3);
    let newcomer = cluster.newcomer();
    let leader_after_a_while = |cluster: &mut Cluster| {
        cluster.run(40);
        cluster.group(3).leadership().leader
    };
    cluster.change(0, AddLearner(newcomer));
    assert_eq!(leader_after_a_while(&mut cluster), Some(id(1)));
    cluster.isolate(3);
    assert_eq!(leader_after_a_while(&mut cluster), None);
    cluster.cut.clear();
    assert_eq!(leader_after_a_while(&mut cluster), Some(id(1)));
    assert_eq!(cluster.change_refused(0, Remove(newcomer)), None);
    assert_eq!(leader_after_a_while(&mut cluster), None);
}

#[test]
fn invalid_changes_are_rejected() {
    let mut cluster = group(3);
    let newcomer = cluster.newcomer();
    for (change, reason) in [
        (AddVoter(id(2)), RejectReason::NoEffect),
        (AddLearner(id(2)), RejectReason::NoEffect),
        (Remove(newcomer), RejectReason::NoEffect),
        (AddVoter(newcomer), RejectReason::NotCaughtUp),
    ] {
        assert_eq!(cluster.change_refused(0, change), Some(reason), "{change}");
    }
    let leader = Some(id(1));
    let elsewhere = cluster.change_refused(1, AddLearner(newcomer));
    assert_eq!(elsewhere, Some(RejectReason::NotLeader { leader }));
    // Only one change may be in progress.
    cluster.change(0, AddLearner(newcomer));
    assert_eq!(cluster.change_refused(0, Remove(id(3))), Some(RejectReason::MembershipBusy));
    cluster.run(3);
    // A learner that is far behind, or silent, is not promoted.
    cluster.isolate(3);
    cluster.propose(0, 600);
    cluster.run(1);
    assert_eq!(cluster.change_refused(0, AddVoter(newcomer)), Some(RejectReason::NotCaughtUp));
    cluster.cut.clear();
    cluster.run(5);
    cluster.isolate(3);
    cluster.run(20);
    assert_eq!(cluster.change_refused(0, AddVoter(newcomer)), Some(RejectReason::NotCaughtUp));
    cluster.step(0, Input::TransferLeader(id(2)));
    assert_eq!(cluster.change_refused(0, Remove(id(3))), Some(RejectReason::Transferring));
    cluster.check_end();
}

#[test]
fn learners_are_bounded() {
    let mut cluster = group(1);
    for _ in 0..7 {
        let newcomer = cluster.newcomer();
        assert_eq!(cluster.change_refused(0, AddLearner(newcomer)), None);
        cluster.run(1);
    }
    let newcomer = cluster.newcomer();
    let refused = cluster.change_refused(0, AddLearner(newcomer));
    assert_eq!(refused, Some(RejectReason::TooManyMembers));
}

#[test]
fn a_removal_must_leave_a_working_majority() {
    let mut cluster = group(3);
    cluster.isolate(2);
    cluster.run(15);
    // Removing replica 2 would leave only the leader and the unreachable replica 3.
    assert_eq!(cluster.change_refused(0, Remove(id(2))), Some(RejectReason::QuorumAtRisk));
    assert_eq!(cluster.change_refused(0, Remove(id(3))), None);
    cluster.run(3);
    assert_eq!(cluster.change_refused(0, Remove(id(2))), None);
    cluster.run(3);
    assert_eq!(cluster.group(0).status().membership, members(&[1], &[]));
    assert_eq!(cluster.change_refused(0, Remove(id(1))), Some(RejectReason::NoEffect));
    cluster.check_end();
}

// Goal: a voter that still copies data answers heartbeats, but commits nothing.
#[test]
fn a_voter_is_not_removed_while_another_one_catches_up() {
    let mut cluster = group(3);
    cluster.compacts_eagerly = true;
    cluster.isolate(2);
    cluster.propose(0, 600);
    cluster.run(3);
    cluster.checkpoint(0);
    cluster.cut.clear();
    cluster.run_until_offer(2);
    cluster.lose_offer(2);
    cluster.run(3);
    let peers = cluster.group(0).status().peers;
    assert!(peers.iter().all(|peer| peer.active) && peers[1].snapshot, "{peers:?}");
    assert_eq!(cluster.change_refused(0, Remove(id(2))), Some(RejectReason::QuorumAtRisk));
    // Once the lagging voter has caught up, the other one can be removed.
    cluster.run(60);
    assert_eq!(cluster.installed, 1);
    assert_eq!(cluster.change_refused(0, Remove(id(2))), None);
    cluster.check_end();
}

#[test]
fn a_leader_that_is_removed_steps_down() {
    let mut cluster = group(3);
    let ticket = cluster.change(0, Remove(id(1)));
    cluster.settle();
    assert_eq!(cluster.outcomes[&ticket], ProposalOutcome::Applied);
    let status = cluster.group(0).status();
    assert_eq!((status.role, status.serving), (Role::Follower, false));
    assert_eq!(cluster.group(0).read_lease(), None);
    cluster.run(40);
    assert_eq!(cluster.group(0).status().role, Role::Follower, "a removed replica never campaigns");
    assert!([1, 2].contains(&cluster.leader().expect("the others elect a leader")));
    for at in [1, 2] {
        assert_eq!(cluster.group(at).status().membership, members(&[2, 3], &[]));
    }
    cluster.check_end();
}

#[test]
fn compacted_entries_are_sent_as_a_snapshot() {
    let mut cluster = with_newcomer();
    cluster.run(5);
    assert_eq!(cluster.installed, 1);
    let last = cluster.group(0).status().last;
    let status = cluster.group(3).status();
    assert_eq!((status.applied, status.compacted), (last, LogIndex(21)));
    assert_eq!(status.membership, members(&[1, 2, 3], &[4]));
    assert_eq!(cluster.change_refused(0, AddVoter(id(4))), None);
    cluster.run(3);
    cluster.crash(3);
    cluster.check_end();
    assert_eq!(cluster.installed, 1, "replication continues from the log");
}

#[test]
fn a_lost_offer_is_made_again() {
    let mut cluster = with_newcomer();
    cluster.run_until_offer(3);
    let snapshot = |cluster: &Cluster| {
        let peers = cluster.group(0).status().peers;
        peers.iter().any(|peer| peer.snapshot)
    };
    assert!(snapshot(&cluster));
    cluster.lose_offer(3);
    cluster.run(5);
    assert_eq!(cluster.installed, 0);
    // A broken stream repeats the offer, as a timeout or a reported failure would.
    cluster.step(0, Input::PeerUnreachable(id(4)));
    cluster.run_until_offer(3);
    cluster.run(5);
    assert_eq!(cluster.installed, 1);
    assert!(!snapshot(&cluster));
    cluster.check_end();
}

#[test]
fn an_answer_that_was_lost_is_given_again() {
    let mut cluster = with_newcomer();
    cluster.run_until_offer(3);
    cluster.isolate(3);
    while cluster.resync(3) {}
    assert_eq!(cluster.installed, 1);
    cluster.settle();
    cluster.cut.clear();
    cluster.run(60);
    assert_eq!(cluster.installed, 1, "the leader learns how far it got");
    assert_eq!(cluster.group(3).status().last, cluster.group(0).status().last);
    cluster.check_end();
}

// Goal: if the leader compacts past its offer, the follower gets a new offer.
#[test]
fn an_offer_that_is_overtaken_by_compaction_is_renewed() {
    let mut cluster = with_newcomer();
    cluster.run_until_offer(3);
    cluster.isolate(3);
    while cluster.resync(3) {}
    cluster.propose(0, 30);
    cluster.run(3);
    cluster.checkpoint(0);
    cluster.cut.clear();
    cluster.run(60);
    assert_eq!(cluster.installed, 2);
    cluster.check_end();
}

// Goal: a follower with all compacted entries resumes from the log, despite a newer offer.
#[test]
fn an_older_snapshot_than_the_last_offer_suffices() {
    let mut cluster = with_newcomer();
    cluster.run_until_offer(3);
    cluster.isolate(3);
    while cluster.resync(3) {}
    cluster.settle();
    cluster.compacts_eagerly = false;
    cluster.propose(0, 30);
    cluster.run(3);
    cluster.checkpoint(0);
    cluster.cut.clear();
    cluster.run_until_offer(3);
    cluster.lose_offer(3);
    cluster.run(5);
    assert_eq!(cluster.installed, 1);
    assert_eq!(cluster.group(3).status().last, cluster.group(0).status().last);
    cluster.check_end();
}

/// The leader of replicas 1, 3 and 4 has just promoted 4. Only the leader knows of the commit.
fn with_a_promotion_known_to_the_leader() -> Cluster {
    let mut cluster = group(3);
    let newcomer = cluster.newcomer();
    assert_eq!(cluster.change_refused(0, AddLearner(newcomer)), None);
    cluster.run(3);
    assert_eq!(cluster.change_refused(0, Remove(id(2))), None);
    cluster.run(3);
    let promotion = cluster.change(0, AddVoter(newcomer));
    while cluster.outcomes.get(&promotion) != Some(&ProposalOutcome::Applied) {
        assert!(cluster.persist(0) || cluster.apply(0) || cluster.deliver(false));
        for at in 1..4 {
            while cluster.persist(at) {}
        }
    }
    assert_eq!(cluster.group(0).status().membership, members(&[1, 3, 4], &[]));
    cluster
}

// Goal: once a membership change is settled, the group survives the loss of any one voter, even if
// the others restart.
#[test]
fn a_group_survives_its_leader_as_soon_as_a_promotion_is_settled() {
    for restarts in [false, true] {
        let mut cluster = with_a_promotion_known_to_the_leader();
        assert!(!cluster.group(0).is_membership_settled(), "nobody else knows yet");
        while !cluster.group(0).is_membership_settled() {
            assert!(cluster.deliver(false), "settled before the next tick");
            for at in 0..4 {
                while cluster.persist(at) || cluster.apply(at) {}
            }
        }
        cluster.isolate(0);
        if restarts {
            cluster.crash(2);
            cluster.crash(3);
        }
        cluster.run(100);
        assert!(matches!(cluster.leader(), Some(2 | 3)), "two of three voters are left");
        cluster.check_end();
    }
}

#[test]
fn the_next_change_waits_until_the_last_one_is_settled() {
    let mut cluster = with_a_promotion_known_to_the_leader();
    while cluster.apply(0) {}
    let busy = Some(RejectReason::MembershipBusy);
    assert_eq!(cluster.change_refused(0, Remove(id(3))), busy);
    assert_eq!(cluster.change_refused(0, AddVoter(id(4))), busy, "not settled, so not done");
    cluster.run(3);
    assert_eq!(cluster.change_refused(0, AddVoter(id(4))), Some(RejectReason::NoEffect));
    assert_eq!(cluster.change_refused(0, Remove(id(3))), None);
    cluster.check_end();
}
