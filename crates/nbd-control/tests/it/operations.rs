//! Shards, nodes and long-running operations.

use serde_json::json;

use crate::fake::{Fixture, Mode, wait_for};

#[test]
fn a_dropped_transfer_is_sent_again() {
    let fixture = Fixture::new(1, &["--deadline=5s"]);
    fixture.world.lock().shards.get_mut(&0).unwrap().drops_transfer = true;
    assert_eq!(fixture.post("/api/v1/shards/0/transfer", r#"{"node":"c"}"#).json()["leader"], "c");
}

#[test]
fn leadership_moves_to_the_requested_node() {
    let fixture = Fixture::new(1, &[]);
    let led = |body: &str| fixture.post("/api/v1/shards/0/transfer", body);
    assert_eq!(led(r#"{"node":"c"}"#).json()["leader"], "c");
    assert_eq!(led(r#"{"node":"c"}"#).json()["leader"], "c", "again");
    assert_eq!(led("").json()["leader"], "a");
    assert_eq!(led(r#"{"node":"z"}"#).status, 422);
    fixture.world.lock().shards.get_mut(&0).unwrap().cordoned.insert("b".to_owned());
    assert_eq!(led("").json()["leader"], "c", "b is cordoned");
    let mut world = fixture.world.lock();
    world.shards.get_mut(&0).unwrap().members.iter_mut().for_each(|member| member.active = false);
    drop(world);
    assert_eq!(led("").status, 409, "nobody else is there");
}

#[test]
fn a_replica_is_added_watched_and_cancelled() {
    let fixture = Fixture::new(1, &[]);
    let added = fixture.post("/api/v1/shards/0/members", r#"{"node":"n4"}"#);
    assert_eq!(added.status, 202, "{added:?}");
    let location = added.header("location").unwrap().to_owned();
    assert_eq!(location, "/api/v1/operations/add-0-4");
    assert_eq!(added.json()["state"], "running");
    let running = fixture.get("/api/v1/operations").json();
    assert_eq!(running["items"][0]["id"], "add-0-4");

    std::thread::scope(|scope| {
        let events = scope.spawn(|| fixture.get(&format!("{location}/events")));
        wait_for("the stream", || fixture.get("/metrics").status == 200);
        let cancelled = fixture.send("DELETE", &location, &[], "");
        assert_eq!(cancelled.json()["state"], "ended", "{cancelled:?}");
        let events = events.join().unwrap();
        assert_eq!(events.header("content-type"), Some("text/event-stream"));
        let last = events.body.trim_end().rsplit("data: ").next().unwrap();
        let last: serde_json::Value = serde_json::from_str(last).unwrap();
        assert_eq!(last["state"], "ended", "{}", events.body);
        assert!(events.body.starts_with("event: operation\n"), "{}", events.body);
    });
    let again = fixture.send("DELETE", &location, &[], "");
    assert_eq!((again.status, &again.json()["type"]), (409, &json!("/problems/conflict")));
    assert_eq!(fixture.get("/api/v1/operations/add-0-4").json()["state"], "ended");
    assert_eq!(fixture.get("/api/v1/operations/nonsense").status, 404);
    assert_eq!(fixture.get("/api/v1/operations/add-7-4").status, 404);
}

#[test]
fn a_replica_is_replaced() {
    let fixture = Fixture::new(1, &[]);
    let replaced = fixture.post("/api/v1/shards/0/members/2/replace", r#"{"node":"n4"}"#);
    assert_eq!(replaced.json()["id"], "replace-0-2-4", "{replaced:?}");
    {
        let mut world = fixture.world.lock();
        let shard = world.shards.get_mut(&0).unwrap();
        shard.replacements.clear();
        shard.members.remove(1);
        shard.members.iter_mut().for_each(|member| member.voter = true);
    }
    assert_eq!(fixture.get("/api/v1/operations/replace-0-2-4").json()["state"], "done");
    assert_eq!(fixture.post("/api/v1/shards/0/members/9/replace", r#"{"node":"n5"}"#).status, 404);
    let unreachable = fixture.post("/api/v1/shards/0/members/3/replace", r#"{"node":"x"}"#);
    assert_eq!(unreachable.status, 409, "{unreachable:?}");
}

#[test]
fn a_removal_that_costs_the_majority_is_refused() {
    let fixture = Fixture::new(1, &[]);
    assert_eq!(fixture.send("DELETE", "/api/v1/shards/0/members/3", &[], "").status, 204);
    assert_eq!(fixture.send("DELETE", "/api/v1/shards/0/members/3", &[], "").status, 404);
    let refused = fixture.send("DELETE", "/api/v1/shards/0/members/2", &[], "");
    assert_eq!((refused.status, &refused.json()["type"]), (409, &json!("/problems/conflict")));
    let shard = fixture.get("/api/v1/shards/0").json();
    assert_eq!(shard["health"], "degraded");
    assert_eq!(shard["reason"], "2 replicas vote, and 3 are configured; c has no replica");
}

#[test]
fn a_node_is_drained_and_uncordoned() {
    let fixture = Fixture::new(2, &[]);
    let drain = fixture.post("/api/v1/nodes/a/drain", "");
    assert_eq!(drain.status, 202, "{drain:?}");
    assert_eq!(
        drain.json()["progress"],
        json!({"done": 0, "total": 2, "unit": "shards", "seconds_left": null})
    );
    assert_eq!(fixture.get("/api/v1/nodes/a").json()["cordoned"], true);
    let refused = fixture.post("/api/v1/shards/0/members", r#"{"node":"a"}"#);
    assert_eq!(refused.status, 409, "{refused:?}");
    fixture.world.lock().shards.values_mut().for_each(|shard| shard.leader = 2);
    assert_eq!(fixture.get("/api/v1/operations/drain-a").json()["state"], "done");
    assert_eq!(fixture.post("/api/v1/nodes/a/uncordon", "").json()["cordoned"], false);
    assert_eq!(fixture.get("/api/v1/operations/drain-a").json()["state"], "ended");
    assert_eq!(fixture.post("/api/v1/nodes/zz/cordon", "").status, 404);
}

#[test]
fn the_stop_check_needs_known_nodes() {
    let fixture = Fixture::new(1, &[]);
    let check = |query: &str| fixture.get(&format!("/api/v1/cluster/ok-to-stop{query}"));
    assert_eq!(check("?node=a&node=a").json(), json!({"ok": true, "nodes": ["a"], "blockers": []}));
    assert_eq!(check("?node=a&node=b").json()["ok"], false);
    for (query, status) in [("", 400), ("?nodes=a", 400), ("?node=a&node=zz", 404), ("?node=", 404)]
    {
        assert_eq!(check(query).status, status, "{query}");
    }
}

/// Drains `node`, and removes its replica from `shard`.
fn drain_and_remove(fixture: &Fixture, node: &str, shard: u32) {
    assert_eq!(fixture.post(&format!("/api/v1/nodes/{node}/drain"), "").status, 202);
    let mut world = fixture.world.lock();
    let shard = world.shards.get_mut(&shard).unwrap();
    assert!(shard.cordoned.contains(node));
    shard.members.retain(|member| member.replica.as_ref().unwrap().node != node);
    shard.leader = 2;
}

fn cordon_count(fixture: &Fixture) -> usize {
    fixture.world.lock().shards.values().map(|shard| shard.cordoned.len()).sum()
}

#[test]
fn uncordon_reaches_shards_that_the_node_has_left() {
    for (method, path) in [("POST", "nodes/a/uncordon"), ("DELETE", "operations/drain-a")] {
        let fixture = Fixture::new(2, &[]);
        drain_and_remove(&fixture, "a", 1);
        let answer = fixture.send(method, &format!("/api/v1/{path}"), &[], "");
        assert!(answer.status < 300, "{answer:?}");
        assert_eq!(cordon_count(&fixture), 0, "{path}");
    }
}

#[test]
fn uncordon_accepts_a_node_of_which_only_the_cordon_remains() {
    let fixture = Fixture::new(2, &[]);
    let add = || fixture.post("/api/v1/shards/1/members", r#"{"node":"n4"}"#).status;
    let uncordon = || fixture.post("/api/v1/nodes/n4/uncordon", "");
    assert_eq!(uncordon().status, 404);
    assert_eq!(add(), 202);
    drain_and_remove(&fixture, "n4", 1);
    assert_eq!(add(), 409);
    assert_eq!(uncordon().json()["cordoned"], false);
    assert_eq!(add(), 202);

    // This comes last, because an attempt can still reach the shard after its timeout.
    drain_and_remove(&fixture, "n4", 1);
    fixture.shard_mode(1, Mode::NoLeader);
    assert_eq!(uncordon().status, 503, "the unreachable shard keeps the cordon");
    assert_eq!(cordon_count(&fixture), 1);
}

#[test]
fn stopping_ends_streams() {
    let mut fixture = Fixture::new(1, &[]);
    fixture.post("/api/v1/shards/0/members", r#"{"node":"n4"}"#);
    let address = fixture.http;
    let watching = std::thread::spawn(move || {
        nbd_testkit::http::get(address, "/api/v1/operations/add-0-4/events")
    });
    // Only the stream's polling calls prove that it is open.
    let calls = |fixture: &Fixture| fixture.world.lock().calls.values().sum::<usize>();
    let before = calls(&fixture);
    wait_for("the stream to poll", || calls(&fixture) > before + 1);
    let started = std::time::Instant::now();
    fixture.stop();
    assert!(started.elapsed() < std::time::Duration::from_secs(5), "{:?}", started.elapsed());
    assert!(watching.join().unwrap().unwrap().body.contains("event: operation"));
}
