//! Which backups the rules of a job, or of `nbdctl backup`, may delete.

use std::fs;

use jiff::Timestamp;
use nbd_testkit::wait_until;
use tempfile::TempDir;

use super::support::{Shell, Site};

const LIST: &str = "repo list repo --key-file key";

/// Runs a job several times, and returns the IDs of the new backups that are left.
fn run(shell: &Shell, job: &str, times: usize) -> Vec<String> {
    let before = shell.column(LIST, "id");
    for _ in 0..times {
        shell.run(&format!("job run {job} --wait"));
    }
    shell.column(LIST, "id").into_iter().filter(|id| !before.contains(id)).collect()
}

#[track_caller]
fn assert_left(shell: &Shell, expected: &[&[String]]) {
    let (mut left, mut expected) = (shell.column(LIST, "id"), expected.concat());
    left.sort();
    expected.sort();
    assert_eq!(left, expected);
}

#[test]
fn a_job_deletes_no_backup_of_another_job() {
    let (_site, shell) = Site::start();
    shell.add_repository("repo");
    shell.run("repo add alias repo --key-file key");
    shell.import("image", 1, "db --create");
    shell.run("volume label db tier=gold");
    shell.run("job add archive --repo offsite --every 7d -l tier=gold --keep last:10");
    let archive = run(&shell, "archive", 3);
    shell.run("job add other --repo alias --every 7d --keep last:1");
    let other = run(&shell, "other", 2);
    assert_left(&shell, &[&archive, &other]);

    shell.run("job add short --repo offsite --every 7d --keep last:1");
    for line in ["job list", "volume label db tier=silver", "job rm archive"] {
        shell.run(line);
        let short = run(&shell, "short", 1);
        assert_left(&shell, &[&archive, &other, &short]);
    }
    assert_eq!(shell.column(LIST, "job"), ["archive", "archive", "archive", "other", "short"]);

    for flag in ["--unknown-job", "--no-job", "--job archiv", "--cluster-id prod"] {
        shell.prints(&format!("repo prune repo {flag} --keep last:1"), 0, "no backup matches");
    }
    shell.run("backup repo");
    shell.run("backup repo");
    shell.run("repo prune repo --no-job --keep last:1");
    let ids = shell.column(LIST, "id");
    assert_eq!(ids.len(), 6);
    shell.run(&format!("repo forget repo db {} --yes", ids[5]));
    assert_eq!(shell.column(LIST, "id")[..3], archive);
    shell.run("repo prune repo --job archive --keep last:1");
    assert_eq!(shell.column(LIST, "job"), ["archive", "other", "short"]);
    shell.run(&format!("volume restore db --repo offsite --at {} --as copy --wait", archive[2]));
    shell.assert_content("copy", "image");
}

#[test]
fn a_name_alone_gives_no_job_the_backups_of_a_removed_one() {
    let (_site, shell) = Site::start();
    shell.add_repository("repo");
    shell.run("volume create db --size 1MiB");
    let add = |rest: &str| shell.run(&format!("job add nightly --repo offsite --every 7d {rest}"));
    add("--keep last:10");
    let first = run(&shell, "nightly", 3);
    add("--keep last:2 --replace");
    let replaced = run(&shell, "nightly", 1);
    assert_left(&shell, &[&first[2..], &replaced]);
    let replaced = run(&shell, "nightly", 2);

    shell.run("job rm nightly");
    add("--keep last:2");
    let same = run(&shell, "nightly", 1);
    assert_left(&shell, &[&replaced, &same]);

    shell.run("job rm nightly");
    add("--keep last:1");
    let new = run(&shell, "nightly", 2);
    assert_eq!(new.len(), 1);
    assert_left(&shell, &[&replaced, &same, &new]);
}

#[test]
fn the_groups_and_deleted_volumes_of_a_removed_job_keep_their_backups() {
    let (_site, shell) = Site::start();
    shell.add_repository("repo");
    shell.run("volume create db --size 1MiB");
    shell.run("volume create log --size 1MiB");
    shell.run("job add archive --repo offsite --every 7d --together");
    let archive = run(&shell, "archive", 2);
    shell.run("job rm archive");
    shell.run("job add short --repo offsite --every 7d --together --keep last:1 --keep-deleted 0s");
    let short = run(&shell, "short", 2);
    assert_eq!(short.len(), 2);
    assert_left(&shell, &[&archive, &short]);

    shell.run("volume rm db log --with-snapshots --force --yes");
    shell.run("volume create web --size 1MiB");
    let web = run(&shell, "short", 1);
    assert_left(&shell, &[&archive, &web]);
}

