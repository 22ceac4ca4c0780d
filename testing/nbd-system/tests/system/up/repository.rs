//! Backups in a repository: `nbdctl repo`, `backup` and `restore`.

mod buckets;
mod directories;
mod faults;
mod flatten;
mod identity;
mod long;
mod protection;
mod serve;

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use nbd_testkit::{nbdctl, noise, wait_until};
use serde_json::{Value, json};

use crate::up::backup::Site;
use crate::up::support::exits;

const CHUNK: usize = 64 << 10;

/// Starts a cluster whose volume `db` holds `data`, and creates the repository `r`.
fn start(data: &[u8]) -> Site {
    let site = Site::with_snapshots("--shards=1");
    site.create("db", data.len(), &["--label=tier=gold", "--description=ours"], data);
    site.repo("init r --key-file prod.key", 0, "new key");
    site
}

/// `nbdctl repo` in `dir`, without a cluster.
fn repo_in(dir: &Path, line: &str) -> Command {
    let mut command = nbdctl();
    command.arg("repo").args(line.split(' ')).current_dir(dir);
    command.env("XDG_STATE_HOME", dir.join("state"));
    command
}

/// All files and directories below `dir`.
fn tree(dir: &Path) -> BTreeMap<PathBuf, fs::Metadata> {
    let mut found = BTreeMap::from([(dir.to_owned(), dir.metadata().unwrap())]);
    for entry in fs::read_dir(dir).into_iter().flatten() {
        found.extend(tree(&entry.unwrap().path()));
    }
    found
}

impl Site {
    /// Runs `nbdctl repo`, which must exit with `code` and say `text`. Returns its output.
    #[track_caller]
    fn repo(&self, line: &str, code: i32, text: &str) -> Vec<u8> {
        let (output, messages) = exits(&mut repo_in(&self.path(""), line), code);
        assert!(messages.contains(text), "{line}: {messages}");
        output
    }

    /// Runs a copy of one volume, and returns its report.
    #[track_caller]
    fn report(&self, line: &str) -> Value {
        let (output, _) = exits(self.copy_through(self.up.nbd, line).arg("--json"), 0);
        let [report]: [Value; 1] = serde_json::from_slice(&output).unwrap();
        report
    }

    fn backups(&self) -> Vec<Value> {
        serde_json::from_slice(&self.repo("list r --json", 0, "")).unwrap()
    }

    /// The objects of one kind in the repository, largest first.
    fn objects(&self, kind: &str) -> Vec<PathBuf> {
        let mut found = Vec::from_iter(tree(&self.path("r")));
        found.retain(|(path, about)| about.is_file() && path.iter().any(|part| part == kind));
        found.sort_by_key(|(_, about)| std::cmp::Reverse(about.len()));
        found.into_iter().map(|(path, _)| path).collect()
    }

    /// Takes a snapshot of `db` with the name and the label of `snapshot`.
    fn imitate(&self, snapshot: &Value) {
        let name = snapshot["name"].as_str().unwrap();
        let repository = snapshot["labels"]["cinderblock/backup"].as_str().unwrap();
        self.run(&format!("snapshot create db {name} --label cinderblock/backup={repository}"));
    }

    #[track_caller]
    fn assert_newest_backup(&self, data: &[u8]) {
        assert!(self.repo("export r db -", 0, "") == data, "the backup has other data");
    }
}

