//! A new cluster forms, and every replica serves clients.

use std::thread;
use std::time::{Duration, Instant};

use nbd_testkit::{NodeProcess, is_zero, list_exports, wait_until};

use crate::replication::{MIB, builder, cluster};

#[test]
fn a_new_cluster_waits_for_all_its_replicas_and_then_serves() {
    let mut cluster = builder().prepare();
    cluster.at_mut(0).spawn();
    cluster.at_mut(1).spawn();
    // Two nodes must not form the group, because the third might hold data from an earlier cluster.
    thread::sleep(Duration::from_secs(1));
    for at in [0, 1] {
        assert!(cluster.at_mut(at).is_running(), "{}", cluster.at(at).tail());
        assert!(!cluster.at(at).is_ready());
    }
    cluster.at_mut(2).spawn();
    cluster.wait_until_serving();
    wait_until("all to be ready", || cluster.nodes().iter().all(|node| node.is_ready()));
    let health: Vec<_> = (0..3).map(|at| cluster.at(at).health().unwrap()).collect();
    let leader = cluster.at(cluster.wait_leader()).name();
    for health in &health {
        assert_eq!(health.shards[0].leader.as_deref(), Some(leader), "{health:?}");
    }
    let leaders = health.iter().filter(|health| health.shards[0].role == "leader").count();
    assert_eq!(leaders, 1, "{health:?}");
}

/// Asserts that a node stops promptly, without waiting for its peers.
#[track_caller]
fn assert_stops_promptly(node: &mut NodeProcess, state: &str) {
    let started = Instant::now();
    let status = node.terminate();
    let stopping = started.elapsed();
    assert_eq!(status.code(), Some(0), "{state}: {}", node.tail());
    assert!(stopping < Duration::from_secs(8), "{state}: stopping took {stopping:?}");
}

#[test]
fn all_replicas_share_the_health_counter() {
    // Use a long deadline, so that a busy disk cannot fail this test.
    let mut cluster = builder().argument("--health-deadline=20s").start();
    cluster.wait_until_serving();
    let counter = |at: usize| {
        // Wait until the cached health result has expired.
        thread::sleep(Duration::from_millis(150));
        cluster.at(at).health().unwrap().shards[0].counter.unwrap()
    };
    // Each probe increments or decrements the counter by one.
    for at in [0, 1, 2, 1, 0, 2] {
        let before = counter((at + 1) % 3);
        let after = counter(at);
        assert_eq!((after - before).abs(), 1, "{before} at one, then {after} at the next");
    }
}

#[test]
fn writes_through_any_replica_are_visible_at_all_replicas() {
    let cluster = cluster();
    let mut clients: Vec<_> = (0..3).map(|at| cluster.at(at).connect("volume").unwrap()).collect();
    for round in 0..60_u8 {
        let (writer, offset) = (usize::from(round % 3), u64::from(round) * 70_001);
        let data = vec![round + 1; 9000];
        clients[writer].write(offset, &data).unwrap();
        for (at, client) in clients.iter_mut().enumerate() {
            let seen = client.read(offset, data.len()).unwrap();
            assert!(seen == data, "round {round}: written at {writer}, read at {at}");
        }
    }
    clients[0].trim(0, MIB).unwrap();
    clients[1].write_zeroes(MIB, MIB, true).unwrap();
    clients[2].flush().unwrap();
    for client in &mut clients {
        let extents = client.block_status(0, 2 * MIB).unwrap();
        assert!(extents[0].hole && extents[0].len >= MIB, "{extents:?}");
        assert!(!extents[1].hole && extents[1].zero, "{extents:?}");
        assert!(is_zero(&client.read(0, 2 << 20).unwrap()));
    }
    for at in 0..3 {
        assert_eq!(list_exports(cluster.at(at).nbd_address()).unwrap(), ["volume"]);
    }
    drop(clients);
    let digests = cluster.wait_until_equal();
    assert_eq!(digests.len(), 1);
}

mod timed {
    use super::*;

    #[test]
    fn a_replica_that_waits_for_others_can_be_stopped() {
        let mut cluster = builder().prepare();
        let answers = |node: &NodeProcess| node.health().is_some();
        cluster.at_mut(0).spawn();
        wait_until("the first node", || answers(cluster.at(0)));
        assert_stops_promptly(cluster.at_mut(0), "waiting for a new cluster to form");
        (0..3).for_each(|at| cluster.at_mut(at).spawn());
        cluster.wait_until_serving();
        let left = cluster.wait_leader();
        let others: Vec<_> = (0..3).filter(|at| *at != left).collect();
        others.iter().for_each(|at| cluster.at_mut(*at).kill_9());
        assert_stops_promptly(cluster.at_mut(left), "waiting for a majority");
        cluster.at_mut(left).wipe();
        cluster.at_mut(left).spawn();
        wait_until("the wiped node", || answers(cluster.at(left)));
        assert_stops_promptly(cluster.at_mut(left), "waiting for its identity");
        // A single member can confirm that the group exists, but cannot admit a new replica.
        cluster.at_mut(others[0]).spawn();
        cluster.at_mut(left).spawn();
        wait_until("an attempt to join", || cluster.at(left).stderr().contains("cannot join"));
        assert_stops_promptly(cluster.at_mut(left), "waiting to join");
        assert_stops_promptly(cluster.at_mut(others[0]), "waiting for a majority after a restart");
    }
}
