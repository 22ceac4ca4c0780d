//! Checks that the current program serves the data that a release wrote.

use std::path::Path;

use serde_json::{Value, json};

use super::cluster::{MixedCluster, REPLICAS};
use super::{Release, Version};

/// The fields of a volume that the data directory stores.
const STORED_FIELDS: [&str; 7] =
    ["name", "id", "size", "description", "labels", "created", "modified"];

/// Starts the `nbdctl` at `program` on the untouched data of `release`, and reads all volumes and
/// snapshots from each replica.
///
/// # Panics
/// If a replica does not start, serves wrong content, or needs a repair.
pub fn open_data(release: &Release, program: &Path) {
    // `expected.json` has no labels, so the release itself reports them from its own copy.
    let (expected, snapshots, ids) = {
        let mut cluster = MixedCluster::prepare(release, program, Version::Old);
        cluster.start_replicas(&[0, 1, 2]);
        let snapshots = if release.has_snapshots() { snapshot_names(&cluster) } else { Vec::new() };
        (catalogue(&cluster, release), snapshots, [0, 1, 2].map(|it| cluster.replica_ids(it)))
    };
    let names: Vec<&str> = expected.iter().filter_map(|volume| volume["name"].as_str()).collect();
    assert_eq!(names, release.volume_names());
    assert!(expected.iter().any(|volume| volume["labels"] != json!({})), "{expected:?}");

    let mut cluster = MixedCluster::prepare(release, program, Version::New);
    // These two were killed. They serve alone at first, so the third cannot supply lost entries.
    cluster.start_replicas(&[1, 2]);
    for index in [1, 2, 0] {
        if index == 0 {
            cluster.start_replicas(&[0]);
        }
        // The leader answers all reads from its own store.
        cluster.make_leader(index);
        assert_eq!(catalogue(&cluster, release), expected);
        release.check_content(cluster.replica(index).nbd_address());
    }
    let listed = cluster.nbdctl(Version::New, &["volume", "list"]);
    assert_eq!(listed.as_array().map(Vec::len), Some(names.len()), "{listed}");
    assert_eq!(snapshot_names(&cluster), snapshots);
    cluster.wait_equal();
    for (index, id) in (0..REPLICAS).zip(ids) {
        let replica = cluster.replica(index);
        assert_eq!(cluster.replica_ids(index), id, "{} has rejoined", replica.name());
        for metric in ["resync_chunks_total", "integrity_repaired_blocks_total"] {
            assert_eq!(replica.metric(metric), Some(0.0), "{metric} of {}", replica.name());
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

/// The export names of all snapshots, sorted.
fn snapshot_names(cluster: &MixedCluster) -> Vec<String> {
    let listed = cluster.nbdctl(cluster.control_version(), &["snapshot", "list"]);
    let name = |snapshot: &Value| snapshot["export"].as_str().expect("a name").to_owned();
    let mut names: Vec<_> = listed.as_array().expect("a list").iter().map(name).collect();
    names.sort_unstable();
    names
}
