//! Shards that are split while clients use them.

use std::collections::BTreeMap;

use nbd_testkit::load::{FinishedLoad, Load, LoadOptions};
use nbd_testkit::{Cluster, Layout, ServerProcess, Snapshots, Target, noise, seed, wait_for};
use serde_json::Value;

use super::join::builder;
use crate::views::{Operator, assert_shows};

const BYTES: usize = 128 << 10;

/// The planner is paused, so that only the test splits and moves.
fn operator_of(cluster: &mut Cluster) -> Operator {
    cluster.wait_for_map();
    let operator = Operator::of(cluster);
    operator.run("cluster set --placement paused", 0);
    operator
}

/// Creates six families, whose clones have names all over the range. Returns each export's content.
fn fill(cluster: &Cluster, server: &ServerProcess) -> BTreeMap<String, Vec<u8>> {
    let (api, mut contents) = (Snapshots::of(cluster), BTreeMap::new());
    for number in 0..6 {
        let (volume, clone) = (format!("volume-{number}"), format!("clone-{number}"));
        let (snapshot, data) = (format!("{volume}@first"), noise(number, BYTES));
        api.create_volume(&volume, BYTES as u64);
        server.connect(&volume).unwrap().write(0, &data).unwrap();
        api.create(&volume, "first");
        api.clone_volume(&snapshot, &clone);
        api.limit(&clone, 10_000, 0);
        for (name, len) in [(volume, 70_000), (clone, 5000)] {
            let head = noise(number + len as u64, len);
            server.connect(&name).unwrap().write(0, &head).unwrap();
            contents.insert(name, [&head, &data[len..]].concat());
        }
        contents.insert(snapshot, data);
    }
    contents
}

#[track_caller]
fn verify(server: &ServerProcess, contents: &BTreeMap<String, Vec<u8>>) {
    for (export, expected) in contents {
        let found = server.connect(export).unwrap().read(0, BYTES).unwrap();
        assert!(found == *expected, "{export} has other content through {}", server.name());
    }
}

fn items(operator: &Operator, path: &str) -> Vec<Value> {
    let list = operator.0.get(&format!("/api/v1/{path}")).json();
    list["items"].as_array().unwrap_or_else(|| panic!("{list}")).clone()
}

fn shard_of(operator: &Operator, volume: &str) -> u64 {
    operator.0.get(&format!("/api/v1/volumes/{volume}")).json()["shard"].as_u64().unwrap()
}

/// Splits once the shard's last split has ended.
#[track_caller]
fn split(operator: &Operator, shard: u64) {
    let (code, text) = wait_for("the end of the last split", || {
        let (code, text) = operator.try_run(&format!("shard split {shard}"));
        if text.contains("another split") { Err(text) } else { Ok((code, text)) }
    });
    assert_eq!(code, Some(0), "{text}");
}

/// Two loads for each target, each on a volume of its own.
fn start_loads(targets: &[Target]) -> Vec<Load> {
    let start = |(number, target): (usize, &Target)| {
        let (volume, seed) = (format!("load-{number}"), seed());
        let options = LoadOptions { volume, seed, threads: 2, pace: 50, ..Default::default() };
        Load::start(
            std::slice::from_ref(target),
            LoadOptions { region_bytes: 256 << 10, ..options },
        )
    };
    targets.iter().chain(targets).enumerate().map(start).collect()
}

/// Checks that no client has noticed more than a pause.
fn finish(loads: Vec<Load>, server: &ServerProcess) -> Vec<FinishedLoad> {
    let finish = |load: Load| {
        load.expect_answers(10);
        let mut finished = load.stop().unwrap();
        finished.verify(&server.target()).unwrap();
        finished.check_history().unwrap();
        assert_eq!((finished.reconnects, finished.lost), (0, 0));
        finished
    };
    loads.into_iter().map(finish).collect()
}

