//! Warnings and diagnostics from nodes with wrong clocks, and from earlier releases.

use serde_json::json;

use crate::fake::Fixture;

// Goal: a warning leaves the status alone, and a node without measurements gets no warning.
#[test]
fn a_wrong_clock_is_a_warning_of_a_healthy_cluster() {
    let fixture = Fixture::new(1, &[]);
    let health = || fixture.get("/api/v1/cluster/health").json();
    assert_eq!(health()["warnings"], json!([]));
    fixture.world.lock().clocks = [("a".to_owned(), 0), ("b".to_owned(), 1_200_000)].into();
    let health = health();
    assert_eq!(health["status"], "ok");
    let [warning] = health["warnings"].as_array().unwrap().as_slice() else { panic!("{health}") };
    assert_eq!((&warning["kind"], &warning["node"]), (&json!("clock_skew"), &json!("b")));
    let message = warning["message"].as_str().unwrap();
    assert!(message.starts_with("the clock of b is 20 min ahead of "), "{message}");
}

#[test]
fn an_earlier_release_has_no_diagnostics() {
    let fixture = Fixture::new(1, &[]);
    assert_eq!(fixture.get("/api/v1/nodes/a/diagnostics").json()["node"], "a");
    fixture.world.lock().lacks_diagnostics = true;
    let answer = fixture.get("/api/v1/nodes/a/diagnostics");
    assert!(answer.status == 503 && answer.body.contains("earlier release"), "{answer:?}");
    assert_eq!(fixture.get("/api/v1/nodes/other/diagnostics").status, 404);
}
