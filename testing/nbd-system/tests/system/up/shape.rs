//! Custom cluster shapes: saving them, adding replicas, and rejecting other changes.

use std::collections::BTreeSet;
use std::fs;
use std::process::Command;

use nbd_testkit::process::Signal;
use nbd_testkit::{free_port, nbdctl, wait_until};
use tempfile::TempDir;

use crate::up::support::{Up, command, fails_in_one_line, port_after, replica_ports};

#[test]
fn two_shards_share_the_volumes_and_are_remembered() {
    let directory = TempDir::new().unwrap();
    let names: Vec<String> = (0..12).map(|n| format!("volume-{n}")).collect();
    let up = Up::start(directory.path(), &["--shards=2", "--size=1MiB", "--name=mine"]);
    assert!(up.welcome.contains("2 shards of 3 replicas on 3 nodes"), "{}", up.welcome);
    for name in &names {
        up.connect(name).write(0, name.as_bytes()).unwrap();
    }
    up.stop(Signal::TERM);
    let described = fs::read_to_string(directory.path().join("cluster.toml")).unwrap();

    // Restart without the flags, which were saved.
    let up = Up::start(directory.path(), &[]);
    assert_eq!(fs::read_to_string(directory.path().join("cluster.toml")).unwrap(), described);
    let begin = format!("Cluster with 12 volumes in {}", directory.path().display());
    assert!(up.welcome.contains(&begin), "{}", up.welcome);
    let volumes = up.nbdctl(&["volume", "list", "--output=json"]).output().unwrap().stdout;
    let volumes: Vec<serde_json::Value> = serde_json::from_slice(&volumes).unwrap();
    let shards: BTreeSet<u64> =
        volumes.iter().filter_map(|volume| volume["shard"].as_u64()).collect();
    assert_eq!(shards, BTreeSet::from([0, 1]));
    let mut sorted = names.clone();
    sorted.sort();
    let mut all = nbd_testkit::list_exports(("127.0.0.1", up.nbd)).unwrap();
    all.sort();
    assert_eq!(all, sorted);
    for name in &names {
        let mut client = up.connect(name);
        assert_eq!(client.size(), 1 << 20);
        assert_eq!(client.read(0, name.len()).unwrap(), name.as_bytes());
    }
}

#[test]
fn a_wrong_shape_is_refused_and_harms_nothing() {
    let directory = TempDir::new().unwrap();
    let data = directory.path();
    let up = Up::start(data, &["--shards=2", "--replicas=1"]);
    let names = ["one", "two", "three"];
    for name in names {
        up.connect(name).write(0, name.as_bytes()).unwrap();
    }
    up.stop(Signal::TERM);
    let described = fs::read_to_string(data.join("cluster.toml")).unwrap();
    let refused = |flag: &str, words: &[&str]| {
        let mut command = command(data, free_port(), free_port());
        fails_in_one_line(command.arg(flag), 64, words);
    };
    let path = data.display().to_string();
    refused("--shards=1", &[&path, "2 shards, not 1", "--data-dir"]);
    refused("--shards=3", &["2 shards, not 3"]);
    refused("--name=theirs", &["cinderblock", "theirs"]);
    refused("--ports=1024", &["ports", "nbd-1-1"]);
    assert_eq!(fs::read_to_string(data.join("cluster.toml")).unwrap(), described);
    let up = Up::start(data, &["--replicas=2"]);
    for name in names {
        assert_eq!(up.connect(name).read(0, name.len()).unwrap(), name.as_bytes());
    }
    // The new replicas warn that they join.
    let (status, _, errors) = up.end(Signal::TERM);
    assert_eq!(status.code(), Some(0), "{errors}");
    refused("--replicas=1", &["2 replicas, not 1"]);
}

/// The output of `nbdctl replica list` for a node's gRPC address.
fn members(up: &Up, node: &str) -> String {
    let grpc = port_after(up.line(node), "nbd://127.0.0.1:") + 1;
    let mut command = nbdctl();
    command.args(["replica", "--grpc", &format!("127.0.0.1:{grpc}"), "list"]);
    String::from_utf8(command.output().unwrap().stdout).unwrap()
}

