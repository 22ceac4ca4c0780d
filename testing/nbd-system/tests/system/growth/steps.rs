//! Steps in the life of a cluster, which several tests share.

use std::sync::Arc;

use nbd_log::io::FileDisk;
use nbd_model::ClusterMap;
use nbd_store::MapFile;
use nbd_testkit::{Cluster, Layout, NodeProcess, ServerProcess, nbdctl, noise, wait_for};

use crate::up::support::exits;
use crate::views::Operator;

/// Ends manual placement. `placement` is `auto` or `paused`.
pub(super) fn automatic(cluster: &mut Cluster, placement: &str) -> Operator {
    let operator = Operator::of(cluster);
    cluster.wait_for_map();
    operator.run(&format!("cluster set --placement {placement} --replace-after 5s"), 0);
    operator
}

pub(super) fn fill(server: &ServerProcess, volume: &str, mebibytes: u64, seed: u64) {
    let mut client = wait_for(volume, || server.connect(volume).map_err(|it| it.to_string()));
    let data = noise(seed, 1 << 20);
    (0..mebibytes).for_each(|mib| client.write(mib << 20, &data).unwrap());
}

/// Checks the first MiB that [`fill`] has written.
#[track_caller]
pub(super) fn assert_filled(server: &ServerProcess, volume: &str, seed: u64) {
    let mut client = wait_for(volume, || server.connect(volume).map_err(|it| it.to_string()));
    assert!(client.read(0, 1 << 20).unwrap() == noise(seed, 1 << 20), "{volume} has other data");
}

/// Waits until the shard has no other members than `voters`, which are sorted.
pub(super) fn wait_for_voters(operator: &Operator, shard: u64, voters: &[&str]) {
    wait_for("the voters", || {
        let Layout(shards) = Layout::of(&operator.0)?;
        let found = shards.iter().find(|it| it.number == shard && it.learners.is_empty());
        let found = found.filter(|it| it.voters.iter().eq(voters)).map(drop);
        found.ok_or_else(|| format!("{shards:?}\n{}", operator.0.get("/api/v1/cluster/plan").body))
    });
}

/// Runs `nbdctl recover` on a stopped node, and returns its standard error.
#[track_caller]
pub(super) fn recover(node: &NodeProcess, flags: &str, code: i32) -> String {
    let mut command = nbdctl();
    command.args(["recover", "--data-dir"]).arg(node.data_directory()).args(flags.split(' '));
    exits(&mut command, code).1
}

/// Waits until the map with which the node would start satisfies `holds`.
pub(super) fn wait_for_stored_map(node: &NodeProcess, holds: impl Fn(&ClusterMap) -> bool) {
    let file = MapFile::new(Arc::new(FileDisk::open(node.data_directory()).unwrap()));
    wait_for("a stored map", || match file.read() {
        Ok(Some(map)) if holds(&map) => Ok(()),
        other => Err(format!("{other:?}")),
    });
}

/// Moves a replica of `shard` by hand.
pub(super) fn replace(operator: &Operator, shard: u32, old: &str, new: &str) {
    let old = replica_on(operator, shard, old);
    when_ready(operator, &format!("shard replace {shard} {old} {new} --wait"));
}

pub(super) fn remove(operator: &Operator, shard: u32, node: &str) {
    let replica = replica_on(operator, shard, node);
    when_ready(operator, &format!("shard remove {shard} {replica} --yes"));
}

fn replica_on(operator: &Operator, shard: u32, node: &str) -> u64 {
    wait_for("a member", || {
        let shown = operator.0.get(&format!("/api/v1/shards/{shard}")).json();
        let mut members = shown["members"].as_array().into_iter().flatten();
        let replica = members.find(|it| it["node"] == node).and_then(|it| it["replica"].as_u64());
        replica.ok_or_else(|| shown.to_string())
    })
}

/// Repeats a command while it is refused, because the cluster has not finished the last change.
pub(super) fn when_ready(operator: &Operator, words: &str) {
    wait_for(words, || match operator.try_run(words) {
        (Some(0), _) => Ok(()),
        (Some(2..=4), text) => Err(text),
        failure => panic!("{words}: {failure:?}"),
    });
}
