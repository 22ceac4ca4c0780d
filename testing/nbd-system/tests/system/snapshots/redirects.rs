//! Clones whose names belong to another shard than their source.

use std::num::NonZeroU32;
use std::thread;
use std::time::{Duration, Instant};

use nbd_model::{Redirect, RedirectStep, ShardId, VolumeId, shard_of};
use nbd_rpc::redirect::step_request;
use nbd_rpc::v1;
use nbd_rpc::v1::control_client::ControlClient;
use nbd_testkit::{Cluster, ServerProcess, list_exports};
use serde_json::{Value, json};

use crate::control::api::{control, create, get, wait_for};

/// The shard of the clone's name. Node 0 hosts only this shard.
const HOME: u32 = 0;
/// The shard of the source and the clone. Node 1 hosts only this shard.
const OTHER: u32 = 1;

fn name_in(shard: u32, prefix: &str) -> String {
    let mut names = (0..).map(|number| format!("{prefix}{number}"));
    let count = NonZeroU32::new(2).unwrap();
    names.find(|name| shard_of(name.as_bytes(), count).0 == shard).unwrap()
}

#[track_caller]
fn send(control: &ServerProcess, method: &str, path: &str, body: &Value, status: u16) -> Value {
    let body = if body.is_null() { String::new() } else { body.to_string() };
    let answer = control.send(method, &format!("/api/v1/{path}"), &[], &body);
    assert_eq!(answer.status, status, "{method} {path}: {answer:?}");
    if status == 204 { Value::Null } else { answer.json() }
}

/// The first byte of an export.
#[track_caller]
fn first_byte(server: &ServerProcess, export: &str) -> u8 {
    let mut client = server.connect(export).unwrap();
    let byte = client.read(0, 1).unwrap()[0];
    client.disconnect().unwrap();
    byte
}

#[track_caller]
fn write(server: &ServerProcess, export: &str, byte: u8) {
    let mut client = server.connect(export).unwrap();
    client.write(0, &[byte; 4096]).unwrap();
    client.disconnect().unwrap();
}

/// Runs calls at the node of `shard`, as a control API that stops afterwards.
pub(super) fn call<T>(
    cluster: &Cluster,
    shard: u32,
    calls: impl AsyncFnOnce(ControlClient<tonic::transport::Channel>, Option<v1::ShardTarget>) -> T,
) -> T {
    let (host, port) = cluster.at(shard as usize).grpc_address();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async {
        let channel = nbd_rpc::Channels::default().to(None, &format!("{host}:{port}")).unwrap();
        calls(
            ControlClient::new(channel),
            Some(v1::ShardTarget { cluster: "test".to_owned(), shard, ..Default::default() }),
        )
        .await
    })
}

fn set_redirect(cluster: &Cluster, name: &str, volume: VolumeId) {
    let request = step_request(RedirectStep::Set, &Redirect::new(name, volume));
    call(cluster, HOME, async |mut client, target| {
        client.step_redirect(v1::StepRedirectRequest { target, ..request }).await.unwrap();
    });
}

