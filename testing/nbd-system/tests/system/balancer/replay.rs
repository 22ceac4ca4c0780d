//! Replay mode: clients of the load balancer stay connected when replicas fail.

use std::process::Command;
use std::thread;
use std::time::{Duration, Instant};

use nbd_testkit::load::{FinishedLoad, Load, LoadOptions, Stall};
use nbd_testkit::{
    Cluster, NbdClient, Target, list_exports, list_known_exports, require_tools, seed, wait_until,
};

use crate::balancer::support::{Balancer, cluster, start, toml};

/// Maximum client stall per election; a split vote needs another election. This is far above the
/// target for release builds, because tests run debug builds on busy machines.
const STALL_MAX: Duration = Duration::from_secs(5);

fn load(balancer: &Balancer) -> Load {
    let options =
        LoadOptions { threads: 2, region_bytes: 1 << 20, seed: seed(), ..Default::default() };
    Load::start(&[balancer.target()], options)
}

/// Stops the load and verifies its data through the load balancer and every replica.
fn finish(load: Load, cluster: &mut Cluster, balancer: &Balancer) -> FinishedLoad {
    finish_at(load, cluster, &balancer.target())
}

/// Like [`finish`], for a load balancer given by its address.
pub(crate) fn finish_at(load: Load, cluster: &mut Cluster, balancer: &Target) -> FinishedLoad {
    cluster.wait_until_serving();
    let mut finished = load.stop().unwrap_or_else(|failure| panic!("{failure}"));
    for target in cluster.targets().into_iter().chain([balancer.clone()]) {
        finished.verify(&target).unwrap_or_else(|failure| panic!("{failure}"));
    }
    finished.check_history().unwrap_or_else(|failure| panic!("{failure}"));
    cluster.wait_until_equal();
    finished
}

/// The highest term that any replica reports.
pub(crate) fn term(cluster: &Cluster) -> f64 {
    let indexes = 0..cluster.targets().len();
    let terms = indexes.filter_map(|index| cluster.at(index).metric("raft_term{shard=\"0\"}"));
    terms.fold(0.0, f64::max)
}

/// Asserts that no client reconnected or lost a request, and that all stalls were bounded.
///
/// `leaders` is the number of failovers, each of which needs one term. All additional terms
/// may fall into the longest stall.
#[track_caller]
pub(crate) fn assert_unharmed(finished: &FinishedLoad, leaders: u32, elapsed_terms: f64) {
    assert_eq!((finished.reconnects, finished.lost), (0, 0));
    let longest = finished.stalls.iter().map(Stall::length).max().unwrap_or_default();
    let terms = (1.0 + elapsed_terms - f64::from(leaders)).max(1.0);
    assert!(longest < STALL_MAX.mul_f64(terms), "{longest:?} while {elapsed_terms} terms passed");
}

fn connect(balancer: &Balancer, export: &str) -> NbdClient {
    NbdClient::connect(balancer.target().address(), export).unwrap()
}

#[test]
fn a_client_waits_while_there_is_no_majority() {
    let mut cluster = cluster();
    let balancer = Balancer::of(&toml(&cluster));
    let mut client = connect(&balancer, "v");
    client.write(0, &[1; 4096]).unwrap();
    let [one, other] = cluster.followers()[..] else { panic!("two of three follow") };
    cluster.at_mut(one).kill_9();
    cluster.at_mut(other).kill_9();
    let writer = thread::spawn(move || {
        client.write(0, &[2; 4096]).unwrap();
        client
    });
    // A new client is refused with the reason.
    let refusal = NbdClient::connect(balancer.target().address(), "v").unwrap_err().to_string();
    assert!(refusal.contains("too few of its replicas are up"), "{refusal}");
    assert!(!writer.is_finished(), "a write was answered without a majority");
    cluster.at_mut(one).start();
    let mut client = writer.join().unwrap();
    assert_eq!(client.read(0, 4096).unwrap(), [2; 4096]);
}

