//! The commands for schedules.

use nbd_testkit::wait_until;
use tempfile::TempDir;

use super::assert_refused;
use crate::up::managed::{json, succeeds};
use crate::up::support::Up;

#[test]
fn schedules_are_read_as_people_write_them() {
    let directory = TempDir::new().unwrap();
    let up = Up::start(directory.path(), &["--replicas=1"]);
    for (command, schedule) in [
        ("create v --snapshots daily:1 --key k", "daily:1"),
        ("clone v w --snapshots daily:2 weekly:1", "daily:2 weekly:1"),
        ("set v --snapshots hourly: 24 daily: 7", "hourly:24 daily:7"),
        ("set v --snapshots hourly=2;daily=7", "hourly:2 daily:7"),
        ("set v --snapshots hourly:0 --snapshots daily:7", "daily:7"),
        ("set --snapshots=hourly:3 daily:7 v", "hourly:3 daily:7"),
        ("set --snapshots daily:9 v", "daily:9"),
        ("create v --snapshots daily:1 --key k", "daily:9"),
    ] {
        assert_eq!(json(&up, command)["snapshot_schedule"], schedule, "{command}");
    }
    for (command, code, text) in [
        ("set v --snapshots=", 64, "empty"),
        ("set v --snapshots=,", 64, "empty"),
        ("set v --snapshots daily:0", 64, "keeps no snapshot"),
        ("set v --snapshots daily:1 --snapshots daily:2", 64, "twice"),
        ("create v --snapshots daily:2", 3, "exists"),
    ] {
        assert_refused(&up, command, code, text);
    }
    assert_eq!(json(&up, "show v")["snapshot_schedule"], "daily:9");
}

#[test]
fn an_automatic_snapshot_is_kept_and_given_back_to_its_schedule() {
    let directory = TempDir::new().unwrap();
    let up = Up::start(directory.path(), &["--replicas=1"]);
    succeeds(&up, "volume create v --snapshots monthly:2");
    let first = || json(&up, "snapshot list v")[0].clone();
    wait_until("an automatic snapshot", || first()["automatic"] == true);
    let export = first()["export"].as_str().unwrap().to_owned();
    succeeds(&up, &format!("snapshot keep {export}"));
    assert_eq!(first()["automatic"], false);
    succeeds(&up, &format!("snapshot label {export} --unlabel cinderblock/keep"));
    assert_eq!(first()["automatic"], true);
}
