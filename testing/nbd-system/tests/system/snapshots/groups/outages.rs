//! Groups with a shard that is down, full or recovered.

use std::fs;
use std::process::Command;

use nbd_model::cut::{Call, Cut, CutId, HOLDS, TakeCut};
use nbd_model::{Labels, ShardId, VolumeId};
use nbd_rpc::cut::call_to_wire;
use nbd_rpc::v1;
use nbd_testkit::{nbdctl, wait_for, wait_until};
use serde_json::json;

use super::{Site, builder, named};
use crate::control::api::control;
use crate::snapshots::redirects::call;
use crate::up::support::exits;

#[test]
fn a_silent_shard_is_named_and_changes_nothing() {
    let mut site = Site::start();
    let id = site.take("old DATA LOG");
    site.cluster.at_mut(1).kill_9();
    for line in ["group s DATA LOG", "group s --selector app=shop", &format!("rm --group {id}")] {
        site.shows(&format!("snapshot {line}"), 4, "shard 1 does not answer");
    }
    let page = site.get("").json();
    assert_eq!(json!([page["missing_shards"], page["items"][0]["complete"]]), json!([[1], false]));
    site.take("s DATA");
    site.cluster.at_mut(1).start();
    wait_until("the shard", || site.get(&format!("/{id}")).status == 200);
    site.assert_snapshots("DATA@old DATA@s LOG@old");
}

#[test]
fn a_full_disk_fails_the_whole_group() {
    let mut site = Site::start();
    let node = site.cluster.at_mut(1);
    node.terminate();
    // No disk has space beyond this reserve.
    node.set_argument("--space-reserve=1000TiB");
    node.spawn();
    wait_until("the shard", || site.operator.try_run("volume list").0 == Some(0));
    site.shows("snapshot group s DATA LOG", 3, "a disk of shard 1 is full");
    site.assert_snapshots("");
    site.take("s DATA");
}

/// Takes two groups, and stops all nodes. Node `b` is left with a copy from before the second one.
fn with_older_copy(shards: &[&[&str]]) -> (Site, [String; 2]) {
    let mut site = Site::start_as(builder().shards(shards));
    let kept = site.take("kept DATA LOG");
    let copy = site.cluster.directory().join("copy");
    let node = site.cluster.at_mut(1);
    node.kill_9();
    exits(Command::new("cp").arg("-a").arg(node.data_directory()).arg(&copy), 0);
    node.start();
    let lost = site.take("lost DATA LOG");
    site.cluster.nodes().iter_mut().for_each(|node| node.kill_9());
    site.cluster.at_mut(1).set_data_directory(&copy);
    (site, [kept, lost])
}

fn assert_second_is_incomplete(mut site: Site, groups: [String; 2]) {
    (0..2).for_each(|index| site.cluster.at_mut(index).spawn());
    (0..2).for_each(|index| site.cluster.at_mut(index).wait_ready());
    site.operator.0 = control(&site.cluster);
    let is_complete = |id: String| {
        wait_for("the shards", || {
            let answer = site.get(&format!("/{id}"));
            answer.json()["complete"].as_bool().ok_or(answer.body)
        })
    };
    assert_eq!(groups.map(is_complete), [true, false]);
    site.take("later DATA LOG");
}

#[test]
fn a_recovery_can_leave_an_incomplete_group() {
    let (site, groups) = with_older_copy(&[&["a"], &["b", "c"]]);
    let mut recover = nbdctl();
    recover.args(["recover", "--yes", "--cluster"]).arg(site.cluster.cluster_file());
    exits(recover.arg("--data-dir").arg(site.cluster.at(1).data_directory()), 0);
    assert_second_is_incomplete(site, groups);
}

#[test]
fn a_restored_copy_can_have_an_incomplete_group() {
    let (mut site, groups) = with_older_copy(&[&["a"], &["b"]]);
    let id = String::from_utf8(exits(nbdctl().args(["cluster", "new-id"]), 0).0).unwrap();
    let id = id.trim();
    for node in site.cluster.nodes() {
        let words = ["cluster", "set-id", "--id", id, "--data-dir"];
        exits(nbdctl().args(words).arg(node.data_directory()), 0);
    }
    let text = fs::read_to_string(site.cluster.cluster_file()).unwrap();
    fs::write(site.cluster.cluster_file(), format!("cluster_id = \"{id}\"\n{text}")).unwrap();
    assert_second_is_incomplete(site, groups);
}

/// Takes the pending snapshot `DATA@s`, with an old time. Shard 1 decides about it.
fn leave_pending(site: &Site, first: VolumeId) {
    let id = u64::from_str_radix(site.json("volume show DATA")["id"].as_str().unwrap(), 16);
    let cut = Cut { id: CutId::new(1).unwrap(), size: 2, first, first_shard: ShardId(1) };
    let (volumes, name, labels) = (vec![VolumeId(id.unwrap())], "s".to_owned(), Labels::new());
    let take = TakeCut { cut, volumes, name, labels, key: 0, fingerprint: 0, now_ms: 1 };
    let request = call_to_wire(&Call::Take(take, HOLDS[0])).unwrap();
    let taken = call(&site.cluster, 0, async |mut client, target| {
        client.step_cut(v1::StepCutRequest { target, ..request }).await.unwrap().into_inner()
    });
    assert_eq!(taken.snapshots.len(), 1);
}

#[test]
fn health_names_a_snapshot_that_stays_pending() {
    let mut site = Site::start();
    site.cluster.at_mut(1).kill_9();
    leave_pending(&site, VolumeId::new(ShardId(1), 99));
    let health = || site.operator.try_run("health").1;
    wait_until("the warning", || health().contains("@s\" of a group is still pending"));
    site.cluster.at_mut(1).start();
    site.operator.wait_for_warnings("snapshot_pending", &[]);
}

#[test]
fn a_pending_snapshot_is_discarded_if_a_recovered_shard_has_forgotten_the_first_volume() {
    let mut site = Site::start_as(builder().shards(&[&["a"], &["b", "c"]]));
    // Shard 1 does not know this id, like a shard that has lost what a split gave it.
    leave_pending(&site, VolumeId::new(ShardId(0), 99));

    (1..3).for_each(|index| site.cluster.at_mut(index).kill_9());
    let mut recover = nbdctl();
    recover.args(["recover", "--yes", "--cluster"]).arg(site.cluster.cluster_file());
    exits(recover.arg("--data-dir").arg(site.cluster.at(1).data_directory()), 0);
    site.cluster.at_mut(1).start();
    let create = named("snapshot create DATA s");
    wait_until("the reserved name", || site.operator.try_run(&create).0 == Some(0));
    assert!(site.json("snapshot list DATA")[0]["group"].is_null());
}
