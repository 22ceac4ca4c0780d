//! A node exits only if it is isolated while its peers keep serving.

use std::thread;
use std::time::{Duration, Instant};

use nbd_testkit::{Cluster, Fault, wait_until};

use crate::replication::builder;

/// The minimum value of `--isolation-exit`.
const ISOLATION_TIMEOUT: Duration = Duration::from_secs(5);

/// The exit code of an isolated node, which asks for a restart.
const EXIT_ISOLATED: i32 = 75;

/// Maximum number of attempts to isolate a node.
const ATTEMPTS: u32 = 3;

fn cluster() -> Cluster {
    let mut cluster = builder().proxied().argument("--isolation-exit=5s").start();
    cluster.wait_until_serving();
    cluster
}

/// Isolates a node and checks that it exits. Returns `false` if leadership moved meanwhile, as can
/// happen on a busy machine. The node may then reach the new leader.
fn try_isolate(cluster: &mut Cluster) -> bool {
    let leader = cluster.wait_leader();
    // Pick any other node, even if leadership has just moved.
    let lost = (leader + 1) % 3;
    let mut client = cluster.at(leader).connect("v").unwrap();
    client.write(0, &[1; 4096]).unwrap();
    let started = Instant::now();
    cluster.network().set(lost, leader, Fault::Hold);
    let mut status = None;
    wait_until("the node to exit", || {
        status = cluster.at_mut(lost).ended_by_itself();
        status.is_some() || cluster.at(leader).metric("raft_role{shard=\"0\"}") == Some(0.0)
    });
    let Some(status) = status else {
        heal_and_restart(cluster, lost);
        return false;
    };
    assert_eq!(status.code(), Some(EXIT_ISOLATED), "the exit code must ask for a restart");
    assert!(started.elapsed() >= ISOLATION_TIMEOUT, "{:?}", started.elapsed());
    client.write(0, &[2; 4096]).unwrap();
    if cluster.wait_leader() != leader {
        heal_and_restart(cluster, lost);
        return false;
    }
    cluster.network().heal();
    assert_eq!(cluster.at_mut(lost).wait_exit().code(), Some(EXIT_ISOLATED));
    cluster.at_mut(lost).start();
    cluster.wait_until_serving();
    cluster.wait_until_equal();
    assert_eq!(client.read(0, 4096).unwrap(), [2; 4096]);
    true
}

/// Heals the network and restarts the isolated node, which resets its isolation timer.
fn heal_and_restart(cluster: &mut Cluster, lost: usize) {
    cluster.network().heal();
    if let Some(status) = cluster.at_mut(lost).ended_by_itself() {
        assert_eq!(status.code(), Some(EXIT_ISOLATED));
    }
    cluster.at_mut(lost).kill_9();
    cluster.at_mut(lost).start();
    cluster.wait_until_serving();
}

// Goal: a replica that gets no entries is unhealthy, although its clients are served.
#[test]
fn a_replica_without_a_link_to_the_leader_is_unhealthy() {
    let mut cluster = builder().proxied().start();
    cluster.wait_until_serving();
    wait_until("/health to name the link", || {
        // On a busy machine, the leader may change.
        let leader = cluster.wait_leader();
        let (lost, other) = ((leader + 1) % 3, (leader + 2) % 3);
        cluster.network().set_between(other, leader, Fault::None);
        cluster.network().set_between(other, lost, Fault::None);
        cluster.network().set_between(lost, leader, Fault::Cut);
        let health = cluster.at(lost).get("/health");
        health.status == 503 && health.body.contains("does not hear from the leader")
    });
    cluster.network().heal();
    cluster.wait_until_serving();
}

mod long {
    use super::*;

    // Method: block one follower's traffic to the leader. The follower still receives heartbeats,
    // so it starts no election. It can query the leader through the third node.
    #[test]
    fn an_isolated_node_exits_and_rejoins() {
        let mut cluster = cluster();
        let isolated = (0..ATTEMPTS).any(|_| try_isolate(&mut cluster));
        assert!(isolated, "leadership moved in every attempt; the fault may affect other nodes");
    }

    // Goal: without a majority, all nodes keep running so that they recover with the network.
    #[test]
    fn no_node_exits_in_a_fully_partitioned_cluster() {
        let mut cluster = cluster();
        cluster.network().set_between(0, 1, Fault::Hold);
        cluster.network().set_between(1, 2, Fault::Hold);
        cluster.network().set_between(0, 2, Fault::Hold);
        thread::sleep(3 * ISOLATION_TIMEOUT);
        for index in 0..3 {
            assert_eq!(cluster.at_mut(index).ended_by_itself(), None, "node {index}");
        }
        cluster.network().heal();
        cluster.wait_until_serving();
        cluster.wait_until_equal();
    }

    // Goal: a node that reaches no peer keeps running, because it cannot know the state of the
    // others.
    #[test]
    fn a_node_that_reaches_no_peer_keeps_running() {
        let mut cluster = cluster();
        let alone = cluster.followers()[0];
        cluster.network().set_around(alone, Fault::Cut);
        thread::sleep(3 * ISOLATION_TIMEOUT);
        assert_eq!(cluster.at_mut(alone).ended_by_itself(), None);
        cluster.network().heal();
        cluster.wait_until_serving();
        cluster.wait_until_equal();
    }
}
