//! A replica catches up after a short outage, a long outage, a wiped disk, or a restore from an old
//! copy.

use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use nbd_testkit::{Cluster, NodeProcess, wait_until};

use crate::replication::{MIB, assert_pattern, builder, cluster, fill, finish, load};

/// The bytes that a node has received through resyncs.
pub(crate) fn resynced(node: &NodeProcess) -> f64 {
    node.metric("resync_received_bytes_total").unwrap_or_default()
}

/// The replica id of a node in shard 0.
fn replica_id(node: &NodeProcess) -> u64 {
    let health = node.health().unwrap_or_else(|| panic!("{} does not answer", node.name()));
    let shard = &health.shards[0];
    shard.all["replica"].as_u64().unwrap_or_else(|| panic!("no replica id in {}", shard.all))
}

pub(crate) fn is_voter(node: &NodeProcess) -> bool {
    node.health().is_some_and(|health| {
        health.is_ok() && ["leader", "follower"].contains(&health.shards[0].role.as_str())
    })
}

#[test]
fn a_follower_catches_up_from_the_log_after_a_short_outage() {
    let mut cluster = cluster();
    let follower = cluster.followers()[0];
    let mut client = cluster.at(cluster.wait_leader()).connect("volume").unwrap();
    fill(&mut client, 0, 4 * MIB, 0);
    cluster.at_mut(follower).kill_9();
    fill(&mut client, 2 * MIB, 3 * MIB, 1);
    client.trim(0, MIB).unwrap();
    cluster.at_mut(follower).start();
    cluster.wait_until_equal();
    assert_eq!(resynced(cluster.at(follower)), 0.0);
    let mut reader = cluster.at(follower).connect("volume").unwrap();
    assert_pattern(&mut reader, MIB, MIB, 0);
    assert_pattern(&mut reader, 2 * MIB, 3 * MIB, 1);
}

fn without_backlog() -> Cluster {
    let mut cluster = builder().argument("--backlog-bytes-max=0").start();
    cluster.wait_until_serving();
    cluster
}

/// Overwrites the first two MiB repeatedly, to push older entries out of the log.
fn overtake_the_log(cluster: &Cluster, last_round: u64) {
    let mut client = cluster.node().connect("volume").unwrap();
    for round in 1..=last_round {
        fill(&mut client, 0, 2 * MIB, round);
    }
}

#[test]
fn a_follower_resyncs_only_changed_chunks_after_a_long_outage() {
    let mut cluster = without_backlog();
    let follower = cluster.followers()[0];
    cluster.put_in_front(cluster.wait_leader());
    let mut client = cluster.node().connect("volume").unwrap();
    fill(&mut client, 0, 40 * MIB, 0);
    // Otherwise the follower might miss the last commit, and would correctly fetch that data too.
    cluster.wait_until_equal();
    cluster.at_mut(follower).kill_9();
    overtake_the_log(&cluster, 40);
    client.write_zeroes(10 * MIB, MIB, false).unwrap();
    cluster.at_mut(follower).start();
    cluster.wait_until_equal();
    let fetched = resynced(cluster.at(follower));
    let mib = |count: u32| f64::from(count) * f64::from(1 << 20);
    assert!(fetched > 0.0, "the test did not trigger a resync");
    assert!(fetched <= 1.2 * mib(2), "{fetched} bytes were fetched for 2 MiB that changed");
    // The resynced follower must form a majority with the third node and serve all data.
    let other = (0..3).find(|at| *at != follower && *at != cluster.wait_leader()).unwrap();
    let leader = cluster.wait_leader();
    cluster.at_mut(leader).kill_9();
    wait_until("a new leader", || cluster.leader().is_some());
    for at in [follower, other] {
        let mut reader = cluster.at(at).connect("volume").unwrap();
        assert_pattern(&mut reader, 0, 2 * MIB, 40);
        assert_pattern(&mut reader, 2 * MIB, 8 * MIB, 0);
        assert_pattern(&mut reader, 11 * MIB, 29 * MIB, 0);
        let zeroed = reader.read(10 * MIB, 1 << 20).unwrap();
        assert!(zeroed.iter().all(|byte| *byte == 0));
    }
}

