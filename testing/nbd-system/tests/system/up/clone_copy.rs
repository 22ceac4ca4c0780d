//! `nbdctl volume clone --copy`.

use nbd_model::snapshot::KEEP_LABEL;
use nbd_testkit::noise;
use serde_json::{Value, json};

use crate::up::backup::Site;
use crate::up::support::exits;

const MIB: usize = 1 << 20;

impl Site {
    fn show(&self, volume: &str) -> Value {
        serde_json::from_slice(&self.run(&format!("volume show {volume} -J"))).unwrap()
    }

    fn overwrite_start(&self, volume: &str, byte: u8) {
        let mut client = self.up.connect(volume);
        client.write(0, &[byte; 512]).unwrap();
        client.disconnect().unwrap();
        self.wait_detached();
    }
}

#[test]
fn a_copy_lives_in_its_own_shard_and_needs_no_source() {
    let site = Site::with_snapshots("--shards=2");
    let mut data = noise(1, MIB);
    site.create("db", 3 * MIB + 512, &["--label=team=a"], &data);
    data.resize(3 * MIB + 512, 0);
    site.run("snapshot create db monday");
    site.overwrite_start("db", 7);
    let shard_of = |name: &str| nbd_model::shard_of(name.as_bytes(), 2.try_into().unwrap()).0;
    let name = (0..).map(|it| format!("copy{it}")).find(|it| shard_of(it) != shard_of("db"));
    let name = name.unwrap();

    let flags = "--description=ours --label=tier=gold --iops=5000 --snapshots=daily:2 --verify";
    let line = format!("volume clone db@monday {name} --copy {flags} -J");
    let (output, _) = exits(&mut site.copy_through(site.up.nbd, &line), 0);
    let copy: Value = serde_json::from_slice(&output).unwrap();
    assert_eq!(copy["shard"], shard_of(&name));
    assert_eq!((&copy["description"], &copy["labels"]), (&json!("ours"), &json!({"tier": "gold"})));
    assert_eq!(
        (&copy["iops_limit"], &copy["snapshot_schedule"]),
        (&json!(5000), &json!("daily:2"))
    );
    site.copy(&format!("snapshot clone db@monday {name} --copy"), 3, &["already exists"]);

    let mut of_volume = site.up.nbdctl(&["volume", "clone", "db", "now", "--copy"]);
    of_volume.env("XDG_STATE_HOME", site.path("state"));
    exits(of_volume.env("NBDCTL_NBD", format!("127.0.0.1:{}", site.up.nbd)), 0);
    assert!(site.content("now") == site.content("db"));
    assert_eq!(site.show("db")["snapshots"]["count"], 1);

    site.run("volume rm db --with-snapshots --force");
    assert!(site.content(&name) == data);
    assert!(site.show(&name)["parent"].is_null());
}

/// Starts a cluster whose volume `copy` has a part of the returned data, which `db` no longer has.
fn with_killed_copy() -> (Site, Vec<u8>) {
    let (site, data) = (Site::with_snapshots("--shards=1"), noise(1, 8 * MIB));
    site.create("db", data.len(), &[], &data);
    site.interrupt("volume clone db copy --copy --label=first=1 --iops=10");
    site.overwrite_start("db", 7);
    (site, data)
}

#[test]
fn a_killed_copy_is_completed_from_the_same_snapshot() {
    let (site, data) = with_killed_copy();
    assert_eq!(site.show("copy")["fill"]["kind"], "copy");
    site.run(&format!("repo init {0}/r --key-file {0}/key", site.path("").display()));
    site.copy("backup r copy", 3, &["it is an unfinished copy"]);
    site.run("snapshot create db monday");
    site.copy("volume clone db@monday copy --copy", 3, &["from another snapshot", "volume rm"]);
    site.copy("volume clone db copy --copy --label=second=2", 0, &[]);
    assert!(site.content("copy") == data);
    let copy = site.show("copy");
    assert_eq!((&copy["description"], &copy["labels"]), (&json!(""), &json!({"second": "2"})));
    assert!(copy["iops_limit"].is_null() && site.snapshots().len() == 1);
}

#[test]
fn another_machine_completes_a_killed_copy() {
    let (site, data) = with_killed_copy();
    assert!(!site.path("state").exists(), "the cluster has all that a repetition needs");
    let temporary = site.snapshots()[0]["export"].as_str().unwrap().to_owned();
    site.run(&format!("snapshot keep {temporary}"));
    site.copy("volume clone db copy --copy", 0, &[]);
    assert!(site.content("copy") == data && site.snapshots().len() == 1);

    // A run that is killed just before its end leaves its snapshot too.
    site.run(&format!("snapshot label {temporary} --unlabel={KEEP_LABEL}"));
    site.copy("volume clone db copy --copy", 3, &["already exists"]);
    assert!(site.snapshots().is_empty());
}

#[test]
fn a_copy_that_was_given_up_leaves_no_old_content() {
    let (site, _) = with_killed_copy();
    site.run("volume rm copy --force");
    site.copy("volume clone db copy --copy", 0, &[]);
    assert!(site.content("copy") == site.content("db") && site.snapshots().is_empty());
}

#[test]
fn a_repeated_copy_overwrites_no_data_of_a_client() {
    let site = Site::with_snapshots("--shards=1");
    // The copy of a blank volume has zeroes where its claim was.
    site.run("volume create db --size=1MiB");
    site.run("snapshot create db monday");
    let id = u64::from_str_radix(site.snapshots()[0]["id"].as_str().unwrap(), 16).unwrap();
    let line = "volume clone db@monday copy --copy";
    site.copy(line, 0, &[]);
    // A run that is killed after its last write leaves this description.
    let mark =
        format!("--description=Do not use: nbdctl volume clone is still copying snapshot {id}");
    let reopen = || exits(&mut site.up.nbdctl(&["volume", "set", "copy", &mark]), 0);
    reopen();
    site.copy(line, 0, &[]);
    assert_eq!(site.show("copy")["description"], "");

    site.overwrite_start("copy", 7);
    reopen();
    site.copy(line, 3, &["another client has written to it"]);
    let mut client = site.up.connect("copy");
    site.copy(line, 3, &["has clients"]);
    assert_eq!(client.read(0, 512).unwrap(), [7; 512]);
}

#[test]
fn mistakes_are_refused_before_any_copy() {
    let site = Site::with_snapshots("--shards=1");
    site.create("db", MIB, &[], &[1; 512]);
    for source in ["bd", "db@never"] {
        site.copy(&format!("volume clone {source} new --copy"), 2, &["no volume or snapshot"]);
    }
    site.copy("volume clone db db --copy", 3, &["already exists"]);
    site.copy("volume clone db new --copy --iops=3", 64, &["expected 10 to"]);
    site.copy("volume clone db new --copy --key=k", 64, &["--key"]);
    site.copy("volume clone db new --verify", 64, &["--copy"]);
    site.copy("volume clone db new@name --copy", 64, &["@"]);
    assert!(site.list().len() == 1 && site.snapshots().is_empty());

    // The units for devices give this variable a list.
    let mut ordinary = site.up.nbdctl(&["volume", "clone", "db", "new", "--key=k"]);
    exits(ordinary.env("NBDCTL_NBD", "127.0.0.1:1,127.0.0.1:2"), 0);
}
