//! Lease safety and failover time under restarts, broken connections and transfers. The harness
//! checks at every step that at most one replica holds a lease.

use nbd_consensus::{GroupConfig, Input, ReadMode, Role, Timestamp};

use crate::harness::{Cluster, TICK};

fn three(change: impl Fn(&mut GroupConfig) + 'static) -> Cluster {
    let mut cluster = Cluster::new(3, 1, change);
    cluster.run(15);
    assert_eq!(cluster.leader(), Some(0), "the shortest timeout wins");
    assert!(cluster.group(0).status().serving);
    cluster
}

fn has_lease(cluster: &Cluster, at: usize) -> bool {
    let now = Timestamp(cluster.clock(at));
    cluster.group(at).read_lease().is_some_and(|until| now < until)
}

/// Ticks until a new leader serves.
fn ticks_to_failover(cluster: &mut Cluster) -> usize {
    for ticks in 1..100 {
        cluster.run(1);
        let serves = |at: &usize| cluster.group(*at).status().serving;
        if [1, 2].iter().any(serves) {
            return ticks;
        }
    }
    panic!("nobody took over");
}

#[test]
fn heartbeats_renew_the_lease_and_cost_one_message_each_way() {
    let mut cluster = three(|_| ());
    cluster.run(4);
    let before = cluster.sent;
    for _ in 0..50 {
        cluster.run(2);
        assert!(has_lease(&cluster, 0));
    }
    assert_eq!(cluster.sent - before, 50 * 4, "two followers, there and back");
    // Without responses, the lease expires before another replica can lead.
    cluster.isolate(0);
    cluster.run(8);
    assert!(!has_lease(&cluster, 0));
    assert_eq!(cluster.group(0).status().role, Role::Leader);
    cluster.check_end();
}

#[test]
fn in_quorum_mode_there_is_no_lease() {
    let mut cluster = three(|config| config.read_mode = ReadMode::Quorum);
    cluster.run(4);
    assert_eq!(cluster.group(0).read_lease(), None);
    cluster.read(0);
    cluster.settle();
    assert_eq!(cluster.reads_served, 1);
    let mut alone = Cluster::new(1, 1, |config| config.read_mode = ReadMode::Quorum);
    alone.run(15);
    assert_eq!(alone.group(0).read_lease(), None);
}

// Goal: a lease is unsafe if the clock stops while a virtual machine is paused, as in a live
// migration. The mode `quorum` stays safe, so the manual recommends it for such machines.
#[test]
fn a_leader_resumes_with_its_old_lease_if_its_clock_stood_still() {
    for mode in [ReadMode::Lease, ReadMode::Quorum] {
        let mut cluster = three(move |config| config.read_mode = mode);
        cluster.run(4);
        cluster.pause_machine(0);
        cluster.run(60);
        let new = cluster.leader().unwrap();
        assert_ne!(new, 0);
        cluster.propose(new, 1);
        cluster.run(4);
        // The moment at which the machine resumes: no message has arrived yet.
        assert_eq!(cluster.group(0).status().role, Role::Leader);
        assert_eq!(has_lease(&cluster, 0), mode == ReadMode::Lease, "{mode:?}");
        cluster.read(0);
        cluster.settle();
        assert_eq!(cluster.reads_served, 0, "a read that asks a majority waits");
        cluster.correct_clock(0);
        cluster.check_end();
    }
}

#[test]
fn a_single_voter_has_a_permanent_lease() {
    let mut cluster = Cluster::new(1, 1, |_| ());
    cluster.step(0, Input::Campaign);
    assert_eq!(cluster.group(0).read_lease(), None, "nothing is committed yet");
    cluster.settle();
    assert_eq!(cluster.group(0).read_lease(), Some(Timestamp::MAX));
    // After a restart, the voter leads again immediately.
    cluster.crash(0);
    cluster.step(0, Input::Campaign);
    assert_eq!(cluster.group(0).status().role, Role::Leader);
}

