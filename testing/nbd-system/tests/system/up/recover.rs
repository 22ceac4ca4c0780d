//! `nbdctl recover` after the loss of two of three nodes.

use std::fs;

use nbd_testkit::load::{Load, LoadOptions};
use nbd_testkit::{Cluster, NodeProcess, ServerProcess, nbdctl, require_tools, seed, wait_until};
use serde_json::{Value, json};

use crate::support::luks;
use crate::up::data_dir::snapshot;
use crate::up::support::exits;

const NODES: [&str; 3] = ["nbd-1-1", "nbd-1-2", "nbd-1-3"];

/// Three nodes, each with a replica of all `shards`.
fn cluster(shards: usize) -> Cluster {
    let builder = Cluster::builder().shards(&vec![&NODES[..]; shards]).default_size("4MiB");
    let builder = builder.argument("--log-segment-bytes=4MiB").argument("--log-bytes-max=32MiB");
    let mut cluster = builder.argument("--checkpoint-log-bytes=4MiB").start();
    cluster.wait_until_serving();
    cluster
}

/// Runs `nbdctl recover` on a node's directory. Returns its standard output and standard error.
#[track_caller]
fn recover(cluster: &Cluster, node: usize, flags: &[&str], code: i32) -> (String, String) {
    let mut command = nbdctl();
    command.arg("recover").arg("--data-dir").arg(cluster.at(node).data_directory());
    let (out, err) = exits(command.arg("--cluster").arg(cluster.cluster_file()).args(flags), code);
    (String::from_utf8(out).unwrap(), err)
}

fn api(control: &ServerProcess, line: &str) -> std::process::Command {
    let mut command = nbdctl();
    command.arg(format!("--server=http://127.0.0.1:{}", control.http_address().1));
    command.args(line.split(' '));
    command
}

fn wait_until_healthy(control: &ServerProcess) {
    wait_until("three healthy voters", || {
        api(control, "health").output().unwrap().status.success()
    });
}

/// Waits until the node says that all its shards were recovered without it.
fn wait_until_superseded(node: &NodeProcess) {
    wait_until("the node to notice the recovery", || {
        node.health().is_some_and(|health| {
            let mut errors = health.shards.iter().map(|it| it.error.clone().unwrap_or_default());
            health.status == 503 && errors.all(|error| error.contains("was recovered without"))
        })
    });
}

/// Asserts that no attach replaces a volume that the recovery has lost with an empty one.
#[track_caller]
fn assert_not_created(server: &ServerProcess, name: &str) {
    let error = server.connect(name).map(drop).unwrap_err();
    assert!(error.to_string().contains("recent recovery"), "{error}");
}

fn elections_won(node: &NodeProcess) -> usize {
    let is_win = |line: &&str| line.contains("role changed") && line.contains("Leader");
    node.stderr().lines().filter(is_win).count()
}

