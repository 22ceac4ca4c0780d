//! What an operator sees and does with `nbdctl` and the console while placement is automatic.

use nbd_testkit::process::Signal;
use nbd_testkit::{Cluster, nbdctl, wait_until};
use tempfile::TempDir;

use crate::control::api::{get, wait_for};
use crate::up::support::{Up, command, exits, fails_in_one_line};
use crate::views::{Operator, assert_shows};

/// Three nodes whose fill does not depend on the machine's disk.
fn start() -> (Cluster, Operator) {
    let builder = Cluster::builder().replicas(3).argument("--capacity=256MiB");
    let cluster = builder.argument("--space-reserve=16MiB").start();
    let operator = Operator::of(&cluster);
    let has_zone = |node: &serde_json::Value| node["zone"].is_string();
    wait_for(&operator.0, "nodes", |it| it["items"].as_array().unwrap().iter().all(has_zone));
    (cluster, operator)
}

/// Submits a form of the console's page of nodes, and returns the status.
pub(super) fn submit(operator: &Operator, form: &str, fields: &str) -> u16 {
    let headers = [("content-type", "application/x-www-form-urlencoded")];
    operator.0.send("POST", &format!("/console/nodes/{form}"), &headers, fields).status
}

#[test]
fn a_reserve_in_percent_counts_as_used() {
    let cluster = Cluster::builder().argument("--space-reserve=96%").start();
    // On most disks, this cluster is full from its start.
    let operator = Operator(cluster.control());
    wait_for(&operator.0, "nodes", |it| it["items"][0]["fill_percent"].as_u64() >= Some(96));
    wait_for(&operator.0, "cluster/health", |it| it.to_string().contains("disk_nearly_full"));
}

#[test]
fn settings_show_at_once_and_health_warns_only_after_manual_placement() {
    let (cluster, operator) = start();
    // Only the volume and its clone together exceed a quarter of a node.
    for (name, words) in [("db", "volume create db --size 40MiB"), ("test", "volume clone db test")]
    {
        operator.run(words, 0);
        let mut client = cluster.front().connect(name).unwrap();
        (0..34).for_each(|mib| client.write(mib << 20, &vec![7; 1 << 20]).unwrap());
    }
    assert_shows(&operator.run("node set nbd-1-1 --zone rack-a", 0), &["is in zone rack-a"]);
    assert_eq!(submit(&operator, "zone?node=nbd-1-2", "zone=rack-a"), 303);
    assert_eq!(operator.run("node list", 0).matches("rack-a").count(), 2);
    operator.run("node set nobody --zone rack-a", 2);
    assert_shows(&operator.run("node set nbd-1-1 --zone a/b", 64), &["--zone: "]);
    assert_shows(&operator.run("cluster set --replace-after 0s", 64), &["--replace-after"]);
    assert_shows(&operator.run("cluster set --auto-create false", 3), &["cluster.toml"]);
    assert_shows(&operator.run("cluster restart", 3), &["skipping node nbd-1-1"]);
    assert_shows(&operator.run("node remove nbd-1-1", 3), &["--placement auto"]);
    assert_shows(&operator.run("cluster plan", 0), &["Placement: manual Replace after: 10m"]);
    let health = operator.run("health", 0);
    assert!(!health.contains("planner") && !health.contains("clones"), "{health}");

    assert_eq!(submit(&operator, "placement", "placement=auto&replace_after_seconds=x"), 422);
    assert_eq!(submit(&operator, "placement", "placement=paused&replace_after_seconds=1h"), 303);
    assert_shows(&operator.run("health", 0), &["is paused", "volume \"db\" with its snapshots"]);
    assert_shows(&operator.run("cluster set --placement auto", 0), &["auto Replace after: 1h"]);
    assert_shows(&operator.page("/nodes"), &["rack-a", "Placement is <b>auto</b>"]);
    assert_shows(&operator.run("shard add 0 nobody", 3), &["nbd-replica --join"]);
}

