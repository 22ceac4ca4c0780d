//! The choice between the configured address of a node and the address that a leader reports.

use crate::fake::Fixture;

/// The gRPC address that the control API lists for `node`.
fn listed(fixture: &Fixture, node: &str) -> String {
    let node = fixture.get(&format!("/api/v1/nodes/{node}")).json();
    node["grpc"].as_str().unwrap().to_owned()
}

// Goal: leaders of earlier releases report old addresses, which may belong to another cluster.
#[test]
fn the_configured_address_beats_the_reported_one() {
    let (original, copy) = (Fixture::new(1, &[]), Fixture::new(1, &[]));
    let configured = listed(&copy, "a");
    let members = original.world.lock().shards[&0].members.clone();
    copy.world.lock().shards.get_mut(&0).unwrap().members = members;
    assert_eq!(listed(&copy, "a"), configured);
    assert_eq!(copy.post("/api/v1/volumes", r#"{"name": "v"}"#).status, 201);
    assert_eq!(original.calls(), 0);
}
