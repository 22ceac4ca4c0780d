//! Checks that the current program restores and continues the backups of a release.

use std::collections::BTreeMap;
use std::path::Path;

use serde_json::Value;

use super::Release;
use super::Version::{self, New, Old};
use super::cluster::MixedCluster;
use super::content::Content;

const REPOSITORY: &str = "repository";

/// Restores each backup of `release` with the `nbdctl` at `program`. Then adds an incremental
/// backup of each volume.
///
/// # Panics
/// If the release has no repository, a command fails, or any content differs.
pub fn open_backups(release: &Release, program: &Path) {
    let mut cluster = MixedCluster::prepare(release, program, New);
    release.unpack_repository(cluster.directory());
    cluster.start_replicas(&[0, 1, 2]);
    // The restored volumes would make the planner split shards.
    cluster.pause_planner();
    let address = cluster.replica(0).nbd_address();

    let backups = list(&cluster, Old);
    assert_eq!(list(&cluster, New), backups);
    let mut newest = BTreeMap::new();
    for [volume, id] in backups {
        // `expected-backups.json` lacks the older backups, so the release itself reads them.
        let expected = export(&cluster, Old, &volume, &id);
        let restored = format!("restored-{id}");
        run(&cluster, New, &["restore", REPOSITORY, &volume, "--at", &id, "--as", &restored]);
        expected.check(address, &restored);
        newest.insert(volume, expected);
    }
    assert_eq!(newest, release.backups);

    for volume in newest.keys() {
        let added = &json(&cluster, New, &["backup", REPOSITORY, volume])[0];
        assert_eq!(added["full"], false, "the base of the release was not used: {added}");
        let id = added["id"].as_str().expect("a backup has an id");
        export(&cluster, New, volume, id).check(address, volume);
    }
    run(&cluster, New, &["repo", "check", REPOSITORY, "--read-data"]);
}

/// The volume and the id of each backup, oldest first.
fn list(cluster: &MixedCluster, version: Version) -> Vec<[String; 2]> {
    let text = |value: &Value| value.as_str().expect("a string").to_owned();
    let backups = json(cluster, version, &["repo", "list", REPOSITORY]);
    backups.iter().map(|backup| [text(&backup["volume"]), text(&backup["id"])]).collect()
}

fn export(cluster: &MixedCluster, version: Version, volume: &str, id: &str) -> Content {
    Content::of(&run(cluster, version, &["repo", "export", REPOSITORY, volume, "-", "--at", id]))
}

fn json(cluster: &MixedCluster, version: Version, arguments: &[&str]) -> Vec<Value> {
    let printed = run(cluster, version, &[arguments, &["--json"]].concat());
    serde_json::from_slice(&printed).expect("a list in JSON")
}

/// Runs `nbdctl` with the key of the repository, and returns its standard output.
fn run(cluster: &MixedCluster, version: Version, arguments: &[&str]) -> Vec<u8> {
    let mut command = cluster.command(version);
    command.current_dir(cluster.directory()).env("NBDCTL_KEY_FILE", "repository.key");
    command.env("NBDCTL_NBD", format!("127.0.0.1:{}", cluster.replica(0).nbd_address().1));
    let output = command.args(arguments).output().expect("start nbdctl");
    let message = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{} nbdctl {arguments:?}: {message}", version.name());
    output.stdout
}
