//! Renames, rollbacks, and deleted volumes that are kept.

use std::time::{Duration, Instant};

use nbd_proto::NbdError;
use nbd_testkit::{Cluster, name_in_shard, tools, wait_until};

use super::{Operator, assert_shows};
use crate::control::api::{get, wait_for};
use crate::support::small_disk::SmallDisk;

const MIB: usize = 1 << 20;

/// One node with two shards.
fn start(flags: &[&str]) -> (Cluster, Operator) {
    let builder = Cluster::builder().shards(&[&["n1"], &["n1"]]).auto_create(false);
    let mut cluster = builder.prepare();
    flags.iter().for_each(|flag| cluster.node_mut().set_argument(flag));
    cluster.node_mut().start();
    cluster.wait_for_map();
    let operator = Operator::of(&cluster);
    (cluster, operator)
}

fn fill(cluster: &Cluster, name: &str, byte: u8, mib: u64) {
    let mut client = cluster.node().connect(name).unwrap();
    (0..mib).for_each(|at| client.write(at << 20, &vec![byte; MIB]).unwrap());
    client.disconnect().unwrap();
}

fn first_byte(cluster: &Cluster, export: &str) -> u8 {
    let mut client = cluster.node().connect(export).unwrap();
    let byte = client.read(0, 512).unwrap()[0];
    client.disconnect().unwrap();
    byte
}

/// A session ends a moment after its client.
fn wait_until_detached(operator: &Operator) {
    wait_for(&operator.0, "cluster", |it| it["sessions"] == 0);
}

#[test]
fn a_renamed_volume_keeps_its_data_snapshots_and_clones() {
    let (mut cluster, operator) = start(&[]);
    let run = |words: String| operator.run(&words, 0);
    let [db, near, far] =
        [("db", 0), ("near", 0), ("far", 1)].map(|(it, at)| name_in_shard(it, at, 2));
    run(format!("volume create {db} --size 8MiB --label team=a"));
    fill(&cluster, &db, 1, 1);
    run(format!("snapshot create {db} monday"));
    run(format!("volume clone {db}@monday test"));
    fill(&cluster, &db, 2, 1);
    let id = get(&operator.0, &format!("volumes/{db}"))["id"].clone();

    let client = cluster.node().connect(&format!("{db}@monday")).unwrap();
    let refusal = operator.run(&format!("volume rename {db} {far}"), 3);
    assert!(refusal.contains("detach") && !refusal.contains("--force"), "{refusal}");
    client.disconnect().unwrap();
    wait_until_detached(&operator);
    assert_shows(&operator.run(&format!("volume rename {db} test"), 3), &["test"]);
    operator.run(&format!("volume rename nothing {far}"), 2);

    // Into the other shard's names, within them, and back.
    for (old, new) in [(&db, &far), (&far, &near), (&near, &db), (&db, &far)] {
        assert_shows(&run(format!("volume rename {old} {new}")), &[&format!("{old} is now {new}")]);
        assert!(cluster.node().connect(old).is_err(), "{old} must be free");
        assert_eq!(get(&operator.0, &format!("volumes/{new}"))["id"], id);
    }
    run(format!("volume create {db} --size 8MiB"));
    cluster.node_mut().kill_9();
    cluster.node_mut().start();
    let exports = [db.as_str(), &far, &format!("{far}@monday"), "test"];
    assert_eq!(exports.map(|export| first_byte(&cluster, export)), [0, 2, 1, 1]);
    assert_shows(&run("volume list".into()), &[&format!("{far}@monday"), "team=a"]);
}

#[test]
fn a_deleted_volume_frees_its_name_and_returns_with_its_snapshots() {
    let (mut cluster, operator) = start(&[]);
    let run = |words| operator.run(words, 0);
    run("volume create db --size 8MiB");
    run("volume rm db");
    assert_shows(&operator.run("volume undelete db", 2), &["--keep-deleted"]);

    run("cluster set --keep-deleted 24h");
    run("volume create db --size 8MiB");
    fill(&cluster, "db", 1, 1);
    run("snapshot create db monday");
    fill(&cluster, "db", 2, 2);
    let id = get(&operator.0, "volumes/db")["id"].as_str().unwrap().to_owned();
    let mut client = cluster.node().connect("db").unwrap();
    run("volume rm db --force --with-snapshots");
    assert!(client.write(0, &[9; 512]).is_err() && cluster.node().connect("db@monday").is_err());
    assert!(!run("volume list").contains("db") && !run("snapshot list").contains("monday"));
    run("volume create db --size 8MiB");
    assert_shows(&operator.run("volume undelete db", 3), &["db"]);
    run("volume rm db");

    cluster.node_mut().kill_9();
    cluster.node_mut().start();
    // The space counts after a checkpoint. A request for digests saves the 30 s until the next one.
    cluster.wait_until_serving();
    _ = cluster.node().digests();
    wait_for(&operator.0, "cluster/capacity", |it| it["nodes"][0]["deleted"] == 2 * MIB);
    assert_shows(&run("volume list --deleted"), &["db 8MiB 2MiB 1", &id]);
    assert_shows(&operator.run("volume undelete db", 3), &["2 deleted volumes", "--id"]);
    assert_shows(&operator.run(&format!("volume undelete db --id {id}"), 0), &["db is back"]);
    assert_eq!(["db", "db@monday"].map(|export| first_byte(&cluster, export)), [2, 1]);
    run("volume undelete db --as other");
    assert_eq!(first_byte(&cluster, "other"), 0);
}

