//! An entry is damaged in the leader's memory, so that no follower accepts the entry.

use nbd_model::{Epoch, SessionId, VolumeId, encode_write};
use nbd_shard::ReplicaReply;

use super::{counted, counter};
use crate::common::Cluster;

/// Twenty election timeouts.
const TICKS: usize = 240;

fn propose_damaged_write(cluster: &mut Cluster) {
    let mut write = encode_write(SessionId(1), Epoch(1), 1, VolumeId(1), 0, &[1; 4096]).to_vec();
    *write.last_mut().expect("a payload") ^= 1;
    cluster.propose(0, vec![(write.into(), 1)]);
}

fn assert_recovers(cluster: &mut Cluster) {
    cluster.run(TICKS);
    let leader = cluster.leader().expect("a leader");
    cluster.propose(leader, vec![(counter(1), 2)]);
    cluster.run(4);
    assert_eq!(cluster.nodes[leader].answers.get(&2), Some(&counted(1)));
    assert!(cluster.nodes.iter().all(|node| node.reader.counter() == 1));
    assert!(!matches!(cluster.nodes[0].answers[&1], ReplicaReply::Outcome(_)));
}

#[test]
fn another_leader_replaces_the_entry() {
    let mut cluster = Cluster::with_leader(3, 1 << 20);
    propose_damaged_write(&mut cluster);
    assert_recovers(&mut cluster);
}

#[test]
fn the_leader_serves_reads_until_the_others_can_elect_a_successor() {
    let mut cluster = Cluster::with_leader(3, 1 << 20);
    cluster.cut.insert(2);
    propose_damaged_write(&mut cluster);
    for _ in 0..TICKS {
        cluster.run(1);
        assert!(cluster.nodes[0].replica.read_lease().is_some());
    }
    cluster.cut.clear();
    assert_recovers(&mut cluster);
}