// Goal: the survivor has stored every acknowledged write, so the load must miss none of them.
#[test]
fn a_survivor_serves_all_volumes_and_new_nodes_join() {
    let mut cluster = cluster(2);
    let (balancer, control) = (cluster.balancer(), cluster.control());
    let names = ["a", "b", "c", "d"];
    for name in names {
        balancer.connect(name).unwrap().write(0, &[name.as_bytes()[0]; 4096]).unwrap();
    }
    let options = LoadOptions { threads: 2, region_bytes: 1 << 20, ..Default::default() };
    let load = Load::start(&[balancer.target()], LoadOptions { seed: seed(), ..options });
    load.wait_for_answers(50).unwrap();
    cluster.at_mut(2).kill_9();
    // From now on, each commit in each shard needs the survivor.
    cluster.wait_until_serving();
    load.wait_for_answers(50).unwrap();
    cluster.at_mut(1).kill_9();
    cluster.at_mut(0).kill_9();

    let (out, _) = recover(&cluster, 0, &["--yes", "--output=json"], 0);
    let report: Value = serde_json::from_str(&out).unwrap();
    let shards = report["shards"].as_array().unwrap();
    assert!(shards.iter().all(|it| it["state"] == "recovered"), "{report}");
    let volumes = shards.iter().map(|it| it["volumes"].as_array().unwrap().len());
    assert_eq!((volumes.sum::<usize>(), &report["changed"]), (5, &json!(true)));
    assert!(recover(&cluster, 0, &["--yes"], 0).0.contains("Nothing to recover"));
    balancer.target().expect_stop();
    cluster.at_mut(0).start();
    load.wait_for_answers(50).unwrap();

    // The old disks are a majority of the old group, but must not even elect a leader.
    let won = [1, 2].map(|old| elections_won(cluster.at(old)));
    [1, 2].into_iter().for_each(|old| cluster.at_mut(old).spawn());
    [1, 2].into_iter().for_each(|old| wait_until_superseded(cluster.at(old)));
    assert_eq!([1, 2].map(|old| elections_won(cluster.at(old))), won);
    for old in [1, 2] {
        cluster.at_mut(old).kill_9();
        cluster.at_mut(old).wipe();
        cluster.at_mut(old).spawn();
    }
    wait_until_healthy(&control);
    cluster.at_mut(0).kill_9();
    load.wait_for_answers(50).unwrap();
    let mut finished = load.stop().unwrap();
    assert_eq!(finished.reconnects, 2, "each client is disconnected once");
    finished.verify(&balancer.target()).unwrap();
    finished.check_history().unwrap();
    for name in names {
        let content = balancer.connect(name).unwrap().read(0, 4096).unwrap();
        assert!(content == [name.as_bytes()[0]; 4096], "{name}");
    }

    // A second recovery, from a replica that has joined since, supersedes the first survivor.
    cluster.at_mut(0).start();
    cluster.wait_until_equal();
    (0..3).for_each(|node| cluster.at_mut(node).kill_9());
    recover(&cluster, 2, &["--yes"], 0);
    cluster.at_mut(2).start();
    cluster.at_mut(0).spawn();
    wait_until_superseded(cluster.at(0));
    finished.verify(&balancer.target()).unwrap();
}

// Goal: only the survivor has the new writes. The old majority must not count as a copy of them.
#[test]
fn a_damaged_survivor_keeps_its_data_if_the_lost_majority_returns() {
    let mut cluster = cluster(1);
    cluster.expect_damage();
    let mut client = cluster.at(1).connect("vol").unwrap();
    cluster.wait_until_equal();
    cluster.at_mut(0).kill_9();
    // The old group gets more entries than the survivor will have.
    (0..20).for_each(|_| client.write(0, &[1; 4096]).unwrap());
    [1, 2].into_iter().for_each(|lost| cluster.at_mut(lost).kill_9());
    recover(&cluster, 0, &["--yes"], 0);
    cluster.at_mut(0).start();
    cluster.at(0).connect("vol").unwrap().write(0, &[2; 4096]).unwrap();
    cluster.at_mut(0).kill_9();
    let segment = cluster.at(0).data_directory().join("log/000000.seg");
    fs::write(&segment, "short").unwrap();

    [1, 2].into_iter().for_each(|old| cluster.at_mut(old).spawn());
    cluster.wait_until_serving();
    cluster.at_mut(0).spawn();
    wait_until("the survivor to judge the old group", || {
        let log = cluster.at(0).stderr();
        assert!(!log.contains("discarding the damaged data"), "{log}");
        let health = cluster.at(0).health();
        health.and_then(|it| it.error).is_some_and(|it| it.contains("from before the recovery"))
    });
    assert_eq!(fs::read(segment).unwrap(), b"short");
}

mod long {
    use super::*;

