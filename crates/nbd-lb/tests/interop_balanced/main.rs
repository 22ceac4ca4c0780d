//! Runs the `interop` cases of `nbd-replica` through a load balancer with two shards. It must
//! behave like a replica and list the volumes of both shards together.

#[path = "../../../nbd-replica/tests/interop/cases/mod.rs"]
mod cases;
mod tls;

use nbd_testkit::{Cluster, ClusterBuilder};

/// Starts the cluster for the shared test cases.
fn start(builder: ClusterBuilder) -> Cluster {
    let mut cluster = builder.shards(&[&["nbd-1-1"], &["nbd-2-1"]]).start();
    cluster.put_balancer_in_front();
    cluster
}
