//! Runs the `interop` cases against a follower in a group of three. Forwarding to the leader must
//! be invisible to the clients.

#[path = "../interop/cases/mod.rs"]
mod cases;

use nbd_testkit::{Cluster, ClusterBuilder};

/// Starts the cluster for the shared test cases.
fn start(builder: ClusterBuilder) -> Cluster {
    let mut cluster = builder.replicas(3).start();
    cluster.wait_until_serving();
    cluster.put_in_front(cluster.followers()[0]);
    cluster
}
