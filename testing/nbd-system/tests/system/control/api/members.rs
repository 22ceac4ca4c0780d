//! Replacing replicas, and the progress events of a replacement.

use std::thread;

use nbd_testkit::{Cluster, ServerProcess};
use serde_json::{Value, json};

use crate::control::api::{control, get, wait_for};

const MIB: u64 = 1 << 20;

/// Makes the log so small that a new replica needs a resync.
const FLAGS: [&str; 4] = [
    "--log-segment-bytes=4MiB",
    "--log-bytes-max=32MiB",
    "--checkpoint-log-bytes=4MiB",
    "--log-cache-bytes=4MiB",
];

/// One shard of three replicas, and a volume with more data than the log keeps.
fn filled() -> (Cluster, ServerProcess) {
    let nodes: &[&str] = &["nbd-1-1", "nbd-1-2", "nbd-1-3"];
    let builder = Cluster::builder().shards(&[nodes]).default_size("64MiB");
    let mut cluster = FLAGS.iter().fold(builder, |builder, flag| builder.argument(flag)).start();
    cluster.wait_until_serving();
    let control = control(&cluster);
    let mut client = cluster.at(0).connect("v").unwrap();
    for round in 0..3 {
        for mib in 0..24 {
            client.write(mib * MIB, &vec![round + 1; 1 << 20]).unwrap();
        }
    }
    (cluster, control)
}

/// Starts an empty node with the resync limit `rate`, and waits until it is a member.
fn join(cluster: &mut Cluster, control: &ServerProcess, rate: &str) -> usize {
    let rate = format!("--resync-bytes-per-second={rate}");
    let index = cluster.join("nbd-1-4", &[&FLAGS[..], &[&rate]].concat());
    let joins = |shard: &Value| {
        shard["members"]
            .as_array()
            .is_some_and(|members| members.iter().any(|m| m["node"] == "nbd-1-4"))
    };
    wait_for(control, "shards/0", joins);
    index
}

fn replica_on(control: &ServerProcess, node: &str) -> Option<u64> {
    let shard = get(control, "shards/0");
    let members = shard["members"].as_array().unwrap();
    members.iter().find(|member| member["node"] == node)?["replica"].as_u64()
}

/// Parses the operations in an event stream.
fn parse_events(events: &str) -> Vec<Value> {
    let data = events.lines().filter_map(|line| line.strip_prefix("data: "));
    data.map(|json| serde_json::from_str(json).unwrap()).collect()
}

/// Asserts that the replica on `node` cannot be replaced by the one on `by`.
#[track_caller]
fn assert_refused(control: &ServerProcess, node: &str, by: &str, reason: &str) {
    let path = format!("/api/v1/shards/0/members/{}/replace", replica_on(control, node).unwrap());
    let refused = control.send("POST", &path, &[], &json!({"node": by}).to_string());
    assert!(refused.status == 409 && refused.body.contains(reason), "{refused:?}");
}

#[test]
fn a_voter_replaces_another_only_if_the_configured_number_remains() {
    let mut cluster = Cluster::builder().replicas(3).start();
    cluster.wait_until_serving();
    let control = control(&cluster);
    let voters = |shard: &Value| {
        let members = shard["members"].as_array().unwrap();
        members.iter().filter(|member| member["role"] != "learner").count()
    };
    assert_refused(&control, "nbd-1-3", "nbd-1-1", "nbdctl shard remove");
    assert_eq!(get(&control, "operations")["items"], json!([]));
    assert_eq!(voters(&get(&control, "shards/0")), 3);

    join(&mut cluster, &control, "4MiB");
    wait_for(&control, "shards/0", |shard| voters(shard) == 4);
    let body = json!({"node": "nbd-1-4"}).to_string();
    let begun = control.send("POST", "/api/v1/shards/0/members/3/replace", &[], &body);
    assert_eq!(begun.status, 202, "{begun:?}");
    wait_for(&control, "shards/0", |shard| voters(shard) == 3);
    assert_eq!(replica_on(&control, "nbd-1-3"), None);
}