#[test]
fn a_deleted_volume_is_freed_by_a_purge_or_when_its_time_ends() {
    let (cluster, operator) = start(&[]);
    for (name, time) in [("purged", "24h"), ("expired", "1s")] {
        operator.run(&format!("volume create {name} --size 8MiB"), 0);
        fill(&cluster, name, 1, 1);
        operator.run(&format!("cluster set --keep-deleted {time}"), 0);
        // A leader that has yet to see the shorter time keeps the volume for the longer one.
        wait_until("the new time", || {
            operator.run("volume create probe", 0);
            operator.run("volume rm probe", 0);
            let probe = &get(&operator.0, "deleted-volumes?prefix=probe")["items"][0];
            let [from, to] = ["deleted", "kept_until"]
                .map(|it| probe[it].as_str().map(|it| it[..10].to_owned()));
            (from == to) == (time == "1s")
        });
        operator.run(&format!("volume rm {name} --force"), 0);
    }
    wait_for(&operator.0, "events?volume=expired", |it| it["items"][0]["kind"] == "volume_purged");
    assert_shows(&operator.run("volume purge purged --yes", 0), &["gone for good"]);
    operator.run("volume undelete purged", 2);
    wait_for(&operator.0, "cluster", |it| it["allocated"] == 0);
}

mod long {
    use super::*;

    #[test]
    fn the_oldest_deleted_volume_gives_way_when_space_is_short() {
        let disk = match SmallDisk::mount(128 << 20) {
            Ok(disk) => disk,
            Err(reason) => return tools::skip(file!(), &reason),
        };
        let data = format!("--data-dir={}", disk.path().join("data").display());
        let flags = [
            "--log-bytes-max=16MiB",
            "--log-segment-bytes=4MiB",
            "--checkpoint-log-bytes=4MiB",
            "--space-reserve=4MiB",
            &data,
        ];
        let (cluster, operator) = start(&flags);
        operator.run("cluster set --keep-deleted 24h", 0);
        let names = ["empty", "old", "young", "new"].map(|it| name_in_shard(it, 0, 2));
        for (name, mib) in names.iter().zip([0, 50, 4]) {
            operator.run(&format!("volume create {name} --size 64MiB"), 0);
            fill(&cluster, name, 1, mib);
            operator.run(&format!("volume rm {name} --force"), 0);
        }
        operator.run(&format!("volume create {} --size 64MiB", names[3]), 0);
        let mut client = cluster.node().connect(&names[3]).unwrap();
        for mib in 0..50 {
            wait_until("space", || {
                let error = client.write(mib << 20, &vec![2; MIB]).err();
                error.inspect(|it| assert_eq!(it.nbd_error(), Some(NbdError::NoSpc))).is_none()
            });
        }
        let kept = get(&operator.0, "deleted-volumes");
        let kept = kept["items"].as_array().unwrap().iter().map(|it| it["name"].as_str().unwrap());
        assert_eq!(Vec::from_iter(kept), [&names[2], &names[0]]);
        assert_shows(&operator.run("events --kind volume_purged", 0), &["almost full"]);
    }
}

#[test]
fn a_rollback_waits_a_moment_for_its_client_to_leave() {
    let (cluster, operator) = start(&[]);
    operator.run("volume create db --size 8MiB", 0);
    operator.run("snapshot create db monday", 0);
    let body = r#"{"snapshot":"monday"}"#;
    let roll_back = || operator.0.send("POST", "/api/v1/volumes/db/rollback", &[], body).status;
    let (client, started_at) = (cluster.node().connect("db").unwrap(), Instant::now());
    assert_eq!(roll_back(), 409);
    assert!(started_at.elapsed() >= Duration::from_millis(500));
    client.disconnect().unwrap();
    assert_eq!(roll_back(), 200);
}

#[test]
fn a_rename_warns_of_the_program_that_uses_the_old_name() {
    let (_cluster, operator) = start(&[]);
    for (name, label, user) in [
        ("a", "cinderblock/created-by=csi", "Kubernetes"),
        ("b", "docker/managed=true", "Docker"),
        ("c", "cinderblock/last-mirror=2020-01-01T00:00:00Z", "a mirror"),
        ("d", "cinderblock/standby-of=source/0", "a mirror"),
    ] {
        operator.run(&format!("volume create {name} --size 8MiB --label {label}"), 0);
        let rename = format!("volume rename {name} {name}2");
        assert_shows(&operator.run(&rename, 0), &[&format!("warning: {user} still looks")]);
    }
}
