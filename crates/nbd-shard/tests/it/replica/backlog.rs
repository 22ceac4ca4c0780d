//! Members catch up from backlogs, although the log has turned over.

use std::ops::RangeInclusive;

use nbd_log::io::Disk;
use nbd_model::{Epoch, Outcome, Owner, ReplicaId, SessionId, VolumeId, command};
use nbd_shard::{ReplicaEvent, ReplicaReply};

use super::install;
use crate::common::{Cluster, SHARD};

const MIB: u64 = 1 << 20;
const WRITE_BYTES: usize = 100 << 10;

/// The writes that fill the volume: 6 MiB.
const FULL: u32 = 60;

/// Replicas that retain 256 KiB of log, and have a full volume.
struct Shard {
    cluster: Cluster,
    volume: VolumeId,
    seq: u32,
    /// Where the written part of the volume begins.
    start: u64,
    writes_per_checkpoint: u32,
}

impl Shard {
    fn new(backlog_bytes_max: u64) -> Self {
        Self::with_replicas(3, backlog_bytes_max)
    }

    fn with_replicas(replicas: usize, backlog_bytes_max: u64) -> Self {
        let mut cluster = Cluster::with_leader(replicas, MIB / 4);
        cluster.nodes.iter().for_each(|node| node.space.set_backlog_bytes_max(backlog_bytes_max));
        cluster.propose(0, vec![(command::encode_create_volume("v", 1 << 30, "").unwrap(), 1000)]);
        cluster.settle();
        let volume = cluster.nodes[0].reader.volumes()[0].id;
        let owner = Owner { node: 1, incarnation: 1 };
        let open = command::encode_open_session(SessionId(7), Epoch(1), volume, owner);
        cluster.propose(0, vec![(open, 1001)]);
        let mut shard = Self { cluster, volume, seq: 0, start: 0, writes_per_checkpoint: 10 };
        shard.write(FULL);
        assert_eq!(shard.backlog_bytes(), [0; 3], "a healthy shard has no backlog");
        shard
    }

    /// A shard whose last replica has missed 4 MiB, and is still away.
    fn with_backlog() -> Self {
        let mut shard = Self::new(u64::MAX);
        shard.cluster.cut.insert(2);
        shard.write(40);
        shard.assert_backlogs(3 * MIB..=5 * MIB);
        shard
    }

    fn write(&mut self, count: u32) {
        for _ in 0..count {
            self.seq += 1;
            let (cluster, seq) = (&mut self.cluster, self.seq);
            let (leader, offset) = (cluster.leader().unwrap(), u64::from(seq % FULL));
            let data = vec![seq.to_le_bytes()[0]; WRITE_BYTES];
            let (session, offset) = (SessionId(7), self.start + offset * WRITE_BYTES as u64);
            let write =
                command::encode_write(session, Epoch(1), seq.into(), self.volume, offset, &data);
            cluster.propose(leader, vec![(write, seq)]);
            cluster.run(4);
            let answer = &cluster.nodes[leader].answers[&seq];
            assert!(!matches!(answer, ReplicaReply::Outcome(Outcome::Rejected(_))), "{answer:?}");
            if seq.is_multiple_of(self.writes_per_checkpoint) {
                self.checkpoint();
            }
        }
    }

    fn checkpoint(&mut self) {
        for at in 0..self.cluster.nodes.len() {
            self.cluster.checkpoint(at);
            self.cluster.nodes[at].space.limit_backlogs().unwrap();
        }
    }

    /// The size of the files on each disk.
    fn backlog_bytes(&self) -> [u64; 3] {
        [0, 1, 2].map(|at| {
            let node = &self.cluster.nodes[at];
            let has_files = !node.disk.list("backlog").unwrap_or_default().is_empty();
            assert_eq!(has_files, node.space.backlog_bytes() > 0);
            node.space.backlog_bytes()
        })
    }

    #[track_caller]
    fn assert_backlogs(&self, expected: RangeInclusive<u64>) {
        let bytes = self.backlog_bytes();
        assert!(bytes[..2].iter().all(|bytes| expected.contains(bytes)), "{bytes:?}");
    }

    #[track_caller]
    fn assert_replays(&mut self, at: usize) {
        self.cluster.cut.clear();
        self.cluster.run(120);
        assert_eq!(self.cluster.nodes[at].offered, None);
        // Each round deletes only some of the released files.
        for _ in 0..3 {
            self.checkpoint();
        }
        let digests = |at: usize| self.cluster.nodes[at].reader.stored().digests(None, 9).unwrap();
        assert_eq!(digests(at), digests(self.cluster.leader().unwrap()));
        assert_eq!(self.backlog_bytes(), [0; 3]);
    }

    #[track_caller]
    fn assert_needs_resync(&mut self) {
        self.cluster.cut.clear();
        self.cluster.run(120);
        assert!(self.cluster.nodes[2].offered.is_some());
        self.checkpoint();
        assert_eq!(self.backlog_bytes(), [0; 3]);
    }
}

#[test]
fn a_follower_replays_what_the_log_has_freed() {
    let mut shard = Shard::with_backlog();
    let nodes = &shard.cluster.nodes;
    assert!(nodes[0].segments.first_kept(SHARD) > Some(nodes[2].replica.applied().next()));
    shard.assert_replays(2);
}

#[test]
fn a_former_leader_replays_after_two_elections() {
    let mut shard = Shard::new(u64::MAX);
    shard.cluster.cut.insert(0);
    shard.cluster.run(60);
    shard.write(30);
    let leader = shard.cluster.leader().unwrap();
    let next = ReplicaId::new(4 - leader as u64).unwrap();
    shard.cluster.step(leader, ReplicaEvent::TransferLeader(next));
    shard.cluster.run(20);
    assert_eq!(shard.cluster.leader(), Some(3 - leader));
    shard.write(20);
    shard.assert_replays(0);
}

