//! The health of shards, and the advice that comes with it.

use nbd_testkit::{Cluster, http, wait_until};
use tempfile::TempDir;

use super::{Operator, assert_shows};
use crate::control::api::{control, wait_for};
use crate::up::support::{Up, exits, port_after};

#[test]
fn every_view_shows_a_degraded_shard_and_an_unsafe_drain() {
    let mut cluster = Cluster::builder().replicas(3).start();
    let operator = Operator::of(&cluster);
    operator.run("volume create db --size 8MiB", 0);
    operator.run("node drain nbd-1-1 --wait", 0);
    let drained = || operator.page("/nodes?done=draining");
    wait_until("a safe stop", || drained().contains("Safe to stop"));

    let lost = cluster.followers().into_iter().find(|index| *index != 0).unwrap();
    cluster.at_mut(lost).kill_9();
    wait_for(&operator.0, "shards/0", |it| it["reason"].to_string().contains("not responding"));
    assert_shows(&operator.run("volume list", 0), &["- degraded -"]);
    assert_shows(&operator.run("volume show db", 0), &["Health: degraded Reason: replica"]);
    assert_shows(&operator.page("/volumes"), &["Degraded</span>"]);
    assert_shows(&operator.page("/volumes/show?name=db"), &["The volume is degraded."]);
    for path in ["", "/volumes", "/volumes/create", "/clients", "/shards", "/nodes", "/operations"]
    {
        assert_shows(&operator.page(path), &["Degraded · ", "Degraded</a>"]);
    }
    let page = drained();
    assert_shows(&page, &["Not safe to stop. Without nbd-1-1, shard 0 would lose its majority"]);
    assert!(!page.contains("note good"), "{page}");
}

#[test]
fn health_names_the_node_that_lacks_a_replica_and_those_that_are_down() {
    let mut cluster = Cluster::builder().replicas(3).start();
    let operator = Operator::of(&cluster);
    let [removed, other] = [0, 1].map(|at| cluster.followers()[at]);
    let node = cluster.at(removed).name().to_owned();
    operator.run(&format!("shard remove 0 {} --yes", removed + 1), 0);
    let command = format!("`nbdctl shard add 0 {node}`");
    assert_shows(&operator.run("health", 1), &[&format!("{node} has no replica"), &command]);

    cluster.at_mut(removed).kill_9();
    cluster.at_mut(other).kill_9();
    let health = wait_for(&operator.0, "cluster/health", |it| it["status"] == "down");
    let reason = format!("shard 0 has no majority: {node}, {} are down", cluster.at(other).name());
    assert_eq!(health["shards"][0]["reason"], reason);
    let probe = operator.0.get("/health").body;
    assert!(probe.contains(&node) && !probe.contains("Timeout expired"), "{probe}");
}

#[test]
fn a_healthy_cluster_gives_no_advice_but_tells_of_volumes_beyond_its_space() {
    let directory = TempDir::new().unwrap();
    let up = Up::start(directory.path(), &["--replicas=1"]);
    let run = |words: &str| exits(&mut up.nbdctl(&Vec::from_iter(words.split(' '))), 0);
    let reference = up.welcome.lines().find(|line| line.contains("/docs")).unwrap();
    let api = port_after(reference, "http://127.0.0.1:");
    let summary = || http::get(("127.0.0.1", api), "/api/v1/cluster").unwrap().json();
    wait_until("a cluster ID", || summary()["id"].is_string());
    assert!(summary()["id_advice"].is_null());
    // Whether the disk causes a warning depends on the machine.
    let (_, errors) = run("health");
    assert!(errors.lines().all(|it| it.starts_with("warning: ") || it.starts_with("hint: ")));

    assert_eq!(run("volume create a --size 8MiB").1, "");
    for words in ["volume create b --size 60TiB", "volume grow a 60TiB", "volume grow a +1TiB"] {
        assert_shows(&run(words).1, &["note: the disks have space for only"]);
    }
    assert_shows(&String::from_utf8(run("health").0).unwrap(), &["% of the space"]);
}

#[test]
fn only_a_cluster_that_has_formed_can_lose_its_majority() {
    let mut cluster = Cluster::builder().shards(&[&["a", "b", "c"]]).prepare();
    cluster.at_mut(0).spawn();
    let operator = Operator(control(&cluster));
    let wait_for_text = |part: &str, advises_recovery: bool| {
        wait_until(part, || {
            let (code, text) = operator.try_run("health");
            code == Some(4) && text.contains(part) && text.contains("recover") == advises_recovery
        });
    };
    wait_for_text("waiting for b and c to form the cluster", false);

    cluster.nodes()[1..].iter_mut().for_each(|node| node.spawn());
    wait_for(&operator.0, "cluster/health", |it| it["status"] == "ok");
    for node in &mut cluster.nodes()[1..] {
        node.kill_9();
    }
    wait_for_text("has no majority: b, c are down", true);
}
