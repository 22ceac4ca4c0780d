//! What the cluster of a standby refuses by itself.

use std::io::Read as _;

use nbd_proto::constants::TransmissionFlags;
use nbd_testkit::{noise, wait_until};
use serde_json::{Value, json};

use super::site::{CHUNK, Site, mirrored, mirrored_with};
use super::{CHANGES, TAKE_SNAPSHOT};
use crate::up::support::exits;

#[track_caller]
fn assert_refuses_writers(standby: &Site) {
    let splicing = standby.cluster.balancer_with(&["--mode=splice"]);
    for front in [standby.cluster.front(), &splicing] {
        for export in ["db", "db@single", &format!("db@single:{}", "1".repeat(32))] {
            let refusal = front.connect(export).unwrap_err().to_string();
            assert!(refusal.contains("volume promote"), "{export}: {refusal}");
        }
    }
}

#[test]
fn clients_get_only_the_last_complete_round_of_a_standby() {
    let (a, mut b) = mirrored();
    let complete = a.read("ro");
    assert_refuses_writers(&b);
    a.write(&[0, 1], 2);
    a.resize(20 * CHUNK);
    // The standby has all new data and the new size, but the round is not complete.
    b.gate.pause(&mut a.mirror(&b, &[]), TAKE_SNAPSHOT, 2).unwrap().kill();
    assert!(b.present() == a.read("ro"));
    b.fence();
    b.cluster.node_mut().kill_9();
    b.cluster.node_mut().start();
    b.cluster.wait_until_serving();
    assert_refuses_writers(&b);
    assert!(b.read("ro") == complete);
    let mut reader = b.cluster.front().connect("db@ro").unwrap();
    assert!(!reader.attached().export.flags.contains(TransmissionFlags::CAN_MULTI_CONN));
    b.run("volume clone db try", 0, "");
    b.run("volume clone db copy --copy", 0, "");
    for name in ["db", "try", "copy"] {
        b.run(&format!("export {name} try.img --overwrite"), 0, "");
        assert!(
            std::fs::read(b.cluster.directory().join("try.img")).unwrap() == complete,
            "{name}"
        );
    }
    b.run("import try.img db --overwrite", 3, "is a standby");
    b.run("volume grow db 2MiB", 3, "it is a standby");
    b.run("volume release db", 3, "volume promote");
    b.run("volume show db", 0, "standby");

    assert!(a.round(&b, &[])["saved_as"].is_null());
    assert!(reader.read(0, 512).unwrap() == complete[..512]);
    b.promote();
    b.write(&[0], 3);
    assert!(reader.read(0, 512).is_err(), "the reader would never see that write");
}

#[test]
fn an_export_of_a_standby_never_mixes_rounds() {
    let (a, mut b) = (Site::start(), Site::start());
    a.api.create_volume("db", 640 * CHUNK);
    let chunks = Vec::from_iter((0..640).step_by(16));
    a.write(&chunks, 1);
    a.round(&b, &[]);
    let complete = a.read("ro");
    let mut export = b.command("export db - --quiet").spawn().unwrap();
    let (mut output, mut image) = (export.stdout.take().unwrap(), vec![0; 4096]);
    output.read_exact(&mut image).unwrap();
    a.write(&chunks, 2);
    a.round(&b, &[]);
    // The export must connect again.
    b.cluster.node_mut().kill_9();
    b.cluster.node_mut().start();
    output.read_to_end(&mut image).unwrap();
    assert!(export.wait().unwrap().success() && image == complete);

    let complete = a.read("ro");
    a.write(&[0], 3);
    b.gate.pause(&mut a.mirror(&b, &[]), TAKE_SNAPSHOT, 1).unwrap().kill();
    b.cluster.node_mut().kill_9();
    let mut offline = nbd_testkit::nbdctl();
    offline.args(["export", "db", "-", "--data-dir"]).arg(b.cluster.node().data_directory());
    assert!(exits(&mut offline, 0).0 == complete);
}