#[test]
fn a_long_absence_ends_the_backlog_and_one_pass_outlasts_the_log() {
    let mut shard = Shard::with_backlog();
    // For its first 10 s of silence, a member may only have paused a replay.
    shard.cluster.run(500);
    shard.write(FULL);
    shard.assert_backlogs(0..=0);
    shard.assert_needs_resync();
    let snapshot = shard.cluster.copy_chunks(0, 2);
    shard.write(3 * FULL);
    shard.assert_backlogs(16 * MIB..=19 * MIB);
    install(&mut shard.cluster, snapshot);
    shard.cluster.step(2, ReplicaEvent::Installed);
    shard.cluster.nodes[2].offered = None;
    shard.assert_replays(2);
}

#[test]
fn a_backlog_stays_within_its_limit() {
    let mut shard = Shard::new(2 * MIB);
    shard.cluster.cut.insert(2);
    for _ in 0..40 {
        shard.write(1);
        shard.assert_backlogs(0..=2 * MIB);
    }
    shard.assert_needs_resync();
}

#[test]
fn a_backlog_counts_as_free_space_and_yields_to_data() {
    let mut shard = Shard::with_backlog();
    let node = &shard.cluster.nodes[0];
    node.disk.set_capacity(1 << 30);
    node.disk.set_capacity((1 << 30) - node.disk.space_available().unwrap() + 30 * MIB);
    node.space.refresh().unwrap();
    let available = node.space.available_bytes();
    node.space.limit_backlogs().unwrap();
    node.space.refresh().unwrap();
    assert_eq!((shard.backlog_bytes()[0], node.space.available_bytes()), (0, available));
    shard.assert_needs_resync();
}

#[test]
fn a_damaged_backlog_leads_to_a_resync() {
    let mut shard = Shard::with_backlog();
    let disk = &shard.cluster.nodes[0].disk;
    disk.flip_bit(&format!("backlog/{}", disk.list("backlog").unwrap()[1]), 9);
    shard.assert_needs_resync();
}

#[test]
fn a_member_without_space_for_the_new_data_gets_a_resync() {
    let mut shard = Shard::with_backlog();
    shard.cluster.nodes[0].replica.set_free_bytes(ReplicaId::new(3).unwrap(), MIB);
    shard.checkpoint();
    shard.assert_backlogs(3 * MIB..=5 * MIB);
    shard.start = 100 * MIB;
    shard.write(10);
    shard.assert_needs_resync();
}

// Bug: the margin was taken from the part of each shard, and left nothing of it.
#[test]
fn many_shards_share_one_margin_for_their_replays() {
    let mut shard = Shard::with_backlog();
    shard.cluster.nodes[0].replica.set_shared_free_bytes(ReplicaId::new(3).unwrap(), 2 * MIB, 16);
    shard.checkpoint();
    shard.assert_replays(2);
}

#[test]
fn a_stalled_replay_ends_the_backlog_like_an_absence() {
    let mut shard = Shard::with_backlog();
    shard.cluster.small_mtu = std::mem::take(&mut shard.cluster.cut);
    // A stall is noticed after 5 s, and a replay may pause for 10 s.
    shard.cluster.run(650);
    shard.assert_backlogs(3 * MIB..=5 * MIB);
    shard.write(FULL);
    shard.assert_needs_resync();
}

// Goal: saves and evictions must not alternate without end while the log has the entries.
#[test]
fn evicted_entries_are_not_saved_again() {
    let mut shard = Shard::new(2 * MIB);
    shard.cluster.cut.insert(2);
    shard.writes_per_checkpoint = u32::MAX;
    shard.write(40);
    assert_eq!(shard.cluster.nodes[0].replica.backlog().span(), None);
    shard.checkpoint();
    shard.assert_needs_resync();
}

#[test]
fn a_member_without_space_does_not_replay_the_backlog_of_another() {
    let mut shard = Shard::with_replicas(5, u64::MAX);
    shard.cluster.cut.extend([2, 3]);
    shard.write(40);
    shard.cluster.nodes[0].replica.set_free_bytes(ReplicaId::new(3).unwrap(), 0);
    shard.checkpoint();
    shard.assert_needs_resync();
}

// Goal: a member that may not replay a backlog must get the entries after its resync from the log.
// Otherwise each resync leads to the next one.
#[test]
fn a_member_with_little_space_catches_up_after_its_resync() {
    let mut shard = Shard::with_backlog();
    shard.cluster.nodes[0].replica.set_free_bytes(ReplicaId::new(3).unwrap(), MIB / 8);
    shard.checkpoint();
    shard.assert_needs_resync();
    let snapshot = shard.cluster.copy_chunks(0, 2);
    // These overwrites need no space, and fill an eighth of the log.
    shard.write(20);
    install(&mut shard.cluster, snapshot);
    // A replay takes time, so the leader updates its retention meanwhile.
    shard.cluster.small_mtu.insert(2);
    shard.cluster.step(2, ReplicaEvent::Installed);
    shard.cluster.settle();
    shard.cluster.nodes[2].offered = None;
    shard.cluster.run(50);
    shard.cluster.small_mtu.clear();
    shard.assert_replays(2);
}

#[test]
fn a_start_deletes_the_backlog() {
    let mut shard = Shard::with_backlog();
    let disk = &shard.cluster.nodes[1].disk;
    disk.sync_dir("").unwrap();
    disk.sync_dir("backlog").unwrap();
    let copy = shard.cluster.copy_of(1);
    assert!(!copy.list("backlog").unwrap().is_empty());
    shard.cluster.restore(1, copy);
    assert_eq!(shard.backlog_bytes()[1], 0);
    shard.assert_replays(2);
}