// Goal: a restarted replica does not vote while the leader's lease may still depend on it.
pub(crate) fn restart_inside_a_lease() {
    let mut cluster = three(|_| ());
    // The third replica loses the leader and campaigns repeatedly. The second stays connected.
    cluster.cut.extend([(0, 2), (2, 0)]);
    cluster.step(2, Input::LeaderLost);
    cluster.run(20);
    assert_eq!(cluster.leader(), Some(0));
    assert!(has_lease(&cluster, 0));
    cluster.crash(1);
    cluster.cut.extend([(0, 1), (1, 0)]);
    cluster.run(10);
    assert_eq!(cluster.leader(), Some(0), "no vote within an election timeout of the start");
    cluster.run(10);
    assert_eq!(cluster.leader(), Some(2));
    cluster.check_end();
}

#[test]
fn a_restarted_replica_waits_before_it_votes() {
    restart_inside_a_lease();
}

// Goal: a lease counts from when the heartbeat was sent, however late its answers are.
pub(crate) fn answers_that_come_late() {
    let mut cluster = three(|_| ());
    cluster.run(1);
    while cluster.pending_for(0) == 0 {
        cluster.advance(TICK);
        while cluster.deliver_to(1) || cluster.deliver_to(2) {}
    }
    // Only the responses that are already in flight get through.
    for other in [1, 2] {
        cluster.cut.insert((0, other));
        cluster.step(other, Input::LeaderLost);
    }
    for _ in 0..6 {
        cluster.advance(TICK);
    }
    while cluster.deliver_to(0) {}
    cluster.cut.extend([(1, 0), (2, 0)]);
    let before = cluster.elections;
    cluster.run(10);
    assert_eq!(cluster.elections, before + 1);
    cluster.check_end();
}

#[test]
fn late_answers_lengthen_no_lease() {
    answers_that_come_late();
}

// Goal: a broken connection to the leader removes only the random election delay.
#[test]
fn a_hint_makes_failover_quick() {
    let slow = |config: &mut GroupConfig| config.election_ticks_extra += 8;
    let mut without = Cluster::new(3, 1, slow);
    without.run(25);
    without.isolate(0);
    let without = ticks_to_failover(&mut without);
    let mut with = Cluster::new(3, 1, slow);
    with.run(25);
    assert_eq!(with.leader(), Some(0));
    with.isolate(0);
    with.step(1, Input::LeaderLost);
    with.step(2, Input::LeaderLost);
    let ticks = ticks_to_failover(&mut with);
    assert!((9..=12).contains(&ticks), "{ticks}");
    assert_eq!(without, ticks + 5, "silence alone takes half an election timeout longer");
    with.check_end();
}

pub(crate) fn connections_break() {
    let mut cluster = three(|_| ());
    cluster.run(1);
    cluster.isolate(0);
    cluster.step(1, Input::LeaderLost);
    cluster.step(2, Input::LeaderLost);
    cluster.run(6);
    assert_eq!(cluster.leader(), Some(0), "the lease may still be valid");
    cluster.run(10);
    assert_ne!(cluster.leader(), Some(0));
    cluster.check_end();
}

#[test]
fn a_broken_connection_does_not_end_the_lease() {
    connections_break();
}

#[test]
fn a_follower_in_contact_with_the_leader_grants_no_vote() {
    let mut cluster = three(|_| ());
    cluster.cut.extend([(0, 1), (1, 0)]);
    cluster.step(1, Input::LeaderLost);
    cluster.step(1, Input::Campaign);
    cluster.run(40);
    assert_eq!(cluster.leader(), Some(0));
    assert_eq!(cluster.group(2).status().term, cluster.group(0).status().term);
    cluster.check_end();
}

#[test]
fn in_quorum_mode_the_next_leader_comes_at_once() {
    let mut cluster = three(|config| config.read_mode = ReadMode::Quorum);
    cluster.isolate(0);
    cluster.step(2, Input::LeaderLost);
    cluster.step(1, Input::LeaderLost);
    assert!(ticks_to_failover(&mut cluster) <= 3);
    cluster.check_end();
}

