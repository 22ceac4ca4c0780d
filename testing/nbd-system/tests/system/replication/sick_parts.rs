//! A majority serves while disks are slow, or while a link drops large packets.

use std::time::Duration;

use nbd_testkit::{Fault, SlowDisk};

use crate::control::api::{control, wait_for};
use crate::replication::builder;

/// Longer than the longest election timeout.
const SYNC: Duration = Duration::from_millis(700);

/// Kills the leader while this many of its followers have slow disks.
fn fail_over_with_slow_disks(count: usize) {
    let mut cluster = builder().prepare();
    let disks = Vec::from_iter((0..3).map(|at| SlowDisk::install(cluster.at_mut(at))));
    cluster.nodes().iter_mut().for_each(|node| node.spawn());
    cluster.wait_until_serving();
    let (leader, followers) = (cluster.wait_leader(), cluster.followers());
    let mut client = cluster.at(followers[0]).connect("volume").unwrap();
    followers[..count].iter().for_each(|at| disks[*at].delay_syncs(SYNC));
    client.write(0, &[1; 4096]).unwrap();
    cluster.at_mut(leader).kill_9();
    client.write(4096, &[2; 4096]).unwrap();
    assert!(client.read(0, 8192).unwrap() == [[1; 4096], [2; 4096]].concat());
}

// Bug: each election timed out before its votes were durable, so the shard stayed down.
#[test]
fn two_slow_disks_elect_a_leader() {
    fail_over_with_slow_disks(2);
}

#[test]
fn a_fast_disk_is_elected_by_a_slow_one() {
    fail_over_with_slow_disks(1);
}

// Bug: heartbeats still passed, so the leader stayed, all writes hung, and health said "ok".
#[test]
fn a_leader_whose_link_drops_large_packets_is_replaced_and_named() {
    let mut cluster = builder().proxied().start();
    cluster.wait_until_serving();
    let (control, sick) = (control(&cluster), cluster.wait_leader());
    let mut clients = Vec::from_iter(
        cluster.followers().into_iter().map(|at| cluster.at(at).connect("volume").unwrap()),
    );
    cluster.network().set_around(sick, Fault::HoldLarge);
    clients[0].write(0, &[1; 65536]).unwrap();
    assert!(clients[1].read(0, 65536).unwrap() == [1; 65536]);

    let name = cluster.at(sick).name();
    let health = wait_for(&control, "cluster/health", |health| {
        health["warnings"].as_array().unwrap().iter().any(|warning| {
            warning["peer"] == name
                && warning["message"].to_string().contains("large ones are lost")
        })
    });
    assert_ne!(health["status"], "ok", "{health}");

    cluster.network().heal();
    wait_for(&control, "cluster/health", |health| health["status"] == "ok");
    cluster.wait_until_equal();
}
