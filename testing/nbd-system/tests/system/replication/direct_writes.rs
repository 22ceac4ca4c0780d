//! Large writes go to the data file once, and the log gives their slots back.

use nbd_proto::{Command, NbdError};
use nbd_testkit::{Cluster, ClusterBuilder, NbdClient, tools, wait_until};

use crate::replication::repair::{corrupt_reads, flip_byte};
use crate::replication::shared_disk::{self, take_all_space};
use crate::replication::{MIB, assert_pattern, builder, fill, pattern};
use crate::support::small_disk::SmallDisk;

fn metric(cluster: &Cluster, name: &str) -> [f64; 3] {
    [0, 1, 2].map(|at| cluster.at(at).metric(name).unwrap_or_default())
}

/// Starts a cluster in which each log has a reserve of slots.
fn start(builder: ClusterBuilder) -> (Cluster, NbdClient) {
    let mut cluster = builder.start();
    cluster.wait_until_serving();
    let mut client = cluster.at(cluster.wait_leader()).connect("volume").unwrap();
    wait_until("the logs to get slots", || {
        fill(&mut client, 0, MIB, 0);
        metric(&cluster, "log_slot_bytes").iter().all(|bytes| *bytes > 0.0)
    });
    (cluster, client)
}

/// Starts one node on `disk`, and writes the first 4 MiB until its log holds slots for all of them.
fn start_on(disk: &SmallDisk) -> (Cluster, NbdClient) {
    let mut cluster = shared_disk::builder().default_size("256MiB").prepare();
    cluster.node_mut().set_argument(&format!("--data-dir={}", disk.path().join("data").display()));
    cluster.node_mut().start();
    let mut client = cluster.node().connect("volume").unwrap();
    wait_until("the log to get slots", || {
        fill(&mut client, 0, 4 * MIB, 0);
        cluster.node().metric("log_slot_bytes") > Some(f64::from(4 << 20))
    });
    (cluster, client)
}

#[test]
fn new_data_gets_the_space_of_the_logs_slots() {
    let disk = match SmallDisk::mount(160 * MIB) {
        Ok(disk) => disk,
        Err(reason) => return tools::skip(file!(), &reason),
    };
    let (cluster, mut client) = start_on(&disk);
    let mut written = 0;
    let error = loop {
        match client.write(written, &pattern(written, 1)) {
            Ok(()) => written += MIB,
            Err(error) => break error,
        }
    };
    assert_eq!(error.nbd_error(), Some(NbdError::NoSpc), "{error}");
    println!("{} MiB were written before the disk was full", written / MIB);
    assert!(written >= 100 * MIB, "only {written} bytes fit a disk of 160 MiB");
    // The large writes continue, so only the lack of space can cause the recall.
    wait_until("the recall", || {
        fill(&mut client, 0, 20 * MIB, 2);
        cluster.node().metric("log_slot_bytes") == Some(0.0)
    });
    assert_pattern(&mut client, 0, 20 * MIB, 2);
    assert_pattern(&mut client, 20 * MIB, written - 20 * MIB, 1);
}

#[test]
fn direct_writes_survive_a_kill_on_a_disk_that_another_program_has_filled() {
    let disk = match SmallDisk::mount(160 * MIB) {
        Ok(disk) => disk,
        Err(reason) => return tools::skip(file!(), &reason),
    };
    let (mut cluster, mut client) = start_on(&disk);
    fill(&mut client, 0, 6 * MIB, 1);
    // These small writes make the next checkpoint move chunks out of the log's slots.
    for (number, piece) in (0..).zip(pattern(5 * MIB, 2).chunks(32 << 10)) {
        client.write(5 * MIB + number * (32 << 10), piece).unwrap();
    }
    let other = disk.path().join("other");
    take_all_space(&other);
    assert_pattern(&mut client, 0, 5 * MIB, 1);
    cluster.node_mut().kill_9();
    std::fs::remove_file(other).unwrap();
    cluster.node_mut().start();

    let mut client = cluster.node().connect("volume").unwrap();
    // More than the log holds, so that freed slots are used again.
    fill(&mut client, 6 * MIB, 20 * MIB, 2);
    assert_pattern(&mut client, 0, 5 * MIB, 1);
    assert_pattern(&mut client, 5 * MIB, 21 * MIB, 2);
}

#[test]
fn a_follower_gets_direct_writes_from_logs_that_were_killed() {
    let (mut cluster, mut client) = start(builder());
    let away = cluster.followers()[0];
    cluster.at_mut(away).kill_9();
    fill(&mut client, 0, 3 * MIB, 1);
    drop(client);
    (0..3).filter(|at| *at != away).for_each(|at| cluster.at_mut(at).kill_9());
    (0..3).for_each(|at| cluster.at_mut(at).spawn());
    cluster.wait_until_serving();
    cluster.wait_until_equal();
    assert_pattern(&mut cluster.at(away).connect("volume").unwrap(), 0, 3 * MIB, 1);
}

mod long {
    use super::*;

    #[test]
    fn a_damaged_slot_of_the_log_is_repaired_and_an_idle_log_keeps_no_slot() {
        let (cluster, mut client) = start(builder());
        // The later writes push the first one out of the log's cache.
        fill(&mut client, MIB, 6 * MIB, 3);
        let leader = cluster.at(cluster.wait_leader());
        let file = leader.data_directory().join("data");
        wait_until("the block to be stored", || {
            !crate::replication::repair::copies(&file, MIB).is_empty()
        });
        flip_byte(&file, MIB);
        wait_until("a read of the damaged block", || {
            assert_pattern(&mut client, MIB, 6 * MIB, 3);
            corrupt_reads(leader) >= 1.0
        });
        wait_until("the repair", || {
            let before = corrupt_reads(leader);
            assert_pattern(&mut client, MIB, 6 * MIB, 3);
            corrupt_reads(leader) == before
        });
        wait_until("the recall", || metric(&cluster, "log_slot_bytes") == [0.0; 3]);
        cluster.wait_until_equal();
    }

    // Bug: an uncommitted entry kept the slots of its segment, and of all later segments.
    #[test]
    fn a_node_without_a_majority_gets_its_slots_back() {
        // With a backlog, the node keeps the slots if a follower has missed the last write.
        let (mut cluster, mut client) = start(builder().argument("--backlog-bytes-max=0"));
        let (leader, followers) = (cluster.wait_leader(), cluster.followers());
        fill(&mut client, 0, MIB, 1);
        followers.iter().for_each(|at| cluster.at_mut(*at).kill_9());
        client.send(&Command::Write { offset: MIB, len: MIB }, &pattern(MIB, 1)).unwrap();
        wait_until("the recall", || cluster.at(leader).metric("log_slot_bytes") == Some(0.0));

        followers.iter().for_each(|at| cluster.at_mut(*at).spawn());
        client.receive().unwrap().1.unwrap();
        assert_pattern(&mut client, 0, 2 * MIB, 1);
        cluster.wait_until_serving();
        cluster.wait_until_equal();
    }
}
