//! Replies, retention and resync of a replica. The log, store and peers are real; time, network and
//! disk are simulated.

mod backlog;
mod damaged_entry;
mod disk;
mod log_results;
mod outdated;
mod read_leases;
mod splits;

use std::ops::RangeInclusive;

use bytes::Bytes;
use nbd_consensus::{HardState, RejectReason};
use nbd_model::{
    Epoch, LogIndex, MembershipChange, Outcome, Owner, ReplicaAddresses, ReplicaId,
    ReplicaRegistration, SessionId, VolumeId, command,
};
use nbd_shard::{LogWrite, ReplicaEvent, ReplicaReply};
use nbd_store::ShardSnapshot;

use crate::common::{self, Cluster};

fn counter(addend: i64) -> Bytes {
    command::encode_add_counter(addend)
}

fn counted(value: i64) -> ReplicaReply {
    ReplicaReply::Outcome(Outcome::Counter(value))
}

#[test]
fn the_leader_answers_in_order_and_followers_name_the_leader() {
    let mut cluster = Cluster::with_leader(3, 1 << 20);
    cluster.propose(0, (1..=5).map(|n| (counter(1), n)).collect());
    cluster.settle();
    for n in 1..=5 {
        assert_eq!(cluster.nodes[0].answers[&n], counted(i64::from(n)));
    }
    cluster.propose(1, vec![(counter(1), 9)]);
    let leader = ReplicaId::new(1);
    assert_eq!(cluster.nodes[1].answers[&9], ReplicaReply::NotLeader(leader));
    cluster.run(4);
    for node in &cluster.nodes {
        assert_eq!(node.reader.counter(), 5, "every replica applies every command once");
    }
}

#[test]
fn nothing_is_answered_before_a_majority_has_it_on_disk() {
    let mut cluster = Cluster::with_leader(3, 1 << 20);
    cluster.cut.extend([1, 2]);
    cluster.propose(0, vec![(counter(1), 1)]);
    cluster.settle();
    assert!(cluster.nodes[0].answers.is_empty(), "one disk is not a majority");
    cluster.cut.remove(&1);
    cluster.run(4);
    assert_eq!(cluster.nodes[0].answers[&1], counted(1));
}

#[test]
fn a_replica_applies_nothing_from_an_unknown_command_on() {
    let mut cluster = Cluster::with_leader(3, 1 << 20);
    let mut unknown = counter(1).to_vec();
    unknown[4] = 99;
    let applied = cluster.nodes[0].replica.applied();
    cluster.propose(0, vec![(unknown.into(), 1)]);
    cluster.propose(0, vec![(counter(2), 2)]);
    cluster.run(100);
    for node in &cluster.nodes {
        assert_eq!(node.replica.applied(), applied);
        assert_eq!((node.replica.read_lease(), node.answers.len()), (None, 0));
    }
    let stopped: Vec<_> =
        cluster.nodes[0].unknown_entries.iter().map(|entry| entry.index).collect();
    assert_eq!(stopped, [applied.next()]);
}

// Goal: a deposed leader replies exactly once to each pending request. Logged requests have an
// unknown outcome, and unlogged requests are rejected.
#[test]
fn a_deposed_leader_gives_everybody_an_answer() {
    let mut cluster = Cluster::with_leader(3, 1 << 20);
    cluster.cut.insert(0);
    // Two commands are logged in separate writes. The third must wait for these writes.
    cluster.propose(0, vec![(counter(1), 1)]);
    cluster.propose(0, vec![(counter(1), 2)]);
    cluster.propose(0, vec![(counter(1), 3)]);
    cluster.step(0, ReplicaEvent::Barrier(4));
    cluster.run(60);
    let new = cluster.leader().unwrap();
    assert_ne!(new, 0);
    let answers = &cluster.nodes[0].answers;
    assert_eq!(answers.len(), 4, "{answers:?}");
    assert_eq!(answers[&1], ReplicaReply::Lost);
    assert_eq!(answers[&2], ReplicaReply::Lost);
    assert!(matches!(answers[&3], ReplicaReply::Lost | ReplicaReply::NotLeader(_)), "{answers:?}");
    assert!(matches!(answers[&4], ReplicaReply::NotLeader(_)));
    cluster.propose(new, vec![(counter(10), 5)]);
    cluster.settle();
    assert_eq!(cluster.nodes[new].answers[&5], counted(10));
    cluster.cut.clear();
    cluster.run(40);
    for node in &cluster.nodes {
        assert_eq!(node.reader.counter(), 10, "no replica applied the lost commands");
    }
}

