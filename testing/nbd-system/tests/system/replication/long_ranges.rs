//! Trims and write-zeroes that cover far more chunks than their log entries suggest.

use nbd_proto::Command;
use nbd_testkit::{Cluster, NbdClient, Snapshots, wait_until};

use crate::replication::{MIB, cluster};

const GIB: u64 = 1 << 30;
const SIZE: u64 = 4096 * GIB;

fn huge_volume(cluster: &Cluster) -> NbdClient {
    Snapshots::of(cluster).create_volume("huge", SIZE);
    cluster.at(0).connect("huge").unwrap()
}

fn checkpoints(cluster: &Cluster, node: usize) -> f64 {
    cluster.at(node).metric("checkpoint_seconds_count").unwrap_or(0.0)
}

// Bug: one checkpoint got all trims of a `mkfs`, and the node's other shards waited for it.
#[test]
fn checkpoints_keep_up_with_a_stream_of_trims() {
    let cluster = cluster();
    let (mut client, leader) = (huge_volume(&cluster), cluster.wait_leader());
    client.write(100 * GIB, &[1; 4096]).unwrap();
    let before = checkpoints(&cluster, leader);
    // A checkpoint takes 16 GiB of such trims, and the 4 GiB that are in flight.
    for offset in (0..400 * GIB).step_by(64 << 20) {
        client.send(&Command::Trim { offset, len: 64 * MIB }, &[]).unwrap();
        if client.in_flight() == 64 {
            client.receive().unwrap().1.unwrap();
        }
    }
    assert!(client.disconnect().unwrap().iter().all(|(_, reply)| reply.is_ok()));
    let count = checkpoints(&cluster, leader) - before;
    assert!(count >= 15.0, "{count} checkpoints");
    let mut client = cluster.at(0).connect("huge").unwrap();
    assert_eq!(client.read(100 * GIB, 4096).unwrap(), [0; 4096]);
    cluster.wait_until_equal();
}

#[test]
fn one_request_clears_terabytes_exactly() {
    let cluster = cluster();
    let mut client = huge_volume(&cluster);
    // Blocks at both ends of the range, and where its parts meet.
    let inner = [4, 8, 12, 512, 1024, 2048, 4092].into_iter().map(|at| at * GIB - 2048);
    let (start, end) = (5000, SIZE - 5000);
    for is_trim in [true, false] {
        for offset in inner.clone().chain([start - 2048, end - 2048]) {
            client.write(offset, &[1; 4096]).unwrap();
        }
        let before = [0, 1, 2].map(|node| checkpoints(&cluster, node));
        if is_trim {
            client.trim(start, end - start).unwrap();
        } else {
            client.write_zeroes(start, end - start, false).unwrap();
        }
        assert!(inner.clone().all(|offset| client.read(offset, 4096).unwrap() == [0; 4096]));
        assert_eq!(client.read(start - 1, 2).unwrap(), [1, 0]);
        assert_eq!(client.read(end - 1, 2).unwrap(), [0, 1]);
        wait_until("a checkpoint on each node", || {
            (0..3).all(|node| checkpoints(&cluster, node) > before[node])
        });
    }
    cluster.wait_until_equal();
}

// Bug: a request of more than 512 GiB had larger parts, and one checkpoint flushes a whole part.
#[test]
fn a_request_of_any_length_has_parts_of_4_gib() {
    let cluster = Cluster::start();
    let mut client = huge_volume(&cluster);
    let bytes = || cluster.at(0).metric("nbd_request_bytes_total{op=\"trim\"}").unwrap_or(0.0);
    let commands = || cluster.at(0).metric("log_write_bytes_total").unwrap_or(0.0) / 64.0;
    let before = commands();
    client.trim(0, SIZE).unwrap();
    assert!(commands() - before >= 1024.0 && bytes() == SIZE as f64);
    // An error in a later part ends the request, and not the connection.
    assert_eq!(Snapshots::of(&cluster).resize_partly("huge", 600 * GIB), 600 * GIB);
    let before = commands();
    assert!(client.trim(0, SIZE).is_err() && commands() - before < 512.0);
    assert_eq!(client.read(0, 4096).unwrap(), [0; 4096]);
}

