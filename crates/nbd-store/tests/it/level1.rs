//! Opens a data directory that a release wrote at format level 1. Every later version must pass.
//!
//! `../golden/level1/README.md` describes the directory.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;

use nbd_log::io::FileDisk;
use nbd_model::{BlockStatus, ShardId, VolumeId};
use nbd_store::StoreOptions;

use crate::common::{self, MIB, Node};

const PLAIN: VolumeId = VolumeId(1);
const LABELLED: VolumeId = VolumeId(2);

fn open(directory: &Path) -> Node {
    let options = StoreOptions {
        cluster: "golden".parse().unwrap(),
        node: "nbd-1-1".parse().unwrap(),
        shards: vec![ShardId(0)],
        segment_bytes: 4 * MIB,
        log_bytes_max: 24 * MIB,
        ..common::options()
    };
    Node::open_with(&Arc::new(FileDisk::open(&directory.join("nbd-1-1")).unwrap()), options)
        .unwrap()
}

fn check_volumes(node: &Node, directory: &Path) {
    let volumes = node.reader.volumes();
    let mut found: Vec<_> = volumes.iter().map(|volume| (volume.id.0, &*volume.name)).collect();
    found.sort_unstable();
    // Volumes 3 and 4 were deleted, one before the checkpoint and one after it.
    assert_eq!(found, [(1, "plain"), (2, "labelled"), (5, "Straße ü")]);
    for volume in &volumes {
        let expected = fs::read(directory.join("expected").join(&*volume.name)).unwrap();
        assert_eq!(volume.size, expected.len() as u64, "the size of {}", volume.name);
        let content = node.read(volume.id, 0, expected.len()).unwrap();
        let wrong = content.iter().zip(&expected).position(|(found, expected)| found != expected);
        assert_eq!(wrong, None, "the first wrong byte of {}", volume.name);
    }

    let labelled = node.reader.volume(LABELLED).unwrap();
    let labels: Vec<_> = labelled.labels.iter().map(|(key, value)| (&**key, &**value)).collect();
    assert_eq!(labels, [("team", "a"), ("tier", "silver"), ("zone", "2")]);
    assert_eq!(&*labelled.description, "höhe ≥ 1");
    assert!(labelled.key != 0 && labelled.created_ms < labelled.modified_ms, "{labelled:?}");

    for (first_kib, len_kib, status) in [
        (0, 36, BlockStatus::DATA),
        (36, 4, BlockStatus::HOLE),
        (60, 72, BlockStatus::HOLE),
        (188, 68, BlockStatus::HOLE),
        (512, 8, BlockStatus::ZERO),
    ] {
        let extents =
            node.reader.stored().block_status(PLAIN, first_kib << 10, len_kib << 10, 9).unwrap();
        let statuses: Vec<_> = extents.iter().map(|extent| extent.status).collect();
        assert_eq!(statuses, [status], "at {first_kib} KiB");
    }
}

fn check_sessions_and_members(node: &Node) {
    let mut attached: Vec<_> = node.reader.sessions().iter().map(|it| it.volume).collect();
    attached.sort_unstable();
    assert_eq!(attached, [PLAIN, LABELLED]);
    let replicas = node.reader.replicas();
    let found: Vec<_> = replicas.iter().map(|it| (it.id.get(), it.node.as_str())).collect();
    assert_eq!(found, [(1, "nbd-1-1"), (2, "nbd-1-2"), (3, "nbd-1-3")]);
    assert_eq!(node.reader.cordoned(), ["nbd-1-3".parse().unwrap()].into());
}

#[test]
fn a_directory_of_level_1_opens_whole() {
    let directory = tempfile::tempdir().unwrap();
    let directory = directory.path();
    let archive = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/golden/level1/files.tar.gz");
    let unpacked = Command::new("tar").arg("-xzf").arg(archive).current_dir(directory).status();
    assert!(unpacked.unwrap().success());

    let mut node = open(directory);
    check_volumes(&node, directory);
    check_sessions_and_members(&node);
    // Some blocks were only in the log. The others came from the release's checkpoint.
    let report = node.checkpointer.run().unwrap();
    assert!((20..60).contains(&report.blocks) && report.corrupt_blocks == 0, "{report:?}");
    drop(node);

    let node = open(directory);
    check_volumes(&node, directory);
    check_sessions_and_members(&node);
}
