//! A cluster grows from `nbdctl init`, and its machines lose their disks.

use std::fs::{self, File};

use nbd_testkit::{NbdClient, http, nbdctl, noise, wait_until};

use super::support::{Client, Machine, Member as _, three_machines};
use crate::up::support::exits;

const WAITING: &str = "waiting for the data disk";

#[test]
fn three_commands_give_three_copies_and_only_members_get_in() {
    let root = tempfile::tempdir().unwrap();
    let [a, _b, c] = three_machines(root.path());
    assert!(a.output().starts_with("Cluster prod runs on a (127.0.0.1), with TLS."));
    assert!(a.output().contains("It keeps ONE copy"));
    assert!(c.output().contains("3 machines"));
    assert_eq!(c.json(&["cluster", "plan"])["keep_deleted_seconds"], 24 * 3600);

    let [image, copy, token] = ["image", "copy", "token"].map(|name| root.path().join(name));
    let data = noise(1, 1 << 20);
    fs::write(&image, &data).unwrap();
    let admin = Client::join(root.path(), "me", &c.invite(&["admin", "me"]));
    admin.run(&["import", image.to_str().unwrap(), "vol1", "--create"]);
    admin.run(&["export", "vol1", copy.to_str().unwrap()]);
    assert!(fs::read(&copy).unwrap() == data);

    let mut wrapped = a.invite(&["client", "web"]);
    wrapped.insert_str(20, "\n  ");
    fs::write(&token, wrapped).unwrap();
    let web = Client { dir: root.path().join("web") };
    // The invitation has one use, and the repeat needs none.
    for _ in 0..2 {
        let input = File::open(&token).unwrap();
        exits(nbdctl().args(["join", "-", "--dir"]).arg(&web.dir).stdin(input), 0);
    }
    assert!(!web.dir.join("tls/ca").exists());
    exits(&mut web.nbdctl(&["invite", "machine"]), 5);
    assert!(NbdClient::connect(("127.0.0.1", a.nbd), "vol1").is_err());
    assert!(!http::get(("127.0.0.1", a.api), "/api/v1/volumes").is_ok_and(|it| it.status == 200));
}

#[test]
fn a_machine_without_its_disk_waits_and_forms_no_cluster() {
    let root = tempfile::tempdir().unwrap();
    let mut a = Machine::init(root.path(), "a");
    a.run(&["volume", "create", "vol1", "--size=1MiB"]);
    a.stop();
    let (data, unmounted) = (a.dir.join("a"), root.path().join("disk"));
    fs::rename(&data, &unmounted).unwrap();

    a.boot();
    wait_until(WAITING, || a.errors().contains(WAITING));
    assert!(!data.exists());
    assert_eq!(a.output(), "");
    fs::rename(&unmounted, &data).unwrap();
    a.wait_until_serving();
    a.run(&["volume", "show", "vol1"]);
    assert!(!a.output().contains("cb1-"), "a mere start invites nobody");
}

#[test]
fn a_machine_writes_unencrypted_images_only_on_request() {
    let root = tempfile::tempdir().unwrap();
    let a = Machine::init(root.path(), "a");
    a.run(&["volume", "create", "vol1", "--size=1MiB"]);
    let target = root.path().join("typo");
    let mut backup = a.nbdctl(&["backup", target.to_str().unwrap()]);
    assert!(exits(&mut backup, 2).1.contains("--images"));
    assert!(!target.exists());
    exits(backup.arg("--images"), 0);
    assert!(target.join("manifest.json").exists());
}

#[test]
fn the_volume_of_a_driver_is_renamed_only_by_force() {
    let root = tempfile::tempdir().unwrap();
    let a = Machine::init(root.path(), "a");
    a.run(&["volume", "create", "db", "--size=1MiB", "--label=docker/managed=true"]);
    let mut rename = a.nbdctl(&["volume", "rename", "db", "store"]);
    assert!(exits(&mut rename, 3).1.contains("Docker finds this volume"));
    exits(rename.arg("--force"), 0);
}

#[test]
fn a_restarted_mirror_spares_a_promoted_volume() {
    let root = tempfile::tempdir().unwrap();
    let [a, b] = ["a", "b"].map(|name| Machine::init(root.path(), name));
    a.run(&["volume", "create", "db", "--size=1MiB"]);
    let to = format!("--to={}", b.dir.join("nbdctl.toml").display());
    let mut mirror = a.nbdctl(&["mirror", "db", &to, "--overwrite"]);
    exits(&mut mirror, 0);
    b.run(&["volume", "promote", "db"]);
    assert!(exits(mirror.arg("--every=1s"), 3).1.contains("it was promoted"));
}

mod long {
    use super::*;

    #[test]
    fn a_replacing_invitation_keeps_the_data_or_accepts_an_empty_disk() {
        let root = tempfile::tempdir().unwrap();
        let [a, mut b, _c] = three_machines(root.path());
        let (data, key) = (b.dir.join("b"), b.dir.join("tls/b/server-key.pem"));
        let state = || (fs::read(data.join("identity")).unwrap(), fs::read(&key).unwrap());
        let before = state();

        b.stop();
        b.start_with(&["join", &a.invite(&["machine"])]);
        assert!(state() == before, "another invitation only starts the machine");

        b.stop();
        b.start_with(&["join", &a.invite(&["machine", "b", "--replace"])]);
        assert!(state().0 == before.0 && state().1 != before.1);
        a.wait_for_three_copies();

        b.stop();
        fs::remove_dir_all(&data).unwrap();
        fs::create_dir(&data).unwrap();
        b.boot();
        wait_until(WAITING, || b.errors().contains(WAITING));
        assert_eq!(fs::read_dir(&data).unwrap().count(), 0);
        b.kill();
        b.start_with(&["join", &a.invite(&["machine", "b", "--replace"])]);
        a.wait_for_three_copies();
    }
}