#[test]
fn volumes_snapshots_and_clones_are_unchanged_by_splits() {
    let mut cluster = builder(&[&["a", "b", "c"]]).start();
    let (operator, balancer) = (operator_of(&mut cluster), cluster.balancer());
    let contents = fill(&cluster, &balancer);
    operator.run("volume set volume-1 --snapshots monthly=1", 0);
    let described = |path: &str, fields: &[&str]| -> Vec<Vec<Value>> {
        let fields = |item: Value| fields.iter().map(|field| item[field].clone()).collect();
        items(&operator, path).into_iter().map(fields).collect()
    };
    let volumes =
        || described("volumes", &["id", "name", "branch", "iops_limit", "snapshot_schedule"]);
    let snapshots = || described("snapshots?snapshot=first", &["id", "volume"]);
    let before = (volumes(), snapshots());

    [0, 1, 0].into_iter().for_each(|shard| split(&operator, shard));
    assert_eq!((volumes(), snapshots()), before);
    let shards = described("volumes", &["shard"]);
    assert!((0..4).all(|shard| shards.contains(&vec![shard.into()])), "{shards:?}");
    verify(&balancer, &contents);
    verify(cluster.at(2), &contents);
    for id in before.1.iter().map(|snapshot| snapshot[0].as_str().unwrap()) {
        assert_eq!(operator.0.get(&format!("/api/v1/snapshots/{id}")).status, 200);
    }

    // Each name is taken until its volume is deleted, wherever the two are.
    for clone in (0..6).map(|number| format!("clone-{number}")) {
        assert_shows(&operator.run(&format!("volume create {clone} --size 1MiB"), 3), &["exists"]);
        operator.run(&format!("volume rm {clone} --yes"), 0);
        operator.run(&format!("volume clone volume-0@first {clone}"), 0);
        let found = balancer.connect(&clone).unwrap().read(0, BYTES).unwrap();
        assert!(found == contents["volume-0@first"], "{clone}");
    }
}

#[test]
fn a_split_that_cannot_be_done_names_the_reason() {
    let mut cluster = builder(&[&["a", "b", "c"]]).start();
    cluster.wait_for_map();
    let (operator, api) = (Operator::of(&cluster), Snapshots::of(&cluster));
    let refusal = |shard: u32| operator.try_run(&format!("shard split {shard}")).1;
    assert_shows(&refusal(0), &["placement is manual"]);
    operator.run("cluster set --placement paused", 0);
    api.create_volume("image", 1 << 20);
    api.clone_volume("image", "copy");
    assert_shows(&refusal(0), &["two families", "clone --copy"]);
    assert_shows(&refusal(1), &["there is no shard"]);

    api.create_volume("other", 1 << 20);
    let follower = cluster.followers()[0];
    cluster.at_mut(follower).kill_9();
    assert_shows(&refusal(0), &[&format!("node {}", cluster.at(follower).name())]);
    assert_eq!(Layout::of(&operator.0).unwrap().0.len(), 1);
}

