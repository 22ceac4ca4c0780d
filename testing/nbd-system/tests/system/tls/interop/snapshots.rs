//! A snapshot over TLS.

use nbd_testkit::{Snapshots, require_tools};

use super::cluster;
use crate::interop::Exports as _;
use crate::support::command::tool;

#[test]
fn nbdcopy_reads_a_snapshot() {
    require_tools!["nbdcopy"];
    let cluster = cluster("4KiB");
    let snapshots = Snapshots::of(&cluster.nodes);
    let mut writer = cluster.connect("volume").unwrap();
    writer.write(0, &[b'a'; 4096]).unwrap();
    snapshots.create("volume", "monday");
    writer.write(0, &[b'b'; 4096]).unwrap();
    assert_eq!(tool("nbdcopy").args([&cluster.uri("volume@monday"), "-"]).run(), "a".repeat(4096));
}
