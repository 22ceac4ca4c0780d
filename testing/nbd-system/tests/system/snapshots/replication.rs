//! Snapshots, clones and rollbacks survive a wiped replica and flipped bits.

use std::collections::BTreeMap;

use nbd_testkit::{Cluster, NbdClient, Snapshots, wait_until};

use crate::replication::catch_up::{is_voter, resynced};
use crate::replication::repair::{corrupt_reads, flip_byte};
use crate::replication::{MIB, assert_pattern, builder, fill, make_leader};

/// The round of [`fill`] that each MiB of an export has.
type Content = [u64; 3];

/// Changes a volume, and records what each export must contain.
struct Writer {
    api: Snapshots,
    client: NbdClient,
    live: Content,
    exports: BTreeMap<String, Content>,
    /// The snapshot of the last round, which the next round deletes.
    temporary: Option<String>,
}

impl Writer {
    fn write(&mut self, mib: u8, round: u64) {
        fill(&mut self.client, u64::from(mib) * MIB, MIB, round);
        self.live[usize::from(mib)] = round;
    }

    fn keep_snapshot(&mut self, name: &str) {
        self.api.create("volume", name);
        self.exports.insert(format!("volume@{name}"), self.live);
    }

    /// Writes, takes a snapshot and deletes the last one. With `is_kept`, one more snapshot stays.
    fn run_round(&mut self, round: u64, is_kept: bool) {
        self.write(1, round);
        if is_kept {
            self.keep_snapshot(&format!("kept-{round}"));
        }
        self.write(2, round);
        let newer = self.api.create("volume", &format!("temporary-{round}"));
        if let Some(older) = self.temporary.replace(newer) {
            self.api.delete(&older);
        }
    }

    fn verify(&self, cluster: &Cluster, at: usize) {
        for (export, content) in &self.exports {
            let mut client = cluster.at(at).connect(export).unwrap();
            (0..)
                .zip(content)
                .for_each(|(n, round)| assert_pattern(&mut client, n * MIB, MIB, *round));
        }
    }
}

// Bug: a trim kept the blocks that it covered only in part, so nbdfuse punched incomplete holes.
#[test]
fn a_trim_zeroes_its_whole_range_in_volumes_and_clones() {
    const SIZE: usize = (256 << 10) + 1536;
    let cluster = crate::replication::cluster();
    let api = Snapshots::of(&cluster);
    api.create_volume("volume", SIZE as u64);
    cluster.at(0).connect("volume").unwrap().write(0, &vec![7; SIZE]).unwrap();
    api.create("volume", "full");
    api.clone_volume("volume@full", "clone");
    let ranges = [1024..9216, 12_300..12_307, 16_384..16_896, 65_000..200_000, SIZE - 700..SIZE];
    for (at, export) in [(cluster.wait_leader(), "volume"), (cluster.followers()[0], "clone")] {
        let (mut client, mut expected) = (cluster.at(at).connect(export).unwrap(), vec![7; SIZE]);
        for range in ranges.clone() {
            client.trim(range.start as u64, range.len() as u64).unwrap();
            expected[range.clone()].fill(0);
            assert!(client.read(0, SIZE).unwrap() == expected, "{export}: {range:?}");
        }
        assert!(client.block_status(4096, 4096).unwrap()[0].hole, "whole blocks are freed");
    }
    assert!(cluster.at(0).connect("volume@full").unwrap().read(0, SIZE).unwrap() == vec![7; SIZE]);
    cluster.wait_until_equal();
}

#[test]
fn a_wiped_replica_gets_all_snapshots_and_repairs_their_blocks() {
    // The limit makes the resync last for several rounds of the writer.
    let mut cluster = builder().argument("--resync-bytes-per-second=8MiB").start();
    cluster.wait_until_serving();
    let (leader, wiped) = (cluster.wait_leader(), cluster.followers()[0]);
    let api = Snapshots::of(&cluster);
    api.create_volume("volume", 3 * MIB);
    let client = cluster.at(leader).connect("volume").unwrap();
    let mut writer =
        Writer { api, client, live: [0; 3], exports: BTreeMap::new(), temporary: None };
    // Only a preserved version will have this first MiB, which `flip_byte` finds by its round.
    (0..3).for_each(|mib| writer.write(mib, 3));
    writer.keep_snapshot("first");
    writer.write(0, 4);
    writer.keep_snapshot("second");
    writer.api.clone_volume("volume@second", "clone");
    let mut clone = cluster.at(leader).connect("clone").unwrap();
    fill(&mut clone, MIB, MIB, 5);
    clone.trim(2 * MIB, MIB).unwrap();
    // More than the log may hold, so that the wiped replica cannot catch up from the log.
    (0..40).for_each(|_| writer.write(2, 6));
    // The rollback leaves a branch without a volume, which the snapshots still need.
    writer.api.roll_back("volume", "second");
    writer.client = cluster.at(leader).connect("volume").unwrap();
    writer.live = writer.exports["volume@second"];

    cluster.at_mut(wiped).kill_9();
    cluster.at_mut(wiped).wipe();
    cluster.at_mut(wiped).spawn();
    let (mut round, mut kept) = (10, 0);
    wait_until("the wiped replica to vote again", || {
        let is_kept = kept < 3 && resynced(cluster.at(wiped)) > 0.0;
        (round, kept) = (round + 1, kept + u32::from(is_kept));
        writer.run_round(round, is_kept);
        is_voter(cluster.at(wiped))
    });
    assert!(kept > 0, "the test did not trigger a resync");
    writer.exports.insert("volume".to_owned(), writer.live);
    cluster.wait_until_equal();

    // Reads use the leader's copy.
    flip_byte(&cluster.at(wiped).data_directory().join("data"), 4096);
    make_leader(&mut cluster, wiped);
    writer.verify(&cluster, wiped);
    let mut clone = cluster.at(wiped).connect("clone").unwrap();
    assert_pattern(&mut clone, 0, MIB, 4);
    assert_pattern(&mut clone, MIB, MIB, 5);
    assert!(clone.read(2 * MIB, 1 << 20).unwrap() == [0; 1 << 20], "the trim is lost");
    assert!(corrupt_reads(cluster.at(wiped)) >= 1.0, "no read hit the damaged block");
    let mut client = cluster.at(wiped).connect("volume@first").unwrap();
    wait_until("the repair", || {
        let before = corrupt_reads(cluster.at(wiped));
        assert_pattern(&mut client, 0, MIB, 3);
        corrupt_reads(cluster.at(wiped)) == before
    });
}
