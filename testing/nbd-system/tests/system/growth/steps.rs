//! Steps in the life of a cluster, which several tests share.

use nbd_testkit::{Cluster, ServerProcess, noise, wait_for};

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
