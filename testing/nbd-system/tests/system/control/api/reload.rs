//! Reloads of `cluster.toml` and the preferred leader, under attached clients.

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use nbd_testkit::load::{Load, LoadOptions};
use nbd_testkit::{Cluster, ClusterBuilder, Fault, ServerProcess, wait_within};
use rustix::process::Signal;
use serde_json::Value;

use crate::control::api::{control, get, wait_for};

const TRANSFERRED: &str = "transferring leadership to a preferred node";

fn builder() -> ClusterBuilder {
    Cluster::builder().argument("--log-segment-bytes=4MiB").default_size("64MiB")
}

/// A reload can include the copy of a whole replica.
const RELOAD_MAX: Duration = Duration::from_secs(90);

/// Sends SIGHUP, and waits for one more reload with this `result`.
#[track_caller]
fn reload(server: &ServerProcess, result: &str) {
    let series = format!("config_reloads_total{{result=\"{result}\"}}");
    let before = server.metric(&series).unwrap();
    server.signal(Signal::HUP);
    wait_within(RELOAD_MAX, &series, || server.metric(&series) > Some(before));
    let is_ok = f64::from(u8::from(result == "ok"));
    assert_eq!(server.metric("config_last_reload_successful"), Some(is_ok));
}

/// The file of a node in a proxied cluster.
fn own_file(cluster: &Cluster, index: usize) -> PathBuf {
    cluster.directory().join(cluster.at(index).name()).join("cluster.toml")
}

fn start_load(front: &ServerProcess) -> Load {
    let options = LoadOptions { threads: 1, depth: 2, pace: 50, ..LoadOptions::default() };
    let load = Load::start(&[front.target()], options);
    load.wait_for_answers(5).unwrap();
    load
}

/// Checks that the load still gets answers, was never disconnected, and finds its data.
fn finish_load(load: Load, front: &ServerProcess) {
    load.wait_for_answers(5).unwrap();
    let mut finished = load.stop().unwrap();
    assert_eq!((finished.reconnects, finished.lost), (0, 0));
    finished.verify(&front.target()).unwrap();
}

/// The messages of the warnings of one kind.
fn warnings<'a>(health: &'a Value, kind: &str) -> Vec<&'a str> {
    let all = health["warnings"].as_array().unwrap().iter();
    all.filter(|it| it["kind"] == kind).map(|it| it["message"].as_str().unwrap()).collect()
}

// Method: each node's file names proxies for its peers. All proxies fail, so the shard can continue
// only if the nodes use the direct addresses of the new file.
#[test]
fn nodes_reach_each_other_at_reloaded_addresses() {
    let mut cluster = builder().replicas(3).proxied().start();
    let control = control(&cluster);
    let load = start_load(cluster.at(0));
    let health = wait_for(&control, "cluster/health", |health| health["status"] == "ok");
    assert_eq!(warnings(&health, "config_differs").len(), 1, "{health}");

    (0..3).for_each(|index| cluster.network().set_around(index, Fault::Cut));
    wait_within(RELOAD_MAX, "the shard stops", || cluster.leader().is_none());
    let direct = fs::read_to_string(cluster.cluster_file()).unwrap();
    for index in 0..3 {
        fs::write(own_file(&cluster, index), format!("# node {index}\n{direct}")).unwrap();
        reload(cluster.at(index), "ok");
    }
    cluster.wait_until_serving();
    let health = wait_for(&control, "cluster/health", |health| health["status"] == "ok");
    assert!(warnings(&health, "config_differs").is_empty(), "{health}");
    finish_load(load, cluster.at(0));
}

// Method: the only node moves, so no other node can report its new address.
#[test]
fn a_load_balancer_and_the_control_api_follow_a_moved_node() {
    let mut cluster = builder().start();
    let (balancer, control) = (cluster.balancer(), control(&cluster));
    let load = start_load(&balancer);
    wait_for(&control, "cluster/health", |health| health["status"] == "ok");
    cluster.at_mut(0).kill_9();
    cluster.at_mut(0).relocate();
    cluster.at_mut(0).start();
    let moved = cluster.at(0).data_directory().with_file_name("relocated.toml");
    fs::copy(moved, cluster.cluster_file()).unwrap();
    reload(&balancer, "ok");
    reload(&control, "ok");
    wait_for(&control, "cluster/health", |health| health["status"] == "ok");
    assert_eq!(balancer.metric("config_digest"), cluster.at(0).metric("config_digest"));
    finish_load(load, &balancer);
}