    // Goal: the survivor lacks a write. Clients never see that silently, and the old disks keep it.
    #[test]
    fn a_lost_majority_that_returns_stops_serving_and_keeps_its_writes() {
        let mut cluster = cluster(1);
        let (balancer, control) = (cluster.balancer(), cluster.control());
        let mut attached = balancer.connect("vol").unwrap();
        attached.write(0, &[1; 4096]).unwrap();
        let early = cluster.wait_until_equal()[0].applied;
        assert!(recover(&cluster, 0, &["--yes"], 3).1.contains("a running node uses"));
        cluster.at_mut(0).kill_9();
        attached.write(0, &[2; 4096]).unwrap();
        drop(balancer.connect("newest").unwrap());

        let before = snapshot(cluster.at(0).data_directory());
        assert!(recover(&cluster, 0, &["--yes"], 3).1.contains("still has a leader"));
        [1, 2].into_iter().for_each(|lost| cluster.at_mut(lost).kill_9());
        assert!(recover(&cluster, 0, &["--yes", "--shard=1"], 2).1.contains("has no shard 1"));
        let (out, err) = recover(&cluster, 0, &[], 1);
        assert!(out.contains("vol (4MiB)") && err.contains("add --yes"), "{out}{err}");
        let report = recover(&cluster, 0, &["--dry-run", "--output=json"], 0).0;
        let last =
            serde_json::from_str::<Value>(&report).unwrap()["shards"][0]["last_index"].clone();
        assert!(last.as_u64().unwrap() >= early, "{report}");
        assert!(out.contains(&format!("acknowledged after entry {last}\n")), "{out}");
        assert!(snapshot(cluster.at(0).data_directory()) == before, "the directory has changed");
        recover(&cluster, 0, &["--yes", "--shard=0"], 0);

        // The old group has a leader before the survivor starts.
        [1, 2].into_iter().for_each(|old| cluster.at_mut(old).spawn());
        cluster.wait_until_serving();
        cluster.at_mut(0).start();
        [1, 2].into_iter().for_each(|old| wait_until_superseded(cluster.at(old)));
        assert!(attached.read(0, 4096).is_err(), "the client must be disconnected");
        for server in [&balancer, cluster.at(1), cluster.at(2)] {
            assert!(server.connect("vol").unwrap().read(0, 4096).unwrap() == [1; 4096]);
        }
        assert_not_created(&balancer, "newest");

        // The old nodes remember the recovery while no recovered node runs.
        (0..3).for_each(|node| cluster.at_mut(node).kill_9());
        assert!(recover(&cluster, 1, &["--yes"], 3).1.contains("already recovered from another"));
        let image = cluster.directory().join("lost.img");
        let mut export = nbdctl();
        export.args(["export", "--data-dir"]).arg(cluster.at(1).data_directory());
        exits(export.arg("vol").arg(&image), 0);
        assert!(fs::read(image).unwrap()[..4096] == [2; 4096]);
        [1, 2].into_iter().for_each(|old| cluster.at_mut(old).spawn());
        [1, 2].into_iter().for_each(|old| wait_until_superseded(cluster.at(old)));

        cluster.at_mut(0).start();
        for node in &NODES[1..] {
            exits(&mut api(&control, &format!("shard add 0 {node}")), 0);
        }
        wait_until_healthy(&control);
        cluster.wait_until_serving();
        cluster.wait_until_equal();
        // The pause outlasts a restart and a change of the leader, but does not stop an operator.
        exits(&mut api(&control, "shard transfer 0"), 0);
        assert_not_created(&balancer, "newest");
        exits(&mut api(&control, "volume create newest --size 1MiB"), 0);
        assert_eq!(balancer.connect("newest").unwrap().size(), 1 << 20);

        cluster.at_mut(0).kill_9();
        fs::write(cluster.at(0).data_directory().join("log/000000.seg"), "short").unwrap();
        assert!(recover(&cluster, 0, &["--yes"], 1).1.contains("--discard-damaged-log"));
    }
}

#[test]
fn a_survivor_that_missed_a_change_of_keys_needs_the_earlier_key() {
    require_tools!["cryptsetup"];
    let old = luks::image("old");
    let new = luks::with_new_key(&old, "old", "new");
    let mut cluster = cluster(1);
    let mut client = cluster.at(1).connect("vol").unwrap();
    client.write(0, &old).unwrap();
    cluster.wait_until_equal();
    cluster.at_mut(0).kill_9();
    client.write(0, &new).unwrap();
    let fitting = |image: &[u8]| ["old", "new"].map(|key| luks::opens(image, key));
    assert_eq!(fitting(&client.read(0, 3 << 20).unwrap()), [false, true]);

    [1, 2].into_iter().for_each(|lost| cluster.at_mut(lost).kill_9());
    recover(&cluster, 0, &["--yes"], 0);
    cluster.at_mut(0).start();
    let recovered = cluster.at(0).connect("vol").unwrap().read(0, 3 << 20).unwrap();
    assert_eq!(fitting(&recovered), [true, false]);
    assert!(recovered == old, "the data has changed");
}