#[test]
fn a_clone_in_another_shard_works_like_any_volume() {
    let mut cluster = Cluster::builder().shards(&[&["nbd-1-1"], &["nbd-2-1"]]).start();
    cluster.wait_until_serving();
    let (control, balancer) = (control(&cluster), cluster.balancer());
    let (source, name) = (name_in(OTHER, "source"), name_in(HOME, "clone"));
    let path = format!("volumes/{name}");
    wait_for(&control, "cluster/upgrade", |upgrade| upgrade["level"] == upgrade["target_level"]);
    create(&control, &source);
    write(&balancer, &source, 1);

    let new_clone = json!({"name": name, "source": source});
    let clone_with_key = |key| {
        control.send("POST", "/api/v1/volumes", &[("Idempotency-Key", key)], &new_clone.to_string())
    };
    for status in [201, 200] {
        let answer = clone_with_key("once");
        assert_eq!((answer.status, &answer.json()["shard"]), (status, &json!(OTHER)), "{answer:?}");
    }
    for body in [&new_clone, &json!({"name": name})] {
        let problem = send(&control, "POST", "volumes", body, 409);
        assert!(problem["type"].as_str().unwrap().ends_with("volume-exists"), "{problem}");
    }
    assert_eq!(first_byte(&balancer, &name), 1);
    write(&balancer, &format!("{name}@single"), 2);
    send(&control, "POST", &format!("{path}/snapshots"), &json!({"name": "monday"}), 201);
    write(&balancer, &name, 3);
    let splicer = cluster.balancer_with(&["--mode=splice"]);
    for server in [&balancer, &splicer, cluster.at(1)] {
        for (suffix, byte) in [("", 3), ("@ro", 3), ("@monday", 2)] {
            assert_eq!(first_byte(server, &format!("{name}{suffix}")), byte, "{suffix}");
        }
        assert_eq!(list_exports(server.nbd_address()).unwrap(), [name.as_str(), &source]);
    }
    let refusal = cluster.at(0).connect(&name).unwrap_err().to_string();
    assert!(refusal.contains("attach through a load balancer"), "{refusal}");

    assert_eq!(get(&control, "volumes")["items"].as_array().unwrap().len(), 2);
    assert_eq!(get(&control, &path)["leader"], "nbd-2-1");
    send(&control, "PATCH", &path, &json!({"description": "text"}), 200);
    send(&control, "POST", &format!("{path}/trace"), &json!({"requests": 1}), 200);
    send(&control, "POST", &format!("{path}/resize"), &json!({"size": 16 << 20}), 200);
    let mut client = balancer.connect(&name).unwrap();
    assert_eq!(client.size(), 16 << 20);
    send(&control, "DELETE", &format!("{path}?with_snapshots=true"), &Value::Null, 409);
    assert_eq!(get(&control, &path)["description"], "text", "a refused deletion keeps the name");
    let forced = format!("{path}?with_snapshots=true&force=true");
    send(&control, "DELETE", &forced, &Value::Null, 204);
    assert!(client.read(0, 1).is_err());

    // An attach creates a plain volume under the free name, which no clone can take then.
    assert_eq!(first_byte(&balancer, &name), 0);
    assert_eq!(get(&control, &path)["shard"], HOME);
    send(&control, "POST", "volumes", &new_clone, 409);
    send(&control, "DELETE", &forced, &Value::Null, 204);
    assert_eq!(clone_with_key("twice").status, 201);
    assert_eq!(first_byte(&balancer, &name), 1);

    the_leaders_finish_what_a_control_api_has_left(&cluster, &control, &source);

    send(&control, "DELETE", &format!("volumes/{source}?force=true"), &Value::Null, 204);
    assert_eq!(clone_with_key("twice").status, 200, "a retry needs no source");
}

fn the_leaders_finish_what_a_control_api_has_left(
    cluster: &Cluster,
    control: &ServerProcess,
    source: &str,
) {
    let [unconfirmed, deleted, replaced] = ["a", "b", "c"].map(|prefix| name_in(HOME, prefix));
    let id = get(control, &format!("volumes/{source}"))["id"].as_str().unwrap().to_owned();
    let request = v1::CloneVolumeRequest {
        source: u64::from_str_radix(&id, 16).unwrap(),
        name: unconfirmed.clone(),
        needs_redirect: true,
        ..Default::default()
    };
    let clone = call(cluster, OTHER, async |mut client, target| {
        let reply = client.clone_volume(v1::CloneVolumeRequest { target, ..request }).await;
        VolumeId(reply.unwrap().into_inner().volume.unwrap().id)
    });
    let gone = VolumeId::new(ShardId(OTHER), 1000);
    set_redirect(cluster, &unconfirmed, clone);
    set_redirect(cluster, &deleted, gone);
    set_redirect(cluster, &replaced, gone);

    assert_eq!(create(control, &replaced)["shard"], HOME);
    wait_for(control, &format!("volumes/{unconfirmed}"), |volume| volume["shard"] == OTHER);
    // An attach can create the volume only after the leader has removed the redirect.
    let started = Instant::now();
    while let Err(refusal) = cluster.at(0).connect(&deleted) {
        assert!(started.elapsed().as_secs() < 60, "{refusal}");
        thread::sleep(Duration::from_millis(50));
    }
}