#[test]
fn a_file_takes_effect_as_a_whole_or_not_at_all() {
    let cluster = builder().name("demo").start();
    let (node, balancer, control) = (cluster.at(0), cluster.balancer(), control(&cluster));
    let servers: [&ServerProcess; 3] = [node, &balancer, &control];
    let load = start_load(&balancer);
    let assert_new_volumes_have = |prefix: &str, size: u64| {
        assert_eq!(node.connect(&format!("{prefix}1")).unwrap().size(), size);
        assert_eq!(balancer.connect(&format!("{prefix}2")).unwrap().size(), size);
        let body = format!(r#"{{"name":"{prefix}3"}}"#);
        assert_eq!(control.send("POST", "/api/v1/volumes", &[], &body).json()["size"], size);
    };
    let file = cluster.cluster_file();
    let smaller = fs::read_to_string(file).unwrap().replace("64MiB", "32MiB");
    for (text, reason) in [
        (None, "No such file"),
        (Some(format!("{smaller}colour = 1")), "unknown field `colour`"),
        (Some(smaller.replace("demo", "other")), "from demo to other: restore the name"),
    ] {
        text.map_or_else(|| fs::remove_file(file), |text| fs::write(file, text)).unwrap();
        for server in servers {
            reload(server, "failed");
            assert!(server.stderr().contains(reason), "{}", server.tail());
        }
        let health = wait_for(&control, "cluster/health", |health| health["status"] == "ok");
        let failed = warnings(&health, "reload_failed");
        assert!(failed.len() == 2 && failed.iter().all(|it| it.contains(reason)), "{health}");
    }
    assert_new_volumes_have("old", 64 << 20);

    fs::write(file, &smaller).unwrap();
    servers.into_iter().for_each(|server| reload(server, "ok"));
    assert_new_volumes_have("new", 32 << 20);
    assert!(warnings(&get(&control, "cluster/health"), "reload_failed").is_empty());

    let port = format!(":{}\"", node.nbd_address().1);
    fs::write(file, smaller.replace(&port, &format!(":{}\"", nbd_testkit::free_port()))).unwrap();
    reload(node, "failed");
    assert!(node.stderr().contains("restart the node to use them"), "{}", node.tail());
    finish_load(load, &balancer);
}

// An accepted key would keep the node from starting again. A load balancer would stay with the old
// cluster, although its file and its digest name another one.
#[test]
fn a_reload_adds_only_the_id_of_the_cluster_in_use() {
    let cluster = builder().start();
    let (node, balancer, control) = (cluster.at(0), cluster.balancer(), control(&cluster));
    let servers: [&ServerProcess; 3] = [node, &balancer, &control];
    let summary = wait_for(&control, "cluster", |summary| summary["id"].is_string());
    let id = summary["id"].as_str().unwrap();
    wait_within(RELOAD_MAX, "the load balancer has the ID", || {
        balancer.get("/health").body.contains(id)
    });
    let text = fs::read_to_string(cluster.cluster_file()).unwrap();
    for (key, result) in [("5f0c2b7e9a1d4c38b6e07d21f4a9c853", "failed"), (id, "ok")] {
        fs::write(cluster.cluster_file(), format!("cluster_id = '{key}'\n{text}")).unwrap();
        servers.into_iter().for_each(|server| reload(server, result));
    }
    for server in servers {
        assert!(server.stderr().contains(&format!("uses the cluster {id}")), "{}", server.tail());
    }
}

mod long {
    use super::*;

    #[test]
    fn leadership_moves_to_the_preferred_node_once_the_files_agree_and_leaves_it_for_a_cordon() {
        let cluster = builder().replicas(3).proxied().start();
        let (balancer, control) = (cluster.balancer(), control(&cluster));
        let load = start_load(&balancer);
        let texts = [0, 1, 2].map(|index| fs::read_to_string(own_file(&cluster, index)).unwrap());
        let prefer = |index: usize, preferred: usize| {
            let key =
                format!("preferred_leaders = [{:?}]\n[volumes]", cluster.at(preferred).name());
            fs::write(own_file(&cluster, index), texts[index].replace("[volumes]", &key)).unwrap();
            reload(cluster.at(index), "ok");
        };
        let logged = |text: &str| (0..3).any(|index| cluster.at(index).stderr().contains(text));

        // Each node prefers the next one, which would pass leadership around forever.
        (0..3).for_each(|index| prefer(index, (index + 1) % 3));
        wait_within(RELOAD_MAX, "the leader declines", || {
            logged("it has another list of preferred leaders")
        });
        assert!(!logged(TRANSFERRED));

        let preferred = (cluster.wait_leader() + 1) % 3;
        (0..3).for_each(|index| prefer(index, preferred));
        wait_within(RELOAD_MAX, "the preferred node leads", || cluster.leader() == Some(preferred));
        load.wait_for_answers(5).unwrap();

        let cordon = format!("/api/v1/nodes/{}/cordon", cluster.at(preferred).name());
        assert_eq!(control.send("POST", &cordon, &[], "").status, 200);
        wait_within(RELOAD_MAX, "another node leads", || {
            cluster.leader().is_some_and(|now| now != preferred)
        });
        finish_load(load, &balancer);
    }
}
