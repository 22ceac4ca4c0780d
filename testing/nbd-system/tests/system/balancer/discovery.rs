//! The route follows the leader.

use std::time::{Duration, Instant};

use nbd_front::Route;
use nbd_model::ShardId;
use nbd_testkit::Cluster;

use crate::balancer::support::{Balancer, SHARD, cluster, start, toml, toml_with_stale_addresses};

/// Time allowed for each election of a failover, since a split vote needs another election. The
/// limit is generous, because tests run debug builds on busy machines.
const FAILOVER_MAX: Duration = Duration::from_secs(5);

/// Asserts that the route moved to a newer term in time.
#[track_caller]
fn assert_in_time(took: Duration, before: &Route, next: &Route) {
    assert!(next.term > before.term, "{before:?}, then {next:?}");
    let terms = u32::try_from(next.term.0 - before.term.0).unwrap();
    assert!(took < FAILOVER_MAX * terms, "{took:?} in which {terms} terms passed");
}

// Goal: the configured addresses are needed only for bootstrapping.
// Method: configure one correct address, then kill that node. The load balancer must track the
// leader through the discovered nodes, and reconnect to the node when it returns.
#[test]
fn one_correct_configured_address_is_enough() {
    let mut cluster = cluster();
    for reachable in 0..2 {
        let balancer = Balancer::of(&toml_with_stale_addresses(&mut cluster, reachable));
        balancer.wait_streams(3);
        for _ in 0..2 {
            let leader = cluster.wait_leader();
            balancer.wait_leader(cluster.at(leader));
            cluster.at_mut(reachable).kill_9();
            let leader = cluster.wait_leader();
            assert_ne!(leader, reachable);
            let route = balancer.wait_leader(cluster.at(leader));
            let (host, port) = cluster.at(leader).grpc_address();
            assert_eq!(route.leader.unwrap().grpc, format!("{host}:{port}"));
            balancer.wait_streams(2);
            cluster.at_mut(reachable).start();
            cluster.wait_until_serving();
            balancer.wait_streams(3);
        }
        balancer.stop();
    }
}

#[test]
fn the_route_follows_a_leadership_transfer() {
    let mut cluster = cluster();
    let balancer = Balancer::of(&toml(&cluster));
    balancer.wait_streams(3);
    let leader = cluster.wait_leader();
    let before = balancer.wait_leader(cluster.at(leader));
    assert!(cluster.at_mut(leader).terminate().success());
    let after = balancer.wait_reached_elsewhere(SHARD, cluster.at(leader).name());
    assert!(after.term > before.term);
    balancer.stop();
}

// Goal: each shard's leader is tracked independently, although shards share connections.
// Method: place two shards on the same nodes, and kill the leader of the first.
#[test]
fn shards_on_the_same_nodes_are_tracked_independently() {
    let nodes: &[&str] = &["nbd-1-1", "nbd-1-2", "nbd-1-3"];
    let mut cluster = start(Cluster::builder().shards(&[nodes, nodes]));
    let balancer = Balancer::of(&toml(&cluster));
    for _ in 0..3 {
        let leader = cluster.wait_leader();
        balancer.wait_leader(cluster.at(leader));
        cluster.at_mut(leader).kill_9();
        for shard in [ShardId(0), ShardId(1)] {
            balancer.wait_reached_elsewhere(shard, cluster.at(leader).name());
        }
        cluster.at_mut(leader).start();
        cluster.wait_until_serving();
    }
    balancer.stop();
}

mod timed {
    use super::*;

    #[test]
    fn the_route_follows_leaders_that_are_killed_and_come_back() {
        let mut cluster = cluster();
        let balancer = Balancer::of(&toml(&cluster));
        let mut term = 0;
        for _ in 0..3 {
            balancer.wait_streams(3);
            let leader = cluster.wait_leader();
            let route = balancer.wait_leader(cluster.at(leader));
            assert!(route.term.0 > term, "{route:?}");
            term = route.term.0;
            let (host, port) = cluster.at(leader).grpc_address();
            assert_eq!(route.leader.as_ref().unwrap().grpc, format!("{host}:{port}"));

            let killed = Instant::now();
            cluster.at_mut(leader).kill_9();
            let next = balancer.wait_route("to another", |route| {
                let lost = cluster.at(leader).name();
                route.leader.as_ref().is_some_and(|leader| leader.node.as_str() != lost)
            });
            assert_in_time(killed.elapsed(), &route, &next);
            cluster.at_mut(leader).start();
            cluster.wait_until_serving();
        }
        balancer.stop();
    }

    #[test]
    fn the_route_leaves_a_frozen_leader_after_the_election() {
        let mut cluster = cluster();
        let balancer = Balancer::of(&toml(&cluster));
        let leader = cluster.wait_leader();
        let before = balancer.wait_leader(cluster.at(leader));
        balancer.wait_streams(3);
        cluster.at_mut(leader).pause();
        let paused = Instant::now();
        let next = balancer.wait_route("to another", |route| {
            let lost = cluster.at(leader).name();
            route.leader.as_ref().is_some_and(|leader| leader.node.as_str() != lost)
        });
        assert_in_time(paused.elapsed(), &before, &next);
        cluster.at_mut(leader).resume();
        balancer.wait_streams(3);
    }
}