#[test]
fn usable_space_respects_zones_and_never_rises_in_an_outage() {
    let (mut cluster, operator) = start();
    for (name, zone) in [("d", "--zone=nbd-1-1"), ("e", "--zone=nbd-1-2")] {
        cluster.add_node(name, &[zone]);
    }
    let capacity =
        wait_for(&operator.0, "cluster/capacity", |it| it["nodes"].as_array().unwrap().len() == 5);
    assert_eq!(capacity["usable"], 256 << 20);
    assert_shows(&operator.run("df", 0), &["Full: not known yet"]);
    cluster.at_mut(2).kill_9();
    assert!(get(&operator.0, "cluster/capacity")["usable"].as_u64().unwrap() <= 256 << 20);
}

#[test]
fn a_silent_node_of_three_fills_no_disk_and_no_repair_is_promised() {
    let (mut cluster, operator) = start();
    operator.run("cluster set --placement auto", 0);
    let usable = || get(&operator.0, "cluster/capacity")["usable"].clone();
    let before = usable();
    cluster.at_mut(2).kill_9();
    wait_for(&operator.0, "cluster/plan", |it| it["obstacles"][0]["kind"] == "may_return");
    assert_eq!(usable(), before);
    let (health, plan) = (operator.try_run("health").1, operator.run("cluster plan", 0));
    for text in [health, plan, operator.page("/nodes")] {
        assert_shows(&text, &["because a repair needs one more machine"]);
        assert!(!text.contains("tries a repair") && !text.contains("or wait"), "{text}");
    }
}

#[test]
fn a_shared_disk_counts_once() {
    let cluster = Cluster::builder().replicas(3).start();
    let capacity = get(&Operator::of(&cluster).0, "cluster/capacity");
    let free = capacity["nodes"].as_array().unwrap().iter().map(|it| it["free"].as_u64().unwrap());
    assert_eq!(capacity["usable"], free.min().unwrap() / 3);
}

// Goal: the console understands the messages of the real planner, and the events of real nodes.
#[test]
fn the_console_explains_the_loss_of_a_node() {
    let (mut cluster, operator) = start();
    operator.run("cluster set --placement auto", 0);
    operator.run("volume create explained", 0);
    cluster.at_mut(2).kill_9();
    for (path, text) in [
        ("", "with 2 of 3 copies."),
        ("", "data-kind=\"node_down\""),
        ("/nodes", "on nbd-1-3 cannot be replaced, because no other node can take over"),
        ("/volumes/show?name=explained", "2 of 3"),
        ("/events?show=warnings", "nbd-1-3 is down"),
    ] {
        wait_until(text, || operator.page(path).contains(text));
    }
    operator.run("volume create later", 0);
    wait_until("the event", || operator.page("/events").contains("volume=later"));
    assert!(!operator.page("/events?show=warnings").contains("volume=later"));
    assert_eq!(get(&operator.0, "events?warnings=true&limit=1")["items"][0]["warning"], true);
}

#[test]
fn the_drain_of_a_dead_node_names_the_way_to_a_repair() {
    let (mut cluster, operator) = start();
    operator.run("cluster set --placement auto", 0);
    assert!(!operator.page("/nodes").contains("Repair now"));
    cluster.at_mut(2).kill_9();
    wait_until("the button", || operator.page("/nodes").contains("Repair now"));
    assert_shows(&operator.run("node drain nbd-1-3", 0), &["`nbdctl node remove nbd-1-3`"]);
}