// Goal: once a membership change is reported as complete, any one replica may be shut down.
#[test]
fn a_membership_change_is_answered_once_it_is_settled() {
    for returns in [true, false] {
        let mut cluster = Cluster::with_leader(3, 1 << 20);
        cluster.run(4);
        // Replicas 1 and 3 commit the change, after which replicas 1 and 2 remain.
        cluster.cut.insert(1);
        let change = MembershipChange::Remove(ReplicaId::new(3).unwrap());
        cluster.step(0, ReplicaEvent::ChangeMembership(change, 1));
        cluster.settle();
        let status = cluster.nodes[0].replica.status();
        assert_eq!((status.membership.voters().len(), status.membership_settled), (2, false));
        assert_eq!(cluster.nodes[0].answers.get(&1), None);
        if returns {
            cluster.cut.clear();
        }
        cluster.run(60);
        let expected = if returns { ReplicaReply::Changed } else { ReplicaReply::Lost };
        assert_eq!(cluster.nodes[0].answers[&1], expected);
    }
}

// Goal: once the removal is answered, the removed replica is never needed again.
#[test]
fn the_last_voter_stores_a_removal_before_it_answers() {
    for is_stored in [false, true] {
        let mut cluster = Cluster::with_leader(2, 1 << 20);
        cluster.run(4);
        let change = MembershipChange::Remove(ReplicaId::new(2).unwrap());
        cluster.step(0, ReplicaEvent::ChangeMembership(change, 1));
        // The disk stores the entry. The commit index follows in a later write.
        assert!(cluster.persist(0));
        if !is_stored {
            cluster.hung.insert(0);
        }
        cluster.run(4);
        let is_answered = cluster.nodes[0].answers.get(&1) == Some(&ReplicaReply::Changed);

        cluster.cut.insert(1);
        cluster.restore(0, cluster.copy_of(0));
        cluster.hung.clear();
        cluster.run(100);
        assert!(!is_answered || cluster.leader() == Some(0), "the removed replica is needed");
        assert_eq!(is_answered, is_stored);
    }
}

#[test]
fn a_barrier_waits_for_a_majority() {
    let mut cluster = Cluster::with_leader(3, 1 << 20);
    cluster.step(0, ReplicaEvent::Barrier(1));
    cluster.step(1, ReplicaEvent::Barrier(2));
    assert!(!cluster.nodes[0].answers.contains_key(&1));
    assert!(matches!(cluster.nodes[1].answers[&2], ReplicaReply::NotLeader(Some(_))));
    cluster.run(3);
    assert_eq!(cluster.nodes[0].answers[&1], ReplicaReply::Ready);
}

// Goal: a follower that misses the following membership changes can still answer the new replica.
#[test]
fn a_registered_replica_becomes_a_peer_before_it_is_a_member() {
    let mut cluster = Cluster::with_leader(3, 1 << 20);
    let id = ReplicaId::new(4).unwrap();
    let (node, addresses) = ("node-3".parse().unwrap(), ReplicaAddresses::default());
    let new = ReplicaRegistration { node, directory: 4, addresses };
    cluster.propose(0, vec![(command::encode_register_replica(&new, id).unwrap(), 1)]);
    cluster.run(4);
    let follower = &cluster.nodes[2];
    assert_eq!(follower.reader.formation().unwrap().next_replica, 5);
    assert!(follower.peers.iter().any(|peer| peer.id == id));
}

#[test]
fn only_a_leader_with_a_majority_renews_its_lease() {
    let mut cluster = Cluster::with_leader(3, 1 << 20);
    cluster.run(4);
    assert!(cluster.nodes[0].replica.read_lease().is_some());
    assert!(cluster.nodes[1].replica.read_lease().is_none());
    let until = cluster.nodes[0].replica.read_lease();
    cluster.cut.insert(0);
    cluster.run(4);
    let still = cluster.nodes[0].replica.read_lease();
    assert!(still.is_none() || still == until, "the lease was not renewed");
}

fn write(seq: u64, volume: VolumeId, byte: u8) -> Bytes {
    let payload = vec![byte; 4096];
    let (session, epoch) = (SessionId(7), Epoch(1));
    command::encode_write(session, epoch, seq, volume, 4096 * (seq % 64), &payload)
}

