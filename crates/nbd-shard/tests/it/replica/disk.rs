//! Disks that hang, are slow, are busy with other shards, or return damaged entries.

use nbd_model::{LogIndex, ReplicaId};
use nbd_shard::limits::APPENDS_OUTSTANDING_MAX;
use nbd_shard::{ReplicaEvent, ReplicaReply};

use super::{counted, counter, install, lagging, volume, write_blocks};
use crate::common::{Cluster, Tag};

/// Ticks per second.
const SECOND: usize = 40;

/// A cluster in which replica 2 was away, and was offered a snapshot when it returned.
fn with_snapshot_offered() -> Cluster {
    let mut cluster = Cluster::with_leader(3, 4 << 10);
    lagging(&mut cluster);
    cluster
}

/// Copies and installs a snapshot in the store of replica 2. The replica is not notified yet.
fn copy_and_install(cluster: &mut Cluster) {
    let snapshot = cluster.copy_chunks(0, 2);
    install(cluster, snapshot);
}

fn assert_caught_up(cluster: &Cluster, at: usize, leader: usize) {
    let applied = |at: usize| cluster.nodes[at].replica.applied();
    assert_eq!(applied(at), applied(leader));
}

// The checkpoint thread may run a checkpoint right after it installed a snapshot, before the driver
// of the resync notifies the replica.
#[test]
fn a_checkpoint_may_be_reported_before_the_installation() {
    let mut cluster = with_snapshot_offered();
    copy_and_install(&mut cluster);
    cluster.checkpoint(2);
    cluster.run(50);
    cluster.step(2, ReplicaEvent::Installed);
    cluster.run(60);
    assert_caught_up(&cluster, 2, 0);
}

#[test]
fn a_checkpoint_from_before_the_installation_may_be_reported_after_it() {
    let mut cluster = with_snapshot_offered();
    let old = cluster.take_checkpoint(2);
    copy_and_install(&mut cluster);
    cluster.step(2, ReplicaEvent::Installed);
    cluster.step(2, ReplicaEvent::Checkpointed(old));
    cluster.run(60);
    assert_caught_up(&cluster, 2, 0);
    cluster.checkpoint(2);
    cluster.run(60);
    assert_caught_up(&cluster, 2, 0);
}

#[test]
fn a_snapshot_that_the_store_refuses_changes_nothing() {
    let mut cluster = with_snapshot_offered();
    let applied = cluster.nodes[2].replica.applied();
    let snapshot = cluster.copy_chunks(0, 2);
    cluster.step(2, ReplicaEvent::ResyncReady(snapshot));
    assert!(cluster.nodes[2].install.take().is_some(), "no entries are in flight");
    assert!(cluster.nodes[2].replica.is_installing());
    cluster.step(2, ReplicaEvent::InstallRefused);
    assert!(!cluster.nodes[2].replica.is_installing());
    cluster.run(SECOND);
    assert_eq!(cluster.nodes[2].replica.applied(), applied);
    copy_and_install(&mut cluster);
    cluster.step(2, ReplicaEvent::Installed);
    cluster.run(60);
    assert_caught_up(&cluster, 2, 0);
}

// Other shards keep the log busy, so that each write takes a while.
#[test]
fn an_installation_begins_though_the_log_is_never_idle() {
    let mut cluster = with_snapshot_offered();
    let snapshot = cluster.copy_chunks(0, 2);
    cluster.disk_ticks.insert(2, 5);
    // The transfer leaves a vote in flight to the log.
    cluster.step(0, ReplicaEvent::TransferLeader(ReplicaId::new(2).unwrap()));
    cluster.settle();
    assert_eq!(cluster.leader(), Some(1));
    cluster.run(1);
    cluster.step(2, ReplicaEvent::ResyncReady(snapshot));
    cluster.run(SECOND);
    assert!(cluster.nodes[2].install.is_some(), "the installation does not begin");
}