// Goal: a single-replica cluster of an early version keeps its shape, and can grow to three
// replicas.
// Method: delete `cluster.toml` to get the old layout. After growing, kill the first replica.
#[test]
fn one_replica_grows_to_three() {
    let directory = TempDir::new().unwrap();
    let data = directory.path();
    let up = Up::start(data, &["--replicas=1", "--size=8MiB"]);
    let mut client = up.connect("vol1");
    for offset in 0..8 {
        client.write(offset << 20, &vec![u8::try_from(offset).unwrap() + 1; 1 << 20]).unwrap();
    }
    up.kill_9();
    fs::remove_file(data.join("cluster.toml")).unwrap();

    let up = Up::start(data, &[]);
    assert!(up.welcome.contains("1 shard of 1 replica."), "{}", up.welcome);
    assert_eq!(up.connect("vol1").read(7 << 20, 4).unwrap(), [8; 4]);
    up.stop(Signal::TERM);

    let up = Up::start(data, &["--replicas=3", "--processes"]);
    assert!(up.welcome.contains("1 shard of 3 replicas"), "{}", up.welcome);
    assert!(up.welcome.contains("nbd-1-2, nbd-1-3"), "{}", up.welcome);
    let voters = || {
        let members = members(&up, "nbd-1-1");
        members.lines().filter(|line| line.contains("voter") || line.contains("leader")).count()
    };
    wait_until("three voters", || voters() == 3);
    nbd_testkit::process::send_signal(up.pid("nbd-1-1"), Signal::KILL);
    let mut client = up.connect("vol1");
    for offset in 0..8 {
        let expected = vec![u8::try_from(offset).unwrap() + 1; 1 << 20];
        assert!(client.read(offset << 20, 1 << 20).unwrap() == expected, "MiB {offset}");
    }
    client.write(0, b"on two").unwrap();
}

/// `cluster.toml` of earlier versions for two shards of one replica, with ports above `base`.
fn earlier_cluster(base: u16) -> String {
    let node = |shard: u16| {
        let address = |service| format!("127.0.0.1:{}", base + 100 * shard + 10 + service);
        let [nbd, grpc, http] = [1, 2, 3].map(address);
        format!(
            "[[nodes]]\nname = \"nbd-{shard}-1\"\nnbd = \"{nbd}\"\ngrpc = \"{grpc}\"\n\
             http = \"{http}\"\n"
        )
    };
    let shard = |shard: u16| format!("[[shards]]\nreplicas = [\"nbd-{shard}-1\"]\n");
    let volumes = "[volumes]\nauto_create = true\ndefault_size = \"1MiB\"\n";
    let name = "name = \"cinderblock\"\n".to_owned();
    [name, node(1), node(2), shard(1), shard(2), volumes.to_owned()].concat()
}

// Goal: a cluster with separate nodes for each shard keeps this layout when it grows.
#[test]
fn shards_keep_the_nodes_that_earlier_versions_gave_them() {
    let directory = TempDir::new().unwrap();
    let data = directory.path();
    fs::write(data.join("cluster.toml"), earlier_cluster(replica_ports())).unwrap();
    let names: Vec<String> = (0..8).map(|n| format!("volume-{n}")).collect();
    let up = Up::start(data, &[]);
    assert!(up.welcome.contains("2 shards of 1 replica on 2 nodes"), "{}", up.welcome);
    for name in &names {
        up.connect(name).write(0, name.as_bytes()).unwrap();
    }
    let exports = |node| {
        let port = port_after(up.line(node), "nbd://127.0.0.1:");
        nbd_testkit::list_exports(("127.0.0.1", port)).unwrap().len()
    };
    let (first, second) = (exports("nbd-1-1"), exports("nbd-2-1"));
    assert!(first > 0 && second > 0 && first + second == names.len(), "{first} and {second}");
    up.stop(Signal::TERM);

    let up = Up::start(data, &["--replicas=2"]);
    assert!(up.welcome.contains("New: nbd-1-2, nbd-2-2."), "{}", up.welcome);
    for name in &names {
        assert_eq!(up.connect(name).read(0, name.len()).unwrap(), name.as_bytes());
    }
}

#[test]
fn data_without_a_valid_cluster_file_is_rejected() {
    let directory = TempDir::new().unwrap();
    let data = directory.path();
    Up::start(data, &["--shards=2", "--replicas=1"]).stop(Signal::TERM);
    fs::rename(data.join("cluster.toml"), data.join("away")).unwrap();
    let refused = |command: &mut Command, words: &[&str]| fails_in_one_line(command, 1, words);
    let mut again = command(data, free_port(), free_port());
    refused(&mut again, &["nbd-1-1", "cluster.toml", "missing"]);
    fs::rename(data.join("away"), data.join("cluster.toml")).unwrap();
    Up::start(data, &[]).stop(Signal::TERM);
    // An invalid file is rejected too.
    fs::write(data.join("cluster.toml"), "name = 7").unwrap();
    fails_in_one_line(&mut command(data, free_port(), free_port()), 64, &["cluster.toml", "name"]);
}

#[test]
fn size_applies_only_to_new_volumes() {
    let directory = TempDir::new().unwrap();
    let up = Up::start(directory.path(), &["--replicas=1", "--size=16MiB"]);
    assert_eq!(up.connect("first").size(), 16 << 20);
    up.stop(Signal::TERM);
    let up = Up::start(directory.path(), &["--size=2TiB"]);
    assert_eq!(up.connect("first").size(), 16 << 20);
    assert_eq!(up.connect("second").size(), 2 << 40);
}
