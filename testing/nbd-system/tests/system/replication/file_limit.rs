//! The data file reaches its greatest size while the disk has space, as on ext4 at 16 TiB.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;

use nbd_proto::NbdError;
use nbd_testkit::{binary, wait_until};

use crate::control::api::{control, wait_for};
use crate::replication::{MIB, builder};

const CHUNK: u64 = 64 << 10;
const LIMIT: u64 = 24 * MIB;

// Bug: the nodes acknowledged writes beyond the limit, exited together, and did not start again.
#[test]
fn clients_get_enospc_at_the_greatest_size_of_a_file() {
    // The logs may grow by more than the limit, which concerns only the shared file system.
    let mut cluster = builder().prepare();
    // SIGXFSZ ends a node at any attempt to pass the limit.
    let (wrapper, program) = (cluster.directory().join("limited"), binary("nbd-replica"));
    let (sectors, program) = (LIMIT / 512, program.display());
    fs::write(&wrapper, format!("#!/bin/sh\nulimit -f {sectors}\nexec '{program}' \"$@\"\n"))
        .unwrap();
    fs::set_permissions(&wrapper, Permissions::from_mode(0o755)).unwrap();
    for node in cluster.nodes() {
        node.set_program(wrapper.clone());
        node.spawn();
    }
    cluster.wait_until_serving();
    let (control, mut client) = (control(&cluster), cluster.at(0).connect("volume").unwrap());

    let content = |chunk: u64| chunk.to_le_bytes().repeat(512);
    let refusal = (0..client.size() / CHUNK)
        .find_map(|chunk| Some((chunk, client.write(chunk * CHUNK, &content(chunk)).err()?)));
    let (stored, error) = refusal.expect("the nodes have accepted more than fits");
    assert_eq!(error.nbd_error(), Some(NbdError::NoSpc), "{error}");
    assert!(stored * CHUNK >= LIMIT * 3 / 4, "only {stored} chunks fit");
    wait_for(&control, "cluster/health", |health| {
        health["warnings"].as_array().unwrap().iter().any(|warning| {
            warning["kind"] == "disk_nearly_full" && warning["advice"].to_string().contains("XFS")
        })
    });

    drop(client);
    cluster.nodes().iter_mut().for_each(|node| node.kill_9());
    cluster.nodes().iter_mut().for_each(|node| node.spawn());
    cluster.wait_until_serving();
    let mut client = cluster.at(0).connect("volume").unwrap();
    for chunk in 0..stored {
        assert!(client.read(chunk * CHUNK, 4096).unwrap() == content(chunk), "chunk {chunk}");
    }
    client.trim(0, 4 * MIB).unwrap();
    wait_until("the space of the trim", || client.write(stored * CHUNK, &[1; 1 << 20]).is_ok());
    cluster.wait_until_equal();
}
