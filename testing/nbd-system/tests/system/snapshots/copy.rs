//! Copies of snapshots, clones and volumes that were rolled back.

use std::fs;
use std::io::Read as _;
use std::process::Command;

use nbd_testkit::{Cluster, Snapshots};

use crate::copy::support::{Fixture, exits, unused_api_url};

const MIB: usize = 1 << 20;

/// Runs a command that must succeed, and returns its standard output.
#[track_caller]
fn output(command: &mut Command) -> Vec<u8> {
    let output = command.output().unwrap();
    assert!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
    output.stdout
}

/// The content of a volume of 1 MiB whose first blocks hold these bytes.
fn image(blocks: &[u8]) -> Vec<u8> {
    let mut content: Vec<u8> = blocks.iter().flat_map(|byte| [*byte; 4096]).collect();
    content.resize(MIB, 0);
    content
}

fn write_block(cluster: &Cluster, volume: &str, block: u64, byte: u8) {
    let mut client = cluster.front().connect(volume).unwrap();
    client.write(block * 4096, &[byte; 4096]).unwrap();
    client.disconnect().unwrap();
}

#[test]
fn a_snapshot_is_exported_and_attached_but_never_written() {
    let fixture = Fixture::managed("1MiB");
    let snapshots = Snapshots::of(&fixture.cluster);
    write_block(&fixture.cluster, "vol", 0, 1);
    // The full names belong to both shards.
    let names = ["a", "b", "c", "d", "e", "monday"];
    names.iter().for_each(|name| drop(snapshots.create("vol", name)));
    write_block(&fixture.cluster, "vol", 0, 2);
    for name in names {
        assert!(
            output(&mut fixture.nbdctl(&["export", &format!("vol@{name}"), "-"])) == image(&[1])
        );
    }
    let path = fixture.path("image");
    let file = path.to_str().unwrap();
    let mut without_api = fixture.nbdctl(&["export", "vol@monday", file, "--verify"]);
    exits(without_api.env("NBDCTL_SERVER", unused_api_url()), 0);
    assert!(fs::read(file).unwrap() == image(&[1]));
    let printed = output(&mut fixture.nbdctl(&["attach", "vol@monday", "--print"]));
    let printed = String::from_utf8(printed).unwrap();
    assert!(printed.contains("vol@monday") && printed.contains("-readonly"), "{printed}");

    for flag in ["--overwrite", "--create"] {
        let messages = fixture.refuses(&["import", file, "vol@monday", flag], 3);
        assert!(messages.contains("a snapshot is read-only"), "{messages}");
    }
    for arguments in [&["export", "vol@x", "-"], &["attach", "vol@x", "--print"]] {
        let messages = fixture.refuses(arguments, 2);
        assert!(messages.contains("there is no volume or snapshot \"vol@x\""), "{messages}");
    }
    assert_eq!(snapshots.get("/volumes")["items"].as_array().unwrap().len(), 1);
}

#[test]
fn an_export_never_continues_with_another_snapshot_of_the_same_name() {
    let fixture = Fixture::new("1GiB", 1);
    let snapshots = Snapshots::of(&fixture.cluster);
    // The export reads ahead, but the pipe stops it long before the end of the data.
    let mut client = fixture.node().connect("vol").unwrap();
    (0..1024).for_each(|number| client.write(number << 20, &[1; 512]).unwrap());
    let id = snapshots.create("vol", "monday");
    let mut export = fixture.nbdctl(&["export", "vol@monday", "-"]).spawn().unwrap();
    let mut stdout = export.stdout.take().unwrap();
    stdout.read_exact(&mut [0; 512]).unwrap();
    snapshots.delete(&id);
    snapshots.create("vol", "monday");
    std::io::copy(&mut stdout, &mut std::io::sink()).unwrap();
    let output = export.wait_with_output().unwrap();
    let messages = String::from_utf8(output.stderr).unwrap();
    assert!(messages.contains("snapshot \"vol@monday\" was deleted"), "{messages}");
    assert!(!output.status.success());
}

#[test]
fn a_data_directory_yields_snapshots_clones_and_volumes_that_were_rolled_back() {
    let mut fixture = Fixture::new("1MiB", 1);
    let snapshots = Snapshots::of(&fixture.cluster);
    write_block(&fixture.cluster, "vol", 0, 1);
    snapshots.create("vol", "monday");
    write_block(&fixture.cluster, "vol", 1, 2);
    snapshots.create("vol", "tuesday");
    snapshots.clone_volume("vol@tuesday", "clone");
    snapshots.roll_back("vol", "monday");
    write_block(&fixture.cluster, "clone", 0, 3);
    write_block(&fixture.cluster, "vol", 2, 4);

    let directory = fixture.node().data_directory().to_owned();
    let export = |name| {
        let mut command = Command::new(nbd_testkit::binary("nbdctl"));
        command.args(["export", name, "-", "--data-dir"]).arg(&directory);
        command
    };
    let check = || {
        let expected: [(_, &[u8]); 4] = [
            ("vol@monday", &[1]),
            ("vol@tuesday", &[1, 2]),
            ("clone", &[3, 2]),
            ("vol", &[1, 0, 4]),
        ];
        for (name, blocks) in expected {
            assert!(output(&mut export(name)) == image(blocks), "{name}");
        }
    };
    // The first check replays the log. A clean stop moves all data to the data file.
    fixture.cluster.node_mut().kill_9();
    check();
    fixture.cluster.node_mut().start();
    fixture.cluster.wait_until_serving();
    assert!(fixture.cluster.node_mut().terminate().success());
    check();
    let messages = exits(&mut export("vol@friday"), 2);
    assert!(messages.contains("the volume has the snapshots [monday, tuesday"), "{messages}");
}
