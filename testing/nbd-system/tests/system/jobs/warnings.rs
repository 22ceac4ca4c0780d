//! Each volume without backups is named, and healthy work raises no alarm.

use std::io::Write as _;
use std::process::{Child, Stdio};

use nbd_testkit::noise;
use serde_json::{Value, json};

use super::support::{Shell, Site, text, warning};

const OLD_BACKUP: &str = "cinderblock/last-backup=2020-01-01T00:00:00Z";

/// The volumes that the warning of this kind names, and their number.
fn named(health: &Value, kind: &str) -> Option<Value> {
    let found = health["warnings"].as_array()?.iter().find(|it| it["kind"] == kind)?;
    Some(json!([found["volumes"], found["volume_count"]]))
}

#[track_caller]
fn wait_for_names(shell: &Shell, kind: &str, names: &[&str]) -> Value {
    let expected = (!names.is_empty()).then(|| json!([names, names.len()]));
    shell.wait("health", |health| named(health, kind) == expected)
}

/// Starts an import that waits for more data.
fn begin_import(shell: &Shell, volume: &str) -> Child {
    let mut import = shell.command(&format!("import - {volume} --overwrite"));
    let mut child = import.stdin(Stdio::piped()).stderr(Stdio::null()).spawn().unwrap();
    child.stdin.as_mut().unwrap().write_all(&noise(1, 3 << 20)).unwrap();
    shell
        .wait(&format!("volume show {volume}"), |it| it["fill"].is_object() && it["attached"] != 0);
    child
}

#[test]
fn a_clone_that_replaces_a_volume_is_named_and_the_old_backups_stay() {
    let (_site, shell) = Site::start();
    shell.add_repository("repo");
    for volume in ["db", "web"] {
        shell.import("image", 1, &format!("{volume} --create"));
        shell.run(&format!("volume label {volume} tier=gold"));
    }
    shell.run("job add gold --repo offsite --every 7d -l tier=gold --keep-deleted 0s");
    shell.run("job run gold --wait");
    // The last backup of the name need not be the job's.
    shell.run("backup repo db --key-file key");
    shell.run("volume clone db db-new");
    shell.run("volume flatten db-new --wait");
    shell.run("volume rm db --with-snapshots --force --yes");
    shell.run("volume rename db-new db");
    let backups = || shell.column("repo list repo db --key-file key", "id").len();
    for _ in 0..2 {
        shell.run("job run gold --wait");
    }
    wait_for_names(&shell, "volume_left_job", &["db"]);
    assert_eq!(backups(), 2);

    let advice = "nbdctl volume label db cinderblock/no-backup=true";
    shell.prints("health", 0, advice);
    shell.run(advice.strip_prefix("nbdctl ").unwrap());
    wait_for_names(&shell, "volume_left_job", &[]);
    shell.run("job run gold --wait");
    assert_eq!(backups(), 1);

    // The confirmation exempts nothing from a job, and lasts until the next backup.
    shell.run("volume label db tier=gold");
    shell.run("job run gold --wait");
    assert_eq!(shell.json("volume show db")["labels"].get("cinderblock/no-backup"), None);
}

#[test]
fn the_warning_ends_when_more_volumes_return_than_it_names() {
    let (_site, shell) = Site::start();
    shell.add_repository("repo");
    let for_all =
        |line: &str| (0..5).for_each(|it| _ = shell.run(&line.replace('#', &it.to_string())));
    for_all("volume create v# --size 1MiB -l tier=gold");
    shell.run("volume create web --size 1MiB -l tier=gold");
    shell.run("job add gold --repo offsite --every 7d -l tier=gold");
    shell.run("job run gold --wait");
    for_all("volume label v# tier=tin");
    shell.run("job run gold --wait");
    shell.wait("health", |it| named(it, "volume_left_job") == Some(json!([["v4", "v3", "v2"], 5])));
    shell.prints("health", 0, "nbdctl volume label v4 tier=gold");
    // A further run would apply the job's rules, and so shorten the history of other volumes.
    let backups = || shell.column("repo list repo web --key-file key", "id");
    let before = backups();
    shell.run("volume label v4 tier=gold");
    shell.wait("health", |it| named(it, "volume_left_job") == Some(json!([["v3", "v2"], 4])));
    for_all("volume label v# tier=gold");
    wait_for_names(&shell, "volume_left_job", &[]);
    assert_eq!(backups(), before);
}

#[test]
fn a_clone_stays_named_while_the_volume_that_it_replaces_goes_on_under_another_name() {
    let (_site, shell) = Site::start();
    shell.add_repository("repo");
    shell.run("volume create a$b --size 1MiB -l tier=gold");
    shell.run("job add gold --repo offsite --every 7d -l tier=gold --keep last:1");
    shell.run("job run gold --wait");
    shell.run("volume clone a$b new");
    shell.run("volume rename a$b old");
    shell.run("volume rename new a$b");
    for _ in 0..2 {
        shell.run("job run gold --wait");
    }
    wait_for_names(&shell, "volume_left_job", &["a$b"]);
    shell.prints("health", 0, "nbdctl volume label 'a$b' tier=gold");
}

