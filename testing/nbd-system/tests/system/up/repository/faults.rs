//! Interrupted runs, replaced snapshots, damaged objects and full disks.

use std::fs;
use std::io::{BufRead as _, BufReader};

use nbd_testkit::process::{self, Signal, send_signal};
use nbd_testkit::{nbdctl, noise, tools};

use super::{CHUNK, start};
use crate::support::gate::Gate;
use crate::support::small_disk::SmallDisk;
use crate::up::support::wait;

#[test]
fn a_backup_fails_if_its_snapshot_is_replaced() {
    let site = start(&noise(1, 12 << 20));
    let (mut backup, snapshot) = site.begin("backup r --limit-rate 256KiB");
    // Before it copies, the backup still asks the control API about its snapshot.
    let mut messages = BufReader::new(backup.stderr.take().unwrap()).lines().map(Result::unwrap);
    assert!(messages.any(|line| line.contains("iB of 12MiB")));
    process::stop(backup.id());
    site.run(&format!("snapshot rm {} --force", snapshot["export"].as_str().unwrap()));
    site.up.connect("db").write(11 << 20, &[7; 512]).unwrap();
    site.imitate(&snapshot);
    send_signal(backup.id(), Signal::CONT);
    let messages = Vec::from_iter(messages).join("\n");
    assert!(messages.contains("another snapshot has its name"), "{messages}");
    assert_eq!(wait(&mut backup).code(), Some(3));
    assert!(site.backups().is_empty());
}

#[test]
fn a_killed_backup_keeps_its_base_and_is_repeated_at_once() {
    let mut data = noise(1, 4 << 20);
    let site = start(&data);
    let base = site.report("backup r")["snapshot"].clone();
    for (seed, unlocks) in [(2, false), (3, true)] {
        let change = noise(seed, 2 << 20);
        site.up.connect("db").write(0, &change).unwrap();
        let (mut backup, _) = site.begin("backup r --limit-rate 4KiB");
        site.copy("backup r", 3, &["nbdctl repo unlock"]);
        backup.kill().unwrap();
        wait(&mut backup);
        site.assert_newest_backup(&data);
        if unlocks {
            site.repo("unlock r", 0, "removed 1 lock");
        } else {
            assert_eq!(site.snapshots()[0]["name"], base);
        }
        assert_eq!(site.report("backup r")["full"], false);
        data[..change.len()].copy_from_slice(&change);
        site.assert_newest_backup(&data);
        assert_eq!(site.snapshots().len(), 1);
    }
}

#[test]
fn an_interrupted_backup_unlocks_and_the_next_one_resumes() {
    let site = start(&noise(1, 4 << 20));
    let (mut backup, _) = site.begin("backup r --limit-rate 64KiB");
    let mut progress = BufReader::new(backup.stderr.take().unwrap()).lines();
    assert!(progress.any(|line| line.unwrap().contains("MiB of 4MiB")));
    send_signal(backup.id(), Signal::INT);
    assert_eq!(wait(&mut backup).code(), Some(1));
    assert!(site.objects("locks").is_empty() && site.backups().is_empty());
    site.up.connect("db").write(0, &[7; 512]).unwrap();
    let report = site.report("backup r");
    assert!(report["resumed"] == true && report["read_bytes"].as_u64() < Some(4 << 20), "{report}");
    site.assert_newest_backup(&site.content("db"));
    assert_eq!(site.snapshots().len(), 1);
}

#[test]
fn an_interrupted_restore_continues() {
    let data = noise(1, 8 << 20);
    let site = start(&data);
    let at = format!("--at {}", site.report("backup r")["id"].as_str().unwrap());
    site.interrupt("restore r db --as new");
    site.copy("backup r new", 3, &["its restore is unfinished"]);
    site.report("backup r");
    site.copy("restore r db --as new --skip-existing", 3, &["half restored", &at]);
    site.report(&format!("restore r db --as new {at}"));
    assert!(site.content("new") == data);
    assert_eq!(site.list()[1]["description"], "ours");
}

