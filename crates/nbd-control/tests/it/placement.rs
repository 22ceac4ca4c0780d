//! The routes of placement, with nodes of a release that has no map.

use crate::fake::Fixture;

#[test]
fn bad_values_are_refused_first_and_old_nodes_get_a_remedy() {
    let fixture = Fixture::new(1, &[]);
    for (method, path, body, status, detail) in [
        ("PATCH", "cluster", r#"{"placement": "manual"}"#, 422, "auto or paused"),
        ("PATCH", "cluster", r#"{"replace_after_seconds": 0}"#, 422, "expected a number"),
        ("PATCH", "nodes/a", r#"{"zone": "rack a"}"#, 422, "not a valid name"),
        ("PATCH", "nodes/a", "{}", 422, "is required"),
        ("DELETE", "nodes/a%20b", "", 404, "no node"),
        ("GET", "operations/remove-a", "", 404, "no operation"),
        ("GET", "cluster/plan", "", 409, "nbdctl cluster upgrade"),
        ("PATCH", "cluster", r#"{"placement": "auto"}"#, 409, "nbdctl cluster upgrade"),
        ("PATCH", "nodes/a", r#"{"zone": "rack-a"}"#, 409, "nbdctl cluster upgrade"),
        ("POST", "shards/0/split", "", 409, "nbdctl cluster upgrade"),
        ("DELETE", "nodes/a", "", 409, "nbdctl cluster upgrade"),
    ] {
        let answer = fixture.send(method, &format!("/api/v1/{path}"), &[], body);
        assert!(answer.status == status && answer.body.contains(detail), "{path}: {answer:?}");
    }
    let node = fixture.get("/api/v1/nodes/a").json();
    assert!(node["zone"].is_null() && node["fill_percent"] == 75, "{node}");
}