fn volume(cluster: &mut Cluster) -> VolumeId {
    let create = command::encode_create_volume("v", 1 << 20, "").expect("a good name");
    cluster.propose(0, vec![(create, 1000)]);
    cluster.settle();
    let ReplicaReply::Outcome(Outcome::VolumeCreated(info)) =
        cluster.nodes[0].answers[&1000].clone()
    else {
        panic!("{:?}", cluster.nodes[0].answers)
    };
    let owner = Owner { node: 1, incarnation: 1 };
    let open = command::encode_open_session(SessionId(7), Epoch(1), info.id, owner);
    cluster.propose(0, vec![(open, 1001)]);
    cluster.settle();
    assert_eq!(cluster.nodes[0].answers[&1001], ReplicaReply::Outcome(Outcome::SessionOpened));
    info.id
}

/// Writes blocks through replica 0, one after the other.
fn write_blocks(cluster: &mut Cluster, id: VolumeId, byte: u8, seqs: RangeInclusive<u32>) {
    for seq in seqs {
        cluster.propose(0, vec![(write(u64::from(seq), id, byte), seq)]);
        cluster.settle();
    }
}

/// Isolates a follower until it needs a snapshot, then waits for the leader's offer.
fn lagging(cluster: &mut Cluster) -> VolumeId {
    let id = volume(cluster);
    cluster.run(4);
    cluster.cut.insert(2);
    write_blocks(cluster, id, 1, 1..=100);
    for at in [0, 1] {
        cluster.checkpoint(at);
    }
    cluster.run(50);
    cluster.cut.clear();
    cluster.run(60);
    assert!(cluster.nodes[2].offered.is_some(), "the needed entries are compacted");
    id
}

/// Switches the store of replica 2 to a snapshot. The replica is not notified yet.
fn install(cluster: &mut Cluster, snapshot: ShardSnapshot) {
    cluster.step(2, ReplicaEvent::ResyncReady(snapshot));
    let node = &mut cluster.nodes[2];
    let plan = node.install.take().expect("no entries are in flight");
    let installed = node.checkpointer.install(common::SHARD, &plan.snapshot, plan.hard_state);
    installed.expect("a snapshot that fits");
}

// Goal: a returning follower catches up from retained entries, even if a checkpoint covers them.
#[test]
fn a_follower_catches_up_from_retained_entries() {
    let mut cluster = Cluster::with_leader(3, 8 << 20);
    let id = volume(&mut cluster);
    cluster.cut.insert(2);
    write_blocks(&mut cluster, id, 1, 1..=100);
    cluster.checkpoint(0);
    cluster.run(50);
    assert_eq!(cluster.fetches, 0);
    cluster.cut.clear();
    cluster.run(60);
    assert!(cluster.fetches > 0, "the entries are no longer cached");
    assert_eq!(cluster.nodes[2].replica.applied(), cluster.nodes[0].replica.applied());
}

#[test]
fn entries_beyond_the_retention_limit_are_compacted() {
    let mut cluster = Cluster::with_leader(3, 64 << 10);
    let id = volume(&mut cluster);
    write_blocks(&mut cluster, id, 1, 1..=100);
    let before = cluster.nodes[0].replica.status().compacted;
    assert_eq!(before, LogIndex(0), "no checkpoint covers it");
    cluster.checkpoint(0);
    let status = cluster.nodes[0].replica.status();
    assert!(status.compacted.0 > 80, "{}", status.compacted);
    assert!(status.compacted < status.applied, "the newest entries are kept");
}

// Goal: a follower that needs compacted entries copies the leader's chunks, then resumes from the
// log, while writes continue.
#[test]
fn a_follower_beyond_the_log_switches_to_a_snapshot() {
    let mut cluster = Cluster::with_leader(3, 4 << 10);
    let id = lagging(&mut cluster);
    let snapshot = cluster.copy_chunks(0, 2);
    write_blocks(&mut cluster, id, 2, 101..=110);
    install(&mut cluster, snapshot);
    cluster.step(2, ReplicaEvent::Installed);
    cluster.run(60);
    assert_eq!(cluster.nodes[2].replica.applied(), cluster.nodes[0].replica.applied());
    for at in [0, 2] {
        cluster.checkpoint(at);
    }
    let digests = |at: usize| cluster.nodes[at].reader.stored().digests(None, 100).unwrap();
    assert_eq!(digests(0), digests(2));
}