#[test]
fn the_old_backup_of_a_standby_is_not_overdue() {
    let (_a, b) = mirrored();
    b.run("volume label db cinderblock/last-backup=2020-01-01T00:00:00Z", 0, "");
    assert!(b.warnings().is_empty());
}

#[test]
fn a_purge_spares_the_round_that_a_promotion_needs() {
    let (a, b) = mirrored();
    b.api.create("db", "mine");
    b.run("snapshot purge db --yes --force", 0, "stays");
    let [round]: [Value; 1] = b.snapshots().try_into().unwrap();
    let remove = format!("snapshot rm {}", round["export"].as_str().unwrap());
    b.run(&remove, 3, "last complete round");
    let ages = || b.api.get("/cluster/health")["copies"].clone();
    assert!(b.warnings().is_empty() && ages()[0]["volumes"] == 1, "{}", ages());

    for is_repaired in [true, false] {
        let round = b.snapshots().pop().unwrap();
        b.run(&format!("snapshot rm {} --force", round["export"].as_str().unwrap()), 0, "");
        wait_until("the warning", || b.warnings() == ["standby_incomplete"]);
        assert!(ages().as_array().is_none_or(Vec::is_empty), "{}", ages());
        assert!(exits(&mut b.promotion(), 3).1.contains("--as-is"));
        if is_repaired {
            a.round(&b, &[]);
            assert!(b.warnings().is_empty());
        }
    }
    b.run("volume promote db --as-is", 0, "present content");
    assert!(b.read("ro") == a.read("ro") && b.labels() == json!({}));
    b.write(&[0], 3);
    a.refuses(&b, "it was promoted");
}

#[test]
fn the_last_round_of_a_deleted_source_outlasts_its_namesake() {
    let (a, b) = mirrored();
    let (complete, round) = (a.read("ro"), b.snapshots().pop().unwrap());
    a.write(&[0], 2);
    b.gate.pause(&mut a.mirror(&b, &[]), TAKE_SNAPSHOT, 1).unwrap().kill();
    a.api.delete_volume("db");
    a.api.create_volume("db", 16 * CHUNK);
    a.round(&b, &["--overwrite"]);
    a.round(&b, &[]);
    assert!(b.read(round["name"].as_str().unwrap()) == complete);
}

#[test]
fn a_standby_of_an_earlier_release_gets_a_fill_in_an_incremental_round() {
    let (a, b) = mirrored_with(false);
    let complete = b.read("ro");
    a.write(&[1], 2);
    b.gate.hide_fills(false);
    a.gate.pause(&mut a.mirror(&b, &[]), CHANGES, 0).unwrap().kill();
    assert_refuses_writers(&b);
    assert!(b.read("ro") == complete);
    assert_eq!(a.round(&b, &[])["transferred"], CHUNK);

    // The fill must not hide what a client has written before.
    let (a, b) = mirrored_with(false);
    b.write(&[5], 7);
    b.gate.hide_fills(false);
    a.refuses(&b, "changed outside a round");
    a.refuses(&b, "changed outside a round");
}

#[test]
fn each_round_of_a_failback_copies_only_the_changes() {
    let (a, b) = (Site::start(), Site::start());
    a.api.create_volume("db", 64 * CHUNK);
    let mut client = a.cluster.front().connect("db").unwrap();
    client.write(0, &noise(1, 4 << 20)).unwrap();
    client.disconnect().unwrap();
    a.round(&b, &[]);
    b.promote();
    for (from, to) in [(&b, &a), (&a, &b)] {
        for (byte, flags) in [(1, &["--overwrite"][..]), (2, &[]), (3, &[])] {
            from.write(&[9], byte);
            assert_eq!(from.round(to, flags)["transferred"], CHUNK, "round {byte}");
            wait_until("the end of a flatten", || {
                let parent = &from.api.get("/volumes/db")["parent"];
                parent.is_null() || parent["snapshot"].is_string()
            });
        }
        to.promote();
    }
}