// Bug: a long trim stopped the connection's later writes. The server then could not see its client
// leave, and the trim went on to erase what the client wrote through its next connection.
#[test]
fn a_long_trim_lets_other_requests_pass_and_ends_with_its_client() {
    let (cluster, size) = (Cluster::start(), 16 * SIZE);
    let api = Snapshots::of(&cluster);
    api.create_volume("huge", size);
    let mut client = cluster.at(0).connect("huge").unwrap();
    client.write(size - 4096, &[1; 4096]).unwrap();
    let trim = client.send(&Command::Trim { offset: 0, len: size }, &[]).unwrap();
    for _ in 0..300 {
        client.send(&Command::Write { offset: 0, len: 512 }, &[2; 512]).unwrap();
    }
    assert!((0..300).all(|_| client.receive().unwrap().0 != trim));
    drop(client);
    wait_until("the end of the session", || api.get("/volumes/huge")["sessions"] == 0);
    let mut client = cluster.at(0).connect("huge").unwrap();
    assert_eq!(client.read(size - 4096, 4096).unwrap(), [1; 4096]);
}

// Bug: the steps of a shrink followed the name, and cut off the volume that had taken it.
#[test]
fn a_later_step_of_a_shrink_refuses_another_volume() {
    let cluster = Cluster::start();
    let api = Snapshots::of(&cluster);
    let create = || {
        api.create_volume("db", GIB);
        api.get("/volumes/db")["id"].as_str().unwrap().to_owned()
    };
    let step = |branch: &str| {
        let path = format!("/api/v1/volumes/db/resize?partial=true&branch={branch}");
        api.control().send("POST", &path, &[], r#"{"size": 4096, "force": true}"#).status
    };
    let first = create();
    api.delete_volume("db");
    let second = create();
    assert_eq!((step(&first), &api.get("/volumes/db")["size"]), (409, &GIB.into()));
    assert_eq!((step(&second), &api.get("/volumes/db")["size"]), (200, &4096.into()));
}

mod long {
    use std::time::Duration;

    use nbd_model::FormatLevel;
    use nbd_testkit::{NodeProcess, SlowDisk, tools};

    use super::*;
    use crate::replication::builder;
    use crate::support::small_disk::SmallDisk;

    const CHUNK: u64 = 64 << 10;

    /// The number of chunks that each checkpoint of the node has changed or removed.
    fn chunks_of_checkpoints(node: &NodeProcess) -> Vec<u64> {
        let log = node.stderr();
        let counts = log.split(", chunks: ").skip(1).filter_map(|rest| rest.split_once(','));
        counts.map(|(count, _)| count.parse().unwrap()).collect()
    }

    /// Allocated zeroes take space in the image's file system, but not on the host.
    fn spawn_on(disk: &SmallDisk, directory: &str, node: &mut NodeProcess) {
        let data = disk.path().canonicalize().unwrap().join(directory).display().to_string();
        node.set_argument(&format!("--data-dir={data}"));
        node.set_environment("SLOW_DISK_DIRECTORY", &data);
        node.set_environment("RUST_LOG", "info,nbd_replica_core::disk::checkpoint_thread=debug");
        node.spawn();
    }

    fn node_on(disk: &SmallDisk) -> Cluster {
        let mut cluster = Cluster::builder().prepare();
        spawn_on(disk, "data", cluster.node_mut());
        cluster.wait_until_serving();
        cluster
    }

    // Bug: one checkpoint got all ranges that a follower had missed, or had been too slow for.
    #[test]
    fn no_checkpoint_of_a_follower_grows_with_its_lag() {
        const DATA: u64 = 96 * GIB;
        let disk = match SmallDisk::mount(8 * DATA) {
            Ok(disk) => disk,
            Err(reason) => return tools::skip(file!(), &reason),
        };
        let mut cluster = builder().prepare();
        let disks = [0, 1, 2].map(|at| {
            let slow = SlowDisk::install(cluster.at_mut(at));
            spawn_on(&disk, &format!("data-{at}"), cluster.at_mut(at));
            slow
        });
        cluster.wait_until_serving();
        let leader = cluster.wait_leader();
        let followers = [1, 2].map(|next| (leader + next) % 3);
        let (api, latest) = (Snapshots::of(&cluster), FormatLevel::LATEST.get());
        wait_until("the latest level", || api.get("/cluster/upgrade")["level"] == latest);
        api.create_volume("huge", SIZE);
        let mut client = cluster.at(leader).connect("huge").unwrap();
        // The bytes of the largest checkpoint, once all data has changed after the `earlier` ones.
        let largest = |node: &NodeProcess, earlier: usize| {
            let chunks = || chunks_of_checkpoints(node).split_off(earlier);
            let flushed = || chunks().iter().sum::<u64>() * CHUNK;
            while let before @ ..DATA = flushed() {
                wait_until("the next checkpoint", || flushed() > before);
            }
            chunks().into_iter().max().unwrap() * CHUNK
        };

        cluster.at_mut(followers[0]).kill_9();
        client.write_zeroes(0, DATA, true).unwrap();
        cluster.at_mut(followers[0]).start();
        let [missed, _] = followers.map(|at| largest(cluster.at(at), 0));
        assert!(missed <= 52 * GIB, "one checkpoint had {} GiB", missed / GIB);

        let earlier = followers.map(|at| (at, chunks_of_checkpoints(cluster.at(at)).len()));
        followers.iter().for_each(|at| disks[*at].delay_syncs(Duration::from_millis(100)));
        client.trim(0, DATA).unwrap();
        let slow = earlier.map(|(at, earlier)| largest(cluster.at(at), earlier) / GIB);
        // The leader waits for one follower. The other one has only its own limit.
        assert!(slow[0].min(slow[1]) <= 32 && slow[0].max(slow[1]) <= 52, "{slow:?} GiB");
        cluster.wait_until_equal();
    }

    // Bug: a write got `ENOSPC` after three steps of the scan for a deleted snapshot's chunks.
    #[test]
    fn a_write_on_a_full_disk_waits_for_the_space_of_a_deleted_snapshot() {
        let disk = match SmallDisk::mount(56 * GIB) {
            Ok(disk) => disk,
            Err(reason) => return tools::skip(file!(), &reason),
        };
        let cluster = node_on(&disk);
        let (mut client, api) = (huge_volume(&cluster), Snapshots::of(&cluster));
        // The scan meets all chunks of the first snapshot before those of the second.
        let [_, second] = [("first", 0..20), ("second", 20..21)].map(|(name, range)| {
            range.clone().for_each(|at| client.write_zeroes(at * GIB, GIB, true).unwrap());
            let id = api.create("huge", name);
            range.for_each(|at| client.write_zeroes(at * GIB, GIB, true).unwrap());
            id
        });
        let mut end = 21 * GIB;
        for len in [GIB, 64 * MIB] {
            while client.write_zeroes(end, len, true).is_ok() {
                end += len;
            }
        }
        api.delete(&second);
        client.write_zeroes(end, 256 * MIB, true).unwrap();
    }

    // Bug: one checkpoint removed all chunks that a shrink had cut off.
    #[test]
    fn a_shrink_waits_for_checkpoints_between_its_steps() {
        let disk = match SmallDisk::mount(32 * GIB) {
            Ok(disk) => disk,
            Err(reason) => return tools::skip(file!(), &reason),
        };
        let cluster = node_on(&disk);
        let (mut client, api) = (huge_volume(&cluster), Snapshots::of(&cluster));
        (0..20).for_each(|at| client.write_zeroes(at * GIB, GIB, true).unwrap());
        client.write(0, &[1; 8192]).unwrap();
        client.write(SIZE - 4096, &[1; 4096]).unwrap();
        let before = checkpoints(&cluster, 0);
        wait_until("a checkpoint of all chunks", || {
            client.write_zeroes(20 * GIB, 4 * GIB, false).unwrap();
            checkpoints(&cluster, 0) > before + 1.0
        });
        let (mut sizes, earlier) = (vec![SIZE], chunks_of_checkpoints(cluster.node()).len());
        while sizes[sizes.len() - 1] > 4096 {
            sizes.push(api.resize_partly("huge", 4096));
        }
        sizes.dedup();
        assert!(sizes.is_sorted_by(|old, new| old > new) && sizes.len() > 5, "{sizes:?}");
        let stored = api.get("/volumes/huge")["allocated"].as_u64().unwrap();
        // A step has 4 GiB. The running checkpoint can have two steps, and the next one a third.
        assert!(stored <= 12 * GIB + MIB, "the last checkpoints must free {stored} bytes");
        let of_shrink = || chunks_of_checkpoints(cluster.node()).split_off(earlier);
        wait_until("the last step", || of_shrink().iter().sum::<u64>() >= 16 * GIB / CHUNK);
        assert!(of_shrink().iter().all(|it| it * CHUNK <= 8 * GIB + MIB), "{:?}", of_shrink());
        assert_eq!(api.resize_partly("huge", SIZE), SIZE);
        let mut client = cluster.at(0).connect("huge").unwrap();
        assert_eq!(client.read(4095, 2).unwrap(), [1, 0]);
        assert_eq!(client.read(SIZE - 4096, 4096).unwrap(), [0; 4096]);
    }
}
