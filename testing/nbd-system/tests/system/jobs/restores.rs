//! Which backups a restore chooses, and what it leaves beside their data.

use std::fs;
use std::process::Command;

use nbd_testkit::require_tools;
use serde_json::{Value, json};

use super::support::{Shell, Site, text};
use crate::support::gate::Gate;

const RESTORE: &str = "restore repo --key-file key";
const BACKUP: &str = "backup repo --key-file key";
const PROOF: &str = "cinderblock/backup-proof";

/// A job has backed up `db` and `log` together. The files with their names have their content.
fn shop() -> (Site, Shell) {
    let (site, shell) = Site::start();
    shell.add_repository("repo");
    for name in ["db", "log"] {
        shell.run(&format!("volume create {name} --size 4MiB -l app=shop -l owner=ann"));
        shell.import(name, 4, &format!("{name} --overwrite"));
    }
    shell.run("job add nightly --repo offsite --every 7d -l app=shop --together");
    shell.run("job run nightly --wait");
    (site, shell)
}

/// Replaces the cluster by an empty one. The files of the shell stay.
fn rebuild((_lost, shell): (Site, Shell)) -> (Site, Shell) {
    let (site, _) = Site::start();
    let nbd = format!("127.0.0.1:{}", site.cluster.front().nbd_address().1);
    let shell = shell.with("NBDCTL_NBD", &nbd).at(&site.control);
    (site, shell)
}

/// Changes one byte of the volume, and of the file with its name.
fn change(shell: &Shell, name: &str) {
    let mut data = fs::read(shell.path(name)).unwrap();
    data[1 << 20] ^= 1;
    fs::write(shell.path(name), data).unwrap();
    shell.run(&format!("import {name} {name} --overwrite"));
}

#[track_caller]
fn assert_backup_has(shell: &Shell, name: &str) {
    shell.run(&format!("repo export repo {name} saved --key-file key --overwrite"));
    assert!(fs::read(shell.path("saved")).unwrap() == fs::read(shell.path(name)).unwrap());
}

#[test]
fn the_first_backup_in_a_new_cluster_builds_only_on_a_proven_base() {
    let (_site, shell) = rebuild(shop());
    shell.run(&format!("{RESTORE} db --zero-damaged"));
    shell.run(&format!("{RESTORE} db --as copy"));
    assert_eq!(shell.json("snapshot list"), json!([]));
    shell.run("volume rm db copy --force --yes");
    shell.run(RESTORE);

    // Other content, with the name and the labels of the true base.
    let base = shell.json("snapshot list log")[0].clone();
    assert!(base["labels"][PROOF].is_string(), "{base}");
    shell.run(&format!("snapshot rm {} --yes", text(&base["export"])));
    change(&shell, "log");
    let labels = base["labels"].as_object().unwrap().iter();
    let labels = Vec::from_iter(labels.map(|(name, value)| format!("-l {name}={}", text(value))));
    shell.run(&format!("snapshot create log {} {}", text(&base["name"]), labels.join(" ")));

    let made = shell.json(&format!("{BACKUP} db log --together"));
    assert_eq!([&made[0]["read_bytes"], &made[1]["read_bytes"]], [0, 4 << 20], "{made}");
    assert_backup_has(&shell, "db");
    assert_backup_has(&shell, "log");
    let left = shell.json("snapshot list");
    assert!(left.as_array().unwrap().len() == 2 && !left.to_string().contains(PROOF), "{left}");
}

#[test]
fn a_requested_backup_is_a_base_too_if_its_volume_had_a_job() {
    let (site, shell) = shop();
    shell.run("backup offsite db");
    let (_site, shell) = rebuild((site, shell));
    shell.run(&format!("{RESTORE} db"));
    assert_eq!(shell.json(&format!("{BACKUP} db"))[0]["read_bytes"], 0);
}

#[test]
fn an_interrupted_restore_leaves_a_base_that_later_writes_do_not_spoil() {
    let (site, shell) = rebuild(shop());
    let gate = Gate::new(site.control.http_address());
    let server = format!("http://127.0.0.1:{}", gate.port);
    let mut first = shell.with("NBDCTL_SERVER", &server).command(&format!("{RESTORE} db"));
    gate.pause_reply(&mut first, "/fill ").unwrap().kill();
    shell.run(&format!("{RESTORE} db"));
    change(&shell, "db");
    shell.prints(&format!("{BACKUP} db"), 0, "(incremental)");
    assert_backup_has(&shell, "db");
}

