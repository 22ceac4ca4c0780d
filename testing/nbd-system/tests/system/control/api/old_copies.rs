//! A node starts from an old copy of its directory, while only a stale replica runs beside it.

use std::path::{Path, PathBuf};
use std::process::Command;

use nbd_testkit::{Cluster, NodeProcess, ServerProcess};
use serde_json::{Value, json};

use crate::control::api::{control, create, get, wait_for};

const BLOCK: usize = 4096;

/// The node that has all writes, the one that misses some, and the one that forgets them.
const COMPLETE: usize = 0;
const STALE: usize = 1;
const RESTORED: usize = 2;

fn copy_directory(from: &Path, to: &Path) {
    assert!(Command::new("cp").arg("-aT").args([from, to]).status().unwrap().success());
}

fn write(node: &NodeProcess, blocks: std::ops::Range<usize>, fill: u8) {
    let mut client = node.connect("v").unwrap();
    blocks.for_each(|block| client.write((block * BLOCK) as u64, &[fill; BLOCK]).unwrap());
    client.disconnect().unwrap();
}

fn read(node: &NodeProcess, block: usize) -> u8 {
    node.connect("v").unwrap().read((block * BLOCK) as u64, BLOCK).unwrap()[0]
}

fn make_leader(cluster: &Cluster, control: &ServerProcess, index: usize) {
    let body = json!({"node": cluster.at(index).name()}).to_string();
    while cluster.wait_leader() != index {
        control.send("POST", "/api/v1/shards/0/transfer", &[], &body);
    }
}

fn warned(health: &Value, kind: &str) -> Vec<Value> {
    let warnings = health["warnings"].as_array().unwrap().iter();
    warnings.filter(|it| it["kind"] == kind).map(|it| it["node"].clone()).collect()
}

/// Writes 1 to block 0 without the stale node, and kills all nodes. Returns a copy of the directory
/// of [`RESTORED`] from before this write. `leader` leads when the copy is made.
fn write_after_copy(leader: usize) -> (Cluster, ServerProcess, PathBuf) {
    let mut cluster = Cluster::builder().replicas(3).argument("--log-segment-bytes=4MiB").start();
    let control = control(&cluster);
    create(&control, "v");
    wait_for(&control, "cluster", |cluster| cluster["id"].is_string());
    make_leader(&cluster, &control, leader);
    cluster.wait_until_equal();
    cluster.at_mut(STALE).kill_9();
    let copy = cluster.directory().join("copy");
    cluster.at_mut(RESTORED).pause();
    copy_directory(cluster.at(RESTORED).data_directory(), &copy);
    cluster.at_mut(RESTORED).resume();
    make_leader(&cluster, &control, COMPLETE);
    write(cluster.at(COMPLETE), 0..20, 1);
    [COMPLETE, RESTORED].into_iter().for_each(|index| cluster.at_mut(index).kill_9());
    (cluster, control, copy)
}

/// Lets the two incomplete nodes write `blocks` blocks, and then starts the complete one.
fn check_fork(leader: usize, blocks: usize) {
    let (mut cluster, control, copy) = write_after_copy(leader);
    // The files keep their inodes, as after the rollback of a file system.
    let directory = cluster.at(RESTORED).data_directory().to_owned();
    std::fs::remove_dir_all(directory.join("log")).unwrap();
    copy_directory(&copy, &directory);
    [STALE, RESTORED].into_iter().for_each(|index| cluster.at_mut(index).spawn());
    cluster.at_mut(STALE).wait_ready();
    write(cluster.at(STALE), 0..blocks, 2);

    cluster.at_mut(COMPLETE).spawn();
    let name = cluster.at(COMPLETE).name().to_owned();
    let is_named = |health: &Value| warned(health, "history_differs") == [name.as_str()];
    // The warning begins with the first conflict, before a majority has decided.
    wait_for(&control, "shards/0", |shard| {
        shard["members"].as_array().unwrap().iter().any(|it| it["diverged"] == true)
    });
    let health = wait_for(&control, "cluster/health", |it| is_named(it) && it["status"] != "down");
    let reason = format!("replica 1 on {name} has stopped, because it has another history");
    assert_eq!(
        json!([health["status"], health["shards"][0]["reason"]]),
        json!(["degraded", reason])
    );
    assert_eq!(read(cluster.at(COMPLETE), 0), 2, "its clients use the majority");
    let own = cluster.at(COMPLETE).get("/health");
    assert!(own.status == 503 && own.body.contains("nbdctl export --data-dir"), "{own:?}");

    // The replica remembers the decision, and has not taken any entry of the other history.
    let applied = |cluster: &Cluster| cluster.at(COMPLETE).health().unwrap().shards[0].applied;
    let before = applied(&cluster);
    write(cluster.at(STALE), 0..blocks, 3);
    assert_eq!(applied(&cluster), before);
    cluster.nodes().iter_mut().for_each(|node| node.kill_9());
    cluster.at_mut(COMPLETE).spawn();
    wait_for(&control, "cluster/health", is_named);

    cluster.at_mut(COMPLETE).kill_9();
    cluster.at_mut(COMPLETE).wipe();
    cluster.nodes().iter_mut().for_each(|node| node.spawn());
    wait_for(&control, "cluster/health", |health| health["status"] == "ok");
    cluster.wait_until_equal();
}

// The copy has forgotten its vote, so one term gets two leaders, and their entries look equal.
#[test]
fn a_replica_stops_if_its_term_had_another_leader() {
    check_fork(RESTORED, 40);
}

#[test]
fn a_replica_stops_if_a_later_term_has_replaced_its_entries() {
    check_fork(COMPLETE, 1);
}

#[test]
fn a_copied_directory_elects_no_leader_that_lacks_writes() {
    let (mut cluster, control, copy) = write_after_copy(COMPLETE);
    let origin = || std::fs::read(copy.join("origin-0")).unwrap();
    let copied = origin();
    cluster.at_mut(RESTORED).set_data_directory(&copy);
    [STALE, RESTORED].into_iter().for_each(|index| cluster.at_mut(index).spawn());
    let name = cluster.at(RESTORED).name().to_owned();
    // Each failed probe has given the two nodes the time for several elections.
    for _ in 0..2 {
        wait_for(&control, "cluster/health", |it| warned(it, "directory_copied") == [&*name]);
        assert_eq!(cluster.at(STALE).get("/health").status, 503);
    }

    cluster.at_mut(COMPLETE).start();
    wait_for(&control, "cluster/health", |health| health["status"] == "ok");
    assert_eq!(read(cluster.at(RESTORED), 19), 1);
    cluster.wait_until_equal();

    // A leader has checked the copy, so it counts from now on.
    wait_for(&control, "cluster/health", |_| origin() != copied);
    cluster.nodes().iter_mut().for_each(|node| node.kill_9());
    [STALE, RESTORED].into_iter().for_each(|index| cluster.at_mut(index).spawn());
    cluster.at_mut(STALE).wait_ready();
    assert_eq!(get(&control, "volumes/v")["name"], "v");
}