#[test]
fn damage_fails_a_restore_unless_zeroes_are_allowed() {
    let data = noise(1, 8 * CHUNK);
    let site = start(&data);
    site.report("backup r");
    // With the base, a restore would need no pack.
    site.run("snapshot purge db --force");
    site.run("volume set db --description=changed");
    let pack = site.objects("packs").remove(0);
    let intact = fs::read(&pack).unwrap();
    let (mut flipped, mut swapped) = (intact.clone(), intact.clone());
    flipped[3 * CHUNK + 1000] ^= 1;
    swapped.rotate_left(intact.len() / 8);
    for content in [None, Some(&intact[..CHUNK]), Some(&swapped), Some(&flipped)] {
        content.map_or_else(|| fs::remove_file(&pack), |it| fs::write(&pack, it)).unwrap();
        let name = pack.file_name().unwrap().to_str().unwrap();
        site.copy("restore r --overwrite", 1, &[name, "--zero-damaged"]);
        site.repo("export r db db.img", 1, name);
    }
    assert!(site.content("db") == data && !site.path("db.img").exists());
    assert_eq!(site.list()[0]["description"], "changed");

    site.copy("restore r db --as new", 1, &["--zero-damaged"]);
    assert_eq!(site.list()[1]["fill"]["kind"], "restore");
    let report = site.report("restore r db --as new --zero-damaged");
    assert_eq!(report["zeroed"], serde_json::json!([{"offset": 3 * CHUNK, "length": CHUNK}]));
    let mut expected = data.clone();
    expected[3 * CHUNK..4 * CHUNK].fill(0);
    assert!(site.content("new") == expected);
    assert!(site.repo("export r db - --zero-damaged", 0, "at offset 196608") == expected);

    site.repo("check r --read-data 100%", 1, "needs a damaged object");
    site.report("backup r db");
    site.assert_newest_backup(&data);
}

#[test]
fn the_key_repairs_a_repository_without_its_header() {
    let data = noise(1, CHUNK);
    let site = start(&data);
    site.report("backup r");
    fs::remove_file(site.path("r/repository.json")).unwrap();
    site.repo("init r --key-file new.key", 3, "has backups");
    site.repo("init r --key-file prod.key", 0, "existing key");
    site.assert_newest_backup(&data);
}

#[test]
fn a_full_disk_leaves_no_backup() {
    let disk = match SmallDisk::mount(16 << 20) {
        Ok(disk) => disk,
        Err(reason) => return tools::skip(file!(), &reason),
    };
    let data = noise(1, 4 << 20);
    let site = start(&data);
    let (path, filler) = (disk.path().join("r"), disk.path().join("filler"));
    let path = path.display();
    site.repo(&format!("init {path} --key-file prod.key"), 0, "");
    fs::write(&filler, vec![1; 16 << 20]).unwrap_err();
    let filler = fs::File::options().write(true).open(filler).unwrap();
    let shrink = |len| filler.set_len(len).and_then(|()| filler.sync_all()).unwrap();
    shrink(filler.metadata().unwrap().len() - (1 << 20));
    site.copy(&format!("backup {path}"), 1, &["full"]);
    site.repo(&format!("export {path} db -"), 2, "has no backup");
    assert!(site.list()[0]["labels"]["cinderblock/last-backup"].is_null());
    shrink(0);
    site.report(&format!("backup {path}"));
    assert!(site.repo(&format!("export {path} db -"), 0, "") == data);
}

#[test]
fn a_lost_message_costs_no_setting_of_the_volume() {
    let data = noise(1, CHUNK);
    let site = start(&data);
    site.report("backup r");
    site.run("snapshot purge db --force");
    site.run("volume grant db billing --read");
    let labels = site.list()[0]["labels"].clone();
    let port = site.up.api_url().rsplit(':').next().unwrap().parse().unwrap();
    let gate = Gate::new(("127.0.0.1", port));
    let mut restore = nbdctl();
    restore.args(["restore", "r", "--overwrite"]).arg(format!("--nbd=127.0.0.1:{}", site.up.nbd));
    restore.arg(format!("--server=127.0.0.1:{}", gate.port)).current_dir(site.path(""));
    restore.env("XDG_STATE_HOME", site.path("state"));
    for message in ["/fill ", "PATCH /", "/release ", "DELETE /", "HTTP/1.1 204"] {
        site.run("volume set db --description=changed");
        let (code, errors) = gate.pause(&mut restore, message, 0).expect(message).lose();
        assert_eq!(code, 0, "{message}: {errors}");
        assert_eq!(site.list()[0]["labels"], labels, "{message}");
    }
    assert!(site.content("db") == data);
}
