//! Control APIs that are absent, frozen or killed.

use std::fs;

use jiff::Timestamp;
use nbd_api_client::{Client, requests};
use nbd_testkit::ServerProcess;
use serde_json::{Value, json};

use super::support::{Shell, Site, text, warning};

fn time(value: &Value) -> Timestamp {
    text(value).parse().unwrap()
}

#[test]
fn missed_runs_cause_a_warning_and_are_made_up_once() {
    let (mut site, shell) = Site::start();
    shell.run("volume create db --size 1MiB");
    shell.add_repository("repo");
    site.control.terminate();
    // Without the sealing key, this one runs no job.
    let idle = site.cluster.control_without_files();
    let shell = shell.at(&idle);
    shell.wait("repo list", |all| all[0].is_object());
    let first = shell.json("job add often --repo offsite --every 5s")["next_run"].clone();
    shell.wait("health", |health| warning(health, "job_overdue").is_some());
    assert_eq!(shell.json("job list")[0]["next_run"], first, "the missed run stays due");

    site.control.start();
    let jobs = shell.wait("job list", |jobs| jobs[0]["last_run"]["succeeded"] == 1);
    let (started, next) = (time(&jobs[0]["last_run"]["started"]), time(&jobs[0]["next_run"]));
    assert!(next > started, "a second missed run is due: {jobs}");
    shell.wait("health", |health| warning(health, "job_overdue").is_none());
    shell.wait("job list", |jobs| time(&jobs[0]["last_run"]["started"]) >= next);
}

#[test]
fn a_failed_run_is_repeated_before_the_next_one_is_due() {
    let (_site, shell) = Site::start();
    shell.import("image", 1, "db --create");
    shell.add_repository("repo");
    fs::rename(shell.path("repo"), shell.path("away")).unwrap();
    shell.run("job add weekly --repo offsite --every 7d");
    shell.exits("job run weekly --wait", 1);

    fs::rename(shell.path("away"), shell.path("repo")).unwrap();
    shell.wait("job list", |jobs| jobs[0]["last_run"]["succeeded"] == 1);
    shell.assert_restores("copy", "image");
}

#[test]
fn a_frozen_runner_that_returns_damages_nothing() {
    let (mut site, shell) = Site::start();
    shell.import("image", 10, "db --create");
    shell.add_repository("repo");
    shell.run("job add nightly --repo offsite --every 7d --keep last:1 --limit-rate 2MiB");
    let run = shell.begin_backup();
    site.control.pause();
    assert!(shell.column("repo list repo", "id").is_empty(), "the backup was too fast");

    let mut successor = site.cluster.control();
    shell.at(&successor).wait_for_success(&run);
    site.control.resume();
    successor.terminate();
    // The old runner ends its old work before it begins this run.
    shell.run("job run nightly --wait");
    shell.run("repo check repo --read-data 100%");
    shell.assert_restores("copy", "image");
}

#[test]
fn a_restore_continues_after_its_runner_is_killed() {
    let (mut site, shell) = Site::start();
    shell.import("image", 16, "db --create");
    shell.add_repository("repo");
    shell.run("backup repo");
    shell.run("volume create slow --size 16MiB --bandwidth 1MiB");
    let restore = shell.json("volume restore db --repo offsite --as slow --overwrite");
    shell.wait("volume show slow", |it| it["allocated"].as_u64() > Some(0));
    site.control.kill_9();

    let successor = site.cluster.control();
    let shell = shell.at(&successor);
    assert!(shell.json("volume show slow")["fill"].is_object(), "the restore was too fast");
    shell.run("volume set slow --bandwidth 0");
    shell.wait_for_success(text(&restore["id"]));
    shell.assert_content("slow", "image");
}

#[test]
fn a_successor_leaves_a_reopened_volume_alone() {
    assert_newer_writes_stay(|_, _, _| {});
}

#[test]
fn a_successor_reopens_a_volume_that_a_stale_runner_has_closed_again() {
    assert_newer_writes_stay(|shell, control, fill| {
        // The last request of a runner that has read the record long ago.
        let volume = shell.json("volume show slow");
        let branch = volume["branch"].as_str().unwrap_or_else(|| text(&volume["id"]));
        let begin = json!({
            "kind": fill["kind"], "source": fill["source"], "writer": "1".repeat(32),
            "branch": branch, "keep_as": "before-restore-stale",
        });
        let request = requests::begin_fill("slow", &serde_json::from_value(begin).unwrap(), None);
        let server = format!("http://127.0.0.1:{}", control.http_address().1);
        Client::new(server.parse().unwrap(), None, None).unwrap().ask(&request).unwrap();
    });
}

/// Kills a runner, and writes to its volume. `meanwhile` gets the fill of that runner, and runs
/// before the successor starts.
fn assert_newer_writes_stay(meanwhile: impl FnOnce(&Shell, &ServerProcess, &Value)) {
    let (mut site, shell) = Site::start();
    shell.import("image", 16, "db --create");
    shell.add_repository("repo");
    shell.run("backup repo");
    shell.run("volume create slow --size 16MiB --bandwidth 1MiB");
    let restore = shell.json("volume restore db --repo offsite --as slow --overwrite");
    shell.wait("volume show slow", |it| it["allocated"].as_u64() > Some(0));
    site.control.kill_9();

    // Without the sealing key, this one runs no restore.
    let idle = site.cluster.control_without_files();
    let shell = shell.at(&idle);
    shell.run("volume set slow --bandwidth 0");
    let interrupted = shell.json("volume show slow");
    shell.run("job add nightly --repo offsite --every 7d");
    shell.prints("job run nightly", 0, "slow is skipped");
    shell.run("job rm nightly");
    shell.import("newer", 16, "slow --overwrite");
    meanwhile(&shell, &idle, &interrupted["fill"]);
    site.control.start();
    let show = format!("operation show {}", text(&restore["id"]));
    let ended = shell.wait(&show, |it| it["state"] != "running");
    shell.assert_content("slow", "newer");
    assert!(text(&ended["message"]).contains("others may have written"), "{ended}");
}
