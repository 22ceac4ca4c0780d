//! Raises the format level with `nbdctl cluster upgrade`.

use nbd_proto::constants::option_reply::ERR_UNSUP;
use nbd_testkit::ClientError;
use serde_json::{Value, json};

use super::Version::{New, Old};
use super::cluster::{End, MixedCluster};

const TARGET_LEVEL: u64 = 8;

/// The version of the metadata database at [`TARGET_LEVEL`], which the release does not know.
const LOCKED_FORMAT: &str = "format version 10";

/// The exit code of `nbdctl` for a conflict.
const CONFLICT: i32 = 3;

const CHECK: [&str; 3] = ["cluster", "upgrade", "--check"];

const RAISE: [&str; 2] = ["cluster", "upgrade"];

/// The format level of the cluster, if the new version has a higher one.
pub(super) fn below_target(cluster: &MixedCluster) -> Option<u64> {
    let report = cluster.try_nbdctl(New, &CHECK);
    let report: Value = serde_json::from_slice(&report.stdout).expect("a report of the levels");
    let level = report["level"].as_u64().expect("the report has a level");
    check_level(cluster, &report, level);
    (level < TARGET_LEVEL).then_some(level)
}

/// Checks that the raise succeeds without effect in a cluster that has the level already.
pub(super) fn check_kept(cluster: &MixedCluster) {
    check_level(cluster, &cluster.nbdctl(New, &RAISE), TARGET_LEVEL);
}

/// Checks that `process` alone prevents the raise, and that the attempt changes nothing.
pub(super) fn check_refused(cluster: &MixedCluster, process: &str, level: u64) {
    for arguments in [&RAISE[..], &CHECK] {
        let output = cluster.try_nbdctl(New, arguments);
        assert_eq!(output.status.code(), Some(CONFLICT), "{arguments:?}: {output:?}");
        let report: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
        check_level(cluster, &report, level);
        let blockers = report["blockers"].as_array().into_iter().flatten();
        let mut named: Vec<&Value> = blockers.map(|blocker| &blocker["process"]).collect();
        // A process is listed once for each shard that it blocks.
        named.dedup();
        assert_eq!(named, [process], "{report}");
    }
    // `nbdctl` asks first, so only a direct request shows that the control API refuses too.
    let response = cluster.control().send("POST", "/api/v1/cluster/upgrade", &[], "");
    assert!(response.status == 409 && response.body.contains(process), "{response:?}");
}

/// Raises the level of a cluster in which all processes run the new version.
pub(super) fn raise(cluster: &MixedCluster, from: u64) {
    if from == 1 {
        let output = cluster.try_nbdctl(New, &["cluster", "id"]);
        assert_eq!(output.status.code(), Some(CONFLICT), "level 1 has no ID: {output:?}");
        match cluster.balancer(0).connect("new@single") {
            Err(ClientError::Refused { error: ERR_UNSUP, message, .. })
                if message.contains("nbdctl cluster upgrade") => {}
            other => panic!("level 1 has no single writers: {other:?}"),
        }
    }
    match from {
        ..6 => check_too_new(cluster, &["volume", "create", "limited", "--iops=100"]),
        6 => check_too_new(cluster, &["cluster", "set", "--replicas=3"]),
        // Level 8 adds no command.
        _ => {}
    }
    for (arguments, level) in [(&CHECK[..], from), (&CHECK, from), (&RAISE, TARGET_LEVEL)] {
        let report = cluster.nbdctl(New, arguments);
        check_level(cluster, &report, level);
        assert_eq!(report["blockers"], json!([]));
    }
    let id = cluster.nbdctl(New, &["cluster", "id"]);
    assert_eq!(id["id"].as_str().map(str::len), Some(32), "{id}");
}

/// Checks that a command of a higher level fails, and names the remedy.
fn check_too_new(cluster: &MixedCluster, arguments: &[&str]) {
    let output = cluster.try_nbdctl(New, arguments);
    let names_remedy = [&output.stdout, &output.stderr]
        .iter()
        .any(|text| String::from_utf8_lossy(text).contains("nbdctl cluster upgrade"));
    assert!(output.status.code() == Some(CONFLICT) && names_remedy, "{output:?}");
}

/// Checks that the release refuses a replica's data directory, and that the new version still
/// starts on it.
pub(super) fn check_locked_out(cluster: &mut MixedCluster, replica: usize, end: End) {
    let ids = cluster.replica_ids(replica);
    cluster.end_replica(replica, end);
    let logged = cluster.replica(replica).stderr().len();
    let status = cluster.spawn_replica(replica, Old).wait_exit();
    let message = cluster.replica(replica).stderr().split_off(logged);
    assert!(status.code() > Some(0) && message.contains(LOCKED_FORMAT), "{status}: {message}");
    cluster.spawn_replica(replica, New).wait_ready();
    cluster.wait_healthy();
    assert_eq!(cluster.replica_ids(replica), ids, "the replica has rejoined");
    check_level(cluster, &cluster.nbdctl(New, &CHECK), TARGET_LEVEL);
}

fn check_level(cluster: &MixedCluster, report: &Value, level: u64) {
    let shards: Value = cluster.shards().map(|it| json!({"shard": it, "level": level})).collect();
    let found = json!([report["level"], report["target_level"], report["shards"]]);
    assert_eq!(found, json!([level, TARGET_LEVEL, shards]), "{report}");
}
