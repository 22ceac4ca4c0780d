//! A node's probes, metrics and health checks.

use std::net::TcpStream;
use std::thread;
use std::time::{Duration, Instant};

use nbd_model::FormatLevel;
use nbd_proto::Command;
use nbd_testkit::{Cluster, NodeProcess, http, wait_until};
use serde_json::Value;

use crate::lifecycle::MIB;

#[test]
fn probes_answer() {
    let mut cluster = Cluster::start();
    let node = cluster.node();
    let (live, ready) = (node.get("/livez"), node.get("/readyz"));
    assert_eq!((live.status, live.body.trim()), (200, "ok"));
    assert_eq!((ready.status, ready.body.trim()), (200, "ready"));
    assert_eq!(node.get("/nothing").status, 404);
    // An idle HTTP connection does not block the shutdown, and probes fail afterwards.
    let idle_http = TcpStream::connect(node.http_address()).unwrap();
    assert!(cluster.node_mut().terminate().success());
    drop(idle_http);
    assert!(http::get(cluster.node().http_address(), "/livez").is_err());
}

#[test]
fn every_command_is_counted() {
    let cluster = Cluster::start();
    let mut client = cluster.node().connect("counted").unwrap();
    let (offset, len) = (0, 4096);
    let commands = [
        ("read", Command::Read { offset, len, dont_fragment: false }),
        ("flush", Command::Flush),
        ("trim", Command::Trim { offset, len }),
        ("cache", Command::Cache { offset, len }),
        ("write_zeroes", Command::WriteZeroes { offset, len, no_hole: true }),
        ("block_status", Command::BlockStatus { offset, len, req_one: true }),
    ];
    for (op, command) in commands {
        client.send(&command, &[]).unwrap();
        client.receive().unwrap().1.unwrap();
        let series = format!("nbd_requests_seconds_count{{op=\"{op}\"}}");
        assert_eq!(cluster.node().metric(&series), Some(1.0), "{op}");
    }
}

/// Fetches `/health`. Asserts that the node is healthy and that the JSON has the documented shape.
pub(crate) fn health(node: &NodeProcess) -> Value {
    let answer = node.get("/health");
    assert_eq!(answer.status, 200, "{answer:?}");
    let json = answer.json();
    let keys = |object: &Value| object.as_object().unwrap().keys().cloned().collect::<Vec<_>>();
    assert_eq!(keys(&json), ["cluster_id", "node", "shards", "status"], "{json}");
    assert_eq!((&json["status"], &json["node"]), (&"ok".into(), &"nbd-1-1".into()), "{json}");
    for (number, shard) in json["shards"].as_array().unwrap().iter().enumerate() {
        let expected = "applied committed counter elapsed_ms leader replica role shard term";
        assert_eq!(keys(shard).join(" "), expected, "{json}");
        assert_eq!(shard["shard"], number, "{json}");
        assert_eq!((&shard["role"], &shard["leader"]), (&"leader".into(), &"nbd-1-1".into()));
        assert!(shard["term"].as_u64().unwrap() >= 1, "{json}");
        let (committed, applied) = (&shard["committed"], &shard["applied"]);
        assert!(applied.as_u64().unwrap() >= 1, "{json}");
        assert!(committed.as_u64() >= applied.as_u64(), "{json}");
        let elapsed_ms = shard["elapsed_ms"].as_f64().unwrap();
        assert!((0.0..20_000.0).contains(&elapsed_ms), "{json}");
    }
    json
}

/// Waits until a new cluster has committed its ID, its format levels and its first map, so that
/// only the test adds entries afterwards.
fn wait_until_formed(node: &NodeProcess, shards: usize) {
    wait_until("the cluster ID, the latest format level and the map", || {
        let (log, level) = (node.stderr(), FormatLevel::LATEST);
        let is_raised = |shard| log.contains(&format!("level raised shard={shard} level={level}"));
        log.contains("all shards have the cluster ID")
            && log.contains("cluster map committed")
            && (0..shards).all(is_raised)
    });
}

fn counter(json: &Value, shard: usize) -> i64 {
    json["shards"][shard]["counter"].as_i64().unwrap()
}

fn committed(json: &Value) -> u64 {
    json["shards"][0]["committed"].as_u64().unwrap()
}

/// A long deadline, so that a busy disk cannot fail these tests. Another test covers the deadline.
const LONG_HEALTH_DEADLINE: &str = "--health-deadline=20s";

/// A delay after which the cached result of `/health` has expired.
const HEALTH_CACHE_EXPIRY: Duration = Duration::from_millis(150);