#[test]
fn a_replacement_that_is_cancelled_changes_nothing() {
    let (mut cluster, control) = filled();
    let follower = cluster.followers()[0];
    let name = cluster.at(follower).name().to_owned();
    let old = replica_on(&control, &name).unwrap();
    let new = join(&mut cluster, &control, "1MiB");
    let (host, port) = cluster.at(new).grpc_address();
    let body = json!({"node": "nbd-1-4", "grpc": format!("{host}:{port}")}).to_string();
    let path = format!("/api/v1/shards/0/members/{old}/replace");
    let begun = control.send("POST", &path, &[], &body);
    let location = begun.header("location").unwrap_or_else(|| panic!("{begun:?}")).to_owned();
    let id = begun.json()["id"].clone();
    assert_eq!(control.send("POST", &path, &[], &body).json()["id"], id, "a retry");
    let other = cluster.at((follower + 1) % 3).name();
    assert_refused(&control, other, "nbd-1-4", "already replaces");
    assert_refused(&control, other, &name, "is being replaced itself");
    wait_for(&control, "operations", |page| {
        let items = page["items"].as_array().unwrap();
        items.iter().any(|operation| operation["id"] == id)
    });
    thread::scope(|scope| {
        let events = scope.spawn(|| parse_events(&control.get(&format!("{location}/events")).body));
        let cancelled = control.send("DELETE", &location, &[], "");
        assert_eq!((cancelled.status, &cancelled.json()["state"]), (200, &json!("ended")));
        let events = events.join().unwrap();
        assert_eq!(events.last().unwrap()["state"], "ended", "{events:?}");
    });
    assert_eq!(replica_on(&control, &name), Some(old), "the old one stays");
    assert_eq!(replica_on(&control, "nbd-1-4"), None);
    assert_eq!(get(&control, "operations")["items"], json!([]));
    assert_eq!(control.send("DELETE", &location, &[], "").status, 409, "it has ended");
    let mut client = cluster.at(follower).connect("v").unwrap();
    assert_eq!(client.read(0, 4096).unwrap(), [3; 4096]);
}

mod long {
    use super::*;

    #[test]
    fn replacing_a_dead_replica_reports_progress() {
        let (mut cluster, control) = filled();
        let dead = cluster.followers()[0];
        let old = replica_on(&control, cluster.at(dead).name()).unwrap();
        cluster.at_mut(dead).kill_9();
        let new = join(&mut cluster, &control, "4MiB");
        // Only the leader knows the address of the new node.
        let body = json!({"node": "nbd-1-4"}).to_string();
        let path = format!("/api/v1/shards/0/members/{old}/replace");
        let begun = control.send("POST", &path, &[], &body);
        assert_eq!(begun.status, 202, "{begun:?}");
        let location = begun.header("location").unwrap().to_owned();
        let events = parse_events(&control.get(&format!("{location}/events")).body);
        let done: Vec<_> =
            events.iter().filter_map(|event| event["progress"]["done"].as_u64()).collect();
        assert!(
            done.len() > 2 && done.is_sorted(),
            "progress is reported and never decreases: {events:?}"
        );
        let (last, earlier) = events.split_last().unwrap();
        assert_eq!(last["state"], "done", "{events:?}");
        assert!(earlier.iter().all(|event| event["state"] == "running"), "{events:?}");

        let shard = wait_for(&control, "shards/0", |shard| shard["health"] == "ok");
        assert_eq!(shard["members"].as_array().map(Vec::len), Some(3), "{shard}");
        assert_eq!(replica_on(&control, cluster.at(dead).name()), None);
        assert_eq!(control.send("POST", &path, &[], &body).status, 404, "it is gone");
        let mut client = cluster.at(new).connect("v").unwrap();
        assert_eq!(client.read(23 * MIB, 4096).unwrap(), [3; 4096]);
        // The new replica votes, so the shard keeps a majority after losing a second original node.
        let other = (0..3).find(|index| *index != dead).unwrap();
        cluster.at_mut(other).kill_9();
        client.write(0, &[9; 4096]).unwrap();
    }
}
