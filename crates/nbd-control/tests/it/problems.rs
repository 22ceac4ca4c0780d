//! Error responses.

use std::time::{Duration, Instant};

use nbd_rpc::v1::Conflict;
use nbd_testkit::http::Response;

use crate::fake::{Fixture, Mode};

/// Checks that an answer is a problem of this kind.
#[track_caller]
pub(crate) fn assert_problem(answer: &Response, status: u16, kind: &str) {
    assert_eq!(answer.status, status, "{answer:?}");
    assert_eq!(answer.header("content-type"), Some("application/problem+json"), "{answer:?}");
    let problem = answer.json();
    assert_eq!(problem["type"], format!("/problems/{kind}"), "{problem}");
    assert_eq!(problem["status"], status, "{problem}");
    for text in ["title", "detail"] {
        assert!(problem[text].as_str().is_some_and(|text| !text.is_empty()), "{problem}");
    }
}

#[test]
fn every_mistake_is_a_problem() {
    let fixture = Fixture::new(1, &[]);
    assert_problem(&fixture.get("/nowhere"), 404, "not-found");
    assert_problem(&fixture.get("/api/v1/nowhere"), 404, "not-found");
    assert_problem(&fixture.get("/api/v1/volumes/none"), 404, "not-found");
    assert_problem(&fixture.get("/api/v1/volumes/%FF"), 404, "not-found");
    for shard in ["1", "01", "-1", "x"] {
        assert_problem(&fixture.get(&format!("/api/v1/shards/{shard}")), 404, "not-found");
    }
    let put = fixture.send("PUT", "/api/v1/volumes", &[], "{}");
    assert_problem(&put, 405, "method-not-allowed");
    assert!(put.header("allow").is_some_and(|allow| allow.contains("POST")), "{put:?}");
    for query in [
        "?limit=0",
        "?limit=1001",
        "?limit=x",
        "?sort=color",
        "?cursor=x",
        "?label=x",
        "?labels=a%3Db",
        "?limit=1&limit=2",
    ] {
        assert_problem(&fixture.get(&format!("/api/v1/volumes{query}")), 400, "malformed");
    }
    assert_problem(&fixture.post("/api/v1/volumes", "{"), 400, "malformed");
    assert_problem(&fixture.post("/api/v1/volumes", "[]"), 400, "malformed");
    assert_problem(&fixture.post("/api/v1/volumes", r#"{"name":"x","sise":1}"#), 400, "malformed");
    let text = [("content-type", "text/plain")];
    let answer = fixture.send("POST", "/api/v1/volumes", &text, r#"{"name":"x"}"#);
    assert_problem(&answer, 415, "unsupported-media-type");
    let long = format!(r#"{{"name":"{}"}}"#, "x".repeat(2 << 20));
    assert_problem(&fixture.post("/api/v1/volumes", &long), 413, "too-large");
}

#[test]
fn every_wrong_field_is_named_at_once() {
    let fixture = Fixture::new(1, &[]);
    let body = r#"{"name":"","size":5000,"description":7,"labels":{"a b":"x"}}"#;
    let answer = fixture.post("/api/v1/volumes", body);
    assert_problem(&answer, 422, "invalid");
    let errors = answer.json()["errors"].clone();
    let fields = errors.as_array().unwrap().iter().map(|error| error["field"].as_str().unwrap());
    let fields: Vec<_> = fields.collect();
    assert_eq!(fields, ["/name", "/size", "/description", "/labels/a b"]);
    let key = [("Idempotency-Key", "a b")];
    let answer = fixture.send("POST", "/api/v1/volumes", &key, r#"{"name":"x"}"#);
    assert_problem(&answer, 422, "invalid");
}

#[test]
fn conflicts_map_to_problem_types() {
    let fixture = Fixture::new(1, &[]);
    for (conflict, status, kind) in [
        (Conflict::VolumeExists, 409, "volume-exists"),
        (Conflict::KeyReused, 422, "key-reused"),
        (Conflict::LimitReached, 409, "limit-reached"),
        (Conflict::Attached, 409, "volume-attached"),
        (Conflict::Shrinks, 409, "volume-shrinks"),
        (Conflict::Unspecified, 409, "conflict"),
    ] {
        fixture.shard_mode(0, Mode::Refuse(conflict));
        let answer = fixture.post("/api/v1/volumes", r#"{"name":"x"}"#);
        assert_problem(&answer, status, kind);
    }
}

#[test]
fn a_shard_without_a_leader_is_503_and_lists_leave_it_out() {
    let fixture = Fixture::new(2, &["--deadline=500ms"]);
    fixture.shard_mode(1, Mode::NoLeader);
    for path in [
        "/api/v1/shards/1",
        "/api/v1/shards/1/activity",
        "/api/v1/sessions?shard=1",
        "/api/v1/operations/add-1-1",
    ] {
        let answer = fixture.get(path);
        assert_problem(&answer, 503, "unavailable");
        assert_eq!(answer.header("retry-after"), Some("1"));
        let detail = answer.json()["detail"].as_str().unwrap().to_owned();
        assert!(detail.contains("shard 1"), "{detail}");
    }
    for path in ["volumes", "sessions", "shards", "nodes", "operations", "activity"] {
        let answer = fixture.get(&format!("/api/v1/{path}"));
        assert_eq!(answer.status, 200, "{answer:?}");
        assert_eq!(answer.json()["missing_shards"], serde_json::json!([1]), "{path}");
    }
    assert_eq!(fixture.get("/api/v1/shards/0").status, 200);
    let health = fixture.get("/health");
    assert_eq!(health.status, 503);
    assert_eq!(health.json()["shards"][1]["status"], "down");
    let health = fixture.get("/api/v1/cluster/health").json();
    assert_eq!((&health["status"], &health["shards"][0]["status"]), (&"down".into(), &"ok".into()));
    fixture.shard_mode(1, Mode::Serve);
    assert_eq!(fixture.get("/health").status, 200);
}

// Goal: clients can tell an empty cluster from one whose volumes are unknown.
#[test]
fn the_summary_names_missing_shards_and_cordoned_nodes() {
    let fixture = Fixture::new(2, &[]);
    let summary = || fixture.get("/api/v1/cluster").json();
    assert_eq!(fixture.post("/api/v1/nodes/b/cordon", "").status, 200);
    fixture.shard_mode(1, Mode::NoLeader);
    let partial = summary();
    assert_eq!(partial["missing_shards"], serde_json::json!([1]));
    assert_eq!(partial["cordoned"], serde_json::json!(["b"]));
    fixture.shard_mode(0, Mode::NoLeader);
    assert_eq!(summary()["missing_shards"], serde_json::json!([0, 1]));
}

#[test]
fn a_dead_or_frozen_node_costs_little() {
    let fixture = Fixture::new(1, &["--deadline=5s"]);
    for mode in [Mode::NoLeader, Mode::Hang] {
        // Node a leads, so it is tried first.
        fixture.node_mode("a", mode);
        let started = Instant::now();
        for name in ["x", "y"] {
            let body = format!(r#"{{"name":"{name}-{mode:?}"}}"#);
            assert_eq!(fixture.post("/api/v1/volumes", &body).status, 201);
        }
        // Only the first change waits for the frozen node, for one attempt timeout (1.5 s).
        assert!(started.elapsed() < Duration::from_secs(3), "{:?}", started.elapsed());
    }
    let nodes = fixture.get("/api/v1/nodes").json();
    assert_eq!(nodes["items"][0]["state"], "down");
    assert!(nodes["items"][0]["reason"].is_string(), "{nodes}");
    assert_eq!(nodes["items"][1]["state"], "up");
}

#[test]
fn a_change_is_not_sent_to_a_second_node_while_the_first_may_make_it() {
    let fixture = Fixture::new(1, &["--deadline=1s"]);
    fixture.shard_mode(0, Mode::Hang);
    let change = fixture.post("/api/v1/volumes", r#"{"name":"x"}"#);
    assert_problem(&change, 503, "unavailable");
    assert_eq!(fixture.calls(), 1);
    let may_happen = |answer: &Response| answer.body.contains("The change may still happen");
    assert!(may_happen(&change), "{change:?}");
    // A read-only call is hedged to all three nodes.
    let read = fixture.get("/api/v1/shards/0/activity");
    assert_problem(&read, 503, "unavailable");
    assert_eq!(fixture.calls(), 4);
    assert!(!may_happen(&read), "{read:?}");
}

#[test]
fn a_list_without_any_reachable_shard_is_503() {
    let fixture = Fixture::new(2, &["--deadline=300ms"]);
    (0..2).for_each(|shard| fixture.shard_mode(shard, Mode::NoLeader));
    for list in ["volumes", "sessions", "shards", "activity"] {
        let answer = fixture.get(&format!("/api/v1/{list}"));
        assert_problem(&answer, 503, "unavailable");
        assert_eq!(answer.header("retry-after"), Some("1"), "{list}");
    }
}

#[test]
fn an_unknown_session_is_404_despite_a_wrong_contact() {
    let fixture = Fixture::new(1, &[]);
    fixture.node_mode("a", Mode::NotHosted);
    let path = format!("/api/v1/sessions/{:032x}", 7);
    assert_problem(&fixture.send("DELETE", &path, &[], ""), 404, "not-found");
}

#[test]
fn a_shard_that_hangs_is_given_up_at_the_deadline() {
    let fixture = Fixture::new(1, &["--deadline=700ms"]);
    fixture.shard_mode(0, Mode::Hang);
    let started = Instant::now();
    assert_problem(&fixture.get("/api/v1/volumes/x"), 503, "unavailable");
    let took = started.elapsed();
    assert!(took >= Duration::from_millis(700) && took < Duration::from_secs(3), "{took:?}");
}

#[test]
fn the_timeout_of_the_last_attempt_does_not_hide_the_cause() {
    let fixture = Fixture::new(1, &["--deadline=1400ms"]);
    fixture.shard_mode(0, Mode::NoLeader);
    let answer = std::thread::scope(|scope| {
        let answer = scope.spawn(|| fixture.get("/api/v1/volumes/x"));
        crate::fake::wait_for("calls", || fixture.world.lock().calls.values().sum::<usize>() > 3);
        fixture.shard_mode(0, Mode::TimeOut);
        answer.join().unwrap()
    });
    assert_problem(&answer, 503, "unavailable");
    assert!(answer.body.contains("no leader that can commit"), "{answer:?}");
}

#[test]
fn an_election_is_waited_out() {
    let fixture = Fixture::new(1, &[]);
    fixture.shard_mode(0, Mode::NoLeader);
    std::thread::scope(|scope| {
        let answer = scope.spawn(|| fixture.post("/api/v1/volumes", r#"{"name":"x"}"#));
        // Wait until several attempts have failed.
        crate::fake::wait_for("calls", || fixture.world.lock().calls.values().sum::<usize>() > 3);
        fixture.shard_mode(0, Mode::Serve);
        assert_eq!(answer.join().unwrap().status, 201);
    });
}
