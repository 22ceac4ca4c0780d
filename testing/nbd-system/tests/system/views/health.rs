//! The health of shards, and the advice that comes with it.

use nbd_testkit::{Cluster, wait_until};

use super::{Operator, assert_shows};
use crate::control::api::wait_for;

#[test]
fn every_view_shows_a_degraded_shard_and_an_unsafe_drain() {
    let mut cluster = Cluster::builder().replicas(3).start();
    let operator = Operator::of(&cluster);
    operator.run("volume create db --size 8MiB", 0);
    operator.run("node drain nbd-1-1 --wait", 0);
    let drained = || operator.page("/nodes?done=draining");
    wait_until("a safe stop", || drained().contains("Safe to stop"));

    let lost = cluster.followers().into_iter().find(|index| *index != 0).unwrap();
    cluster.at_mut(lost).kill_9();
    wait_for(&operator.0, "shards/0", |it| it["reason"].to_string().contains("not responding"));
    assert_shows(&operator.run("volume list", 0), &["- degraded -"]);
    assert_shows(&operator.run("volume show db", 0), &["Health: degraded Reason: replica"]);
    assert_shows(&operator.page("/volumes"), &["Degraded</span>"]);
    assert_shows(&operator.page("/volumes/show?name=db"), &["The volume is degraded."]);
    for path in ["", "/volumes", "/volumes/create", "/clients", "/shards", "/nodes", "/operations"]
    {
        assert_shows(&operator.page(path), &["Degraded · ", "Degraded</a>"]);
    }
    let page = drained();
    assert_shows(&page, &["Not safe to stop. Without nbd-1-1, shard 0 would lose its majority"]);
    assert!(!page.contains("note good"), "{page}");
}
