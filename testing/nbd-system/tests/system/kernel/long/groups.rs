//! Group snapshots of a running database. `scenarios/group-postgresql.sh` has the checks.

use nbd_testkit::{Cluster, name_in_shard};

use super::devices::Host;
use super::{rig, scripts};

#[test]
fn postgresql_starts_from_the_clones_of_a_group_in_two_shards() {
    let Some(rig) = rig() else { return };
    let builder = Cluster::builder().shards(&[&["a", "b", "c"], &["b", "c", "a"]]);
    let mut host = Host::start_with(builder, &[]);
    host.cluster.wait_for_map();
    let control = host.cluster.control();
    let (data, log) = (name_in_shard("data", 0, 2), name_in_shard("log", 1, 2));
    let (port, scenario) = (control.http_address().1, scripts(&["group-postgresql.sh"]));
    host.run(rig, &format!("API_PORT={port} DATA={data} LOG={log}\n{scenario}"), &[]);
}
