//! Backups follow their volume through renames and restores, and a namesake displaces nothing.

use std::fs;

use nbd_testkit::noise;
use serde_json::Value;

use super::{CHUNK, start};
use crate::up::backup::Site;

impl Site {
    /// Runs a backup of one volume, and returns its ID.
    #[track_caller]
    pub(super) fn backup_id(&self, line: &str) -> String {
        self.report(line)["id"].as_str().unwrap().to_owned()
    }

    /// The entry of a backup in `repo list`.
    pub(super) fn listed(&self, id: &str) -> Option<Value> {
        self.backups().into_iter().find(|backup| backup["id"] == id)
    }

    #[track_caller]
    fn identity(&self, id: &str) -> String {
        self.listed(id).unwrap()["identity"].as_str().unwrap().to_owned()
    }

    fn remove(&self, name: &str) {
        self.run(&format!("volume rm {name} --with-snapshots --force"));
    }

    fn names(&self) -> Value {
        self.list().iter().map(|volume| volume["name"].clone()).collect()
    }

    /// A new cluster, which gets the repository of this one.
    fn rebuilt(self) -> Self {
        let new = Self::with_snapshots("--shards=1");
        fs::rename(self.path("prod.key"), new.path("prod.key")).unwrap();
        // This remembers the key for the path.
        new.repo("init r --key-file prod.key", 0, "existing key");
        fs::remove_dir_all(new.path("r")).unwrap();
        fs::rename(self.path("r"), new.path("r")).unwrap();
        new
    }
}

#[test]
fn a_namesake_does_not_displace_the_last_backup_of_a_deleted_volume() {
    let data = noise(1, CHUNK);
    let site = start(&data);
    site.report("backup r");
    let last = site.backup_id("backup r");
    site.remove("db");
    site.run("volume create db --size=64KiB");
    let empty = site.backup_id("backup r --keep monthly:1");
    assert!(site.repo(&format!("export r db - --at {last}"), 0, "") == data);
    assert_ne!(site.identity(&last), site.identity(&empty));
    site.copy("restore r db --overwrite", 0, &["another volume has had the name db", &last]);
    site.copy("restore r", 0, &["skipping the deleted volume db", &last]);

    site.repo("forget r db --all", 3, &site.identity(&last));
    site.repo(&format!("forget r db {empty}"), 0, "0 backups left");
    site.repo(&format!("forget r {} --all", &site.identity(&last)[..8]), 0, "0 backups left");
}

#[test]
fn backups_follow_renames_and_swapped_names() {
    let (db, logs) = (noise(1, 4 * CHUNK), noise(2, 4 * CHUNK));
    let site = start(&db);
    site.create("logs", logs.len(), &[], &logs);
    let first = site.backup_id("backup r db");
    site.report("backup r logs");
    for names in ["db store", "logs db"] {
        site.run(&format!("volume rename {names}"));
    }
    for (name, data) in [("store", &db), ("db", &logs)] {
        assert_eq!(site.report(&format!("backup r {name}"))["sent_bytes"], 0);
        assert!(site.repo(&format!("export r {name} -"), 0, "") == *data);
    }
    assert!(site.repo(&format!("export r store - --at {first}"), 0, "") == db);
    assert!(site.repo("export r logs -", 0, "logs was renamed") == logs);
    site.repo("forget r logs --all", 3, "is now db");
    site.copy("backup r --keep last:1", 0, &[]);
    assert_eq!(site.backups().len(), 2);

    let new = site.rebuilt();
    new.copy("restore r", 0, &["restored 2 volumes"]);
    assert!(new.content("store") == db && new.content("db") == logs);
}

#[test]
fn deleted_volumes_return_and_expire_only_on_request() {
    let site = start(&noise(1, CHUNK));
    site.run("volume create old --size=4KiB");
    site.copy("backup r", 0, &[]);
    site.remove("old");
    site.copy("backup r --keep-deleted 1h", 0, &[]);
    site.repo("prune r --keep-deleted 6m", 64, "write 186d or 6min");
    site.repo("prune r --keep-deleted 60min", 0, "");
    site.copy("backup r --label tier=gold --keep-deleted 0s", 0, &[]);
    site.copy("restore r", 0, &["skipping the deleted volume old", "restored 0 volumes"]);
    site.copy("restore r --with-deleted", 0, &["restored 1 volume"]);
    site.remove("old");
    site.repo("prune r --keep last:1", 0, "");
    assert_eq!(site.backups().len(), 2);
    site.copy("backup r --keep-deleted 0s", 0, &["old: deleted the backup"]);
    assert!(site.backups().iter().all(|backup| backup["volume"] == "db"));
}