#[test]
fn a_leader_whose_disk_hangs_does_not_stop_the_shard() {
    let mut cluster = Cluster::with_leader(3, 1 << 20);
    cluster.run(4);
    cluster.hung.insert(0);
    // The third command waits, because two log writes are in flight.
    for tag in 1..=3 {
        cluster.propose(0, vec![(counter(1), tag)]);
    }
    cluster.run(3 * SECOND);
    let leader = cluster.leader().unwrap();
    assert_ne!(leader, 0, "the disk of the leader hangs");
    cluster.propose(leader, vec![(counter(10), 4)]);
    cluster.run(4);
    assert_eq!(cluster.nodes[leader].answers[&4], counted(12));

    // Clients of the old leader know that they must ask the new one.
    let answers = &cluster.nodes[0].answers;
    assert_eq!(answers.len(), 3, "{answers:?}");
    assert!(matches!(answers[&3], ReplicaReply::NotLeader(_)), "{answers:?}");

    let term = cluster.nodes[leader].replica.summary().term;
    cluster.run(60 * SECOND);
    cluster.hung.clear();
    cluster.run(2 * SECOND);
    assert_eq!(cluster.leader(), Some(leader));
    assert_eq!(cluster.nodes[leader].replica.summary().term, term, "no further election");
    assert_caught_up(&cluster, 0, leader);
}

// Goal: the client may wait for the hung write, so that no further write reveals the hang.
#[test]
fn a_disk_that_hangs_between_two_log_writes_does_not_stop_the_shard() {
    let mut cluster = Cluster::with_leader(3, 1 << 20);
    cluster.run(4);
    for tag in 1..=2 {
        cluster.propose(0, vec![(counter(1), tag)]);
    }
    assert!(cluster.persist(0));
    cluster.hung.insert(0);
    cluster.run(3 * SECOND);
    assert_eq!(cluster.nodes[0].answers.get(&1), Some(&counted(1)));
    assert_eq!(cluster.nodes[0].answers.get(&2), Some(&ReplicaReply::Lost), "the client waits");
    assert_ne!(cluster.leader(), Some(0));
}

// Goal: clients that only read are served as well.
#[test]
fn a_leader_whose_reads_hang_transfers_leadership() {
    let mut cluster = Cluster::with_leader(3, 1 << 20);
    cluster.run(4);
    for _ in 0..3 * SECOND {
        // Only leaders read for clients.
        let leader = cluster.leader().unwrap();
        if leader == 0 {
            cluster.step(0, ReplicaEvent::ReadsStalled);
        }
        cluster.run(1);
    }
    let leader = cluster.leader().unwrap();
    assert_ne!(leader, 0, "reads of the leader hang");
    cluster.propose(leader, vec![(counter(1), 1)]);
    cluster.run(4);
    assert_eq!(cluster.nodes[leader].answers[&1], counted(1));
}

// Goal: reads do not depend on the disks of followers.
#[test]
fn a_leader_serves_reads_while_the_disks_of_all_followers_hang() {
    let mut cluster = Cluster::with_leader(3, 1 << 20);
    cluster.run(4);
    let term = cluster.nodes[0].replica.summary().term;
    cluster.hung.extend([1, 2]);
    cluster.propose(0, vec![(counter(1), 1)]);
    cluster.run(3 * SECOND);
    let status = cluster.nodes[0].replica.status();
    assert_eq!((cluster.leader(), status.term), (Some(0), term));
    assert!(status.lease_until.is_some());
    cluster.step(0, ReplicaEvent::Barrier(2));
    cluster.run(4);
    assert_eq!(cluster.nodes[0].answers.get(&2), Some(&ReplicaReply::Ready));
    // These followers count as inactive for membership changes.
    assert!(status.peers.iter().all(|peer| !peer.active), "{:?}", status.peers);
    cluster.hung.clear();
    cluster.run(SECOND);
    assert_eq!(cluster.nodes[0].answers.get(&1), Some(&counted(1)));
    assert!(cluster.nodes[0].replica.status().peers.iter().all(|peer| peer.active));
}

/// Writes steadily for a while, with tags from `tag` on. Returns the number of terms that began
/// meanwhile.
fn terms_under_load(cluster: &mut Cluster, mut tag: Tag, seconds: usize) -> u64 {
    let term = |cluster: &Cluster| {
        cluster.nodes.iter().map(|node| node.replica.summary().term.0).max().unwrap()
    };
    let before = term(cluster);
    for _ in 0..seconds * SECOND {
        let leader = cluster.leader().unwrap();
        if cluster.nodes[leader].replica.accepts_proposals() {
            tag += 1;
            cluster.propose(leader, vec![(counter(1), tag)]);
        }
        cluster.run(1);
    }
    term(cluster) - before
}