#[test]
fn a_resync_under_load_converges() {
    let mut cluster = without_backlog();
    let follower = cluster.followers()[0];
    cluster.put_in_front(cluster.wait_leader());
    overtake_the_log(&cluster, 2);
    cluster.at_mut(follower).kill_9();
    overtake_the_log(&cluster, 40);
    let load = load(&[cluster.node().target()]);
    cluster.at_mut(follower).start();
    load.wait_for_answers(200).unwrap();
    cluster.wait_until_serving();
    assert_eq!(finish(load, &mut cluster).lost, 0);
    assert!(resynced(cluster.at(follower)) > 0.0, "the test did not trigger a resync");
}

/// Fills 16 MiB of the volume, then restarts a node with an empty disk.
fn fill_and_wipe(cluster: &mut Cluster, wiped: usize) {
    cluster.put_in_front(cluster.wait_leader());
    let mut client = cluster.node().connect("volume").unwrap();
    fill(&mut client, 0, 16 * MIB, 7);
    cluster.at_mut(wiped).kill_9();
    cluster.at_mut(wiped).wipe();
    cluster.at_mut(wiped).spawn();
}

#[test]
fn a_wiped_replica_rejoins_with_a_new_id_and_all_data() {
    let mut cluster = builder().default_size("32MiB").start();
    cluster.wait_until_serving();
    let wiped = cluster.followers()[0];
    let old_id = replica_id(cluster.at(wiped));
    assert!((1..=3).contains(&old_id), "{old_id}");
    fill_and_wipe(&mut cluster, wiped);
    wait_until("the wiped replica to vote again", || is_voter(cluster.at(wiped)));
    assert!(replica_id(cluster.at(wiped)) > 3);
    cluster.wait_until_equal();
    // The rebuilt replica counts towards a majority, even after a restart.
    cluster.at_mut(wiped).restart();
    let leader = cluster.wait_leader();
    cluster.at_mut(leader).kill_9();
    wait_until("a new leader", || cluster.leader().is_some());
    assert_pattern(&mut cluster.at(wiped).connect("volume").unwrap(), 0, 16 * MIB, 7);
    assert!(replica_id(cluster.at(wiped)) > 3);
}

/// Stops the clients even if the test panics.
struct StopOnDrop<'a>(&'a AtomicBool);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

#[test]
fn a_replica_is_not_ready_during_its_first_resync() {
    let mut cluster = builder().argument("--resync-bytes-per-second=4MiB").start();
    cluster.wait_until_serving();
    let wiped = cluster.followers()[0];
    fill_and_wipe(&mut cluster, wiped);
    wait_until("the node to be ready", || cluster.at(wiped).is_ready());
    assert!(is_voter(cluster.at(wiped)), "ready before voting, which makes rolling updates unsafe");
    assert_pattern(&mut cluster.at(wiped).connect("volume").unwrap(), 0, 16 * MIB, 7);
    // Once ready, the node stays ready even without a majority.
    (0..3).filter(|at| *at != wiped).for_each(|at| cluster.at_mut(at).kill_9());
    assert!(cluster.at(wiped).is_ready());
}

#[test]
fn every_replica_in_turn_may_lose_its_disk_under_load() {
    let mut cluster = cluster();
    let load = load(&cluster.targets());
    for wiped in 0..3 {
        load.wait_for_answers(30).unwrap();
        cluster.at_mut(wiped).kill_9();
        cluster.at_mut(wiped).wipe();
        cluster.at_mut(wiped).spawn();
        wait_until("the wiped replica to vote again", || is_voter(cluster.at(wiped)));
    }
    load.wait_for_answers(30).unwrap();
    finish(load, &mut cluster);
    let mut ids: Vec<u64> = cluster.nodes().iter().map(replica_id).collect();
    ids.sort_unstable();
    assert!(ids[0] > 3 && ids[0] < ids[1] && ids[1] < ids[2], "{ids:?}");
}

