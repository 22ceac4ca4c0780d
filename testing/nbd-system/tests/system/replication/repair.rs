//! Corrupted blocks are never served, and are repaired from other replicas.

use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use nbd_testkit::{Cluster, NodeProcess, wait_until};

use crate::replication::{MIB, assert_pattern, cluster, fill, make_leader, pattern};

/// Finds the volume's block at `offset` in a node's data file. Free slots can hold old copies.
pub(crate) fn copies(file: &Path, offset: u64) -> Vec<u64> {
    let block = &pattern(offset, 3)[..4096];
    let content = fs::read(file).unwrap();
    let blocks = (0..).step_by(4096).zip(content.chunks_exact(4096));
    blocks.filter(|(_, stored)| *stored == block).map(|(at, _)| at).collect()
}

/// Flips one byte in each of these blocks in a node's data file. A checkpoint and a restart first
/// ensure that reads use the data file.
pub(super) fn damage(cluster: &mut Cluster, at: usize, offsets: &[u64]) {
    let file = cluster.at(at).data_directory().join("data");
    wait_until("the data to be flushed", || !copies(&file, 0).is_empty());
    // After the restart, neither the log nor its cache serves these blocks.
    cluster.at_mut(at).restart();
    cluster.wait_until_serving();
    offsets.iter().for_each(|offset| flip_byte(&file, *offset));
}

/// Flips one byte of the volume's block at `offset` in a data file.
pub(crate) fn flip_byte(file: &Path, offset: u64) {
    let data = File::options().read(true).write(true).open(file).unwrap();
    let copies = copies(file, offset);
    assert!(!copies.is_empty(), "the block is not in the data file");
    for position in copies.iter().map(|start| start + 100) {
        let mut byte = [0];
        data.read_exact_at(&mut byte, position).unwrap();
        data.write_all_at(&[byte[0] ^ 0x10], position).unwrap();
    }
    data.sync_all().unwrap();
}

pub(crate) fn corrupt_reads(node: &NodeProcess) -> f64 {
    node.metric("store_corrupt_reads_total").unwrap_or_default()
}

#[test]
fn damaged_blocks_are_read_correctly_and_repaired() {
    let mut cluster = cluster();
    let at = cluster.followers()[0];
    let mut client = cluster.at(at).connect("volume").unwrap();
    fill(&mut client, 0, 16 * MIB, 3);
    drop(client);
    let offsets = [0, 4096, 5 * MIB, 9 * MIB + 64 * 1024];
    damage(&mut cluster, at, &offsets);
    // Reads use the leader's copy, so make the damaged node the leader.
    while cluster.wait_leader() != at {
        let leader = cluster.wait_leader();
        cluster.at_mut(leader).restart();
        cluster.wait_until_serving();
    }
    let mut client = cluster.at(at).connect("volume").unwrap();
    assert_pattern(&mut client, 0, 16 * MIB, 3);
    let found = corrupt_reads(cluster.at(at));
    assert!(found >= 1.0, "no read hit the damaged blocks");
    wait_until("the repair", || {
        let before = corrupt_reads(cluster.at(at));
        assert_pattern(&mut client, 0, 16 * MIB, 3);
        corrupt_reads(cluster.at(at)) == before
    });
    // The repair is durable: the node's own copy is still correct after a restart.
    cluster.at_mut(at).restart();
    cluster.wait_until_serving();
    cluster.wait_until_equal();
}

#[test]
fn a_block_without_a_good_copy_stops_nothing_else() {
    let mut cluster = cluster();
    let mut client = cluster.at(0).connect("volume").unwrap();
    fill(&mut client, 0, 2 * MIB, 3);
    drop(client);
    cluster.wait_until_equal();
    // Node 2 misses so many writes that it needs a resync.
    cluster.at_mut(2).kill_9();
    let mut client = cluster.at(0).connect("volume").unwrap();
    for _ in 0..3 {
        fill(&mut client, 2 * MIB, 14 * MIB, 3);
    }
    drop(client);
    let file = cluster.at(0).data_directory().join("data");
    let lost = 5 * MIB;
    cluster.at_mut(0).restart();
    // Only node 0 has the block now, and its copy is damaged.
    cluster.at_mut(1).kill_9();
    flip_byte(&file, lost);
    cluster.at_mut(2).start();

    let mut client = cluster.at(0).connect("volume").unwrap();
    fill(&mut client, 0, MIB, 4);
    assert_pattern(&mut client, 2 * MIB, 3 * MIB, 3);
    assert_pattern(&mut client, 6 * MIB, 10 * MIB, 3);
    // Node 1 returns with its copy.
    cluster.at_mut(1).start();
    cluster.wait_until_serving();
    make_leader(&mut cluster, 2);
    assert_pattern(&mut cluster.at(2).connect("volume").unwrap(), lost, MIB, 3);
}
