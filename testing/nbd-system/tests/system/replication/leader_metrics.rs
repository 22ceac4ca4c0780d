//! The leader's metrics for write stages and followers.

use nbd_testkit::{Cluster, NodeProcess, wait_until};

use crate::replication::cluster;

/// The number of samples recorded for one stage of a write.
fn samples(node: &NodeProcess, stage: &str) -> f64 {
    let series = format!("request_stage_seconds_count{{stage=\"{stage}\"}}");
    node.metric(&series).unwrap_or(0.0)
}

/// The values of a metric that has one series per member.
fn member_values(node: &NodeProcess, name: &str) -> Vec<f64> {
    let page = node.get("/metrics").body;
    let series = page.lines().filter_map(|line| line.strip_prefix(name)?.strip_prefix('{'));
    series.map(|rest| rest.rsplit_once(' ').unwrap().1.parse().unwrap()).collect()
}

fn write(cluster: &Cluster, index: usize, count: u64) {
    let mut client = cluster.at(index).connect("v").unwrap();
    for number in 0..count {
        client.write(number * 4096, &[7; 4096]).unwrap();
    }
}

#[test]
fn write_stages_are_timed_for_local_and_relayed_clients() {
    let cluster = cluster();
    let leader = cluster.wait_leader();
    let follower = cluster.followers()[0];
    write(&cluster, leader, 20);
    let (at_leader, at_follower) = (cluster.at(leader), cluster.at(follower));
    let all = ["queue", "append", "fsync", "replicate", "commit", "apply", "reply"];
    let before = all.map(|stage| samples(at_leader, stage));
    for (stage, count) in all.iter().zip(before) {
        assert!(count >= 20.0, "{stage}: {count}");
    }
    write(&cluster, follower, 20);
    for (stage, before) in all.iter().zip(before) {
        let count = samples(at_leader, stage);
        assert!(count >= before + 20.0, "{stage}: {before}, then {count}");
    }
    for stage in ["queue", "replicate", "reply"] {
        assert_eq!(samples(at_follower, stage), 0.0, "only the leader records {stage}");
    }
    // A follower may sync several entries at once, so the exact count is unknown.
    let before = samples(at_follower, "fsync");
    assert!(before > 0.0);
    write(&cluster, leader, 20);
    wait_until("the follower to have written its log", || {
        samples(cluster.at(follower), "fsync") > before
    });
}

#[test]
fn a_leader_reports_follower_liveness_and_lag() {
    let mut cluster = cluster();
    let leader = cluster.wait_leader();
    write(&cluster, leader, 1);
    let has_values = |cluster: &Cluster, name: &str, wanted: &[f64]| {
        let mut values = member_values(cluster.at(leader), name);
        values.sort_by(f64::total_cmp);
        values == wanted
    };
    wait_until("both to be alive", || has_values(&cluster, "raft_member_alive", &[1.0, 1.0]));
    wait_until("both followers to catch up", || {
        has_values(&cluster, "raft_member_lag_entries", &[0.0, 0.0])
    });
    let [lost, other] = cluster.followers()[..] else { panic!("two followers") };
    cluster.at_mut(lost).kill_9();
    wait_until("one to be lost", || has_values(&cluster, "raft_member_alive", &[0.0, 1.0]));
    write(&cluster, leader, 50);
    wait_until("one to lag", || {
        let lags = member_values(cluster.at(leader), "raft_member_lag_entries");
        lags.iter().any(|lag| *lag >= 50.0)
    });
    let reported = member_values(cluster.at(other), "raft_member_alive");
    assert!(reported.iter().all(|value| value.is_nan()), "reported by a follower: {reported:?}");
    cluster.at_mut(lost).start();
    cluster.wait_until_serving();
    wait_until("the follower to return", || has_values(&cluster, "raft_member_alive", &[1.0, 1.0]));
}