#[test]
fn a_restored_volume_has_the_time_of_its_backup_and_is_no_deleted_claim() {
    let (_site, shell) = Site::start();
    shell.add_repository("repo");
    let labels = ["deleted=true", "kept-schedule=daily:7", "kept-branch=x", "no-backup=true"];
    let labels = labels.map(|label| format!("-l cinderblock/{label}")).join(" ");
    shell.run(&format!("volume create db --size 1MiB {labels}"));
    shell.run(&format!("{BACKUP} db"));
    let time = shell.json("volume show db")["labels"]["cinderblock/last-backup"].clone();
    shell.run("volume rm db --with-snapshots --force --yes");

    shell.run(RESTORE);
    let mut volume = shell.json("volume show db");
    volume["labels"].as_object_mut().unwrap().remove("cinderblock/restored-from");
    assert_eq!(volume["labels"], json!({"cinderblock/last-backup": time}));
    assert_eq!(volume["snapshot_schedule"], "daily:7");
}

#[test]
fn a_restore_passes_over_an_incomplete_group() {
    let (site, shell) = shop();
    shell.import("later", 4, "db --overwrite");
    shell.run("job run nightly --wait");
    let [newer, missing] =
        ["db", "log"].map(|it| shell.column(&format!("repo backups offsite {it}"), "id").remove(0));
    shell.run(&format!("repo forget repo log {missing} --key-file key"));

    let (_site, shell) = rebuild((site, shell));
    let said = shell.run(RESTORE);
    assert!(said.contains(&format!("leaving out the newer backup {newer}")), "{said}");
    assert!(!said.contains("mixes groups"), "{said}");
    shell.assert_content("db", "db");
    shell.assert_content("log", "log");
    shell.run(&format!("{RESTORE} db --overwrite"));
    shell.assert_content("db", "later");
}

#[test]
fn a_copy_does_not_join_the_group_of_its_original() {
    let (_site, shell) = shop();
    shell.prints("volume restore db --repo offsite --as drill --wait", 0, "lacks the labels");
    shell.prints(&format!("{RESTORE} db --as trial"), 0, "app=shop");
    for copy in ["drill", "trial"] {
        assert_eq!(shell.json(&format!("volume show {copy}"))["labels"], json!({"owner": "ann"}));
    }
    shell.prints("job run nightly --wait", 0, "backed up 2 volumes");
}

#[test]
fn a_cancelled_overwrite_rolls_back() {
    let (_site, shell) = Site::start();
    shell.import("image", 16, "db --create");
    shell.add_repository("repo");
    shell.run("backup repo");
    shell.import("present", 16, "slow --create");
    shell.run("volume set slow --bandwidth 1MiB");
    let restore = shell.json("volume restore db --repo offsite --as slow --overwrite");
    let id = text(&restore["id"]);
    shell.wait(&format!("operation show {id}"), |it| it["progress"]["done"].as_u64() > Some(0));
    assert!(shell.json("volume show slow")["fill"].is_object(), "the restore was too fast");

    shell.run(&format!("operation cancel {id}"));
    assert_eq!(shell.json("volume show slow")["fill"], Value::Null);
    shell.run("volume set slow --bandwidth 0");
    shell.assert_content("slow", "present");
}

#[test]
fn an_export_that_is_too_large_for_a_raw_file_names_a_format_that_works() {
    require_tools!["qemu-img", "qemu-nbd"];
    let (_site, shell) = Site::start();
    shell.add_repository("repo");
    shell.run("volume create db --size 1GiB");
    shell.run(BACKUP);
    // The limit acts like that of a file system.
    let limited = |line: &str| {
        let inner = shell.command(line);
        let mut command = Command::new("sh");
        command.args(["-c", "trap '' XFSZ; ulimit -f 65536; exec \"$@\"", "sh"]);
        command.arg(inner.get_program()).args(inner.get_args()).current_dir(shell.path(""));
        command.envs(inner.get_envs().filter_map(|(name, value)| Some((name, value?))));
        command.output().unwrap()
    };
    for line in ["export db one", "repo export repo db two --key-file key"] {
        let errors = String::from_utf8(limited(line).stderr).unwrap();
        assert!(errors.contains("--format qcow2"), "{errors}");
        let output = limited(&format!("{line} --format qcow2"));
        assert!(output.status.success(), "{output:?}");
    }
}
