//! Processes whose file has another number of shards than the cluster.

use std::num::NonZeroU32;
use std::time::{Duration, Instant};
use std::{fs, thread};

use nbd_model::{ShardId, shard_of};
use nbd_testkit::{Cluster, ServerProcess, http, list_exports, wait_until};

use crate::control::api::{control, create};

/// Restarts `server` with the cluster file `text`, and waits until it answers.
fn restart_with(cluster: &Cluster, server: &mut ServerProcess, text: &str) {
    let file = cluster.directory().join("changed.toml");
    fs::write(&file, text).unwrap();
    server.kill_9();
    server.set_argument(&format!("--cluster={}", file.display()));
    server.spawn();
    let started = Instant::now();
    while http::get(server.http_address(), "/livez").is_err() {
        assert!(started.elapsed().as_secs() < 60, "{}", server.tail());
        thread::sleep(Duration::from_millis(20));
    }
}

// Goal: an operator adds a shard on a new node, which agrees with the changed file. No process
// creates an empty volume there under the name of an existing one.
#[test]
fn processes_with_an_added_shard_refuse_to_serve() {
    let builder = Cluster::builder().argument("--log-segment-bytes=4MiB");
    let cluster = builder.clone().start();
    let mut added = builder.shards(&[&["nbd-1-1"], &["nbd-2-1"]]).prepare();
    added.at_mut(1).start();
    let address = |cluster: &Cluster| format!(":{}\"", cluster.at(0).grpc_address().1);
    let text = fs::read_to_string(added.cluster_file()).unwrap();
    let text = text.replace(&address(&added), &address(&cluster));
    let mut names = (0..).map(|number| format!("v{number}"));
    let two = NonZeroU32::new(2).unwrap();
    let name = names.find(|name| shard_of(name.as_bytes(), two) == ShardId(1)).unwrap();
    let (mut control, mut balancer) = (control(&cluster), cluster.balancer());
    create(&control, &name);

    restart_with(&cluster, &mut balancer, &text);
    let refusal = balancer.connect(&name).unwrap_err().to_string();
    assert!(refusal.contains("another number of shards"), "{refusal}");
    assert!(list_exports(balancer.nbd_address()).is_err());
    assert_eq!(balancer.get("/readyz").status, 503);
    restart_with(&cluster, &mut control, &text);
    let created = control.send("POST", "/api/v1/volumes", &[], &format!(r#"{{"name":"{name}"}}"#));
    let listed = control.get("/api/v1/volumes");
    for answer in [created, listed, control.get("/health"), balancer.get("/health")] {
        let is_clear = answer.body.contains("has 2 shards, but the node at");
        assert!(answer.status == 503 && is_clear, "{answer:?}");
    }
    assert!(list_exports(added.at(1).nbd_address()).unwrap().is_empty());
}

#[test]
fn a_node_remembers_the_number_of_shards() {
    let builder = Cluster::builder().argument("--log-segment-bytes=4MiB");
    let mut cluster = builder.clone().start();
    wait_until("the stored map", || cluster.at(0).data_directory().join("map").exists());
    cluster.at_mut(0).kill_9();

    let mut changed = builder.shards(&[&["nbd-1-1"], &["nbd-2-1"]]).prepare();
    let node = changed.at_mut(0);
    node.set_data_directory(cluster.at(0).data_directory());
    node.spawn();
    wait_until("the refusal", || !node.is_running());
    assert!(node.stderr().contains("is 2 in the configuration, but 1"), "{}", node.tail());
    cluster.at_mut(0).start();
}
