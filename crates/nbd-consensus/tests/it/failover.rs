//! The duration of a failover, for all election timeouts that two followers can draw.

use nbd_consensus::{Input, Role};

use crate::harness::{Cluster, TICK};

/// Three replicas whose leader, the first one, is cut off. Only the follower `ahead` has the last
/// entry, and the leader's last message has reached the follower `heard_last` a tick later.
fn leaderless(extra_ticks: [u32; 2], ahead: Option<usize>, heard_last: Option<usize>) -> Cluster {
    let mut cluster = Cluster::new(3, 1, move |config| {
        config.election_ticks = 12;
        config.election_ticks_extra = extra_ticks[usize::from(config.replica.get() == 3)];
    });
    cluster.step(0, Input::Campaign);
    cluster.run(2);
    assert_eq!(cluster.leader(), Some(0));
    if let Some(ahead) = ahead {
        cluster.cut.insert((0, 3 - ahead));
    }
    cluster.propose(0, 1);
    cluster.settle();
    cluster.isolate(0);
    if let Some(heard_last) = heard_last {
        cluster.step(3 - heard_last, Input::Tick);
    }
    cluster
}

fn elects_in_one_term_within(ticks: usize, connections_break: bool) {
    let followers = [None, Some(1), Some(2)];
    for extra_ticks in (0..12).flat_map(|one| (0..12).map(move |other| [one, other])) {
        for (ahead, heard_last) in followers.iter().flat_map(|one| followers.map(|it| (*one, it))) {
            let mut cluster = leaderless(extra_ticks, ahead, heard_last);
            let term = cluster.group(0).status().term;
            if connections_break {
                cluster.step(1, Input::LeaderLost);
                cluster.step(2, Input::LeaderLost);
            }
            cluster.run(ticks);
            let leader = (1..3).map(|at| cluster.group(at).status()).find(|it| it.serving);
            let case = (extra_ticks, ahead, heard_last);
            assert_eq!(leader.map(|it| it.term.0), Some(term.0 + 1), "{case:?}");
        }
    }
}

#[test]
fn a_killed_leader_is_replaced_within_14_ticks() {
    elects_in_one_term_within(14, true);
}

#[test]
fn a_silent_leader_is_replaced_within_20_ticks() {
    elects_in_one_term_within(20, false);
}

// Bug: each election was replaced by the next one before its votes were durable.
#[test]
fn slow_disks_elect_a_leader_in_one_term() {
    let periods = [1, 16, 40, 200];
    for periods in periods.iter().flat_map(|one| periods.map(|other| [*one, other])) {
        for (extra_ticks, ahead) in [([0, 0], None), ([0, 7], Some(2)), ([11, 2], Some(1))] {
            let mut cluster = leaderless(extra_ticks, ahead, None);
            let term = cluster.group(0).status().term;
            for tick in 1..=20 + 5 * periods[0].max(periods[1]) {
                cluster.advance(TICK);
                for at in [1, 2].into_iter().filter(|at| tick % periods[at - 1] == 0) {
                    while cluster.persist(at) || cluster.apply(at) {}
                }
                while cluster.deliver(false) {}
            }
            let leader = (1..3).map(|at| cluster.group(at).status()).find(|it| it.serving);
            assert_eq!(leader.map(|it| it.term.0), Some(term.0 + 1), "{periods:?} {ahead:?}");
        }
    }
}

// Bug: the leader took writes again while the target stored its vote, so the target lost.
#[test]
fn a_transfer_between_slow_disks_succeeds_beside_a_writer() {
    const SYNC_TICKS: usize = 20;
    let mut cluster = Cluster::new(3, 1, |_| ());
    cluster.step(0, Input::Campaign);
    cluster.run(2);
    let term = cluster.group(0).status().term;
    for tick in 1..=12 * SYNC_TICKS {
        cluster.advance(TICK);
        cluster.propose(0, 1);
        for at in (0..3).filter(|at| tick % SYNC_TICKS == 5 * at) {
            while cluster.persist(at) || cluster.apply(at) {}
        }
        while cluster.deliver(false) {}
        if (3 * SYNC_TICKS..=4 * SYNC_TICKS).contains(&tick) {
            assert!(cluster.group(0).status().peers.iter().all(|peer| peer.active), "{tick}");
        }
        if tick == 4 * SYNC_TICKS {
            cluster.step(0, Input::TransferLeader(cluster.id(2)));
        }
    }
    assert_eq!((cluster.leader(), cluster.group(2).status().term.0), (Some(2), term.0 + 1));
}

#[test]
fn a_rival_that_receives_nothing_prevents_only_one_campaign() {
    let mut cluster = Cluster::new(3, 1, |_| ());
    cluster.cut.extend([(1, 0), (2, 0)]);
    for role in [Role::Follower, Role::Leader] {
        cluster.step(0, Input::Campaign);
        cluster.step(1, Input::Campaign);
        cluster.settle();
        assert_eq!(cluster.group(1).status().role, role);
    }
}

#[test]
fn a_follower_that_has_voted_does_not_interrupt_the_election() {
    let mut cluster = leaderless([11, 11], None, None);
    cluster.run(15);
    cluster.step(2, Input::Campaign);
    // The request for the pre-vote, its answer, and the request for the vote.
    assert!([1, 2, 1].into_iter().all(|at| cluster.deliver_to(at)));
    (0..6).for_each(|_| cluster.advance(TICK));
    assert_eq!(cluster.group(1).status().role, Role::Follower);
    cluster.settle();
    assert_eq!(cluster.leader(), Some(2));
}
