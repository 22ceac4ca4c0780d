//! The addresses at which the control API calls nodes.

use std::fs;
use std::path::Path;

use nbd_testkit::Cluster;

use crate::control::api::{control, create, get, wait_for};

fn copy_directory(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    for entry in fs::read_dir(from).unwrap().map(Result::unwrap) {
        let to = to.join(entry.file_name());
        if entry.file_type().unwrap().is_dir() {
            copy_directory(&entry.path(), &to);
        } else {
            fs::copy(entry.path(), to).unwrap();
        }
    }
}

// Goal: a restored copy with its own `cluster.toml` leaves the original cluster alone, although its
// data directories hold the original addresses.
#[test]
fn a_restored_copy_calls_only_its_own_nodes() {
    let builder = Cluster::builder().replicas(3).argument("--log-segment-bytes=4MiB");
    let (mut original, mut copy) = (builder.clone().start(), builder.prepare());
    let original_control = control(&original);
    create(&original_control, "b");
    original.nodes().iter_mut().for_each(|node| node.kill_9());
    for index in 0..3 {
        copy_directory(original.at(index).data_directory(), copy.at(index).data_directory());
    }
    for cluster in [&mut original, &mut copy] {
        cluster.nodes().iter_mut().for_each(|node| node.spawn());
        cluster.wait_until_serving();
    }

    let copy_control = control(&copy);
    wait_for(&copy_control, "cluster/health", |health| health["status"] == "ok");
    for node in copy.nodes() {
        let (host, port) = node.grpc_address();
        let listed = get(&copy_control, &format!("nodes/{}", node.name()));
        assert_eq!(listed["grpc"], format!("{host}:{port}"));
    }
    let deleted = copy_control.send("DELETE", "/api/v1/volumes/b?force=true", &[], "");
    assert_eq!(deleted.status, 204, "{deleted:?}");
    assert_eq!(copy_control.get("/api/v1/volumes/b").status, 404);
    get(&original_control, "volumes/b");
}