/// Backs up a node's data directory, writes more data, and restarts the node from the outdated
/// backup.
pub(crate) fn restore_old_copy(cluster: &mut Cluster, at: usize) {
    let directory = cluster.at(at).data_directory().to_owned();
    let copy = directory.with_extension("copy");
    let client = |cluster: &Cluster| cluster.at((at + 1) % 3).connect("volume").unwrap();
    assert!(cluster.at_mut(at).terminate().success());
    let copied = Command::new("cp").arg("-a").args([&directory, &copy]).status().unwrap();
    assert!(copied.success());
    cluster.at_mut(at).start();
    fill(&mut client(cluster), 0, 4 * MIB, 1);
    cluster.wait_until_equal();
    assert!(cluster.at_mut(at).terminate().success());
    fill(&mut client(cluster), 2 * MIB, 4 * MIB, 2);
    cluster.at_mut(at).wipe();
    std::fs::rename(&copy, &directory).unwrap();
    cluster.at_mut(at).spawn();
}

// Goal: a restored replica is treated like a wiped one, because it has lost votes as well as data.
#[test]
fn a_replica_restored_from_an_old_copy_rejoins_with_a_new_id() {
    let mut cluster = cluster();
    fill(&mut cluster.node().connect("volume").unwrap(), 0, 2 * MIB, 0);
    let restored = cluster.followers()[0];
    let old_id = replica_id(cluster.at(restored));
    restore_old_copy(&mut cluster, restored);
    let writes = load(&[cluster.at((restored + 1) % 3).target()]);
    wait_until("the restored replica to vote again", || {
        is_voter(cluster.at(restored)) && replica_id(cluster.at(restored)) != old_id
    });
    assert!(replica_id(cluster.at(restored)) > 3, "ids are never reused");
    assert_eq!(finish(writes, &mut cluster).lost, 0);
    let mut reader = cluster.at(restored).connect("volume").unwrap();
    assert_pattern(&mut reader, 0, 2 * MIB, 1);
    assert_pattern(&mut reader, 2 * MIB, 4 * MIB, 2);
}

#[test]
fn a_leader_that_is_restored_from_an_old_copy_gets_all_data() {
    let mut cluster = cluster();
    let restored = cluster.wait_leader();
    restore_old_copy(&mut cluster, restored);
    cluster.wait_until_serving();
    cluster.wait_until_equal();
    assert_pattern(&mut cluster.at(restored).connect("volume").unwrap(), 2 * MIB, 4 * MIB, 2);
}

mod long {
    use super::*;

    // Goal: a resync completes even if clients write faster than it copies. During each pass, the
    // clients overwrite the whole volume and write more than the log holds.
    #[test]
    fn a_wiped_replica_votes_again_while_clients_write_at_full_speed() {
        let builder = Cluster::builder()
            .replicas(3)
            .default_size("12MiB")
            .argument("--log-segment-bytes=4MiB")
            .argument("--log-bytes-max=16MiB")
            .argument("--checkpoint-log-bytes=4MiB")
            .argument("--log-cache-bytes=4MiB")
            .argument("--resync-bytes-per-second=4MiB");
        let mut cluster = builder.start();
        cluster.wait_until_serving();
        let (leader, wiped) = (cluster.wait_leader(), cluster.followers()[0]);
        fill(&mut cluster.at(leader).connect("volume").unwrap(), 0, 12 * MIB, 0);
        cluster.at_mut(wiped).kill_9();
        cluster.at_mut(wiped).wipe();
        let done = AtomicBool::new(false);
        thread::scope(|scope| {
            for half in 0..2 {
                let mut client = cluster.at(leader).connect("volume").unwrap();
                let done = &done;
                scope.spawn(move || {
                    for round in 1.. {
                        for at in 0..6 {
                            if done.load(Ordering::Relaxed) {
                                return;
                            }
                            fill(&mut client, (6 * half + at) * MIB, MIB, round);
                        }
                    }
                });
            }
            let _stops = StopOnDrop(&done);
            cluster.at_mut(wiped).spawn();
            wait_until("the wiped replica to vote again", || is_voter(cluster.at(wiped)));
        });
        cluster.wait_until_equal();
    }
}
