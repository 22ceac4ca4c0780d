//! `nbdctl snapshot diff`, through the control API and real replicas.

use nbd_testkit::{Cluster, wait_until};
use serde_json::{Value, json};

use crate::views::{Operator, assert_shows};

const CHUNK: u64 = 64 << 10;

/// The start of the last chunk, which has only 512 bytes.
const LAST: u64 = (64 << 40) - CHUNK;

#[test]
fn changes_of_a_huge_volume_survive_a_rollback_and_a_failover() {
    let mut cluster = Cluster::builder().replicas(3).start();
    let operator = Operator::of(&cluster);
    operator.run(&format!("volume create db --size {}", LAST + 512), 0);
    let mut client = cluster.front().connect("db").unwrap();
    client.write(0, &vec![1; 192 << 10]).unwrap();
    operator.run("snapshot create db monday", 0);
    client.trim(CHUNK, CHUNK).unwrap();
    client.write(LAST, &[2; 512]).unwrap();
    operator.run("snapshot create db tuesday", 0);
    operator.run("volume rollback db monday --force", 0);
    operator.run("snapshot create db restored", 0);

    let range =
        |offset: u64, length: u64, kind| json!({"offset": offset, "length": length, "kind": kind});
    let check = || {
        for (names, expected) in [
            ("db@monday", json!([range(0, 3 * CHUNK, "data")])),
            ("db@monday tuesday", json!([range(CHUNK, CHUNK, "zero"), range(LAST, 512, "data")])),
            (
                "db@tuesday db@restored",
                json!([range(CHUNK, CHUNK, "data"), range(LAST, 512, "zero")]),
            ),
            ("db@monday restored", json!([])),
        ] {
            let printed = operator.run(&format!("snapshot diff {names} --json"), 0);
            assert_eq!(serde_json::from_str::<Value>(&printed).unwrap(), expected, "{names}");
        }
    };
    check();
    let leader = cluster.wait_leader();
    cluster.at_mut(leader).kill_9();
    wait_until("a new leader", || operator.try_run("snapshot list db").0 == Some(0));
    check();

    assert_shows(
        &operator.run("snapshot diff db@monday", 0),
        &["OFFSET LENGTH KIND 0 196608 data"],
    );
    assert_shows(&operator.run("snapshot diff db@never monday", 2), &["no snapshot \"never\""]);
    operator.run("snapshot diff db@monday a..b", 64);
    // The first id is that of the volume, which must not pass for a snapshot.
    let get =
        |query| operator.0.get(&format!("/api/v1/snapshots/0000000000000002/changes?{query}"));
    assert_eq!(get("since=0000000000000001").status, 404);
    assert_eq!(get("since=0000000000000000").status, 404);
    assert_eq!(get("from=18446744073709486080").json(), json!({"ranges": [], "next": null}));
}
