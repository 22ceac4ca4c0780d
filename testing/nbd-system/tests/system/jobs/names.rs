//! The commands that take a repository or a job by its name in the cluster.

use std::fs;
use std::process::Stdio;

use super::support::{Site, text};
use crate::support::content::assert_same_file;

#[test]
fn job_set_changes_only_the_given_settings() {
    let (_site, shell) = Site::start();
    shell.add_repository("repo");
    shell.run("job add nightly --repo offsite --at 02:00 --keep daily:14 -l tier=gold");
    let job = shell.json("job set nightly --at 03:00 --time-zone Asia/Tokyo");
    assert!(job["at"] == "03:00" && job["keep"] == "daily:14", "{job}");
    assert_eq!(job["labels"]["tier"], "gold");
    for (line, code, cause) in [
        ("job set nightly", 64, "--keep"),
        ("job set nightly --keep often:3", 64, "--keep"),
        ("job set nightly --keep last:1 --unset keep", 64, "--unset"),
        ("job set nightly --repo typo", 2, "typo"),
        ("job set typo --at 04:00", 2, "no job"),
        ("job show typo", 2, "no job"),
    ] {
        shell.prints(line, code, cause);
    }
    assert_eq!(shell.json("job show nightly"), job);

    shell.run("job set nightly --every 2d --unset label");
    shell.prints("job show nightly", 0, "daily:14");
    let next = |line: &str| text(&shell.json(line)["next_run"]).parse::<jiff::Timestamp>().unwrap();
    let before = next("job show nightly");
    shell.run("job set nightly --keep last:3");
    assert!(next("job set nightly --keep daily:14").duration_since(before).as_millis() <= 2);
    let was = "job add nightly --repo offsite --every 2d --keep daily:14\n";
    shell.prints("job add nightly --repo offsite --at 02:00 --replace", 0, was);
}

#[test]
fn an_admin_needs_only_the_name_of_a_repository() {
    let (_site, shell) = Site::start();
    shell.prints("repo add offsite repo --key-file key", 0, "is new");
    shell.prints("repo add offsite repo --key-file key", 0, "is ready");
    shell.import("image", 1, "db --create");
    shell.run("job add nightly --repo offsite --every 7d");
    shell.run("job run nightly --wait");
    fs::rename(shell.path("key"), shell.path("lost")).unwrap();

    let ids = shell.column("repo list offsite", "id");
    for line in [
        "repo check offsite --read-data 100%",
        &format!("repo keep offsite {}", ids[0]),
        "repo prune offsite --keep last:1",
        "repo unlock offsite --yes",
        "repo export offsite db exported",
        "restore offsite db --as copy",
        "repo key offsite saved",
        "repo key offsite saved",
    ] {
        shell.run(line);
    }
    assert_same_file(&shell.path("exported"), &shell.path("image"));
    assert_same_file(&shell.path("saved"), &shell.path("lost"));
    shell.assert_content("copy", "image");
    shell.prints("repo key offsite image", 3, "exists");
    shell.prints("repo check offsite --key-file image", 0, "is not the key of offsite");
    shell.prints("repo check typo", 2, "nbdctl repo list");

    // A path that works keeps its meaning.
    shell.run("repo init offsite --key-file other.key");
    assert!(shell.column("repo list offsite", "id").is_empty());
    fs::remove_dir_all(shell.path("offsite")).unwrap();
    shell.run("repo init foreign --key-file other.key");
    shell.run("repo add far foreign --key-file other.key");
    fs::rename(shell.path("repo"), shell.path("far")).unwrap();
    shell.prints("repo prune far --keep last:1", 64, "needs its key");
}

#[test]
fn repo_add_creates_nothing_over_other_files() {
    let (_site, shell) = Site::start();
    fs::create_dir(shell.path("home")).unwrap();
    fs::write(shell.path("home/letter"), "").unwrap();
    shell.prints("repo add offsite home --key-file key", 64, "other files");
    shell.prints("repo add offsite new", 64, "--key-file");
    shell.run("repo add offsite repo --key-file key");
    shell.prints("repo add offsite typo --key-file key --replace", 64, "typo");
    shell.prints("repo add second typo --key-file key", 64, "typo");
    shell.prints("repo add second second --key-file key --create", 0, "is new");
    assert!(!shell.path("typo").exists() && !shell.path("new").exists());

    shell.run("volume create db --size 1MiB");
    shell.run("backup repo");
    fs::remove_file(shell.path("repo/repository.json")).unwrap();
    shell.prints("repo add again repo --key-file new.key", 64, "repository.json");
}