#[test]
fn backups_are_incremental_and_each_one_can_be_restored() {
    let old = noise(1, 16 * CHUNK + 512);
    let site = start(&old);
    site.run("volume create other --size=4KiB");
    site.run("snapshot create db mine");
    let first = site.report("backup r --label tier=gold");
    assert_eq!((&first["full"], &first["read_bytes"]), (&json!(true), &json!(old.len())));
    site.copy("restore r", 0, &["keeping db, which equals the backup"]);

    let mut client = site.up.connect("db");
    client.write(4096, &[7; 512]).unwrap();
    client.trim(2 * CHUNK as u64, CHUNK as u64).unwrap();
    client.disconnect().unwrap();
    let second = site.report("backup r db --verify");
    assert_eq!(second["full"], false);
    assert!(second["read_bytes"].as_u64().unwrap() <= 2 * CHUNK as u64, "{second}");
    let names = Value::from_iter(site.snapshots().iter().map(|it| it["name"].clone()));
    assert_eq!(names, json!(["mine", second["snapshot"]]));
    assert!(site.list()[0]["labels"]["cinderblock/last-backup"].is_string());

    site.report("restore r db --as new");
    assert!(site.content("new") == site.content("db"));
    let restored = &site.list()[1];
    assert_eq!(restored["labels"], json!({"tier": "gold"}));
    assert_eq!(restored["description"], "ours");
    let (id, time) = (first["id"].as_str().unwrap(), first["time"].as_str().unwrap());
    site.copy(&format!("restore r db --at {id}"), 3, &["db differs from the backup"]);
    site.copy("restore r db --at 2001-01-01", 2, &["no backup up to 2001-01-01T23:59:59Z"]);
    site.copy("restore r --as x", 64, &["exactly one volume"]);
    // A time without a fraction would stand for its whole second.
    let time = if time.contains('.') { time.to_owned() } else { time.replace('Z', ".0Z") };
    assert_eq!(site.report(&format!("restore r db --at {time} --overwrite"))["id"], id);
    assert!(site.content("db") == old);
    site.run(&format!("snapshot keep db {}", second["snapshot"].as_str().unwrap()));
    assert_eq!(site.report("backup r db")["full"], false);
    assert_eq!(site.snapshots()[1]["name"], second["snapshot"]);
    site.assert_newest_backup(&old);
}

#[test]
fn backups_stay_incremental_on_both_sides_of_a_split() {
    let data = noise(1, 16 * CHUNK);
    let site = start(&data);
    site.create("logs", data.len(), &[], &data);
    site.copy("backup r", 0, &[]);
    site.run("cluster set --placement paused");
    wait_until("a split", || site.up.nbdctl(&["shard", "split", "0"]).status().unwrap().success());
    assert_ne!(site.list()[0]["shard"], site.list()[1]["shard"]);

    for name in ["db", "logs"] {
        site.up.connect(name).write(4096, &[7; 512]).unwrap();
        let report = site.report(&format!("backup r {name}"));
        assert_eq!((&report["full"], &report["read_bytes"]), (&json!(false), &json!(CHUNK)));
        assert!(site.repo(&format!("export r {name} -"), 0, "") == site.content(name));
    }
}

#[test]
fn only_forget_deletes_the_newest_backup() {
    let data = noise(1, CHUNK);
    let site = start(&data);
    for _ in 0..3 {
        assert_eq!(site.report("backup r --full")["read_bytes"], CHUNK);
    }
    site.repo("prune r --keep monthly:1 --dry-run", 0, "would delete the backup");
    assert_eq!(site.backups().len(), 3);
    let newest = site.report("backup r --keep monthly:1")["id"].clone();
    let kept = site.backups();
    assert_eq!((kept.len(), &kept[1]["id"]), (2, &newest));
    site.repo(&format!("forget r db {}", newest.as_str().unwrap()), 0, "1 backup left");
    site.run("volume rm db --with-snapshots --force");
    site.repo("prune r --keep hourly:1", 0, "1 backup left");
    site.assert_newest_backup(&data);
    site.repo(&format!("forget r db {}", "0".repeat(32)), 2, "has no backup");
    site.repo("forget r db", 64, "");
    site.repo("forget r db --all", 0, "0 backups left");
    assert!(site.backups().is_empty() && site.objects("packs").is_empty());
}

#[test]
fn a_snapshot_of_another_cluster_or_volume_is_no_base() {
    let (old, new) = (start(&noise(1, CHUNK)), Site::with_snapshots("--shards=1"));
    old.report("backup r");
    for name in ["r", "prod.key"] {
        fs::rename(old.path(name), new.path(name)).unwrap();
    }
    let mut base = old.snapshots().remove(0);
    for seed in [2, 3] {
        let data = noise(seed, CHUNK);
        new.create("db", CHUNK, &[], &data);
        new.imitate(&base);
        assert_eq!(new.report("backup r --key-file prod.key")["full"], true);
        assert!(new.repo("export r db - --key-file prod.key", 0, "") == data);
        base = new.snapshots().remove(0);
        new.run("volume rm db --with-snapshots --force");
    }
}

