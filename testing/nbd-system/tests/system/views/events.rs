//! Events, and the capacity.

use std::io::{BufRead as _, BufReader};
use std::process::Stdio;

use nbd_testkit::{Cluster, nbdctl};
use serde_json::Value;

use super::{Operator, assert_shows};
use crate::control::api::wait_for;

/// Waits until the events of `query` are of these kinds, oldest first.
#[track_caller]
fn wait_for_kinds(operator: &Operator, query: &str, kinds: &[&str]) {
    wait_for(&operator.0, &format!("events?{query}"), |page| {
        page["items"].as_array().unwrap().iter().rev().map(|it| &it["kind"]).eq(kinds)
    });
}

#[test]
fn events_outlast_their_node_and_a_restart_of_all() {
    let mut cluster = Cluster::builder().replicas(3).start();
    let operator = Operator::of(&cluster);
    operator.run("volume create \x1b[31m --size 8MiB", 0);
    operator.run("volume create <db> --size 8MiB", 0);
    operator.run("snapshot create <db> monday", 0);
    let (of_volume, changes) = ("volume=%3Cdb%3E", ["volume_created", "snapshot_created"]);
    wait_for_kinds(&operator, of_volume, &changes);

    let leader = cluster.wait_leader();
    let name = cluster.at(leader).name().to_owned();
    cluster.at_mut(leader).terminate();
    let query = format!("node={name}&kind=node_started&kind=node_stopped");
    wait_for_kinds(&operator, &query, &["node_started", "node_stopped"]);
    let text = operator.run("events --volume <db> --since 1h", 0);
    assert_shows(&text, &["snapshot_created", "monday", &format!("no answer from {name}")]);

    for node in cluster.nodes().iter_mut().filter(|node| node.name() != name) {
        node.terminate();
    }
    cluster.nodes().iter_mut().for_each(|node| node.spawn());
    wait_for_kinds(&operator, &query, &["node_started", "node_stopped", "node_started"]);
    wait_for_kinds(&operator, of_volume, &changes);
    assert_shows(&operator.page("/events"), &["&#60;db&#62;", "monday"]);
    assert_shows(&operator.run("events", 0), &[r"\u{1b}[31m"]);
    assert_shows(&operator.run("events --since soon", 64), &["such as 2h"]);
}

#[test]
fn follow_prints_each_new_event_once() {
    let cluster = Cluster::builder().replicas(1).start();
    let operator = Operator::of(&cluster);
    let mut command = nbdctl();
    command.args(["events", "--follow", "--kind=volume_created", "--output=json"]);
    command.arg(format!("--server=http://127.0.0.1:{}", operator.0.http_address().1));
    let mut follower = command.stdout(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(follower.stdout.take().unwrap()).lines();
    let followed = ["a", "b", "c"].map(|name| {
        operator.try_run(&format!("volume create {name}"));
        serde_json::from_str::<Value>(&lines.next()?.ok()?).ok().map(|it| it["volume"].clone())
    });
    follower.kill().unwrap();
    follower.wait().unwrap();
    assert_eq!(followed, ["a", "b", "c"].map(|name| Some(name.into())));
}

#[test]
fn df_divides_the_disk_and_names_the_largest_volume() {
    let builder = Cluster::builder().replicas(1).argument("--capacity=256MiB");
    let cluster = builder.argument("--space-reserve=16MiB").start();
    let operator = Operator::of(&cluster);
    let write = |name, mib: usize| {
        cluster.node().connect(name).unwrap().write(0, &vec![1; mib << 20]).unwrap();
    };
    operator.run("volume create a --size 1GiB", 0);
    operator.run("volume create b --size 1GiB", 0);
    write("a", 1);
    write("b", 3);
    operator.run("snapshot create b monday", 0);
    write("b", 2);
    // The space counts after a checkpoint. A request for digests saves the 30 s until the next one.
    _ = cluster.node().digests();
    wait_for(&operator.0, "cluster/capacity", |it| {
        let node = &it["nodes"][0];
        node["volumes"] == 4 << 20 && node["snapshots"] == 2 << 20 && it["used"] == 6 << 20
    });
    let parts = ["Used: 6MiB", "Promised: 2GiB", "not known yet", "SIZE b 3MiB 2MiB 1GiB a 1MiB"];
    assert_shows(&operator.run("df", 0), &parts);
    assert_shows(&operator.page("/capacity"), &["nbd-1-1", "name=b"]);
}

#[test]
fn a_removed_limit_is_not_reported_as_zero() {
    let cluster = Cluster::builder().replicas(1).start();
    let operator = Operator::of(&cluster);
    operator.run("volume create db --iops 500 --bandwidth 10MiB", 0);
    operator.run("volume set db --bandwidth 0", 0);
    operator.run("volume set db --iops 0", 0);
    wait_for_kinds(&operator, "kind=volume_changed", &["volume_changed"; 2]);
    assert_shows(&operator.run("events", 0), &["500 IOPS and any bandwidth", "removed the limits"]);
}

#[test]
fn a_mistyped_filter_does_not_look_like_a_quiet_cluster() {
    let cluster = Cluster::builder().shards(&[&["a"]]).start();
    let operator = Operator::of(&cluster);
    let refusal = operator.run("events --kind volume-created", 64);
    assert_shows(&refusal, &["'volume_created'", "node_down"]);
    assert_shows(&operator.run("events --node b", 0), &["there is no node b"]);
    let quiet = operator.run("events --node a --since 2999-01-01", 0);
    assert!(!quiet.contains("no node") && !quiet.contains("node_started"), "{quiet}");
}
