//! `--together`, for `nbdctl backup` and for jobs.

use std::io::Write as _;
use std::process::Stdio;

use nbd_testkit::noise;
use nbd_testkit::process::{Signal, send_signal};

use super::support::{Shell, Site};

const BACKUP: &str = "backup repo --key-file key --together";
const LIST: &str = "repo list repo --key-file key";
const RESTORE: &str = "restore repo --key-file key";

/// `db` and `log` have the label `app=shop`, and the content of the files with their names.
fn shop() -> (Site, Shell) {
    let (site, shell) = Site::start();
    shell.add_repository("repo");
    shell.run("volume create scratch --size 1MiB");
    for name in ["db", "log"] {
        shell.run(&format!("volume create {name} --size 4MiB -l app=shop"));
        shell.import(name, 4, &format!("{name} --overwrite"));
    }
    (site, shell)
}

/// The repository has one complete group, and the cluster has only the snapshots of that group.
#[track_caller]
fn only_group(shell: &Shell) -> String {
    let groups = shell.column(LIST, "group");
    assert!(groups.len() == 2 && groups[0] == groups[1] && groups[0].len() == 16, "{groups:?}");
    assert_eq!(shell.column("snapshot list", "group"), groups);
    groups[0].clone()
}

#[test]
fn a_group_includes_unchanged_volumes_and_a_restore_warns_of_a_mix() {
    let (_site, shell) = shop();
    shell.prints("backup images --together", 64, "needs a repository");
    shell.prints(&format!("{BACKUP} db typo"), 2, "typo");
    shell.run(&format!("{BACKUP} db log"));
    let first = only_group(&shell);
    let base = &shell.column("snapshot list db", "export")[0];
    shell.prints(&format!("{BACKUP} {base} log"), 64, "its own snapshots");

    shell.import("db", 4, "db --overwrite");
    let made = shell.json(&format!("{BACKUP} -l app=shop --keep last:1 --verify"));
    assert_eq!(made[1]["read_bytes"], 0);
    assert_ne!(only_group(&shell), first);
    assert!(!shell.run(&format!("{RESTORE} --check")).contains("group"));
    shell.prints(&format!("{RESTORE} db --check"), 0, "lacks 1 volume");

    shell.import("later", 4, "db --overwrite");
    shell.prints("backup repo db --key-file key --keep last:1", 0, "stays with its group");
    shell.run("volume rm db log --with-snapshots --force --yes");
    let warning = shell.run(RESTORE);
    let (_, mix) = warning.split_once("mixes groups").unwrap();
    let (time, _) = mix.split_once(" of ").unwrap().1.split_once(',').unwrap();
    assert!(!shell.run(&format!("{RESTORE} --overwrite --at {time}")).contains("group"));
    shell.assert_content("db", "db");
    shell.assert_content("log", "log");
}

#[test]
fn the_run_after_an_interrupted_one_leaves_one_complete_group() {
    let (_site, shell) = shop();
    let line = format!("{BACKUP} db log --keep last:1");
    for signal in [Signal::INT, Signal::KILL] {
        let count = shell.column("snapshot list", "id").len();
        let mut slow = shell.command(&format!("{line} --full --limit-rate 256KiB"));
        let mut child = slow.stderr(Stdio::null()).spawn().unwrap();
        shell.wait("snapshot list", |it| it.as_array().is_some_and(|it| it.len() == count + 2));
        send_signal(child.id(), signal);
        assert!(!child.wait().unwrap().success());
        shell.run(&line);
        only_group(&shell);
    }
}

#[test]
fn each_run_of_a_job_makes_one_group() {
    let (_site, shell) = shop();
    shell.run("job add nightly --repo offsite --every 7d -l app=shop --keep last:1 --together");
    assert_eq!(shell.json("job list")[0]["together"], true);
    for _ in 0..2 {
        shell.import("db", 4, "db --overwrite");
        shell.prints("job run nightly --wait", 0, "backed up 2 volumes");
        only_group(&shell);
    }
    shell.prints("repo backups offsite log", 0, &only_group(&shell));
    shell.assert_restores("copy", "db");
}

#[test]
fn a_group_has_at_most_64_volumes() {
    let (_site, shell) = Site::start();
    shell.add_repository("repo");
    for number in 0..64 {
        shell.run(&format!("volume create v{number} --size 1MiB"));
    }
    let add = "job add nightly --repo offsite --every 7d --together";
    shell.run(add);
    shell.prints("job run nightly --wait", 0, "backed up 64 volumes");
    shell.run("volume create last --size 1MiB");
    for (line, code) in [(add, 64), (BACKUP, 64), ("job run nightly --wait", 1)] {
        shell.prints(line, code, "at most 64 volumes");
    }
    assert_eq!(shell.column(LIST, "id").len(), 64);
}

#[test]
fn an_unfinished_volume_fails_the_whole_group() {
    let (_site, shell) = shop();
    shell.run("job add nightly --repo offsite --every 7d -l app=shop --keep last:1 --together");
    shell.run("job run nightly --wait");
    let before = only_group(&shell);
    let mut import = shell.command("import - log --overwrite");
    let mut child = import.stdin(Stdio::piped()).stderr(Stdio::null()).spawn().unwrap();
    child.stdin.as_mut().unwrap().write_all(&noise(1, 3 << 20)).unwrap();
    shell.wait("volume show log", |it| it["fill"].is_object());
    child.kill().unwrap();
    child.wait().unwrap();

    shell.prints(&format!("{BACKUP} -l app=shop --keep last:1"), 3, "unfinished");
    shell.prints("job run nightly --wait", 1, "unfinished");
    assert_eq!(shell.column(LIST, "group"), [before.as_str(); 2]);
}

#[test]
fn a_restore_warns_if_it_skips_a_volume_of_a_group() {
    let (_site, shell) = shop();
    shell.run(&format!("{BACKUP} db log"));
    let line = format!("{RESTORE} --skip-existing");
    assert!(!shell.run(&line).contains("group"));
    shell.run("volume rm log --with-snapshots --force --yes");
    shell.prints(&line, 0, "db keeps its present content");
}

#[test]
fn a_restore_by_the_cluster_names_the_group_and_warns_if_it_is_incomplete() {
    let (_site, shell) = shop();
    shell.run(&format!("{BACKUP} db log"));
    let (group, line) = (only_group(&shell), "volume restore db --repo offsite --wait --as");
    shell.prints(&format!("{line} first"), 0, &format!("group {group} with --at"));
    let id = &shell.column("repo backups offsite log", "id")[0];
    shell.run(&format!("repo forget repo log {id} --key-file key"));
    shell.prints(&format!("{line} second"), 0, &format!("group {group} is incomplete"));
}

#[test]
fn a_group_leaves_out_a_standby_unless_it_is_named() {
    let (site, shell) = shop();
    let fill = serde_json::json!({
        "kind": "standby", "writer": "a".repeat(32), "source": "x",
        "size": 1 << 20, "labels": {"app": "shop"},
    });
    let answer = site.control.send("POST", "/api/v1/volumes/spare/fill", &[], &fill.to_string());
    assert_eq!(answer.status, 200, "{answer:?}");
    shell.prints(&format!("{BACKUP} db spare"), 3, "it is a standby");
    shell.prints(&format!("{BACKUP} -l app=shop"), 0, "skipping spare: it is a standby");
    only_group(&shell);
}