#[test]
fn a_new_cluster_gets_the_settings_of_the_lost_one() {
    let (lost, shell) = Site::start();
    for line in [
        "repo add offsite repo --key-file key",
        "repo add near second --key-file second.key",
        "volume create db --size 1MiB",
        "job add nightly --repo offsite --at 02:00 --keep last:1 --keep-deleted 90min",
        "job add often --repo near --every 1d",
        "project set shop --quota 5GiB",
        "cluster set --keep-deleted 3h",
        "notify add ops http://127.0.0.1:9/hush --heartbeat 1d",
    ] {
        shell.run(line);
    }
    shell.prints("repo settings offsite", 2, "no settings");
    for _ in 0..2 {
        shell.run("job run nightly --wait");
    }
    assert_eq!(fs::read_dir(shell.path("repo/settings")).unwrap().count(), 1);
    let (saved, old) = (shell.json("repo settings offsite"), shell.column("repo list repo", "id"));
    assert!(!saved.to_string().contains("hush"), "{saved}");
    drop(lost);

    let (site, _) = Site::start();
    let nbd = format!("127.0.0.1:{}", site.cluster.front().nbd_address().1);
    let shell = shell.at(&site.control).with("NBDCTL_NBD", &nbd);
    let restore = "repo settings repo --key-file key --restore";
    shell.prints("restore repo --key-file key", 0, restore);
    shell.prints(restore, 3, "lacks the repository near");
    shell.run("job run nightly --wait");
    shell.run("repo add near second --key-file second.key");
    shell.run(restore);
    shell.run("job run nightly --wait");

    shell.prints("repo settings offsite", 64, "--cluster-id");
    let id = shell.json("repo list offsite")[1]["cluster"].as_str().unwrap().to_owned();
    let new = shell.json(&format!("repo settings offsite --cluster-id {id}"));
    assert!(new["cluster_id"] != saved["cluster_id"] && new["commands"] == saved["commands"]);
    assert_eq!(shell.column("repo list offsite", "id")[..1], old);
}

#[test]
fn the_cluster_backs_up_a_volume_on_request() {
    let (_site, shell) = Site::start();
    shell.run("repo add offsite repo --key-file key");
    fs::remove_file(shell.path("key")).unwrap();
    shell.run("volume create web --size 1MiB");
    shell.run("volume create db --size 1MiB");
    for image in ["monday", "tuesday"] {
        shell.import(image, 1, "db --overwrite");
        shell.prints("backup offsite db --keep last:1 --verify", 0, "backed up 1 volume");
    }
    assert_eq!(shell.column("repo list offsite", "volume"), ["db"]);
    shell.assert_restores("copy", "tuesday");
    assert_eq!(shell.run("backup offsite db --keep last:1 --quiet").lines().count(), 1);
    shell.prints("backup offsite typo", 2, "typo");
    shell.prints("backup offsite -l tier=gold", 2, "labels");
    shell.prints("backup offsite db@typo", 1, "no snapshot");
    assert_eq!(shell.json("backup offsite db web --together")["state"], "done");
    assert!(!shell.path("offsite").exists());
}

#[test]
fn a_requested_backup_waits_for_a_job_and_outlives_its_control_api() {
    let (mut site, shell) = Site::start();
    shell.add_repository("repo");
    shell.import("image", 16, "db --create");
    shell.run("job add nightly --repo offsite --every 7d --limit-rate 256KiB");
    let run = shell.begin_backup();
    let mut command = shell.command("backup offsite db");
    let mut waiting = command.stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap();
    let all = shell.wait("operation list", |it| it.to_string().contains("for another run"));
    let id = all.as_array().unwrap().iter().map(|it| text(&it["id"])).find(|id| *id != run);
    waiting.kill().unwrap();
    waiting.wait().unwrap();

    shell.run(&format!("operation cancel {run}"));
    site.control.kill_9();
    shell.run("repo unlock repo --yes");
    let successor = site.cluster.control();
    let shell = shell.at(&successor);
    shell.wait_for_success(id.unwrap());
    shell.assert_restores("copy", "image");
}

#[test]
fn a_repository_stays_while_a_requested_backup_runs() {
    let (_site, shell) = Site::start();
    shell.add_repository("repo");
    shell.import("image", 16, "db --create");
    let mut command = shell.command("backup offsite db --limit-rate 64KiB");
    let mut waiting = command.stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap();
    let all = shell.wait("operation list", |it| it[0]["kind"] == "backup");
    let id = text(&all[0]["id"]);
    shell.prints("repo remove offsite", 3, id);
    shell.run(&format!("operation cancel {id}"));
    assert_eq!(waiting.wait().unwrap().code(), Some(1));
    shell.run("repo remove offsite");
}