#[test]
fn stopping_keeps_written_data_and_closes_sessions() {
    // With this setting, sessions are counted every 5 s and expire after 40 s.
    let cluster = start(Cluster::builder().replicas(3).argument("--session-expiry=40s"));
    let balancer = Balancer::of(&toml(&cluster));
    let open_sessions = || {
        let leader = cluster.leader()?;
        cluster.at(leader).metric(r#"shard_sessions{shard="0"}"#)
    };
    let mut client = connect(&balancer, "v");
    client.write(0, &[7; 4096]).unwrap();
    wait_until("the session to be counted", || open_sessions() == Some(1.0));
    let started = Instant::now();
    balancer.stop();
    client.read(0, 4096).unwrap_err();
    wait_until("the session to be gone", || open_sessions() == Some(0.0));
    assert!(
        started.elapsed() < Duration::from_secs(30),
        "the session expired instead of being closed"
    );
    let mut direct = cluster.at(cluster.wait_leader()).connect("v").unwrap();
    assert_eq!(direct.read(0, 4096).unwrap(), [7; 4096]);
}

#[test]
fn third_party_clients_are_served() {
    require_tools!["nbdinfo", "nbdcopy"];
    let cluster = cluster();
    let balancer = Balancer::of(&toml(&cluster));
    let (host, port) = balancer.target().address();
    let uri = format!("nbd://{host}:{port}/copied");
    let directory = tempfile::tempdir().unwrap();
    let (image, back) = (directory.path().join("image"), directory.path().join("back"));
    let bytes: Vec<u8> =
        (0..8_u32 << 20).map(|at| (at.wrapping_mul(2_654_435_761) >> 24) as u8).collect();
    std::fs::write(&image, &bytes).unwrap();
    let run = |command: &mut Command| {
        let output = command.output().unwrap();
        assert!(
            output.status.success(),
            "{command:?}: {}",
            String::from_utf8_lossy(&output.stderr)
        );
        String::from_utf8(output.stdout).unwrap()
    };
    run(Command::new("nbdcopy").arg(&image).arg(&uri));
    let output = run(Command::new("nbdinfo").arg(&uri));
    assert!(output.contains("can_multi_conn: true"), "{output}");
    run(Command::new("nbdcopy").arg(&uri).arg(&back));
    assert!(std::fs::read(&back).unwrap()[..bytes.len()] == bytes);
    wait_until("the copy to be listed", || {
        list_exports(balancer.target().address()).unwrap() == ["copied"]
    });
}

// Regression: a client that disconnected while its leader was frozen leaked its connection slot and
// memory. This happened if the new leader was known before the old one timed out.
#[test]
fn a_client_that_leaves_while_its_leader_is_frozen_is_cleaned_up() {
    let mut cluster = cluster();
    let balancer = Balancer::of(&toml(&cluster));
    let mut client = connect(&balancer, "v");
    client.write(0, &[1; 4096]).unwrap();
    let leader = cluster.wait_leader();
    cluster.at_mut(leader).pause();
    client.send(&nbd_proto::Command::Write { offset: 0, len: 4096 }, &[2; 4096]).unwrap();
    drop(client);
    let frozen = cluster.at(leader).name().to_owned();
    balancer.wait_reached_elsewhere(crate::balancer::support::SHARD, &frozen);
    wait_until("the client to be cleaned up", || balancer.get("/sessions").json()["total"] == 0);
    cluster.at_mut(leader).resume();
    cluster.wait_until_serving();
    balancer.stop();
}

mod timed {
    use super::*;

    #[test]
    fn a_client_outlives_every_replica() {
        let mut cluster = cluster();
        let before = term(&cluster);
        let balancer = Balancer::of(&toml(&cluster));
        let load = load(&balancer);
        load.expect_answers(50);
        for _ in 0..3 {
            let leader = cluster.wait_leader();
            cluster.at_mut(leader).kill_9();
            load.expect_answers(100);
            cluster.at_mut(leader).start();
            cluster.wait_until_serving();
        }
        // Then freeze one leader with its connections open, and stop another gracefully.
        let leader = cluster.wait_leader();
        cluster.at_mut(leader).pause();
        load.expect_answers(100);
        cluster.at_mut(leader).resume();
        cluster.wait_until_serving();
        let leader = cluster.wait_leader();
        cluster.at_mut(leader).terminate();
        load.expect_answers(100);
        cluster.at_mut(leader).start();
        assert_unharmed(&finish(load, &mut cluster, &balancer), 5, term(&cluster) - before);
        balancer.stop();
    }

    // Goal: when a shard is down, only its own exports are missing from the list.
    #[test]
    fn the_exports_of_shards_that_answer_are_listed() {
        let mut cluster = start(Cluster::builder().shards(&[&["a"], &["b"]]));
        let balancer = Balancer::of(&toml(&cluster));
        let names: Vec<String> = (0..8).map(|n| format!("volume-{n}")).collect();
        names.iter().for_each(|name| drop(connect(&balancer, name)));
        let listed = || list_exports(balancer.target().address()).unwrap();
        assert_eq!(listed(), names);
        cluster.at_mut(1).kill_9();
        let started = Instant::now();
        let (rest, refusal) = list_known_exports(balancer.target().address()).unwrap();
        assert!(started.elapsed() < Duration::from_secs(8));
        let refusal = refusal.expect("an incomplete list must end with an error").to_string();
        assert!(refusal.contains("exports of a shard are missing"), "{refusal}");
        assert!(!rest.is_empty() && rest.len() < names.len(), "{rest:?}");
        assert!(rest.iter().all(|name| names.contains(name)));
        // The listed exports are still usable.
        connect(&balancer, &rest[0]).write(0, &[1; 512]).unwrap();
    }
}