#[test]
fn health_changes_the_counter_of_every_shard() {
    let three: &[&[&str]] = &[&["nbd-1-1"], &["nbd-1-1"], &["nbd-1-1"]];
    let mut cluster = Cluster::builder().shards(three).argument(LONG_HEALTH_DEADLINE).start();
    wait_until_formed(cluster.node(), 3);
    let mut last = health(cluster.node());
    assert_eq!(last["shards"].as_array().unwrap().len(), 3);
    for round in 0..8 {
        // The counter is replicated state, so it survives a restart and a crash.
        match round {
            3 => cluster.node_mut().restart(),
            6 => {
                cluster.node_mut().kill_9();
                cluster.node_mut().start();
            }
            _ => thread::sleep(HEALTH_CACHE_EXPIRY),
        }
        let now = health(cluster.node());
        for shard in 0..3 {
            let moved = counter(&now, shard) - counter(&last, shard);
            assert_eq!(moved.abs(), 1, "shard {shard}: {last} then {now}");
        }
        assert!(committed(&now) > committed(&last), "{last} then {now}");
        last = now;
    }
}

#[test]
fn concurrent_health_checks_share_proposals() {
    let cluster = Cluster::builder().argument(LONG_HEALTH_DEADLINE).start();
    let node = cluster.node();
    wait_until_formed(node, 1);
    let before = committed(&health(node));
    thread::sleep(HEALTH_CACHE_EXPIRY);
    let started = Instant::now();
    thread::scope(|scope| (0..200).for_each(|_| drop(scope.spawn(|| health(node)))));
    let elapsed = started.elapsed();
    thread::sleep(HEALTH_CACHE_EXPIRY);
    let proposals = committed(&health(node)) - before;
    // Expect one proposal per 100 ms window of the burst, plus one for the final probe.
    let windows = u64::try_from(elapsed.as_millis()).unwrap() / 100 + 1;
    println!("200 calls in {elapsed:?} cost {proposals} proposals");
    assert!(proposals <= windows + 2, "{proposals} proposals in {elapsed:?}");
    assert!(proposals < 100, "{proposals} proposals");
}

mod timed {
    use super::*;

    #[test]
    fn metrics_count_what_happened() {
        let cluster = Cluster::builder().argument("--checkpoint-log-bytes=1MiB").start();
        let node = cluster.node();
        let mut client = node.connect("counted").unwrap();
        for number in 0..50 {
            client.write(number * 65_536, &[1; 65_536]).unwrap();
        }
        for number in 0..20 {
            client.read(number * 4096, 4096).unwrap();
        }
        client.trim(0, MIB).unwrap();
        client.write_zeroes(32 * MIB, 5 * MIB, false).unwrap();
        assert!(client.read(client.size(), 1).is_err());
        let value = |series: &str| node.metric(series);
        let count = |op: &str| value(&format!("nbd_requests_seconds_count{{op=\"{op}\"}}"));
        let bytes = |op: &str| value(&format!("nbd_request_bytes_total{{op=\"{op}\"}}"));
        assert_eq!((count("write"), bytes("write")), (Some(50.0), Some(50.0 * 65_536.0)));
        assert_eq!((count("read"), bytes("read")), (Some(20.0), Some(20.0 * 4096.0)));
        assert_eq!((count("trim"), bytes("trim")), (Some(1.0), Some(1_048_576.0)));
        assert_eq!((count("write_zeroes"), bytes("write_zeroes")), (Some(1.0), Some(5_242_880.0)));
        assert_eq!(value("nbd_connections"), Some(1.0));
        assert_eq!(value("nbd_connections_refused_total"), Some(0.0));
        assert_eq!(value("nbd_requests_refused_total"), Some(1.0));
        assert_eq!(value("nbd_requests_failed_total"), Some(0.0));
        assert_eq!(value("store_corrupt_reads_total"), Some(0.0));
        assert_eq!(value("raft_role{shard=\"0\"}"), Some(1.0));
        let positive = [
            "raft_term{shard=\"0\"}",
            "raft_committed{shard=\"0\"}",
            "raft_applied{shard=\"0\"}",
            "raft_commit_seconds_count{shard=\"0\"}",
            "log_append_seconds_count",
            "log_write_seconds_count",
            "log_write_jobs_count",
        ];
        for series in positive {
            assert!(value(series) > Some(0.0), "{series} is {:?}", value(series));
        }
        assert!(value("log_write_bytes_total") >= Some(50.0 * 65_536.0));
        // Checkpoints run in the background, so wait for one.
        let started = Instant::now();
        while value("checkpoint_seconds_count") < Some(1.0) {
            assert!(started.elapsed() < Duration::from_secs(10), "no checkpoint");
            thread::sleep(Duration::from_millis(20));
        }
        assert!(value("checkpoint_bytes_total") > Some(0.0));
        assert_eq!(value("log_max_bytes"), Some(1_073_741_824.0));
        assert!(value("log_live_bytes") > Some(0.0));
        assert!(value("store_available_bytes") > Some(0.0));
    }
}