#[test]
fn a_repeated_clone_finds_its_key_after_a_split_has_parted_it_from_its_source() {
    let mut cluster = builder(&[&["a"]]).start();
    let operator = operator_of(&mut cluster);
    Snapshots::of(&cluster).create_volume("image", 1 << 20);
    let (key, body) = ([("Idempotency-Key", "first")], r#"{"name":"copy","source":"image"}"#);
    let clone = || operator.0.send("POST", "/api/v1/volumes", &key, body).json();
    let first = clone();
    Snapshots::of(&cluster).flatten("copy");
    split(&operator, 0);
    assert!(first["id"].is_string() && clone()["id"] == first["id"], "{first}, {}", clone());
}

mod timed {
    use std::time::Duration;

    use super::*;

    #[test]
    fn attached_clients_only_pause() {
        let mut cluster = builder(&[&["a", "b", "c"]]).start();
        let (operator, balancer) = (operator_of(&mut cluster), cluster.balancer());
        let loads = start_loads(&[vec![balancer.target()], cluster.targets()].concat());
        for shard in [0, 1] {
            loads.iter().for_each(|load| load.expect_answers(10));
            split(&operator, shard);
        }
        let stalls = finish(loads, &balancer).into_iter().flat_map(|load| load.stalls);
        let pause = stalls.map(|stall| stall.length()).max().unwrap_or_default();
        println!("the longest pause took {pause:?}");
        assert!(pause <= Duration::from_secs(2), "{pause:?}");
        wait_for("closed sessions", || {
            let sessions = items(&operator, "sessions");
            sessions.is_empty().then_some(()).ok_or_else(|| format!("{sessions:?}"))
        });
    }
}

mod long {
    use std::process::Command;

    use nbd_system::upgrade::Release;
    use nbd_testkit::{nbdctl, tools};

    use super::*;
    use crate::up::support::exits;

    #[test]
    fn a_load_balancer_of_an_earlier_release_prevents_a_split() {
        // The last release that cannot follow a split.
        let release = Release::named("8305f4ad");
        let Some(release) = release.filter(|_| cfg!(target_arch = "x86_64")) else {
            return tools::skip(file!(), "needs earlier releases, which run on x86-64");
        };
        let mut cluster = builder(&[&["a"]]).start();
        let (operator, program) = (operator_of(&mut cluster), cluster.directory().join("nbd-lb"));
        release.unpack_program(&program);
        let mut balancer = cluster.prepare_balancer(&[]);
        balancer.set_program(program);
        balancer.start();
        let _clients = ["one", "two"].map(|name| balancer.connect(name).unwrap());
        assert_shows(&operator.run("shard split 0", 3), &["cannot follow a split"]);
    }

    #[test]
    fn new_shards_move_away_and_serve_while_shard_0_is_down() {
        let mut cluster = builder(&[&["a"]]).start();
        let (operator, balancer) = (operator_of(&mut cluster), cluster.balancer());
        let contents = fill(&cluster, &balancer);
        let loads = start_loads(&[balancer.target(), cluster.at(0).target()]);
        let b = cluster.add_node("b", &[]);
        operator.run("cluster set --placement paused", 0);
        split(&operator, 0);
        operator.run("shard replace 1 1 b --wait", 0);
        // This node has the rows of the new shard, which the log of the old one once wrote.
        operator.run("shard add 0 b --wait", 0);
        finish(loads, &balancer);
        verify(cluster.at(b), &contents);

        let names = (0..6).map(|number| format!("volume-{number}"));
        let moved: Vec<_> = names.filter(|name| shard_of(&operator, name) == 1).collect();
        cluster.nodes().iter_mut().for_each(|node| node.kill_9());
        cluster.at_mut(b).spawn();
        let mut contents = contents;
        contents.retain(|export, _| moved.iter().any(|volume| export.starts_with(volume)));
        assert!(!contents.is_empty());
        verify(&balancer, &contents);
    }

    #[test]
    fn a_recovered_shard_that_has_lost_a_split_serves_no_old_copy() {
        let mut cluster = builder(&[&["d"], &["a", "b", "c"]]).start();
        let (operator, balancer) = (operator_of(&mut cluster), cluster.balancer());
        let mut contents = fill(&cluster, &balancer);
        let at = |cluster: &mut Cluster, name| {
            cluster.nodes().iter().position(|node| node.name() == name).unwrap()
        };
        let (c, copy) = (at(&mut cluster, "c"), cluster.directory().join("copy"));
        cluster.at_mut(c).terminate();
        exits(Command::new("cp").arg("-a").arg(cluster.at(c).data_directory()).arg(&copy), 0);
        cluster.at_mut(c).start();

        // The new shard gets ids that the copy has never seen.
        (0..6).for_each(|number| {
            drop(Snapshots::of(&cluster).create(&format!("volume-{number}"), "later"))
        });
        wait_for("a split", || match operator.try_run("shard split 1") {
            (Some(0), _) => Ok(()),
            // The node that has just returned may still lag.
            (_, refusal) => Err(refusal),
        });

        operator.run("shard add 2 d --wait", 0);
        for replica in 1..=3 {
            operator.run(&format!("shard remove 2 {replica} --yes"), 0);
        }
        let mut names = (0..6).map(|number| format!("volume-{number}"));
        let moved = names.find(|name| shard_of(&operator, name) == 2).unwrap();
        let old = contents.insert(moved.clone(), noise(99, BYTES)).unwrap();
        balancer.connect(&moved).unwrap().write(0, &contents[&moved]).unwrap();

        for node in ["a", "b", "c"].map(|name| at(&mut cluster, name)) {
            cluster.at_mut(node).kill_9();
        }
        exits(nbdctl().args(["recover", "--yes", "--data-dir"]).arg(&copy), 0);
        cluster.at_mut(c).set_data_directory(&copy);
        cluster.at_mut(c).start();
        verify(&balancer, &contents);
        assert_eq!(items(&operator, "volumes").len(), 12);
        assert_eq!(shard_of(&operator, &moved), 2);
        operator.run("shard add 1 d --wait", 0);

        cluster.at_mut(c).kill_9();
        let saved = cluster.directory().join("saved.img");
        exits(nbdctl().args(["export", &moved]).arg(&saved).arg("--data-dir").arg(&copy), 0);
        assert!(std::fs::read(saved).unwrap() == old);
    }
}
