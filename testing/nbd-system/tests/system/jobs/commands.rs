//! The commands for repositories, jobs and restores, with a repository in a directory.

use std::fs;

use nbd_ca::{Authority, BALANCER, Mode, Policy};
use nbd_testkit::process::Signal;
use nbd_testkit::{NbdClient, require_tools, wait_until};

use super::support::{Shell, Site, warning};
use crate::support::content::assert_same_file;
use crate::support::luks;
use crate::up::support::Up;

#[test]
fn a_job_keeps_the_chosen_backups_and_each_restores_equal() {
    let (_site, shell) = Site::start();
    assert!(shell.add_repository("repo").contains("key file elsewhere"));
    shell.wait("health", |it| warning(it, "repository_on_one_machine").is_some());
    let add = "job add nightly --repo offsite --every 7d --label tier=gold --keep last:2";
    shell.prints(add, 0, "match no volume");
    shell.run("volume create db --size 1MiB --label tier=gold");
    shell.run("volume create scratch --size 1MiB");
    shell.prints(add, 0, "covers 1 volume");
    shell.prints("job list", 0, "never");
    for image in ["monday", "tuesday", "wednesday"] {
        shell.import(image, 1, "db --overwrite");
        shell.prints("job run nightly --wait", 0, "backed up 1 volume");
    }
    assert_eq!(shell.column("repo backups offsite", "volume"), ["db"]);
    let ids = shell.column("repo backups offsite db", "id");
    assert_eq!(ids.len(), 2);
    shell.prints("repo backups offsite typo", 0, "typo has no backup");

    shell.assert_restores("copy", "wednesday");
    let older = format!("volume restore db --repo offsite --at {} --wait", ids[1]);
    shell.prints(&older, 3, "--overwrite");
    assert_eq!(shell.json(&format!("{older} --overwrite"))["state"], "done");
    shell.assert_content("db", "tuesday");

    fs::rename(shell.path("repo"), shell.path("moved")).unwrap();
    shell.prints("job run nightly --wait", 1, "cannot open the repository");
    shell.prints("job list", 0, "failed");
    shell.run("job rm nightly");
    shell.run("repo add offsite moved --replace");
    assert_eq!(shell.column("repo backups offsite db", "id"), ids);
    shell.run("repo rm offsite");
    assert!(shell.column("repo list", "name").is_empty());
    shell.run("repo export moved db alone --key-file key");
    assert_same_file(&shell.path("alone"), &shell.path("wednesday"));
    for kind in ["repository_added", "job_added", "backup_done", "restore_finished", "job_removed"]
    {
        shell.wait("events", |events| events.to_string().contains(kind));
    }
}

#[test]
fn labels_select_the_volumes_of_a_restore() {
    let (_site, shell) = Site::start();
    shell.add_repository("repo");
    shell.run("volume create db --size 1MiB -l team=shop -l role=db");
    shell.run("volume create web --size 1MiB -l team=shop");
    shell.run("volume create lab --size 1MiB -l role=db");
    shell.import("monday", 1, "db --overwrite");
    shell.run("job add nightly --repo offsite --every 7d");
    shell.run("job run nightly --wait");
    shell.run("job rm nightly");
    shell.run("volume rm db web lab --with-snapshots --force --yes");
    let local = "restore repo --key-file key";
    for (restore, copy) in [("volume restore --repo offsite --wait", "a"), (local, "b")] {
        shell.prints(&format!("{restore} -l team=typo"), 2, "no volume with these labels");
        shell.prints(&format!("{restore} -l team=shop --as {copy}"), 64, "web");
        shell.prints(&format!("{restore} db -l team=shop"), 64, "--label");
        shell.run(&format!("{restore} -l team=shop -l role=db --as {copy}"));
        shell.assert_content(copy, "monday");
    }
    shell.run(&format!("{local} -l team=shop"));
    assert_eq!(shell.column("volume list", "name"), ["a", "b", "db", "web"]);
}

