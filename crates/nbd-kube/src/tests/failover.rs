use std::time::Duration;

use super::*;
use crate::failover::Failover;

fn lost() -> World {
    World::new([false, true, true])
}

fn duty(world: &World) -> Failover {
    Failover::new(world.site(), Duration::ZERO)
}

fn fence_of(machine: &str) -> String {
    format!("{FENCE}{}01/fence", machine_mark(machine))
}

#[test]
fn a_pod_is_deleted_by_force_only_after_its_fence() {
    for (pointer, value) in [
        ("/items/0/status/phase", json!("Running")),
        ("/items/0/metadata/deletionGracePeriodSeconds", json!(30)),
        ("/items/0/spec/volumes/0", json!({"name": "data", "ephemeral": {}})),
    ] {
        let world = lost();
        world.edit(PODS, pointer, value);
        duty(&world).round().unwrap();
        assert_eq!(world.changes(), [fence_of("a").as_str(), DELETE]);
        let options = json!({"gracePeriodSeconds": 0, "preconditions": {"uid": "first"}});
        assert_eq!(world.calls(DELETE)[0].body, options);
    }
}

#[test]
fn an_encrypted_claim_is_fenced_by_the_name_of_its_volume() {
    let world = lost();
    world.edit(PERSISTENT_VOLUME, "/spec/csi/volumeHandle", json!("vol@luks"));
    duty(&world).round().unwrap();
    assert_eq!(world.changes(), [fence_of("a").as_str(), DELETE]);
}

#[test]
fn a_failed_fence_keeps_the_pod() {
    for status in [404, 503] {
        let world = lost();
        world.refuse(FENCE, status);
        duty(&world).round().unwrap_err();
        assert_eq!(world.changes(), [fence_of("a")]);
    }
}

#[test]
fn a_successor_is_never_fenced() {
    let world = lost();
    world.set(WRITERS, json!({"writers": [writer("b"), writer("a")]}));
    world.edit(WRITERS, "/writers/0/silent", json!(true));
    // Another instance was quicker, so the pod's name belongs to the successor too.
    world.refuse(DELETE, 409);
    duty(&world).round().unwrap();
    assert_eq!(world.changes(), [fence_of("a").as_str(), DELETE]);
}

#[test]
fn a_writer_without_a_known_mark_is_fenced_only_once_it_is_silent() {
    let world = lost();
    world.edit(WRITERS, "/writers/0", writer("unknown"));
    duty(&world).round().unwrap();
    world.assert_only_event("PodNotMoved", "nbdctl volume fence");
    world.edit(WRITERS, "/writers/0/silent", json!(true));
    duty(&world).round().unwrap();
    assert_eq!(world.changes(), [fence_of("unknown").as_str(), DELETE]);
}

#[test]
fn a_reader_moves_without_a_fence() {
    let world = lost();
    world.edit(PERSISTENT_VOLUME, "/spec/accessModes/0", json!("ReadOnlyMany"));
    duty(&world).round().unwrap();
    assert_eq!(world.changes(), [DELETE]);
}

#[test]
fn nothing_moves_once_the_machine_is_back_or_most_are_not_ready() {
    for ready in [[true; 3], [false, false, true]] {
        let world = lost();
        world.then(MACHINES, machines(ready));
        duty(&world).round().unwrap();
        assert!(world.changes().is_empty(), "{ready:?}");
    }
}

#[test]
fn nothing_moves_after_an_incomplete_answer() {
    for key in [MACHINES, PODS, CLAIM, PERSISTENT_VOLUME, WRITERS] {
        let world = lost();
        if [MACHINES, PODS].contains(&key) {
            world.edit(key, "/metadata/continue", json!("an-expired-page"));
            world.refuse("continue=an-expired-page", 410);
        } else {
            world.refuse(key, 503);
        }
        duty(&world).round().unwrap_err();
        assert!(world.changes().is_empty(), "{key}");
    }
}

#[test]
fn without_the_switch_nothing_is_fenced_or_deleted() {
    let world = lost();
    let site = Installation { deletes_pods: false, ..world.site() };
    let mut duty = Failover::new(site, Duration::ZERO);
    duty.round().unwrap();
    world.set(PODS, list(&[]));
    world.set(WAITING, list(&[pod("b")]));
    duty.round().unwrap();
    world.assert_only_event("PodNotMoved", "kube.deletePods");
}

#[test]
fn a_pod_that_cannot_move_keeps_its_volume_and_gets_one_event() {
    let foreign = json!({"name": "x", "persistentVolumeClaim": {"claimName": "other"}});
    for (pointer, value, why) in [
        ("/items/0/metadata/ownerReferences", json!([]), "No controller"),
        ("/items/0/metadata/ownerReferences/0/kind", json!("DaemonSet"), "No controller"),
        ("/items/0/metadata/ownerReferences/0/kind", json!("Node"), "No controller"),
        ("/items/0/spec/volumes/1", json!({"name": "x", "iscsi": {}}), "other storage"),
        ("/items/0/spec/volumes/1", foreign, "other storage"),
    ] {
        let world = lost();
        world.edit(PODS, pointer, value);
        world.set("/other", json!({"spec": {"volumeName": "nfs"}, "status": {"phase": "Bound"}}));
        world.set("/nfs", json!({"spec": {"csi": {"driver": "nfs", "volumeHandle": "vol"}}}));
        world.set(WAITING, list(&[pod("b")]));
        let mut duty = duty(&world);
        duty.round().unwrap();
        duty.round().unwrap();
        world.assert_only_event("PodNotMoved", why);
    }
}

#[test]
fn an_inline_volume_keeps_its_pod_unless_it_is_read_only() {
    let world = lost();
    let inline = "/items/0/spec/volumes/1";
    world.edit(PODS, inline, json!({"name": "x", "csi": {"driver": "nfs"}}));
    duty(&world).round().unwrap();
    world.assert_only_event("PodNotMoved", "other storage");
    world.edit(PODS, inline, json!({"name": "x", "csi": {"driver": "keys", "readOnly": true}}));
    duty(&world).round().unwrap();
    assert_eq!(world.changes(), [fence_of("a").as_str(), DELETE]);
}

#[test]
fn finished_pods_and_unbound_claims_are_ignored() {
    for (key, pointer, phase) in
        [(PODS, "/items/0/status/phase", "Succeeded"), (CLAIM, "/status/phase", "Pending")]
    {
        let world = lost();
        world.edit(key, pointer, json!(phase));
        duty(&world).round().unwrap();
        assert!(world.changes().is_empty(), "{phase}");
    }
}

#[test]
fn a_pod_that_returns_to_the_lost_machine_is_not_deleted_again() {
    let world = lost();
    let mut duty = duty(&world);
    duty.round().unwrap();
    world.edit(PODS, "/items/0/metadata/uid", json!("second"));
    duty.round().unwrap();
    assert_eq!(world.calls(DELETE).len(), 1);
}

#[test]
fn a_writer_that_outlives_its_pod_is_fenced_for_the_next_pod() {
    let world = lost();
    world.set(PODS, list(&[]));
    world.set(WAITING, list(&[pod("b")]));
    world.set(WRITERS, json!({"writers": [writer("a"), writer("b")]}));
    duty(&world).round().unwrap();
    assert_eq!(world.changes(), [fence_of("a")]);
}

#[test]
fn ready_machines_cost_one_call_a_round() {
    let world = World::new([true; 3]);
    duty(&world).round().unwrap();
    assert_eq!(world.calls("").len(), 1);
}