#[test]
fn up_restarts_a_cluster_with_automatic_placement() {
    let directory = TempDir::new().unwrap();
    let up = Up::start(directory.path(), &["--replicas=1"]);
    exits(&mut up.nbdctl(&["cluster", "set", "--placement=auto", "--replicas=1"]), 0);
    up.connect("db").write(0, &[7; 4096]).unwrap();
    up.stop(Signal::INT);

    let up = Up::start(directory.path(), &[]);
    assert_eq!(up.connect("db").read(0, 4096).unwrap(), [7; 4096]);
    let (plan, _) = exits(&mut up.nbdctl(&["cluster", "plan"]), 0);
    assert_shows(&String::from_utf8(plan).unwrap(), &["Placement: auto"]);
    let mut larger = command(directory.path(), up.nbd, up.http);
    up.stop(Signal::INT);
    fails_in_one_line(larger.arg("--replicas=3"), 64, &["nbd-replica --join"]);
}

mod long {
    use super::*;

    #[test]
    fn a_new_cluster_reaches_its_level_however_slow_a_founder_is() {
        let mut cluster = Cluster::builder().replicas(3).prepare();
        cluster.nodes().iter_mut().for_each(|node| node.spawn());
        wait_until("a founder", || {
            cluster.nodes().iter().any(|it| it.stderr().contains("shard formed"))
        });
        cluster.at_mut(2).pause();
        std::thread::sleep(std::time::Duration::from_secs(35));
        cluster.at_mut(2).resume();
        let operator = Operator::of(&cluster);
        operator.wait_for_warnings("upgrade", &[]);
    }

    #[test]
    fn an_operator_unblocks_the_planner_removes_a_node_and_recovers_without_a_file() {
        let (mut cluster, operator) = start();
        cluster.front().connect("db").unwrap().write(0, &[7; 4096]).unwrap();
        operator.run("cluster set --placement auto", 0);
        operator.run("node set nbd-1-1 --zone nbd-1-2", 0);
        operator.wait_for_warnings("placement", &["placement_blocked"]);
        assert_shows(&operator.run("cluster plan", 0), &["blocked: "]);
        operator.run("node set nbd-1-1 --zone rack-a", 0);
        operator.run("node remove nbd-1-3", 3);

        operator.run("cluster set --placement paused", 0);
        let new = cluster.add_node("new", &[]);
        // The planner must have the report of the new node.
        wait_until("the removal", || submit(&operator, "remove?node=nbd-1-3", "") == 303);
        assert_shows(&operator.run("node list", 0), &["nbd-1-3 up,leaving"]);
        assert_shows(&operator.run("operation list", 0), &["1 replica left; nothing moves"]);
        wait_for(&operator.0, "cluster/plan", |plan| plan["actions"][0]["reason"] == "removal");
        assert_shows(&operator.run("cluster plan", 0), &["0 move nbd-1-3 new removal held"]);
        assert_shows(&operator.run("node remove nbd-1-3 --cancel", 0), &["stays in the cluster"]);
        operator.run("cluster set --placement auto", 0);
        operator.run("node remove nbd-1-3 --wait", 0);
        operator.run("node show nbd-1-3", 2);
        wait_for(&operator.0, "cluster/health", |it| it["status"] == "ok");

        [0, 1, new].into_iter().for_each(|index| cluster.at_mut(index).kill_9());
        assert_eq!(get(&operator.0, "nodes/nbd-1-1")["zone"], "rack-a");
        let mut recover = nbdctl();
        recover.args(["recover", "--yes", "--data-dir"]).arg(cluster.at(new).data_directory());
        assert_shows(&String::from_utf8(exits(&mut recover, 0).0).unwrap(), &["nbdctl shard add"]);
        cluster.at_mut(new).start();
        operator.wait_for_warnings("node_down", &["node_down"; 2]);
        cluster.add_node("newer", &[]);
        wait_for(&operator.0, "nodes/newer", |node| node["state"] == "up");
        assert_shows(&operator.run("health", 1), &["1 replica votes, and 3 are configured"]);
        operator.run("shard add 0 newer --wait", 0);
        operator.run("node remove nbd-1-1 --wait", 0);
        assert_eq!(cluster.at(new).connect("db").unwrap().read(0, 4096).unwrap(), [7; 4096]);
    }
}