#[test]
fn bad_input_changes_nothing() {
    let (_site, shell) = Site::start();
    shell.add_repository("repo");
    shell.run("repo init other --key-file other.key");
    shell.run("volume create db --size 1MiB");
    shell.run("job add nightly --repo offsite --every 7d");
    shell.run("job run nightly --wait");
    let state =
        || (shell.json("job list"), shell.json("repo list"), shell.column("volume list", "name"));
    let before = state();
    for (line, code, cause) in [
        ("repo add new repo --key-file other.key", 64, "key"),
        ("repo add offsite repo --key-file other.key --replace", 64, "key"),
        ("repo add new repo --key-file lost.key", 64, "lost.key"),
        ("repo add new missing/repo --key-file key", 64, "missing"),
        ("repo add a/b repo", 64, "the name"),
        ("repo add offsite other", 3, "--replace"),
        ("repo remove offsite", 3, "nightly"),
        ("repo backups typo", 2, "typo"),
        ("job add new --repo typo --every 1h", 2, "typo"),
        ("job add new --repo offsite", 64, "--every"),
        ("job add new --repo offsite --every 1h --at 02:00", 64, "--at"),
        ("job add new --repo offsite --every 1s", 64, "--every"),
        ("job add new --repo offsite --at 25:00", 64, "--at"),
        ("job add new --repo offsite --at 02:00 --time-zone Mars/Base", 64, "--time-zone"),
        ("job add new --repo offsite --every 1h --keep often:3", 64, "--keep"),
        ("job add new --repo offsite --every 1h --limit-rate 0", 64, "--limit-rate"),
        ("job add new --repo offsite --every 1h --label a=1 --label a=2", 64, "two values"),
        ("job add nightly --repo offsite --every 1h", 3, "--replace"),
        ("job run typo", 2, "no job"),
        ("job rm typo", 2, "no job"),
        ("volume restore db", 64, "--repo"),
        ("volume restore typo --repo offsite", 2, "no backup"),
        ("volume restore db --repo offsite --as new --at 2001-01-01", 2, "no backup"),
        ("volume restore db --repo offsite --as new --at soon", 64, "--at"),
        ("volume restore db --repo offsite --as a@b", 64, "--as"),
    ] {
        shell.prints(line, code, cause);
    }
    assert_eq!(state(), before);
    assert!(!shell.path("missing").exists() && !shell.path("lost.key").exists());
}

#[test]
fn up_keeps_its_jobs_and_runs_them_with_and_without_tls() {
    let home = Shell::new();
    let start = || {
        let up = Up::start(&home.path("data"), &["--replicas=1"]);
        let shell = home.with("NBDCTL_SERVER", up.api_url());
        (shell.with("NBDCTL_NBD", &format!("127.0.0.1:{}", up.nbd)), up)
    };
    let (shell, up) = start();
    shell.import("plain", 1, "db --create");
    shell.add_repository("repo");
    shell.run("job add nightly --repo offsite --at 02:00 --time-zone Europe/Berlin");
    shell.run("job run nightly --wait");
    shell.assert_restores("first", "plain");
    shell.import("secured", 1, "db --overwrite");
    assert!(up.end(Signal::TERM).0.success());

    let (shell, up) = start();
    home.run("ca issue client alice");
    let required = Policy { clients: Mode::Require, ..Policy::all(Mode::Off) };
    Authority::open(&home.path("data/tls")).unwrap().set_policy(BALANCER, &required).unwrap();
    wait_until("the new policy", || NbdClient::connect(("127.0.0.1", up.nbd), "db").is_err());
    shell.run("job run nightly --wait");
    shell.with("NBDCTL_TLS", "data/tls/alice").assert_restores("second", "secured");
}

#[test]
fn copies_and_restores_keep_the_label_of_encryption() {
    let (_site, shell) = Site::start();
    shell.add_repository("repo");
    for line in [
        "volume create db --size 1MiB -l cinderblock/encryption=shop",
        "snapshot create db monday",
        "backup repo --key-file key",
        "backup images",
        "volume clone db a --copy",
        "volume clone db@monday b --copy",
        "restore images db --as c",
        "volume restore db --repo offsite --as d --wait",
        "volume create e --size 1MiB",
        "restore repo db --key-file key --as e --overwrite",
    ] {
        shell.run(line);
    }
    let labelled = shell.column("volume list -l cinderblock/encryption=shop", "name");
    assert_eq!(labelled, ["a", "b", "c", "d", "db", "e"]);
}

#[test]
fn the_backup_of_a_job_opens_with_the_key_of_its_volume() {
    require_tools!["cryptsetup"];
    let (_site, shell) = Site::start();
    shell.add_repository("repo");
    fs::write(shell.path("image"), luks::image("volume key")).unwrap();
    shell.run("import image db --create --format raw");
    shell.run("job add nightly --repo offsite --every 7d");
    shell.run("job run nightly --wait");
    shell.assert_restores("copy", "image");
    shell.run("repo export repo db alone --key-file key");
    assert!(luks::opens(&fs::read(shell.path("alone")).unwrap(), "volume key"));
}