#[test]
fn a_rebuilt_cluster_hides_nothing_and_continues_what_it_restores() {
    let data = noise(1, CHUNK);
    let old = start(&data);
    old.run("volume create logs --size=4KiB");
    let (db, logs) = (old.backup_id("backup r db"), old.backup_id("backup r logs"));
    let new = old.rebuilt();
    // An early client and the timer come before the operator.
    new.run("volume create db --size=64KiB");
    new.report("backup r");
    new.copy("restore r --overwrite", 0, &["another volume has had the name db", &db]);
    new.repo("prune r --keep last:1 --keep-deleted 0s", 0, "");
    assert_eq!(new.names(), serde_json::json!(["db", "logs"]));
    new.report(&format!("restore r db --overwrite --at {db}"));
    for (name, earlier) in [("db", &db), ("logs", &logs)] {
        let id = new.backup_id(&format!("backup r {name} --keep last:1"));
        assert_eq!(new.identity(&id), new.identity(earlier));
    }
    new.assert_newest_backup(&data);
}

#[test]
fn a_copy_does_not_take_the_place_of_its_original() {
    let site = start(&noise(1, CHUNK));
    site.run("volume grant db billing --read");
    let first = site.backup_id("backup r");
    site.report("restore r db --as copy");
    assert_eq!(site.list()[0]["labels"], serde_json::json!({"tier": "gold"}));

    site.run("volume rename db broken");
    site.report("restore r db");
    let restored = site.list().remove(2);
    let label = restored["labels"]["cinderblock/restored-from"].as_str().unwrap();
    site.run(&format!("volume set copy --label cinderblock/restored-from={label}"));
    let second = site.backup_id("backup r db");
    site.remove("broken");
    for name in ["copy", "db"] {
        let id = site.backup_id(&format!("backup r {name} --keep last:1"));
        assert_ne!(site.identity(&id), site.identity(&first));
    }
    assert!(site.listed(&second).is_none());
}

#[test]
fn the_restore_of_an_older_backup_does_not_displace_the_last_one() {
    let site = start(&noise(1, CHUNK));
    let first = site.backup_id("backup r");
    site.run("volume rename db broken");
    site.report("restore r db");
    let last = site.backup_id("backup r broken");
    site.remove("broken");
    site.copy("backup r --keep last:1", 0, &["restored from an older backup", &last]);
    assert!(site.listed(&first).is_none());
    assert_eq!(site.listed(&last).unwrap()["kept"], true);

    // A volume that has the data of the last backup needs no mark.
    site.repo(&format!("keep r {last} --undo"), 0, "");
    site.remove("db");
    site.report("restore r db");
    site.report("backup r --keep last:1");
    assert_eq!(site.backups().len(), 1);
}

#[test]
fn a_prune_by_name_spares_the_volume_that_once_had_it() {
    let site = start(&noise(1, CHUNK));
    let first = site.backup_id("backup r");
    site.run("volume rename db store");
    site.report("backup r");
    site.repo("prune r db --keep last:1", 3, "is now store");
    site.run("volume create db --size=4KiB");
    let [older, _] = [(); 2].map(|()| site.backup_id("backup r db"));
    site.repo("prune r db --keep last:1", 0, "");
    assert!(site.listed(&first).is_some() && site.listed(&older).is_none());
}

#[test]
fn an_undone_restore_displaces_nothing() {
    for (has_backup, backs_up_between) in [(true, false), (false, false), (false, true)] {
        let site = start(&noise(1, CHUNK));
        let last = site.backup_id("backup r");
        site.remove("db");
        site.create("db", CHUNK, &[], &noise(2, CHUNK));
        let own = has_backup.then(|| site.identity(&site.backup_id("backup r")));
        site.report(&format!("restore r db --overwrite --at {last}"));
        let mut names = site.snapshots().into_iter().map(|it| it["name"].clone());
        let saved = names.find(|it| it.as_str().unwrap().starts_with("before-")).unwrap();
        if backs_up_between {
            site.report("backup r --keep last:1");
        }
        site.run(&format!("volume rollback db {}", saved.as_str().unwrap()));
        let identity = site.identity(&site.backup_id("backup r --keep last:1"));
        assert_ne!(identity, site.identity(&last));
        assert!(own.is_none_or(|own| own == identity));
    }
}

#[test]
fn a_time_that_only_an_older_namesake_reaches_gets_a_warning() {
    let site = start(&noise(1, CHUNK));
    let time = site.report("backup r")["time"].as_str().unwrap().to_owned();
    site.remove("db");
    // A time without a fraction includes its whole second.
    std::thread::sleep(std::time::Duration::from_secs(1));
    site.run("volume create db --size=64KiB");
    let later = site.backup_id("backup r db");
    for names in ["r db", "r"] {
        let line = format!("restore {names} --check --at {time}");
        site.copy(&line, 0, &["another volume has had the name db", &later]);
    }
}

#[test]
fn the_backup_of_a_chosen_snapshot_is_found_and_outlives_its_run() {
    let site = start(&noise(1, CHUNK));
    site.run("snapshot create db monday");
    site.report("backup r");
    site.run("volume rename db store");
    let id = site.backup_id("backup r store@monday");
    site.copy(&format!("restore r store --check --at {id}"), 0, &[]);
    site.repo(&format!("forget r store {id}"), 0, "1 backup left");
    site.copy("backup r store@monday store --keep last:1", 0, &[]);
    let names = Vec::from_iter(site.backups().iter().map(|it| it["volume"].clone()));
    assert_eq!(names, ["store", "store"]);
}
