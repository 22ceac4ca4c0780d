//! Clients read snapshots while the volume is written.

use std::fs::{self, File};
use std::io::Write as _;
use std::path::Path;
use std::sync::mpsc;
use std::thread;

use nbd_testkit::{Ext4Image, Snapshots, require_tools};

use crate::interop::{Front, for_each_front};
use crate::support::command::tool;
use crate::support::content::{assert_same_file, ext4_image, noise, scattered_image};
use crate::support::map::{assert_same_map, json, nbdinfo_map, qemu_map};
use crate::support::mount::{MountedVolume, require_mounts};
use crate::support::{KIB, MIB};

for_each_front! {
    tools_read_a_snapshot_while_its_volume_is_written,
    a_snapshot_of_a_busy_file_system_is_clean_and_has_all_synced_files,
}

/// Repeats `step` on another thread while `check` runs. Steps get the numbers from 0 on. The
/// receiver of `check` yields the number of each finished step.
fn under_load(mut step: impl FnMut(u64) + Send, check: impl FnOnce(mpsc::Receiver<u64>)) {
    let (finished, receiver) = mpsc::channel();
    thread::scope(|scope| {
        scope.spawn(move || {
            (0..).try_for_each(|number| {
                step(number);
                finished.send(number)
            })
        });
        check(receiver);
    });
}

fn tools_read_a_snapshot_while_its_volume_is_written(front: Front) {
    require_tools!["nbdinfo", "nbdcopy", "qemu-img"];
    let cluster = front.cluster("8MiB");
    let snapshots = Snapshots::of(&cluster);
    let (image, copy) = (cluster.directory().join("image"), cluster.directory().join("copy"));
    let (volume, snapshot) = (cluster.front().uri("volume"), cluster.front().uri("volume@monday"));
    scattered_image(&image, 8 * MIB);
    tool("nbdcopy").arg(&image).arg(&volume).run();
    let map = nbdinfo_map(&volume);
    snapshots.create("volume", "monday");

    let mut writer = cluster.front().connect("volume").unwrap();
    let change = |number: u64| {
        // The ranges cross the limits of chunks, and reach all parts of the volume.
        let offset = |number: u64| number * 1_000_003 % (8 * MIB - 128 * KIB);
        writer.write(offset(2 * number), &noise(number, 100_000)).unwrap();
        writer.trim(offset(2 * number + 1), 128 * KIB).unwrap();
    };
    under_load(change, |finished| {
        // This much data starts a checkpoint.
        assert!(finished.iter().any(|number| number == 100));
        let export = &json(&tool("nbdinfo").args(["--json", &snapshot]).run())["exports"][0];
        assert_eq!(export["export-name"], "volume@monday");
        assert_eq!(export["export-size"], 8 * MIB);
        assert!(export["is_read_only"] == true && export["can_multi_conn"] == true, "{export}");
        assert_same_map(&nbdinfo_map(&snapshot), &map);
        assert_same_map(&qemu_map(&snapshot), &map);
        tool("nbdcopy").args(["--connections=4", "--threads=4", &snapshot]).arg(&copy).run();
        assert_same_file(&copy, &image);
        tool("qemu-img").args(["compare", "-f", "raw", "-F", "raw", &snapshot]).arg(&image).run();
        assert!(!tool("nbdcopy").arg(&image).arg(&snapshot).outcome().status.success());
    });
    let listed = json(&tool("nbdinfo").args(["--list", "--json", &cluster.front().uri("")]).run());
    assert_eq!(listed["exports"].as_array().unwrap().len(), 1, "{listed}");
}

/// The load adds at most this many files, so that the file system never fills up.
const FILES_MAX: u64 = 2000;

fn file_content(number: u64) -> Vec<u8> {
    noise(number, 1000 + usize::try_from(number * 7919 % 20_000).expect("a small number"))
}

/// Adds a synced file to `directory`, and leaves changes of another file unsynced.
fn add_file(directory: &Path, number: u64) {
    let scratch = directory.join("scratch");
    fs::write(&scratch, noise(number, 30_000)).expect("write a file");
    if number >= FILES_MAX {
        return;
    }
    let mut file = File::create(directory.join(number.to_string())).expect("create a file");
    file.write_all(&file_content(number)).expect("write a file");
    file.sync_all().expect("sync a file");
    File::open(directory).and_then(|it| it.sync_all()).expect("sync a directory");
}

fn a_snapshot_of_a_busy_file_system_is_clean_and_has_all_synced_files(front: Front) {
    require_mounts!();
    let cluster = front.cluster("64MiB");
    let snapshots = Snapshots::of(&cluster);
    let (uri, path) = (|name| cluster.front().uri(name), |name| cluster.directory().join(name));
    let image = ext4_image(cluster.directory(), 64 * MIB);
    tool("nbdcopy").arg(image.path()).arg(uri("volume")).run();
    let mounted = MountedVolume::mount(&uri("volume"), &path("mounts"));
    let load = mounted.root().join("load");
    fs::create_dir(&load).unwrap();
    let mut last_synced = 0;
    under_load(
        |number| add_file(&load, number),
        |finished| {
            last_synced = finished.iter().nth(20).unwrap();
            last_synced = finished.try_iter().last().unwrap_or(last_synced).min(FILES_MAX - 1);
            snapshots.create("volume", "busy");
            for number in 0..=last_synced {
                fs::remove_file(load.join(number.to_string())).unwrap();
            }
            fs::write(mounted.root().join("made/noise"), "later").unwrap();
            tool("sync").arg("-f").arg(&load).run();
            tool("nbdcopy").arg(uri("volume@busy")).arg(uri("copy")).run();
        },
    );
    mounted.unmount();

    let mounted = MountedVolume::mount_read_only(&uri("volume@busy"), &path("mounts"));
    assert_same_file(&mounted.root().join("made/noise"), &path("tree/made/noise"));
    mounted.unmount();

    // Only a writable copy can replay the journal.
    let mounted = MountedVolume::mount(&uri("copy"), &path("mounts"));
    for number in 0..=last_synced {
        let content = fs::read(mounted.root().join(format!("load/{number}"))).unwrap();
        assert!(content == file_content(number), "file {number} differs");
    }
    mounted.unmount();
    tool("nbdcopy").arg(uri("copy")).arg(path("replayed")).run();
    Ext4Image::at(&path("replayed")).check();
}
