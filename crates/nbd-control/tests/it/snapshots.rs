//! Requests about snapshots that take none. The fake replicas run a release without snapshots.

use serde_json::json;

use crate::fake::{Fixture, Mode};
use crate::problems::assert_problem;

const OF_VOLUME: &str = "/api/v1/volumes/v/snapshots";
const BY_ID: &str = "/api/v1/snapshots/0000000000000002";

#[test]
fn an_earlier_release_has_no_snapshots_and_asks_for_an_upgrade() {
    let fixture = Fixture::new(2, &[]);
    fixture.post("/api/v1/volumes", r#"{"name":"v"}"#);
    for (method, path, body) in [
        ("POST", OF_VOLUME, ""),
        ("PATCH", "/api/v1/volumes/v", r#"{"snapshot_schedule":"daily:7","description":"new"}"#),
        ("PATCH", "/api/v1/volumes/v", r#"{"iops_limit":100,"description":"new"}"#),
        ("POST", "/api/v1/volumes", r#"{"name":"limited","iops_limit":100}"#),
        ("PATCH", BY_ID, "{}"),
        ("DELETE", BY_ID, ""),
        ("GET", &format!("{BY_ID}/changes"), ""),
    ] {
        let answer = fixture.send(method, path, &[], body);
        assert_problem(&answer, 409, "upgrade-required");
        assert!(answer.body.contains("nbdctl cluster upgrade"), "{answer:?}");
    }
    let volume = fixture.get("/api/v1/volumes/v").json();
    assert_eq!(volume["description"], "", "a refused patch changes nothing");
    assert_problem(&fixture.get("/api/v1/volumes/limited"), 404, "not-found");
    assert_eq!(volume["snapshots"], json!({"count": 0, "allocated": 0}));
    for list in [OF_VOLUME, "/api/v1/snapshots"] {
        assert_eq!(fixture.get(list).json(), json!({"items": [], "next": null}), "{list}");
    }
    assert_problem(&fixture.get(BY_ID), 404, "not-found");
    let of_two_shards = fixture.get(&format!("{BY_ID}/changes?since=0000000100000002"));
    assert_problem(&of_two_shards, 409, "conflict");
    let deleted = fixture.send("DELETE", "/api/v1/volumes/v?with_snapshots=true", &[], "");
    assert_eq!(deleted.status, 204, "{deleted:?}");

    fixture.shard_mode(1, Mode::NoLeader);
    assert_eq!(fixture.get("/api/v1/snapshots").json()["missing_shards"], json!([1]));
}

#[test]
fn bad_input_is_refused_without_a_call() {
    let fixture = Fixture::new(1, &[]);
    let long = "n".repeat(129);
    for name in ["", "a b", "a@b", "a..b", "ro", "single:1", "é", &long] {
        let answer = fixture.post(OF_VOLUME, &json!({"name": name}).to_string());
        assert_problem(&answer, 422, "invalid");
        assert_eq!(answer.json()["errors"][0]["field"], "/name", "{name}");
    }
    for schedule in [json!("daily"), json!("yearly:1"), json!("daily:0"), json!(7)] {
        let body = json!({"snapshot_schedule": schedule}).to_string();
        let answer = fixture.send("PATCH", "/api/v1/volumes/v", &[], &body);
        assert_problem(&answer, 422, "invalid");
        assert_eq!(answer.json()["errors"][0]["field"], "/snapshot_schedule", "{schedule}");
    }
    assert_problem(&fixture.post(OF_VOLUME, r#"{"labels":{"a b":"c"}}"#), 422, "invalid");
    assert_problem(&fixture.send("PATCH", BY_ID, &[], r#"{"name":"new"}"#), 400, "malformed");
    for query in ["limit=0", "cursor=x", "label=x", "snapshot=a..b", "sort=name"] {
        assert_problem(&fixture.get(&format!("/api/v1/snapshots?{query}")), 400, "malformed");
    }
    for query in ["from=1", "from=-65536", "from=", "from=0&from=0", "limit=1"] {
        assert_problem(&fixture.get(&format!("{BY_ID}/changes?{query}")), 400, "malformed");
    }
    assert_problem(&fixture.get(&format!("{BY_ID}/changes?since=")), 404, "not-found");
    let unclear = fixture.send("DELETE", &format!("{BY_ID}?when_unused=1"), &[], "");
    assert_problem(&unclear, 400, "malformed");
    for id in ["2", "v@monday", "000000000000000A", "+000000000000002"] {
        assert_problem(&fixture.get(&format!("/api/v1/snapshots/{id}")), 404, "not-found");
    }
    assert_eq!(fixture.calls(), 0);
}
