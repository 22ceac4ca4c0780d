use super::*;
use crate::updates::{QUIET_ROUNDS, Updates};

const SETS: &str = "/statefulsets";
const NODES: &str = "/storage/pods?";
const CHECK: &str = "/ok-to-stop";
const EVICT: &str = "/eviction";

/// The nodes `a`, `b` and `c` have these revisions, and should have `new`.
fn cluster(revisions: [&str; 3]) -> World {
    let (mut sets, mut pods) = (Vec::new(), Vec::new());
    for (name, revision) in ["a", "b", "c"].into_iter().zip(revisions) {
        let metadata = json!({
            "name": name, "uid": name, "namespace": "storage", "generation": 2,
            "deletionGracePeriodSeconds": null,
            "labels": {"cinderblock/node": name, "controller-revision-hash": revision},
        });
        let counts = json!({
            "observedGeneration": 2, "updateRevision": "new", "availableReplicas": 1,
            "updatedReplicas": u8::from(revision == "new"),
        });
        sets.push(json!({"metadata": metadata, "spec": {}, "status": counts}));
        let spec = json!({"nodeName": name});
        pods.push(json!({"metadata": metadata, "spec": spec, "status": status(true)}));
    }
    let world = World::new([true; 3]);
    world.set(SETS, list(&sets));
    world.set(NODES, list(&pods));
    world.set(CHECK, json!({"ok": true, "nodes": [], "blockers": []}));
    world.set(EVICT, json!({}));
    world
}

#[track_caller]
fn assert_evicts(world: &World, node: &str) {
    Updates::new(world.site()).round().unwrap();
    assert_eq!(world.calls(&format!("{CHECK}?node={node}")).len(), 1);
    assert_eq!(world.changes(), [format!("POST /api/v1/namespaces/storage/pods/{node}/eviction")]);
    assert_eq!(world.calls(EVICT)[0].body["deleteOptions"]["preconditions"]["uid"], node);
}

#[test]
fn one_outdated_node_is_evicted_at_a_time() {
    assert_evicts(&cluster(["new", "old", "old"]), "b");
}

#[test]
fn a_corrected_upgrade_replaces_the_broken_pod_first() {
    let world = cluster(["old", "old", "broken"]);
    world.edit(NODES, "/items/2/status", status(false));
    assert_evicts(&world, "c");
}

#[test]
fn an_unsafe_update_stops_and_says_why() {
    for (key, pointer, value, why) in [
        (NODES, "/items/0/status", status(false), "node a is not ready"),
        (SETS, "/items/0/status/availableReplicas", json!(0), "node a is not ready"),
        (SETS, "/items/0/status/updatedReplicas", json!(0), "node a is not ready"),
        (NODES, "/items/2/metadata/deletionGracePeriodSeconds", json!(60), "has not ended"),
        (MACHINES, "", machines([false, true, false]), "most machines"),
        (MACHINES, "", machines([true, false, true]), "machine b"),
        (CHECK, "/ok", json!(false), "a shard needs it"),
    ] {
        let world = cluster(["new", "old", "old"]);
        world.edit(key, pointer, value);
        let mut duty = Updates::new(world.site());
        for _ in 0..QUIET_ROUNDS {
            duty.round().unwrap();
        }
        world.assert_only_event("UpdateBlocked", why);
    }
}

#[test]
fn a_finished_update_raises_no_format_level_and_a_stale_status_starts_none() {
    for (revision, observed) in [("new", 2), ("old", 1)] {
        let world = cluster([revision; 3]);
        world.edit(SETS, "/items/2/status/observedGeneration", json!(observed));
        Updates::new(world.site()).round().unwrap();
        assert!(world.changes().is_empty(), "{revision}");
    }
}

#[test]
fn a_corrected_installation_replaces_stuck_pods_while_the_new_ones_run() {
    let crashes =
        json!({"name": "nbd-replica", "state": {"waiting": {"reason": "CrashLoopBackOff"}}});
    for stuck in
        [json!({"phase": "Pending"}), json!({"phase": "Running", "containerStatuses": [crashes]})]
    {
        let world = cluster(["new", "old", "old"]);
        let delete = "DELETE /api/v1/namespaces/storage/pods/c";
        world.set(delete, json!({}));
        world.refuse(CHECK, 503);
        world.edit(NODES, "/items/0/status", stuck.clone());
        world.edit(NODES, "/items/1/status", status(false));
        world.edit(NODES, "/items/2/status", stuck);
        let mut duty = Updates::new(world.site());
        duty.round().unwrap();
        assert!(world.changes().is_empty());
        world.edit(NODES, "/items/0/status", status(false));
        duty.round().unwrap();
        assert_eq!(world.changes(), [delete]);
        assert_eq!(world.calls(delete)[0].body, json!({"preconditions": {"uid": "c"}}));
    }
}