#[test]
fn the_backups_of_a_deleted_volume_expire_although_it_had_lost_its_label() {
    let (_site, shell) = Site::start();
    shell.add_repository("repo");
    shell.run("volume create db --size 1MiB");
    shell.run("volume label db tier=gold");
    shell.run("job add gold --repo offsite --every 7d -l tier=gold --keep-deleted 0s");
    run(&shell, "gold", 1);
    shell.run("volume label db tier=silver");
    shell.run("job add all --repo offsite --every 7d");
    let all = run(&shell, "all", 1);

    shell.run("volume rm db --with-snapshots --force --yes");
    shell.run("volume create web --size 1MiB");
    shell.run("volume label web tier=gold");
    let web = run(&shell, "gold", 1);
    assert_left(&shell, &[&all, &web]);
}

#[test]
fn a_new_cluster_deletes_no_backup_of_the_lost_one() {
    let (lost, shell) = Site::start();
    shell.add_repository("repo");
    shell.import("image", 1, "db --create");
    shell.run("job add nightly --repo offsite --every 7d --keep last:10");
    run(&shell, "nightly", 3);
    shell.run("backup repo");
    shell.run("backup repo");
    let (old, old_cluster) = (shell.column(LIST, "id"), shell.column(LIST, "cluster").remove(0));
    drop(lost);

    let (site, _) = Site::start();
    let nbd = format!("127.0.0.1:{}", site.cluster.front().nbd_address().1);
    let shell = shell.at(&site.control).with("NBDCTL_NBD", &nbd);
    shell.run("restore repo");
    shell.run("repo add offsite repo --key-file key");
    shell.run("job add nightly --repo offsite --every 7d --keep last:1");
    let new = run(&shell, "nightly", 2);
    assert_eq!(new.len(), 1);
    assert_left(&shell, &[&old, &new]);
    shell.run("backup repo --keep last:1");
    shell.run("backup repo --keep last:1");
    let all = shell.column(LIST, "id");
    assert_eq!((&all[..5], all.len()), (&old[..], 7));

    shell.run(&format!("repo prune repo --cluster-id {old_cluster} --keep last:1"));
    assert_left(&shell, &[&all[4..]]);
    shell.assert_restores("copy", "image");
}

#[test]
fn the_rules_of_a_job_count_the_days_of_its_time_zone() {
    let zones = TempDir::new().unwrap();
    let (directory, zone) = (zones.path().to_str().unwrap(), zones.path().join("Island"));
    // A process lists the zones once, and reads each at its first use.
    fs::write(&zone, zone_file(0)).unwrap();
    let (_site, shell) = Site::with_variable("TZDIR", directory);
    let shell = shell.with("TZDIR", directory);
    shell.add_repository("repo");
    shell.run("volume create db --size 1MiB");
    shell.run("job add nightly --repo offsite --every 7d");
    let evening = run(&shell, "nightly", 1);
    let first = shell.column(LIST, "time")[0].parse::<Timestamp>().unwrap().as_second();
    wait_until("the next second", || Timestamp::now().as_second() > first);
    let morning = run(&shell, "nightly", 1);

    // In this zone, a day starts between the two runs.
    fs::write(&zone, zone_file(-i32::try_from((first + 1) % 86_400).unwrap())).unwrap();
    let rules = "--time-zone Island --keep daily:7";
    shell.run(&format!("job add nightly --repo offsite --at 12:00 {rules} --replace"));
    let newest = run(&shell, "nightly", 2);
    assert_eq!(newest.len(), 1);
    assert_left(&shell, &[&evening, &morning, &newest]);
    shell.run(&format!("repo prune repo {rules}"));
    shell.run("repo prune repo --job nightly --keep daily:7");
    assert_left(&shell, &[&evening, &morning, &newest]);
    shell.prints("repo prune repo --keep daily:7 --time-zone Mars/Base", 64, "no known time zone");
}

/// A file in the format TZif, for a zone that is always `offset` seconds ahead of UTC.
fn zone_file(offset: i32) -> Vec<u8> {
    let counts = [0_u32, 0, 0, 0, 1, 4].map(u32::to_be_bytes).concat();
    [&b"TZif"[..], &[0; 16], &counts, &offset.to_be_bytes(), &[0, 0], b"ISL\0"].concat()
}