#[test]
fn a_much_slower_disk_causes_one_leadership_transfer() {
    let mut cluster = Cluster::with_leader(3, 1 << 20);
    assert_eq!(terms_under_load(&mut cluster, 0, 5), 0);
    cluster.disk_ticks.insert(0, 30);
    assert_eq!(terms_under_load(&mut cluster, 10_000, 60), 1);
    assert_ne!(cluster.leader(), Some(0));
}

#[test]
fn slow_disks_everywhere_cause_no_election() {
    let mut cluster = Cluster::with_leader(3, 1 << 20);
    cluster.disk_ticks.extend([(0, 12), (1, 8), (2, 8)]);
    assert_eq!(terms_under_load(&mut cluster, 0, 60), 0);
    // One follower is fast, but a majority without the leader needs both.
    cluster.disk_ticks.extend([(0, 30), (1, 0), (2, 8)]);
    assert_eq!(terms_under_load(&mut cluster, 10_000, 60), 0);
}

#[test]
fn a_damaged_entry_in_the_leaders_log_does_not_keep_a_follower_behind() {
    let mut cluster = Cluster::with_leader(3, 8 << 20);
    let id = volume(&mut cluster);
    cluster.run(4);
    cluster.cut.insert(2);
    write_blocks(&mut cluster, id, 1, 1..=100);
    let damaged = LogIndex(cluster.nodes[0].replica.applied().0 - 50);
    cluster.nodes[0].damaged = Some(damaged);
    cluster.cut.clear();
    cluster.run(2 * SECOND);
    assert!(cluster.nodes[2].offered.is_some(), "the follower needs a snapshot");
    // One read fails after intact entries, and one fails at its first entry.
    assert_eq!(cluster.nodes[0].damaged_reads, 2, "each one logs an error");
    assert!(cluster.nodes[0].replica.status().compacted >= damaged);
}

// Bug: the follower fell silent when its queue was full, so each leader stepped down in turn.
#[test]
fn a_leader_waits_for_the_slow_disk_that_its_majority_needs() {
    let mut cluster = Cluster::with_leader(3, 1 << 20);
    cluster.run(4);
    let term = cluster.nodes[0].replica.summary().term;
    cluster.cut.insert(1);
    cluster.hung.insert(2);
    cluster.propose(0, vec![(counter(1), 1)]);
    for _ in 0..APPENDS_OUTSTANDING_MAX {
        cluster.step(0, ReplicaEvent::PeerUnreachable(ReplicaId::new(3).unwrap()));
        cluster.run(4);
    }
    assert!(cluster.nodes[2].replica.is_paused());
    cluster.run(5 * SECOND);
    assert!(cluster.nodes[2].log_writes.len() <= APPENDS_OUTSTANDING_MAX);
    cluster.hung.clear();
    cluster.run(SECOND);
    assert_eq!((cluster.leader(), cluster.nodes[0].replica.summary().term), (Some(0), term));
    assert_caught_up(&cluster, 2, 0);
}

#[test]
fn log_writes_that_wait_for_a_disk_are_bounded() {
    for is_connected in [true, false] {
        let mut cluster = Cluster::with_leader(3, 1 << 20);
        cluster.run(4);
        cluster.hung.insert(2);
        cluster.propose(0, vec![(counter(1), 1)]);
        cluster.settle();
        if !is_connected {
            cluster.cut.insert(2);
        }
        for _ in 0..100 {
            cluster.step(2, ReplicaEvent::LeaderLost);
            cluster.run(SECOND);
        }
        let waiting = cluster.nodes[2].log_writes.len();
        assert!(waiting <= APPENDS_OUTSTANDING_MAX, "{waiting} log writes wait");
        assert!(!is_connected || cluster.nodes[2].replica.is_paused(), "{waiting} log writes wait");
        // As soon as the disk answers, the replica takes part again.
        cluster.hung.clear();
        cluster.cut.clear();
        cluster.run(2 * SECOND);
        assert!(!cluster.nodes[2].replica.is_paused());
        assert_eq!(cluster.leader(), Some(0));
        assert_caught_up(&cluster, 2, 0);
    }
}
