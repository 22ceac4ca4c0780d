//! A node starts with a damaged log or damaged metadata.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;
use std::process::{Command, Output};

use nbd_log::log::format::{BatchHeader, ParsedSegmentHeader, SegmentHeader};
use nbd_model::checksum::crc32c;
use nbd_testkit::{Cluster, ClusterBuilder, DAMAGE_LOGGED, NodeProcess, binary, http, wait_until};

use crate::replication::members::{MembershipClient, expect_all, write_all};
use crate::replication::{MIB, assert_pattern, builder, fill, finish, load};

const BLOCK: usize = 4096;

fn start(builder: ClusterBuilder) -> Cluster {
    let mut cluster = builder.start();
    cluster.expect_damage();
    cluster.wait_until_serving();
    cluster
}

fn segments(node: &NodeProcess) -> Vec<PathBuf> {
    let files = fs::read_dir(node.data_directory().join("log")).unwrap();
    let files = files.map(|file| file.unwrap().path());
    files.filter(|path| path.extension().is_some_and(|it| it == "seg")).collect()
}

/// Flips a bit in a batch of a stopped node's log. Damage in the last batch would pass for a torn
/// write, so a segment with fewer than two batches is truncated instead.
fn damage_log(node: &NodeProcess) {
    let parse = |path: PathBuf| {
        let bytes = fs::read(&path).unwrap();
        let ParsedSegmentHeader::Valid(header) = SegmentHeader::parse(&bytes) else { return None };
        Some((header, bytes, path))
    };
    let newest = segments(node).into_iter().filter_map(parse).max_by_key(|(it, ..)| it.seq);
    let (segment, bytes, path) = newest.unwrap();
    let batches = bytes.chunks(BLOCK).filter_map(BatchHeader::parse);
    let file = File::options().write(true).open(path).unwrap();
    if batches.filter(|batch| batch.nonce == segment.nonce).count() < 2 {
        file.set_len(2 * BLOCK as u64).unwrap();
    } else {
        file.write_all_at(&[bytes[BLOCK + 70] ^ 1], BLOCK as u64 + 70).unwrap();
    }
}

/// The checksums of a node's files. Opening the database writes to it, so it is left out.
fn checksums(node: &NodeProcess) -> BTreeMap<PathBuf, u32> {
    assert!(node.data_directory().join("meta.redb").exists());
    let others = ["identity", "data"].map(|name| node.data_directory().join(name));
    let checksum = |path: PathBuf| (path.clone(), crc32c(&fs::read(path).unwrap()));
    segments(node).into_iter().chain(others).map(checksum).collect()
}

/// Waits until `/readyz` gives a reason that `matches`, and returns the reason.
#[track_caller]
fn wait_for_reason(node: &NodeProcess, matches: impl Fn(&str) -> bool) -> String {
    let mut reason = String::new();
    wait_until("the node to give its reason", || {
        let Ok(answer) = http::get(node.http_address(), "/readyz") else { return false };
        assert_eq!(answer.status, 503);
        reason = answer.body;
        matches(&reason)
    });
    reason
}

/// Runs the command with which `message` ends.
fn run_named_command(message: &str) -> Output {
    let (_, command) = message.rsplit_once("run: nbd-replica ").expect(message);
    Command::new(binary("nbd-replica")).args(command.split_whitespace()).output().unwrap()
}

/// The id of the node's voter in a shard, according to the node `asked`.
fn voter_id(cluster: &Cluster, asked: usize, shard: u32, node: usize) -> u64 {
    let members = MembershipClient::at(cluster.at(asked), shard);
    let listed = members.list();
    assert!(listed.len() == 3 && listed.iter().all(|member| member.voter), "{listed:?}");
    members.id_of(cluster.at(node).name()).unwrap()
}

#[test]
fn a_replica_with_a_damaged_log_returns_as_a_new_voter() {
    let mut cluster = start(builder());
    let damaged = cluster.wait_leader();
    let (other, third) = ((damaged + 1) % 3, (damaged + 2) % 3);
    fill(&mut cluster.at(other).connect("filled").unwrap(), 0, 8 * MIB, 1);
    let load = load(&cluster.targets());
    load.wait_for_answers(100).unwrap();
    cluster.at_mut(damaged).kill_9();
    damage_log(cluster.at(damaged));
    cluster.at_mut(damaged).start();
    assert_eq!(voter_id(&cluster, other, 0, damaged), 4);
    let node = cluster.at(damaged);
    assert!(node.metric("store_discarded_timestamp_seconds") > Some(0.0));
    assert_eq!(node.metric("store_damaged"), Some(0.0));
    assert!(node.stderr().contains(DAMAGE_LOGGED), "{}", node.tail());
    load.wait_for_answers(100).unwrap();
    let mut finished = finish(load, &mut cluster);

    // The new replica is now part of every majority.
    cluster.at_mut(third).kill_9();
    finished.verify(&cluster.at(damaged).target()).unwrap();
    assert_pattern(&mut cluster.at(damaged).connect("filled").unwrap(), 0, 8 * MIB, 1);
}

