//! A majority serves while disks are slow, or while a link drops large packets.

use std::thread;
use std::time::Duration;

use nbd_testkit::{Cluster, Fault, SlowDisk};

use crate::control::api::{control, wait_for};
use crate::replication::builder;

/// Longer than the longest election timeout.
const SYNC: Duration = Duration::from_millis(700);

/// Three nodes that serve, and the controls of their disks.
fn cluster_with_disks() -> (Cluster, Vec<SlowDisk>) {
    let mut cluster = builder().prepare();
    let disks = Vec::from_iter((0..3).map(|at| SlowDisk::install(cluster.at_mut(at))));
    cluster.nodes().iter_mut().for_each(|node| node.spawn());
    cluster.wait_until_serving();
    (cluster, disks)
}

/// Kills the leader while this many of its followers have slow disks.
fn fail_over_with_slow_disks(count: usize) {
    let (mut cluster, disks) = cluster_with_disks();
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

#[test]
fn a_leader_is_drained_under_writes_while_all_disks_are_slow() {
    let (cluster, disks) = cluster_with_disks();
    let (control, leader) = (control(&cluster), cluster.wait_leader());
    let mut client = cluster.at(cluster.followers()[0]).connect("volume").unwrap();
    disks.iter().for_each(|disk| disk.delay_syncs(SYNC));
    let name = cluster.at(leader).name();
    let mut byte = 1;
    client.write(0, &[byte; 4096]).unwrap();
    thread::scope(|scope| {
        let drain = scope.spawn(|| {
            let drain = control.send("POST", &format!("/api/v1/nodes/{name}/drain"), &[], "");
            assert_eq!(drain.status, 202, "{drain:?}");
            let operation = drain.header("location").unwrap().strip_prefix("/api/v1/").unwrap();
            wait_for(&control, operation, |operation| operation["state"] == "done");
        });
        while !drain.is_finished() {
            byte += 1;
            client.write(0, &[byte; 4096]).unwrap();
        }
    });
    assert!(client.read(0, 4096).unwrap() == [byte; 4096]);
    assert_ne!(cluster.wait_leader(), leader);
}

// Bug: each attempt ended after 1.5 s, so the API answered 503 for a cordon that took effect.
#[test]
fn a_cordon_waits_for_a_slow_commit() {
    let (cluster, disks) = cluster_with_disks();
    let control = control(&cluster);
    let name = cluster.at(cluster.followers()[0]).name();
    disks.iter().for_each(|disk| disk.delay_syncs(Duration::from_millis(1600)));
    let cordon = control.send("POST", &format!("/api/v1/nodes/{name}/cordon"), &[], "");
    assert_eq!(cordon.status, 200, "{cordon:?}");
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
