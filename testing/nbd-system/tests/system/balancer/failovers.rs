//! Third-party clients of a load balancer see only a pause during any kind of failover.
//!
//! [`fio`] writes and verifies blocks. [`file_system`] runs the workload of [`files`] on a mounted
//! ext4. [`leaders`] triggers the failovers.

mod file_system;
mod files;
mod fio;
mod leaders;

use std::sync::atomic::{AtomicBool, Ordering};

use nbd_testkit::Cluster;

const MIB: u64 = 1 << 20;

/// Starts a load balancer and three replicas whose network can be partitioned.
fn cluster() -> Cluster {
    let mut cluster = Cluster::builder()
        .replicas(3)
        .proxied()
        .argument("--log-segment-bytes=8MiB")
        .argument("--log-bytes-max=64MiB")
        .argument("--checkpoint-log-bytes=8MiB")
        .start();
    cluster.wait_until_serving();
    cluster.put_balancer_in_front();
    cluster
}

/// Sets a stop flag on drop, so that a worker thread also ends when the test panics.
struct SetOnDrop<'a>(&'a AtomicBool);

impl Drop for SetOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}
