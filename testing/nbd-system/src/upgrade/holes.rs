//! Data in slots whose disk space the new version has returned to the file system.
//!
//! The old version may not know such holes. It then writes to them without updating the list of
//! holes, and the new version must not take that data for free space.

use std::os::unix::fs::MetadataExt as _;

use nbd_testkit::{NbdClient, wait_for};

use super::cluster::MixedCluster;

const VOLUME: &str = "holes";

const MIB: usize = 1 << 20;

/// Well above the unused space that a replica keeps.
const VOLUME_MIB: u8 = 192;

/// The disk space that a replica must return.
const RETURNED_BYTES_MIN: u64 = 64 << 20;

/// Fills and deletes a volume, and waits until a replica of the new version has punched holes.
pub(super) fn punch(cluster: &MixedCluster, replica: usize) {
    fill(cluster);
    let data = cluster.replica(replica).data_directory().join("data");
    let allocated = || data.metadata().expect("inspect the data file").blocks() * 512;
    let before = allocated();
    cluster.nbdctl(cluster.control_version(), &["volume", "rm", "--yes", "--force", VOLUME]);
    wait_for("holes in the data file", || match allocated() {
        now if now + RETURNED_BYTES_MIN <= before => Ok(()),
        now => Err(format!("it had {before} bytes, and has {now}")),
    });
}

/// Creates a volume that is large enough to need the slots of the holes.
pub(super) fn fill(cluster: &MixedCluster) {
    let size = format!("--size={VOLUME_MIB}MiB");
    cluster.nbdctl(cluster.control_version(), &["volume", "create", VOLUME, &size]);
    for_each_mib(cluster, |client, offset, data| client.write(offset, data).expect("write"));
}

/// Compares the volume with what [`fill`] wrote.
pub(super) fn check(cluster: &MixedCluster) {
    for_each_mib(cluster, |client, offset, data| {
        assert!(client.read(offset, MIB).expect("read") == data, "wrong data at {offset}");
    });
}

fn for_each_mib(cluster: &MixedCluster, action: impl Fn(&mut NbdClient, u64, &[u8])) {
    let mut client = cluster.balancer(0).connect(VOLUME).expect("attach");
    for number in 0..VOLUME_MIB {
        action(&mut client, u64::from(number) * MIB as u64, &vec![number + 1; MIB]);
    }
    client.disconnect().expect("disconnect");
}