// Goal: a failed transfer does not restore the lease, because its request may still arrive.
#[test]
fn a_transfer_gives_the_lease_up_for_the_term() {
    let mut cluster = three(|_| ());
    cluster.run(2);
    assert!(has_lease(&cluster, 0));
    cluster.cut.insert((0, 2));
    let third = cluster.id(2);
    cluster.step(0, Input::TransferLeader(third));
    assert_eq!(cluster.group(0).status().transferring, Some(third));
    assert_eq!(cluster.group(0).read_lease(), None);
    cluster.run(30);
    let status = cluster.group(0).status();
    assert_eq!((status.role, status.transferring), (Role::Leader, None), "the transfer failed");
    assert_eq!((status.lease_until, cluster.group(0).read_lease()), (None, None));
    cluster.read(0);
    cluster.settle();
    assert_eq!(cluster.reads_served, 1, "reads ask a majority");
    // A transfer that cannot start keeps the lease.
    let mut cluster = three(|_| ());
    let own = cluster.id(0);
    cluster.step(0, Input::TransferLeader(own));
    assert!(has_lease(&cluster, 0));
    cluster.check_end();
}

/// Ticks until the next leader serves, once the first has lost its connections.
fn ticks_after_isolation(cluster: &mut Cluster) -> usize {
    cluster.isolate(0);
    cluster.step(1, Input::LeaderLost);
    cluster.step(2, Input::LeaderLost);
    ticks_to_failover(cluster)
}

// Goal: the read mode can be changed one replica at a time. The leader's mode applies.
#[test]
fn followers_respect_the_lease_of_a_leader_with_another_read_mode() {
    for (leader, others) in
        [(ReadMode::Lease, ReadMode::Quorum), (ReadMode::Quorum, ReadMode::Lease)]
    {
        let mut cluster = three(move |config| {
            config.read_mode = if config.replica.get() == 1 { leader } else { others };
        });
        cluster.run(4);
        let leases = leader == ReadMode::Lease;
        assert_eq!(has_lease(&cluster, 0), leases);
        let ticks = ticks_after_isolation(&mut cluster);
        assert_eq!(ticks > 6, leases, "{ticks}");
        assert!(ticks <= 12, "{ticks}");
        cluster.check_end();
    }
}

// Goal: a rolling upgrade from a version without lease flags is safe.
#[test]
fn legacy_followers_grant_no_lease() {
    let mut cluster = three(|config| {
        let new = config.replica.get() == 1;
        config.read_mode = if new { ReadMode::Lease } else { ReadMode::Quorum };
    });
    cluster.legacy.extend([1, 2]);
    cluster.run(20);
    assert!(!has_lease(&cluster, 0));
    let before = cluster.sent;
    cluster.run(20);
    assert_eq!(cluster.sent - before, 10 * 4, "only regular heartbeats are sent");
    cluster.read(0);
    cluster.settle();
    assert_eq!(cluster.reads_served, 1, "reads ask a majority");
    // One follower that respects leases makes a majority with the leader.
    cluster.legacy.remove(&2);
    cluster.run(4);
    assert!(has_lease(&cluster, 0));
    cluster.legacy.insert(2);
    cluster.run(20);
    assert!(!has_lease(&cluster, 0));
    assert!(ticks_after_isolation(&mut cluster) <= 3);
    cluster.check_end();
}

#[test]
fn the_lease_of_a_legacy_leader_is_respected() {
    let mut cluster = three(|config| {
        let old = config.replica.get() == 1;
        config.read_mode = if old { ReadMode::Lease } else { ReadMode::Quorum };
    });
    cluster.legacy.insert(0);
    cluster.run(20);
    assert!(has_lease(&cluster, 0));
    assert!(ticks_after_isolation(&mut cluster) > 6);
    cluster.check_end();
}
