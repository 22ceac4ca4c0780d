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
    let inner = (1..8).map(|part| part * 32 * GIB - 2048);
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

mod long {
    use nbd_testkit::tools;

    use super::*;
    use crate::support::small_disk::SmallDisk;

    // Bug: one checkpoint removed all chunks that a shrink had cut off.
    #[test]
    fn a_shrink_waits_for_checkpoints_between_its_steps() {
        // Allocated zeroes take space in the image's file system, but not on the host.
        let disk = match SmallDisk::mount(32 * GIB) {
            Ok(disk) => disk,
            Err(reason) => return tools::skip(file!(), &reason),
        };
        let mut cluster = Cluster::builder().prepare();
        let data = format!("--data-dir={}", disk.path().join("data").display());
        cluster.node_mut().set_argument(&data);
        cluster.node_mut().spawn();
        cluster.wait_until_serving();
        let (mut client, api) = (huge_volume(&cluster), Snapshots::of(&cluster));
        (0..20).for_each(|at| client.write_zeroes(at * GIB, GIB, true).unwrap());
        client.write(0, &[1; 8192]).unwrap();
        client.write(SIZE - 4096, &[1; 4096]).unwrap();
        let before = checkpoints(&cluster, 0);
        wait_until("a checkpoint of all chunks", || {
            client.write_zeroes(20 * GIB, 4 * GIB, false).unwrap();
            checkpoints(&cluster, 0) > before + 1.0
        });
        let mut sizes = vec![SIZE];
        while sizes[sizes.len() - 1] > 4096 {
            sizes.push(api.resize_partly("huge", 4096));
        }
        sizes.dedup();
        assert!(sizes.is_sorted_by(|old, new| old > new) && sizes.len() > 5, "{sizes:?}");
        let stored = api.get("/volumes/huge")["allocated"].as_u64().unwrap();
        // A step has 4 GiB. The running checkpoint can have two steps, and the next one a third.
        assert!(stored <= 12 * GIB + MIB, "the last checkpoints must free {stored} bytes");
        assert_eq!(api.resize_partly("huge", SIZE), SIZE);
        let mut client = cluster.at(0).connect("huge").unwrap();
        assert_eq!(client.read(4095, 2).unwrap(), [1, 0]);
        assert_eq!(client.read(SIZE - 4096, 4096).unwrap(), [0; 4096]);
    }
}