// Goal: a resync succeeds even if the leader writes more than its normal retention before the
// snapshot is installed.
#[test]
fn a_follower_catches_up_under_steady_writes() {
    for (retention, writes) in [(64 << 10, 20), (0, 2)] {
        let mut cluster = Cluster::with_leader(3, retention);
        let id = lagging(&mut cluster);
        let snapshot = cluster.copy_chunks(0, 2);
        write_blocks(&mut cluster, id, 3, 101..=100 + writes);
        cluster.checkpoint(0);
        cluster.run(50);
        install(&mut cluster, snapshot);
        cluster.step(2, ReplicaEvent::Installed);
        cluster.run(60);
        assert_eq!(cluster.nodes[2].replica.applied(), cluster.nodes[0].replica.applied());
        // All followers have caught up, so the leader can compact.
        cluster.checkpoint(0);
        let status = cluster.nodes[0].replica.status();
        assert!(status.compacted > LogIndex(100), "{}", status.compacted);
    }
}

// Goal: a voter that needs a resync does not count as caught up, even if it lacks few entries. The
// leader may retain only a few large entries.
#[test]
fn a_voter_that_needs_a_snapshot_does_not_count_when_another_is_removed() {
    let mut cluster = Cluster::with_leader(3, 0);
    lagging(&mut cluster);
    let change = MembershipChange::Remove(ReplicaId::new(2).unwrap());
    cluster.step(0, ReplicaEvent::ChangeMembership(change, 2000));
    cluster.run(4);
    let refused = ReplicaReply::Refused(RejectReason::QuorumAtRisk);
    assert_eq!(cluster.nodes[0].answers[&2000], refused);
}

/// Fills segments of a replica's log, as other shards of its node would.
fn fill_log(cluster: &mut Cluster, at: usize, segments: usize) {
    let node = &mut cluster.nodes[at];
    let status = node.replica.status();
    let (term, commit) = (status.term, status.committed);
    let hard_state = Some(HardState { term, vote: ReplicaId::new(1), commit });
    let write = LogWrite { ready: None, hard_state, entries: Vec::new(), acks: Vec::new() };
    (0..segments << 8).for_each(|_| _ = node.write(&write));
}

// Goal: a follower of an idle shard gets a snapshot after other shards' writes evicted its entries.
#[test]
fn a_follower_of_an_idle_shard_is_caught_up_once_the_log_has_moved_on() {
    let mut cluster = Cluster::with_leader(3, 1 << 20);
    let id = volume(&mut cluster);
    cluster.run(4);
    cluster.cut.insert(2);
    write_blocks(&mut cluster, id, 1, 1..=30);
    // Cycle through the log's 16 segments about twice.
    for _ in 0..3 {
        cluster.checkpoint(0);
        fill_log(&mut cluster, 0, 10);
    }
    cluster.checkpoint(0);
    assert_eq!(cluster.nodes[0].segments.first_kept(common::SHARD), None);
    cluster.cut.clear();
    cluster.run(60);
    assert!(cluster.nodes[2].offered.is_some());
}

#[test]
fn entries_that_cannot_be_committed_do_not_hold_up_the_log() {
    let mut cluster = Cluster::with_leader(3, 0);
    let id = volume(&mut cluster);
    cluster.run(4);
    cluster.cut.extend([1, 2]);
    cluster.propose(0, vec![(write(1, id, 1), 1)]);
    cluster.settle();
    let tail = cluster.nodes[0].replica.status().last;
    assert!(cluster.nodes[0].replica.applied() < tail);

    // Other shards of the node fill 9 of the 16 segments.
    fill_log(&mut cluster, 0, 9);
    cluster.checkpoint(0);
    cluster.settle();
    assert!(!cluster.nodes[0].segments.is_blocked_by(common::SHARD));
    cluster.checkpoint(0);
    let live = cluster.nodes[0].segments.live_bytes();
    assert!(live < 2 << 20, "{live} bytes");

    // The relocated entry survives a crash.
    let raft = cluster.after_crash(0);
    assert_eq!(raft.tail.last().map(|entry| entry.index), Some(tail));
    fill_log(&mut cluster, 0, 12);
    cluster.cut.clear();
    cluster.run(80);
    for at in 0..3 {
        assert!(cluster.nodes[at].replica.applied() >= tail, "replica {at}");
        cluster.checkpoint(at);
    }
    let digests = |at: usize| cluster.nodes[at].reader.stored().digests(None, 100).unwrap();
    assert_eq!(digests(0), digests(1));
}
