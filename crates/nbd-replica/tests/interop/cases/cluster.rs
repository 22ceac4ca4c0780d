//! The cluster under test.

use nbd_testkit::Cluster;

pub(crate) const KIB: u64 = 1 << 10;
pub(crate) const MIB: u64 = 1 << 20;

/// Starts a cluster with volumes of `size`, such as `64MiB`. The small log forces checkpoints, so
/// that reads come from both the data file and the log.
pub(crate) fn cluster(size: &str) -> Cluster {
    let builder = Cluster::builder().default_size(size);
    let builder = builder.argument("--log-segment-bytes=8MiB").argument("--log-bytes-max=64MiB");
    crate::start(builder.argument("--checkpoint-log-bytes=8MiB"))
}
