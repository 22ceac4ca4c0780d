use super::*;
use crate::claims::Claims;

const DEVICES: &str = "GET /devices";
const SHARD: &str = "/shards/0";

fn failed() -> World {
    let world = World::new([true; 3]);
    world.set("name=nbd-csi-node", list(&[pod("a")]));
    let device = json!({
        "volume": "vol", "device": "/dev/nbd128", "state": "failed", "reason": "it was fenced",
        "pods": ["first"],
    });
    world.set(DEVICES, json!({"machine": "a", "devices": [device]}));
    let volume = json!({
        "name": "vol", "id": "1", "shard": 0, "size": 4096, "description": "", "labels": {},
    });
    world.set("/volumes/vol", volume);
    let shard = json!({
        "shard": 0, "health": "ok", "term": 1, "committed": 1, "volumes": 1, "provisioned": 0,
        "allocated": 0, "sessions": 0, "writable": 4096, "members": [],
    });
    world.set(SHARD, shard);
    world
}

fn duty(world: &World) -> Claims {
    Claims::new(world.site(), world.mock.port)
}

#[test]
fn the_pod_of_a_failed_volume_is_replaced_once_and_without_force() {
    let world = failed();
    let mut duty = duty(&world);
    duty.round().unwrap();
    world.edit(PODS, "/items/0/metadata/uid", json!("second"));
    world.edit(DEVICES, "/devices/0/pods/0", json!("second"));
    duty.round().unwrap();
    assert_eq!(world.changes(), [DELETE]);
    assert_eq!(world.calls(DELETE)[0].body, json!({"preconditions": {"uid": "first"}}));
}

#[test]
fn the_pod_of_a_failed_volume_stays_while_a_deletion_would_not_help() {
    for (key, pointer, value, why) in [
        (SHARD, "/health", json!("down"), "shard is up"),
        (SHARD, "/writable", json!(0), "free space"),
        (WRITERS, "/writers/0", writer("b"), "writer has left"),
        (PODS, "/items/0/metadata/ownerReferences", json!([]), "Delete all its pods"),
        (MACHINES, "", machines([true, false, false]), "it was fenced"),
    ] {
        let world = failed();
        world.edit(key, pointer, value);
        duty(&world).round().unwrap();
        world.assert_only_event("VolumeFailed", why);
    }
}

#[test]
fn without_the_switch_a_failed_volume_only_gets_an_event() {
    let world = failed();
    let site = Installation { deletes_pods: false, ..world.site() };
    Claims::new(site, world.mock.port).round().unwrap();
    world.assert_only_event("VolumeFailed", "it was fenced");
}

#[test]
fn a_failed_volume_is_reported_without_the_control_api() {
    let world = failed();
    world.refuse(SHARD, 503);
    duty(&world).round().unwrap_err();
    world.assert_only_event("VolumeFailed", "it was fenced");
}

#[test]
fn other_states_pods_and_volumes_are_no_failure() {
    for (field, value) in [
        ("state", "taken_over"),
        ("state", "reconnecting"),
        ("pods/0", "other"),
        ("volume", "other"),
    ] {
        let world = failed();
        world.edit(DEVICES, &format!("/devices/0/{field}"), json!(value));
        duty(&world).round().unwrap();
        assert!(world.changes().is_empty() && world.calls("/events").is_empty(), "{field}");
    }
}

#[test]
fn a_waiting_pod_learns_which_machine_has_its_volume() {
    let world = failed();
    world.edit(DEVICES, "/devices", json!([]));
    for machine in ["a", "b"] {
        world.set(WAITING, list(&[pod(machine)]));
        duty(&world).round().unwrap();
    }
    world.assert_only_event("VolumeInUse", "on machine a.");
}
