//! A log that exceeds the limit of the old version.
//!
//! The default limit of the new version is higher. After a downgrade, the old version must replay
//! such a log, and then accept writes.

use std::fs;

use super::Version;
use super::cluster::{End, LOG_OPTIONS, MixedCluster};

const VOLUME: &str = "long-log";

const MIB: usize = 1 << 20;

/// More than the limit in [`LOG_OPTIONS`].
const WRITTEN_MIB: u8 = 28;

/// Restarts a replica with a higher limit and fills its log. Its next start has the usual limit.
pub(super) fn fill(cluster: &mut MixedCluster, replica: usize) {
    cluster.set_arguments(replica, &["--log-bytes-max=128MiB", "--checkpoint-log-bytes=64MiB"]);
    cluster.replace_replica(replica, End::Stop, Version::New);
    cluster.set_arguments(replica, &LOG_OPTIONS);
    // The leader gets all writes through its log. A slow follower might copy chunks instead.
    cluster.make_leader(replica);
    let size = format!("--size={WRITTEN_MIB}MiB");
    cluster.nbdctl(cluster.control_version(), &["volume", "create", VOLUME, &size]);
    let mut client = cluster.balancer(0).connect(VOLUME).expect("attach");
    for number in 0..WRITTEN_MIB {
        client.write(u64::from(number) * MIB as u64, &vec![number + 1; MIB]).expect("write");
    }
    client.disconnect().expect("disconnect");
    let log = fs::read_dir(cluster.replica(replica).data_directory().join("log"));
    let segments = log.expect("list the log").count();
    assert!(4 * segments > usize::from(WRITTEN_MIB), "the log has only {segments} segments");
}

/// Compares the volume with what [`fill`] wrote, and deletes it.
pub(super) fn check(cluster: &MixedCluster) {
    let mut client = cluster.balancer(0).connect(VOLUME).expect("attach");
    for number in 0..WRITTEN_MIB {
        let data = client.read(u64::from(number) * MIB as u64, MIB).expect("read");
        assert!(data == vec![number + 1; MIB], "wrong data in MiB {number}");
    }
    client.disconnect().expect("disconnect");
    cluster.nbdctl(cluster.control_version(), &["volume", "rm", "--yes", "--force", VOLUME]);
}
