//! Volumes with schedules, parents, hidden snapshots and writers.

use nbd_model::limits::SNAPSHOTS_PER_VOLUME_MAX;
use nbd_testkit::{Cluster, wait_until};

use super::{Operator, assert_shows};

#[test]
fn a_schedule_that_takes_no_snapshot_is_a_warning() {
    let cluster = Cluster::builder().replicas(1).start();
    let operator = Operator::of(&cluster);
    operator.run("volume create db --size 8MiB", 0);
    // The hidden snapshot of the clone takes the last place.
    operator.run("volume clone db test", 0);
    for _ in 1..SNAPSHOTS_PER_VOLUME_MAX {
        assert_eq!(operator.0.send("POST", "/api/v1/volumes/db/snapshots", &[], "{}").status, 201);
    }
    operator.run("volume set db --snapshots hourly:24", 0);
    operator.wait_for_warnings("schedule", &["schedule_overdue"]);
    assert_shows(&operator.run("health", 0), &["volume \"db\" is overdue", "flatten clones"]);
    assert_shows(&operator.run("volume show db", 0), &["Overdue: hidden snapshots"]);
    assert_shows(&operator.page("/volumes/show?name=db"), &["snapshot is overdue"]);
    let overdue = || cluster.node().metric(r#"snapshots_automatic_overdue{shard="0"}"#);
    wait_until("the metric", || overdue() == Some(1.0));

    operator.run("volume set db --snapshots none", 0);
    operator.wait_for_warnings("schedule", &[]);
    wait_until("the metric to fall", || overdue() == Some(0.0));
}
