//! Failures and recovery of three replica processes, as clients and operators see them.
//!
//! - [`formation`]: a new cluster forms.
//! - [`failover`]: the leader is lost under load.
//! - [`catch_up`]: a replica returns with old or missing data.
//! - [`damaged`]: a node starts with a damaged log or damaged metadata.
//! - [`direct_writes`]: large writes bypass the log.
//! - [`majority`]: the majority is lost.
//! - [`identity`]: data directories are swapped.
//! - [`full_disk`]: followers have less space than the leader.
//! - [`file_limit`]: the data file cannot grow as large as the disk.
//! - [`long_ranges`]: trims of gigabytes.
//! - [`isolation`]: an isolated node exits.
//! - [`leader_metrics`]: metrics of writes and members.
//! - [`members`]: replicas are removed and added.
//! - [`relocation`]: a node changes its address.
//! - [`repair`]: stored blocks are corrupted.
//! - [`reused_space`]: a resync lacks space for both the old and the new data.
//! - [`sessions`]: orphaned sessions are closed.
//! - [`shared_disk`]: other nodes or programs use the disk.
//! - [`sick_parts`]: disks are slow, or a link drops large packets.

mod backlog;
pub(crate) mod catch_up;
mod damaged;
mod direct_writes;
mod failover;
mod file_limit;
mod formation;
mod full_disk;
mod identity;
mod isolation;
mod leader_metrics;
mod local_reads;
mod long_ranges;
mod majority;
pub(crate) mod members;
mod relocation;
pub(crate) mod repair;
mod reused_space;
mod sessions;
mod shared_disk;
mod sick_parts;

use nbd_testkit::load::{Load, LoadOptions};
use nbd_testkit::{Cluster, ClusterBuilder, NbdClient, Target, seed};

pub(crate) const MIB: u64 = 1 << 20;

/// Three replicas with 64 MiB volumes, and a log small enough to force checkpoints and segment
/// reuse.
pub(crate) fn builder() -> ClusterBuilder {
    Cluster::builder()
        .replicas(3)
        .argument("--log-segment-bytes=4MiB")
        .argument("--log-bytes-max=32MiB")
        .argument("--checkpoint-log-bytes=4MiB")
        .argument("--log-cache-bytes=4MiB")
}

pub(crate) fn cluster() -> Cluster {
    let mut cluster = builder().start();
    cluster.wait_until_serving();
    cluster
}

/// Restarts the leader until the node at `index` leads.
pub(crate) fn make_leader(cluster: &mut Cluster, index: usize) {
    loop {
        let leader = cluster.wait_leader();
        if leader == index {
            return;
        }
        cluster.at_mut(leader).restart();
        cluster.wait_until_serving();
    }
}

/// Starts a small two-thread load that is quick to verify.
fn load(targets: &[Target]) -> Load {
    let seed = seed();
    let options = LoadOptions { threads: 2, region_bytes: 1 << 20, seed, ..Default::default() };
    Load::start(targets, options)
}

/// Stops the load, verifies its data through every node, and checks that all replicas are equal.
fn finish(load: Load, cluster: &mut Cluster) -> nbd_testkit::load::FinishedLoad {
    cluster.wait_until_serving();
    let mut finished = load.stop().unwrap_or_else(|failure| panic!("{failure}"));
    for target in cluster.targets() {
        finished.verify(&target).unwrap_or_else(|failure| panic!("{failure}"));
    }
    finished.check_history().unwrap_or_else(|failure| panic!("{failure}"));
    cluster.wait_until_equal();
    finished
}

/// Writes `len` bytes at `offset`, with a pattern that encodes the position and `round`.
pub(crate) fn fill(client: &mut NbdClient, offset: u64, len: u64, round: u64) {
    for offset in (offset..offset + len).step_by(1 << 20) {
        client.write(offset, &pattern(offset, round)).expect("write");
    }
}

/// Asserts that the range holds the pattern of [`fill`].
#[track_caller]
pub(crate) fn assert_pattern(client: &mut NbdClient, offset: u64, len: u64, round: u64) {
    for offset in (offset..offset + len).step_by(1 << 20) {
        let content = client.read(offset, 1 << 20).expect("read");
        assert!(content == pattern(offset, round), "content at {offset}");
    }
}

/// One MiB in which every 16-byte unit is unique.
fn pattern(offset: u64, round: u64) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(1 << 20);
    for position in (offset..offset + MIB).step_by(16) {
        bytes.extend_from_slice(&(position ^ 0xc1de_0000_0000_0000).to_le_bytes());
        bytes.extend_from_slice(&(round + 1).to_le_bytes());
    }
    bytes
}
