//! A node that was away gets only the writes that it has missed.

use std::os::unix::fs::MetadataExt as _;
use std::time::Duration;
use std::{fs, thread};

use nbd_proto::Command;
use nbd_testkit::{Cluster, name_in_shard, tools, wait_until};

use crate::replication::catch_up::resynced;
use crate::replication::{MIB, builder, fill};
use crate::support::small_disk::SmallDisk;

fn sum(cluster: &Cluster, metric: &str) -> f64 {
    (0..3).filter_map(|at| cluster.at(at).metric(metric)).sum()
}

#[test]
fn a_rebooted_leader_receives_only_the_missed_writes() {
    let mut cluster = builder().start();
    cluster.wait_until_serving();
    fill(&mut cluster.node().connect("volume").unwrap(), 0, 64 * MIB, 0);
    cluster.wait_until_equal();
    let away = cluster.wait_leader();
    cluster.at_mut(away).kill_9();
    let mut client = cluster.at(cluster.wait_leader()).connect("volume").unwrap();
    // A part of each chunk, and a few direct writes. With its padding, this exceeds the log.
    for chunk in 0..1024_u64 {
        client.write(chunk << 16, &[7; 24 << 10]).unwrap();
        if chunk.is_multiple_of(128) {
            fill(&mut client, chunk << 16, MIB, 1);
        }
    }
    cluster.at_mut(away).start();
    cluster.wait_until_equal();
    assert_eq!(resynced(cluster.at(away)), 0.0);
    let sent_mib = sum(&cluster, "backlog_sent_bytes_total") / f64::from(1 << 20);
    assert!((8.0..=64.0).contains(&sent_mib), "{sent_mib} MiB were sent for 32 MiB of writes");
    wait_until("the backlogs to be deleted", || sum(&cluster, "backlog_bytes") == 0.0);
}

// Bug: each shard counted on all free space, and together they filled the disk with deleted data.
#[test]
fn the_replays_of_all_shards_together_do_not_fill_a_disk() {
    const SHARDS: u32 = 4;
    const NODES: &[&str] = &["nbd-1-1", "nbd-1-2", "nbd-1-3"];
    let disk = match SmallDisk::mount(320 * MIB) {
        Ok(disk) => disk,
        Err(reason) => return tools::skip(file!(), &reason),
    };
    let builder = builder().shards(&[NODES; SHARDS as usize]).default_size("128MiB");
    let mut cluster = builder.argument("--log-retention-bytes=1MiB").prepare();
    cluster.at_mut(2).set_data_directory(&disk.path().join("data"));
    cluster.at_mut(2).set_argument("--space-reserve=16MiB");
    cluster.nodes().iter_mut().for_each(|node| node.spawn());
    cluster.wait_until_serving();
    let connect = |shard| cluster.node().connect(&name_in_shard("v", shard, SHARDS)).unwrap();
    let mut clients = Vec::from_iter((0..SHARDS).map(connect));
    // With less data, a resync would be cheaper than the replay anyway.
    clients.iter_mut().for_each(|client| fill(client, 0, 16 * MIB, 0));
    cluster.wait_until_equal();
    cluster.at_mut(2).kill_9();
    for client in &mut clients {
        for chunks in Vec::from_iter(256..2048_u64).chunks(64) {
            for chunk in chunks {
                let write = Command::Write { offset: chunk << 16, len: 4096 };
                client.send(&write, &[7; 4096]).unwrap();
            }
            chunks.iter().for_each(|_| drop(client.receive().unwrap().1.unwrap()));
        }
    }
    clients.iter_mut().for_each(|client| client.trim(16 * MIB, 112 * MIB).unwrap());
    cluster.at_mut(2).start();
    let (file, mut peak) = (cluster.at(2).data_directory().join("data"), 0);
    thread::scope(|scope| {
        let catch_up = scope.spawn(|| cluster.wait_until_equal());
        while !catch_up.is_finished() {
            peak = peak.max(fs::metadata(&file).unwrap().blocks() * 512);
            thread::sleep(Duration::from_millis(10));
        }
    });
    assert!(peak < 192 * MIB, "the data file grew to {} MiB for 64 MiB of data", peak / MIB);
}
