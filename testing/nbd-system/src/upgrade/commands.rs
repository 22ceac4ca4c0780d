//! Everyday commands of `nbdctl`, for a control API and replicas of any version.

use std::fs;

use serde_json::{Value, json};

use super::Version;
use super::cluster::{MixedCluster, REPLICAS};

const VOLUME: &str = "commands";

const IMAGE_BYTES: usize = 1 << 20;

/// Takes a volume through its life with the `nbdctl` of `version`, and inspects the cluster.
pub(super) fn run(cluster: &MixedCluster, version: Version) {
    let nbdctl = |arguments: &[&str]| cluster.nbdctl(version, arguments);
    nbdctl(&["volume", "create", VOLUME, "--size=1MiB", "--label=a=1", "--label=b=2"]);
    copy_image(cluster, version);
    nbdctl(&["volume", "set", VOLUME, "--description=höhe", "--label=c=3", "--unlabel=a"]);
    nbdctl(&["volume", "grow", VOLUME, "2MiB"]);
    let volume = nbdctl(&["volume", "show", VOLUME]);
    let found = json!([volume["size"], volume["description"], volume["labels"]]);
    assert_eq!(found, json!([2 << 20, "höhe", {"b": "2", "c": "3"}]));
    assert_eq!(column(&nbdctl(&["volume", "list", "--label=c=3"]), "name"), [VOLUME]);
    nbdctl(&["volume", "rm", "--yes", "--force", VOLUME]);
    let deleted = cluster.try_nbdctl(version, &["volume", "show", VOLUME]);
    assert_eq!(deleted.status.code(), Some(2), "{deleted:?}");

    let sessions = nbdctl(&["session", "list"]);
    assert!(column(&sessions, "volume").iter().any(|name| *name == "load"), "{sessions}");
    let shards = nbdctl(&["shard", "list"]);
    assert_eq!(json!(column(&shards, "shard")), json!(Vec::from_iter(cluster.shards())));
    assert_eq!(column(&nbdctl(&["node", "list"]), "node").len(), REPLICAS);
    let node = cluster.replica(0).name();
    for (command, is_cordoned) in [("cordon", true), ("uncordon", false)] {
        nbdctl(&["node", command, node]);
        assert_eq!(nbdctl(&["node", "show", node])["cordoned"], is_cordoned);
    }
    assert!(nbdctl(&["operation", "list"]).is_array());
}

/// Imports an image through one load balancer, and exports it through the other.
fn copy_image(cluster: &MixedCluster, version: Version) {
    let image: Vec<u8> = (1..=251).cycle().take(IMAGE_BYTES).collect();
    let file = cluster.directory().join("image");
    fs::write(&file, &image).expect("write an image");
    let file = file.to_str().expect("a temporary path in UTF-8");
    let copy = |arguments: [&str; 3], balancer| {
        let nbd = format!("--nbd=127.0.0.1:{}", cluster.balancer(balancer).nbd_address().1);
        let output = cluster.command(version).args(arguments).arg(nbd).output();
        let output = output.expect("start nbdctl");
        assert!(output.status.success(), "{arguments:?}: {output:?}");
    };
    copy(["import", file, VOLUME], 0);
    fs::remove_file(file).expect("remove the image");
    copy(["export", VOLUME, file], 1);
    assert!(fs::read(file).expect("read the exported image") == image, "the export differs");
}

/// One field of each object in a list.
fn column<'a>(list: &'a Value, field: &str) -> Vec<&'a Value> {
    let items = list.as_array().unwrap_or_else(|| panic!("{list} is not a list"));
    items.iter().map(|item| &item[field]).collect()
}
