//! Runs third-party NBD clients against a real node, to check protocol conformance and data
//! integrity.
//!
//! The cases run three times: here with one replica, in `interop_replicated` through a follower,
//! and in `interop_balanced` (crate `nbd-lb`) through a load balancer.

mod cases;

use nbd_testkit::{Cluster, ClusterBuilder};

/// Starts the cluster for the shared test cases.
fn start(builder: ClusterBuilder) -> Cluster {
    builder.start()
}