#[test]
fn only_a_volume_without_a_job_is_overdue_by_its_label() {
    let (site, shell) = Site::start();
    shell.add_repository("repo");
    shell.run(&format!("volume create db --size 1MiB -l tier=gold -l {OLD_BACKUP}"));
    shell.run("volume create web --size 1MiB -l cinderblock/last-backup=2021-01-01T00:00:00Z");
    wait_for_names(&shell, "backup_overdue", &["web", "db"]);
    shell.run("job add gold --repo offsite --every 7d -l tier=gold");
    wait_for_names(&shell, "backup_overdue", &["web"]);
    shell.run("volume label web cinderblock/no-backup=true");
    wait_for_names(&shell, "backup_overdue", &[]);
    assert!(!site.control.get("/console").body.contains("is overdue"));
}

#[test]
fn an_emptied_claim_is_never_overdue() {
    let (_site, shell) = Site::start();
    shell.run(&format!("volume create claim --size 1MiB -l {OLD_BACKUP}"));
    shell.run("volume label claim cinderblock/deleted=2020-01-02T00:00:00Z");
    wait_for_names(&shell, "backup_overdue", &["claim"]);
    shell.run("volume resize claim 4KiB --allow-shrink");
    wait_for_names(&shell, "backup_overdue", &[]);
}

#[test]
fn a_further_overdue_mirror_is_named_first() {
    let (_site, shell) = Site::start();
    shell.run("volume create retired -l cinderblock/last-mirror=2020-01-01T00:00:00Z");
    wait_for_names(&shell, "mirror_overdue", &["retired"]);
    shell.run("volume create orders -l cinderblock/last-mirror=2024-01-01T00:00:00Z");
    let health = wait_for_names(&shell, "mirror_overdue", &["orders", "retired"]);
    assert!(warning(&health, "mirror_overdue").unwrap().contains("\"orders\" is overdue"));
}

#[test]
fn a_failing_job_quotes_the_volume_that_has_begun_to_fail_last() {
    let (_site, shell) = Site::start();
    shell.add_repository("repo");
    shell.run("volume create old --size 1MiB");
    shell.run("volume create new --size 1MiB");
    shell.run("job add nightly --repo offsite --every 7d");
    for (volume, count) in [("new", 1), ("old", 2)] {
        let mut mark = shell.command(&format!("volume set {volume} --description"));
        assert!(
            mark.arg("Do not use: nbdctl restore is still writing image 1")
                .status()
                .unwrap()
                .success()
        );
        for _ in 0..2 {
            shell.prints("job run nightly --wait", 1, &format!("volume {volume}: "));
        }
        shell.wait("health", |it| named(it, "job_failing") == Some(json!([[volume], count])));
    }
}

#[test]
fn a_volume_is_unfinished_only_without_its_writer_and_fails_no_job() {
    let (_site, shell) = Site::start();
    shell.add_repository("repo");
    shell.run("volume create db --size 8MiB");
    shell.run("volume create log --size 8MiB");
    shell.run("job add group --repo offsite --every 7d --together");
    let imports = ["db", "log"].map(|volume| begin_import(&shell, volume));
    shell.prints("job run group --wait", 1, "unfinished");
    let health = shell.json("health");
    assert_eq!([warning(&health, "volume_unfinished"), warning(&health, "job_failing")], [None; 2]);
    for (mut import, names) in imports.into_iter().zip([&["db"][..], &["log", "db"]]) {
        import.kill().unwrap();
        import.wait().unwrap();
        wait_for_names(&shell, "volume_unfinished", names);
    }
}

#[test]
fn a_job_waits_for_the_lock_of_another_job() {
    let (_site, shell) = Site::start();
    shell.add_repository("repo");
    shell.import("image", 16, "db --create");
    shell.run("job add nightly --repo offsite --every 7d --limit-rate 64KiB");
    let slow = text(&shell.json("job run nightly")["id"]).to_owned();
    shell.wait("snapshot list db", |it| it[0].is_object());
    shell.run("job add weekly --repo offsite --every 7d");
    let waiting = text(&shell.json("job run weekly")["id"]).to_owned();
    shell.wait(&format!("operation show {waiting}"), |it| {
        text(&it["message"]).contains("waits for another backup of volume db")
    });

    // This one cannot wait beyond its next run.
    shell.run("job add often --repo offsite --every 5s");
    let health = shell.wait("health", |it| warning(it, "job_overdue").is_some());
    assert_eq!(warning(&health, "job_failing"), None);
    let failed = shell.exits("job run often --wait", 1);
    assert!(failed.contains("has the lock") && !failed.contains("unlock"), "{failed}");
    assert_eq!(warning(&shell.json("health"), "job_failing"), None);

    shell.run("job rm often");
    shell.run(&format!("operation cancel {slow}"));
    shell.wait_for_success(&waiting);
    shell.assert_restores("copy", "image");
}