#[test]
fn the_base_of_a_backup_goes_with_its_volume() {
    let (_site, shell) = Site::start();
    shell.run("repo init repo --key-file key");
    for name in ["db", "kept", "own"] {
        shell.run(&format!("volume create {name} --size 1MiB"));
    }
    shell.run("backup repo");
    shell.run("snapshot create own monday");
    shell.run(&format!("snapshot keep {}", shell.column("snapshot list kept", "export")[0]));
    shell.wait("session list", |it| it.as_array().is_some_and(Vec::is_empty));
    shell.prints("volume rm db kept own", 3, "--with-snapshots");
    assert_eq!(shell.column("volume list", "name"), ["kept", "own"]);
    assert_eq!(shell.column("snapshot list", "volume"), ["kept", "own", "own"]);
}

#[test]
fn a_job_and_a_timer_each_prune_only_their_own_backups() {
    let (_site, shell) = Site::start();
    shell.add_repository("repo");
    shell.run("volume create db --size 1MiB");
    shell.run("job add nightly --repo offsite --every 7d --keep last:1");
    let left_after = |line: &str| {
        shell.run(line);
        shell.column("repo list repo", "id").len()
    };
    let (timer, job) = ("backup repo --keep last:2", "job run nightly --wait");
    assert_eq!([timer, timer, job, job, timer, timer].map(left_after), [1, 2, 3, 3, 3, 3]);
    assert_eq!(left_after("repo prune repo --keep last:1"), 1);
}

#[test]
fn backups_outlast_a_deletion_that_can_be_undone() {
    let (_site, shell) = Site::start();
    for line in [
        "cluster set --keep-deleted 24h",
        "repo init repo --key-file key",
        "volume create db --size 1MiB",
        "backup repo",
        "volume rm db --force",
        "backup repo --keep-deleted 0s",
        "volume undelete db",
        "repo prune repo --keep-deleted 0s",
    ] {
        shell.run(line);
    }
    assert_eq!(shell.column("repo list repo", "volume"), ["db"]);
    shell.run("volume rm db");
    shell.run("volume purge db");
    shell.prints("backup repo --keep-deleted 0s", 0, "db: deleted the backup");
}

#[test]
fn the_cluster_gets_no_repository_in_its_data_directory() {
    let (_site, shell) = Site::start();
    let shell = shell.with("NBD_DATA_DIR", "data");
    fs::create_dir(shell.path("data")).unwrap();
    shell.prints("repo init data/repo --key-file key", 0, "deleted with the cluster");
    shell.prints("repo add local data/repo", 64, "deleted with the cluster");
    shell.add_repository("backups");
}

#[test]
fn a_restore_onto_a_held_volume_names_the_fence_once() {
    let (site, shell) = Site::start();
    shell.import("old", 1, "db --create");
    shell.add_repository("repo");
    shell.run("backup repo");
    shell.import("new", 1, "db --overwrite");
    let balancer = site.cluster.balancer();
    drop(balancer.connect(&format!("db@single:{}", "1".repeat(32))).unwrap());
    shell.wait("volume show db", |it| it["sessions"] == 0);
    for line in ["restore repo db", "volume restore db --repo offsite"] {
        let text = shell.exits(&format!("{line} --overwrite"), 3);
        assert_eq!(text.matches("volume fence").count(), 1, "{text}");
    }
}

#[test]
fn a_restore_says_that_it_takes_a_volume_out_of_a_job() {
    let (_site, shell) = Site::start();
    shell.add_repository("repo");
    shell.run("volume create db --size 1MiB --label team=shop");
    shell.run("backup repo");
    shell.run("volume label db tier=gold team=web");
    shell.prints("restore repo db --overwrite", 0, "loses team=web, tier=gold");

    shell.run("volume label db tier=gold");
    shell.run("job add gold --repo offsite --every 7d --label tier=gold");
    let unlabelled = shell.column("repo backups offsite db", "id").remove(0);
    shell.run("job run gold --wait");
    shell.run(&format!("volume restore db --repo offsite --at {unlabelled} --overwrite --wait"));
    shell.exits("job run gold --wait", 1);
    shell.wait("health", |it| warning(it, "volume_left_job").is_some_and(|it| it.contains("db")));
}
