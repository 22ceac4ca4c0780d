//! Limits and fair shares. A busy machine only makes requests slower, so no test demands a rate.

use std::thread;
use std::time::Instant;

use nbd_proto::Command;
use nbd_testkit::{Cluster, Snapshots, http, noise, wait_until};
use serde_json::json;
use tempfile::TempDir;

use crate::up::managed::{fails, json, succeeds};
use crate::up::support::{Up, port_after};

const MIB: u64 = 1 << 20;

#[test]
fn limits_are_set_and_shown_by_nbdctl_and_the_console() {
    let directory = TempDir::new().unwrap();
    let up = Up::start(directory.path(), &["--replicas=1"]);
    let limits = |command| {
        let volume = json(&up, command);
        json!([volume["iops_limit"], volume["bandwidth_limit"]])
    };
    assert_eq!(limits("volume create v --iops 500 --key k"), json!([500, null]));
    succeeds(&up, "snapshot create v old");
    assert_eq!(limits("volume set v --bandwidth 2MiB/s"), json!([500, 2 * MIB]));
    assert_eq!(limits("volume clone v w --bandwidth 3MiB"), json!([null, 3 * MIB]));
    assert_eq!(limits("volume set w --bandwidth 0"), json!([null, null]));
    succeeds(&up, "volume rollback v@old --yes");
    for (command, text) in [
        ("volume set v --iops 9", "--iops: got 9"),
        ("volume set v --iops 70 --bandwidth 200", "--bandwidth: got 200 bytes"),
        ("volume create v --iops 600", "exists"),
    ] {
        let (_, printed) = fails(&up, command);
        assert!(printed.contains(text), "{command}: {printed}");
    }
    let shown = succeeds(&up, "volume show v");
    assert!(shown.contains("500 IOPS, 2MiB/s"), "{shown}");

    let docs = up.welcome.lines().find(|line| line.contains("/docs")).unwrap();
    let (control, path) =
        (("127.0.0.1", port_after(docs, "127.0.0.1:")), "/console/volumes/limit?name=v");
    let form = http::get(control, path).unwrap().body;
    assert!(form.contains(r#"value="500""#) && form.contains(r#"value="2MiB""#), "{form}");
    let headers = [("content-type", "application/x-www-form-urlencoded")];
    let submit =
        |body: &str| http::request(control, "POST", path, &headers, body.as_bytes()).unwrap();
    assert!(submit("iops_limit=many").body.contains("Must be a whole number"));
    let done = submit("iops_limit=70&bandwidth_limit=");
    let page = http::get(control, done.header("location").unwrap()).unwrap().body;
    assert!(page.contains("Limited to 70 IOPS"), "{page}");
    assert_eq!(limits("volume create v --iops 500 --key k"), json!([70, null]));
}

#[test]
fn a_limit_holds_over_all_connections_and_outlasts_its_leader() {
    let mut cluster = Cluster::builder().replicas(3).start();
    cluster.wait_until_serving();
    let (api, balancer) = (Snapshots::of(&cluster), cluster.balancer());
    api.create_volume("v", 64 * MIB);
    api.create("v", "old");
    let mut early = balancer.connect("v").unwrap();
    api.limit("v", 40, 0);
    wait_until("a wait of the client that was attached before", || {
        (0..50).for_each(|_| drop(early.read(0, 512).unwrap()));
        let waits = r#"volume_limit_wait_seconds_count{shard="0"}"#;
        (0..3).any(|node| cluster.at(node).metric(waits) > Some(0.0))
    });

    let term = || cluster.node().metric(r#"raft_term{shard="0"}"#);
    let (first_term, started) = (term(), Instant::now());
    thread::scope(|scope| {
        let nodes = (0..3).map(|node| cluster.at(node).connect("v"));
        for mut client in nodes.chain([balancer.connect("v@old")]).map(Result::unwrap) {
            scope.spawn(move || (0..25).for_each(|_| drop(client.read(0, 4096).unwrap())));
        }
    });
    // A full bucket pays for 40 of the 100 requests. A new leader has a new bucket.
    assert!(started.elapsed().as_millis() >= 1450 || term() != first_term);

    // Each of these reads needs half a minute, so only the end of the limit lets them finish.
    api.limit("v", 0, MIB);
    let mut client = balancer.connect("v").unwrap();
    let read = Command::Read { offset: 0, len: 32 * MIB, dont_fragment: false };
    let cookies = [(); 3].map(|()| client.send(&read, &[]).unwrap());
    let leader = cluster.wait_leader();
    cluster.at_mut(leader).kill_9();
    early.write(0, &[1; 4096]).unwrap();
    api.limit("v", 0, 0);
    // The reads now run concurrently, and NBD allows their replies in any order.
    let mut answered = cookies.map(|_| {
        let (cookie, result) = client.receive().unwrap();
        assert_eq!(result.err(), None);
        cookie
    });
    answered.sort_unstable();
    assert_eq!(answered, cookies);
}

#[test]
fn volumes_that_take_turns_get_all_their_writes() {
    let mut cluster = Cluster::builder().replicas(3).start();
    cluster.wait_until_serving();
    thread::scope(|scope| {
        for (node, len) in [1 << 20, 256 << 10, 4096].into_iter().enumerate() {
            let mut client = cluster.at(node).connect(&format!("v{node}")).unwrap();
            scope.spawn(move || {
                let data = noise(node as u64, 16 * len);
                for (offset, part) in (0..).step_by(len).zip(data.chunks(len)) {
                    client.send(&Command::Write { offset, len: len as u64 }, part).unwrap();
                }
                (0..16).for_each(|_| assert!(client.receive().unwrap().1.is_ok()));
                assert!(client.read(0, data.len()).unwrap() == data);
            });
        }
    });
}