#[test]
fn two_damaged_replicas_change_nothing_until_an_operator_decides() {
    let mut cluster = start(builder());
    fill(&mut cluster.node().connect("volume").unwrap(), 0, 6 * MIB, 1);
    cluster.wait_until_equal();
    cluster.at_mut(0).kill_9();
    cluster.at_mut(1).kill_9();
    let before = [0, 1].map(|at| {
        damage_log(cluster.at(at));
        checksums(cluster.at(at))
    });
    cluster.at_mut(0).spawn();
    cluster.at_mut(1).spawn();
    let reasons = [0, 1].map(|at| {
        let node = cluster.at(at);
        let reason = wait_for_reason(node, |it| it.contains("nbd-1-3: shard 0 has no leader"));
        assert!(reason.contains("is damaged at byte"), "{reason}");
        assert!(node.stderr().contains("--discard-damaged-log"), "{}", node.tail());
        assert_eq!((node.get("/livez").status, node.get("/health").status), (200, 503));
        assert_eq!(node.metric("store_damaged"), Some(1.0));
        assert!(node.connect("volume").is_err());
        reason
    });
    let refused = run_named_command(&reasons[0]);
    assert!(String::from_utf8_lossy(&refused.stderr).contains("in use"), "{refused:?}");
    assert!(cluster.at_mut(0).terminate().success());
    assert_eq!([0, 1].map(|at| checksums(cluster.at(at))), before);

    // The command restores a majority. The other node may have later writes, so it keeps its data.
    assert!(reasons[0].contains("The checkpoint of shard 0 has entry"), "{}", reasons[0]);
    let output = run_named_command(&reasons[0]);
    assert!(output.status.success(), "{output:?}");
    cluster.at_mut(0).start();
    let other = cluster.at_mut(1);
    assert_eq!(other.wait_exit().code(), Some(1));
    assert!(other.tail().contains("may lack writes that this node has"), "{}", other.tail());
    assert_eq!(checksums(other), before[1]);
    other.wipe();
    other.start();
    assert_eq!([0, 1].map(|at| voter_id(&cluster, 2, 0, at)), [1, 4]);
    assert_pattern(&mut cluster.at(1).connect("volume").unwrap(), 0, 6 * MIB, 1);
    cluster.wait_until_equal();
}

// The store's tests lose power at every step. Here a process continues from such states.
#[test]
fn a_rebuild_continues_after_a_crash() {
    let mut cluster = start(builder());
    fill(&mut cluster.node().connect("volume").unwrap(), 0, 6 * MIB, 1);
    cluster.wait_until_equal();
    let node = cluster.at_mut(0);
    node.kill_9();
    let directory = node.data_directory().to_owned();
    fs::write(directory.join("meta.redb"), [7; BLOCK]).unwrap();
    node.spawn();
    wait_until("the decision", || node.stderr().contains("discarding the damaged data"));
    node.kill_9();
    node.start();
    let first = voter_id(&cluster, 1, 0, 0);
    assert!(first > 3);

    // The process has died after it deleted the first segment.
    let node = cluster.at_mut(0);
    node.kill_9();
    fs::rename(directory.join("identity"), directory.join("discard-all")).unwrap();
    fs::remove_file(&segments(node)[0]).unwrap();
    node.start();
    assert!(voter_id(&cluster, 1, 0, 0) > first);
    assert!(!directory.join("discard-all").exists());
    assert_pattern(&mut cluster.node().connect("volume").unwrap(), 0, 6 * MIB, 1);
    cluster.wait_until_equal();
}