#[test]
fn reading_needs_only_the_key_and_changes_nothing() {
    let data = noise(1, 4 * CHUNK);
    let (old, new) = (start(&data), Site::start("--shards=2"));
    old.report("backup r");
    for name in ["r", "prod.key"] {
        fs::rename(old.path(name), new.path(name)).unwrap();
    }
    drop(old);
    // A lease that is deleted again changes only the time of its directory.
    let times = || {
        let entries = tree(&new.path("r")).into_iter().filter(|(path, _)| !path.ends_with("locks"));
        Vec::from_iter(entries.map(|(path, about)| (path, about.modified().unwrap())))
    };
    let before = times();
    new.copy("restore r", 64, &["needs its key"]);
    exits(repo_in(&new.path(""), "list r").env("NBDCTL_KEY_FILE", "prod.key"), 0);
    new.repo("export r db db.img --key-file prod.key", 0, "exported db");
    new.repo("export r db db.img --key-file prod.key", 3, "already exists");
    new.repo("check r --read-data --key-file prod.key", 0, "found no damage");
    assert_eq!(new.report("restore r --check --key-file prod.key")["result"], "verified");
    assert_eq!(new.report("restore r --key-file prod.key")["result"], "restored");
    assert!(new.content("db") == data && fs::read(new.path("db.img")).unwrap() == data);
    assert_eq!(times(), before);
}

#[test]
fn mistakes_cost_no_key_and_write_no_plain_data() {
    let site = start(&noise(1, CHUNK));
    let key = fs::read(site.path("prod.key")).unwrap();
    assert_eq!(site.path("prod.key").metadata().unwrap().mode() & 0o777, 0o600);
    site.repo("init second --key-file prod.key", 0, "existing key");
    site.repo("init r --key-file unused.key", 3, "already exists");
    site.repo("init data --key-file unused.key", 3, "not empty");
    site.repo("init inner --key-file inner/key", 64, "within the repository");
    site.repo("init third --key-file data/cluster.toml", 64, "cannot use the key file");
    site.repo("init third --key-file other.key", 0, "new key");
    assert!(fs::read(site.path("prod.key")).unwrap() == key && !site.path("unused.key").exists());
    for command in ["backup", "restore"] {
        site.copy(&format!("{command} r --key-file other.key"), 5, &["other.key is the wrong key"]);
    }
    site.copy("backup r --label tier=glod", 2, &["no volume matches"]);
    site.copy("backup r bd", 2, &["bd"]);
    site.copy("backup r --keep none", 64, &["omit the option"]);
    site.repo("list r bd", 2, "no volume \"bd\"");
    site.repo("check r --read-data 5", 64, "such as 5%");

    // The disk of `r` is not mounted.
    fs::remove_dir_all(site.path("r")).unwrap();
    for line in ["backup typo --key-file prod.key", "backup typo --keep daily:1", "backup ./r/"] {
        site.copy(line, 2, &["there is no repository"]);
    }
    assert!(!site.path("typo").exists() && !site.path("r").exists());
    assert!(site.snapshots().is_empty());
}

#[test]
fn a_standby_or_an_emptied_volume_does_not_become_the_newest_backup() {
    let site = start(&noise(1, CHUNK));
    // A rollback has left these labels behind.
    site.run("volume set db --label cinderblock/deleted=true");
    site.run("volume set db --label cinderblock/standby-of=other/earlier");
    site.report("backup r");
    site.run("volume resize db --size=4KiB --shrink-and-lose-data");
    site.copy("backup r", 0, &["skipping db", "backed up 0 volumes"]);
    site.run("volume set db --label cinderblock/standby-of=other/0");
    site.copy("backup r db", 3, &["it is a standby"]);
    site.copy("restore r --overwrite", 3, &["is a standby"]);
    assert_eq!(site.backups().len(), 1);
}
