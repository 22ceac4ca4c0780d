//! `nbdctl mount`, `umount` and `repo mount` in the guest. The scenarios have the checks.

use std::fs;

use nbd_testkit::{Cluster, binary};

use crate::kernel::long::{rig, run_guest, scripts};

fn run(names: &[&str], more_flags: &[&str]) {
    let Some(rig) = rig() else { return };
    let cluster = Cluster::builder().start();
    let (mut balancer, control) = (cluster.balancer(), cluster.control());
    let script = cluster.directory().join("scenario");
    fs::write(&script, scripts(&[&["common.sh"], names].concat())).unwrap();
    let mut flags = vec![
        "--mem=1536".to_owned(),
        format!("--file={}:nbdctl", binary("nbdctl").display()),
        format!("--set=PORT0={}", balancer.nbd_address().1),
        format!("--set=PORT1={}", balancer.nbd_address().1),
        format!("--set=API_PORT={}", control.http_address().1),
    ];
    flags.extend(more_flags.iter().map(ToString::to_string));
    let output = run_guest(rig, script.to_str().unwrap(), &flags, |mark| match mark {
        "kill-balancer" => balancer.kill_9(),
        "start-balancer" => balancer.start(),
        _ => panic!("unknown mark {mark}"),
    });
    println!("{output}");
}

#[test]
fn a_mount_formats_no_data_and_leaves_no_device() {
    run(&["mount.sh"], &[]);
}

#[test]
fn an_encrypted_mount_needs_its_key_and_leaves_no_mapping() {
    run(&["luks.sh", "mount-keys.sh"], &[]);
}

#[test]
fn the_backup_of_a_mounted_volume_shows_its_synced_files() {
    run(&["mount-backup.sh"], &[]);
}

#[test]
fn a_mount_waits_for_the_cluster_without_blocking_the_boot() {
    run(&["mount-boot.sh"], &["--packages=systemd"]);
}
