//! `nbdctl restore` of volumes with snapshots, clones and schedules.

use std::fs;

use nbd_testkit::{nbdctl, noise};

use crate::support::gate::Gate;
use crate::up::backup::Site;

/// Starts a cluster whose volume `v` has the snapshot `old`.
fn start(data: &[u8]) -> Site {
    let site = Site::with_snapshots("--shards=1");
    site.create("v", 12 << 20, &["--label=a=1", "--description=ours"], data);
    site.run("snapshot create v old");
    site
}

#[test]
fn a_restore_keeps_snapshots_and_clones() {
    let site = start(&noise(1, 8 << 20));
    site.copy("backup b", 0, &[]);
    let original = site.volumes();
    site.run("volume resize v --size=16MiB");
    site.run("volume set v --label=a=2 --label=b=3 --description=other");
    // The backup has a hole at the first offset, and ends before the second.
    let offsets = [10 << 20, 15 << 20];
    offsets.iter().for_each(|at| site.up.connect("v").write(*at, &[9; 512]).unwrap());
    site.run("snapshot create v new");
    site.run("volume clone v@new w");

    site.interrupt("restore b --overwrite");
    assert_eq!(site.list()[0]["fill"]["kind"], "restore");
    site.copy("restore b --verify", 0, &["restored 1 volume"]);
    assert_eq!(site.volumes()[0], original[0]);
    for name in ["v@new", "w"] {
        let mut client = site.up.connect(name);
        assert!(offsets.iter().all(|at| client.read(*at, 512).unwrap() == [9; 512]), "{name}");
    }

    site.run("volume resize v --size=1MiB --shrink-and-lose-data");
    site.copy("restore b --overwrite", 0, &["restored 1 volume"]);
    assert_eq!(site.volumes()[0], original[0]);
}

#[test]
fn a_schedule_is_paused_until_the_restore_is_complete() {
    let site = start(&noise(1, 8 << 20));
    site.copy("backup b", 0, &[]);
    site.run("volume set v --snapshots=hourly:1 --description=other");
    site.up.connect("v").write(0, &noise(2, 8 << 20)).unwrap();
    site.wait_detached();
    // The shard pauses the schedule of a volume with a fill. Without one, the restore does it.
    let gate =
        Gate::new(("127.0.0.1", site.up.api_url().rsplit(':').next().unwrap().parse().unwrap()));
    gate.hide_fills(true);
    let mut restore = nbdctl();
    restore.args(["restore", "b", "--overwrite", &format!("--server=127.0.0.1:{}", gate.port)]);
    site.interrupt_command(|port| site.through(restore, port));
    assert!(site.list()[0]["snapshot_schedule"].is_null());
    assert!(site.list()[0]["description"].as_str().unwrap().starts_with("Do not use"));
    site.copy("restore b", 0, &["restored 1 volume"]);
    assert_eq!(site.list()[0]["snapshot_schedule"], "hourly:1");
    assert_eq!(site.list()[0]["description"], "ours");
}

#[test]
fn a_restore_does_not_overwrite_a_volume_in_use() {
    let site = start(&[1; 512]);
    site.copy("backup b", 0, &[]);
    let mut client = site.up.connect("v");
    client.write(0, &[2; 512]).unwrap();
    site.copy("restore b --overwrite", 3, &["has attached clients"]);
    client.disconnect().unwrap();
    site.wait_detached();
    // A device that has lost its connection still holds the volume.
    drop(site.up.connect(&format!("v@single:{}", "1".repeat(32))));
    site.copy("restore b --overwrite", 3, &["nbdctl volume fence"]);
    assert_eq!(site.list()[0]["description"], "ours");
    assert_eq!(site.up.connect("v@ro").read(0, 512).unwrap(), [2; 512]);
    site.run("volume fence v");
    site.copy("restore b --overwrite", 0, &["restored 1 volume"]);
}

#[test]
fn a_backup_keeps_the_schedule() {
    let site = start(&[1; 512]);
    site.run("volume set v --snapshots=daily:7");
    site.copy("backup b", 0, &[]);
    let schedule_after = |change: &str| {
        site.run(change);
        site.copy("restore b --overwrite", 0, &["restored 1 volume"]);
        site.list()[0]["snapshot_schedule"].clone()
    };
    let delete = "volume rm v --with-snapshots --force";
    assert_eq!(schedule_after(delete), "daily:7");
    assert_eq!(schedule_after("volume set v --snapshots=none"), "daily:7");
    assert_eq!(schedule_after("volume set v --snapshots=daily:30 --label=a=2"), "daily:30");

    // Earlier releases did not write the field.
    let mut manifest = site.manifest("b");
    manifest["volumes"][0].as_object_mut().unwrap().remove("snapshot_schedule").unwrap();
    fs::write(site.path("b/manifest.json"), manifest.to_string()).unwrap();
    assert!(schedule_after(delete).is_null());
}

#[test]
fn a_volume_keeps_its_limits_or_else_gets_those_of_the_backup() {
    let site = start(&[1; 512]);
    site.run("volume set v --iops=5000 --bandwidth=1GiB");
    site.copy("backup b", 0, &[]);
    site.run("volume set v --iops=0 --bandwidth=2GiB --description=other");
    site.copy("restore b --overwrite", 0, &["restored 1 volume"]);
    let volume = &site.list()[0];
    assert!(volume["iops_limit"] == 5000 && volume["bandwidth_limit"] == 2_u64 << 30, "{volume}");
}
