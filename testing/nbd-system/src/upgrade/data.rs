//! Checks that the current program serves the data that a release wrote.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use serde_json::{Value, json};

use super::cluster::{MixedCluster, REPLICAS};
use super::content::Content;
use super::{Release, Version};

/// The fields of a volume that the data directory stores.
const STORED_FIELDS: [&str; 10] = [
    "name",
    "id",
    "size",
    "description",
    "labels",
    "created",
    "modified",
    "snapshot_schedule",
    "iops_limit",
    "bandwidth_limit",
];

/// Starts the `nbdctl` at `program` on the data of `release`, and reads all volumes and
/// snapshots from each replica.
///
/// # Panics
/// If a replica does not start, serves wrong content, or needs a repair.
pub fn open_data(release: &Release, program: &Path) {
    // The lists lack labels and some snapshots, so the release reports them from its own copy.
    let mut old = MixedCluster::prepare(release, program, Version::Old);
    old.start_replicas(&[0, 1, 2]);
    let expected = catalogue(&old, release);
    let snapshots = if release.has_snapshots() { snapshots_at(&old, 0) } else { BTreeMap::new() };
    let ids = [0, 1, 2].map(|index| old.replica_ids(index));
    let is_automatic = old.has_automatic_placement();
    drop(old);
    let names: Vec<&str> = expected.iter().filter_map(|volume| volume["name"].as_str()).collect();
    assert_eq!(names, release.volume_names());
    assert!(expected.iter().any(|volume| volume["labels"] != json!({})), "{expected:?}");

    let mut cluster = MixedCluster::prepare(release, program, Version::New);
    // These two were killed. They serve alone at first, so the third cannot supply lost entries.
    for index in [1, 2] {
        approve_copy(cluster.replica(index).data_directory());
    }
    cluster.start_replicas(&[1, 2]);
    assert_eq!(cluster.has_automatic_placement(), is_automatic);
    cluster.pause_planner();
    for index in [1, 2, 0] {
        if index == 0 {
            cluster.start_replicas(&[0]);
        }
        // The leader answers all reads from its own store.
        cluster.make_leader(index);
        assert_eq!(catalogue(&cluster, release), expected);
        release.check_content(cluster.replica(index).nbd_address());
        assert_eq!(snapshots_at(&cluster, index), snapshots);
    }
    let listed = cluster.nbdctl(Version::New, &["volume", "list"]);
    assert_eq!(listed.as_array().map(Vec::len), Some(names.len()), "{listed}");
    cluster.wait_equal();
    for (index, id) in (0..REPLICAS).zip(ids) {
        let replica = cluster.replica(index);
        assert_eq!(cluster.replica_ids(index), id, "{} has rejoined", replica.name());
        for metric in ["resync_chunks_total", "integrity_repaired_blocks_total"] {
            assert_eq!(replica.metric(metric), Some(0.0), "{metric} of {}", replica.name());
        }
    }
}

/// An unpacked directory is a copy, which does not vote while another voter is down. This follows
/// "Old copies of a data directory" in docs/RECOVERY.md.
fn approve_copy(directory: impl AsRef<Path>) {
    for entry in fs::read_dir(directory).expect("open a data directory") {
        let entry = entry.expect("list a data directory");
        if entry.file_name().to_string_lossy().starts_with("origin-") {
            fs::remove_file(entry.path()).expect("delete the origin of a shard");
        }
    }
}

/// The stored fields of the release's volumes, sorted by name.
pub(super) fn catalogue(cluster: &MixedCluster, release: &Release) -> Vec<Value> {
    let listed = cluster.nbdctl(cluster.control_version(), &["volume", "list"]);
    let names = release.volume_names();
    let volumes = listed.as_array().expect("a list of volumes").iter();
    let stored = |volume: &Value| STORED_FIELDS.map(|key| (key, volume[key].clone()));
    volumes
        .filter(|volume| names.iter().any(|name| volume["name"] == *name))
        .map(|volume| stored(volume).into_iter().collect())
        .collect()
}

/// Reads all snapshots through one replica. The keys are their export names.
fn snapshots_at(cluster: &MixedCluster, replica: usize) -> BTreeMap<String, Content> {
    let listed = cluster.nbdctl(cluster.control_version(), &["snapshot", "list"]);
    let read = |snapshot: &Value| {
        let export = snapshot["export"].as_str().expect("a name");
        (export.to_owned(), Content::read(cluster.replica(replica).nbd_address(), export))
    };
    listed.as_array().expect("a list").iter().map(read).collect()
}