#[test]
fn a_node_keeps_its_data_until_every_shard_has_a_majority() {
    let mut cluster = start(builder().shards(&[&["a", "b", "c"], &["a", "b", "d"]]));
    write_all(cluster.at(0), 1);
    // Only the nodes a and b get these writes to shard 1.
    cluster.at_mut(3).kill_9();
    write_all(cluster.at(0), 2);
    cluster.at_mut(0).kill_9();
    damage_log(cluster.at(0));
    let before = checksums(cluster.at(0));
    cluster.at_mut(0).spawn();
    wait_for_reason(cluster.at(0), |it| it.contains("shard 1 (") && !it.contains("shard 0 ("));
    assert_eq!(checksums(cluster.at(0)), before);

    cluster.at_mut(3).start();
    cluster.at_mut(0).wait_ready();
    assert_eq!([0, 1].map(|shard| voter_id(&cluster, 1, shard, 0)), [4, 4]);
    cluster.at_mut(1).kill_9();
    expect_all(cluster.at(0), 2);
}

// Goal: a node that no peer can help exits, and its message names a command that works.
#[test]
fn with_one_or_two_voters_an_operator_must_discard_the_log() {
    for replicas in [1, 2] {
        let mut cluster = start(builder().replicas(replicas));
        let node = cluster.at_mut(0);
        fill(&mut node.connect("volume").unwrap(), 0, 2 * MIB, 1);
        // A graceful stop writes a checkpoint.
        node.restart();
        fill(&mut node.connect("volume").unwrap(), 2 * MIB, MIB, 2);
        node.kill_9();
        damage_log(node);
        let before = checksums(node);
        node.spawn();
        assert_eq!(node.wait_exit().code(), Some(1));
        let message = node.stderr().lines().last().unwrap().to_owned();
        assert!(message.starts_with("error: cannot open the data directory"), "{message}");
        assert!(message.contains("is damaged at byte"), "{message}");
        assert_eq!(checksums(node), before);

        let output = run_named_command(&message);
        let report = String::from_utf8_lossy(&output.stdout);
        assert!(output.status.success() && report.contains("Shard 0 is back at"), "{output:?}");
        node.start();
        let mut client = node.connect("volume").unwrap();
        assert_pattern(&mut client, 0, 2 * MIB, 1);
        if replicas == 2 {
            // Both voters had stored every acknowledged write.
            assert_pattern(&mut client, 2 * MIB, MIB, 2);
        }
        fill(&mut client, 0, MIB, 3);
        node.kill_9();
        let refused = run_named_command(&message);
        assert_eq!(refused.status.code(), Some(1));
        assert!(String::from_utf8_lossy(&refused.stderr).contains("not damaged"), "{refused:?}");
        node.start();
        assert_pattern(&mut node.connect("volume").unwrap(), 0, MIB, 3);
    }
}

#[test]
fn a_removed_replica_with_a_damaged_log_stays_out() {
    let mut cluster = start(builder());
    fill(&mut cluster.node().connect("volume").unwrap(), 0, MIB, 1);
    cluster.wait_until_equal();
    let removed = cluster.followers()[0];
    MembershipClient::at(cluster.at((removed + 1) % 3), 0).remove(cluster.at(removed).name());
    let node = cluster.at_mut(removed);
    node.kill_9();
    damage_log(node);
    let before = checksums(node);
    node.spawn();
    assert_eq!(node.wait_exit().code(), Some(1));
    assert!(node.tail().contains("start it with an empty directory"), "{}", node.tail());
    assert_eq!(checksums(node), before);
}

#[test]
fn no_client_continues_after_a_log_was_discarded() {
    const WRITER: &str = "v@single:0000000000000000000000000000000a";
    let mut cluster = start(builder().replicas(1));
    let balancer = cluster.balancer();
    wait_until("single writers", || balancer.connect(WRITER).is_ok());
    let mut clients = [WRITER, "v@ro", "shared"].map(|export| balancer.connect(export).unwrap());
    // The checkpoint has the sessions, but not the write.
    cluster.node_mut().restart();
    clients[0].write(0, &[1; BLOCK]).unwrap();
    let node = cluster.node_mut();
    node.kill_9();
    damage_log(node);
    node.spawn();
    assert_eq!(node.wait_exit().code(), Some(1));
    let stderr = node.stderr();
    let output = run_named_command(stderr.lines().rfind(|it| it.contains("run: ")).unwrap());
    assert!(output.status.success(), "{output:?}");
    node.start();

    for client in &mut clients {
        let read = client.read(0, BLOCK).map(|block| block[0]);
        assert!(read.is_err(), "the client has read {read:?}");
    }
    assert!(balancer.connect(&format!("{WRITER},resume")).is_err());
    // Later leaders leave the clients alone.
    let mut writer = balancer.connect(WRITER).unwrap();
    cluster.node_mut().restart();
    assert_eq!(writer.read(0, BLOCK).unwrap(), [0; BLOCK]);
}
