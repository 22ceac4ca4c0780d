//! What a replica must not do around the split of its shard.

use nbd_model::command::{SplitOrder, encode_finish_split};
use nbd_model::{FormatLevel, ShardId};
use nbd_planted::{Fault, plant};

use super::*;

const NEW: ShardId = ShardId(1);

/// Three voters with two volumes, and the command that separates these.
fn splittable() -> (Cluster, Bytes) {
    let mut cluster = Cluster::with_leader(3, 1 << 20);
    let members: Vec<_> = cluster.nodes[0].reader.membership().all().collect();
    let levels = (2..=FormatLevel::GROWTH.get()).filter_map(FormatLevel::new);
    let raises = levels.map(|level| command::encode_set_format_level(level, &members));
    let volumes = ["a", "b"].map(|name| command::encode_create_volume(name, 4096, "").unwrap());
    cluster.propose(0, raises.chain(volumes).zip(100..).collect());
    cluster.run(4);
    let order = SplitOrder {
        shard: NEW,
        first_hash: cluster.nodes[0].reader.stored().split_point().unwrap(),
        last_hash: u64::MAX,
        roots: 1.try_into().unwrap(),
        members,
        lost_ids: None,
    };
    (cluster, order.encode())
}

fn change(cluster: &mut Cluster, change: MembershipChange, tag: u32) -> ReplicaReply {
    cluster.step(0, ReplicaEvent::ChangeMembership(change, tag));
    cluster.run(4);
    cluster.nodes[0].answers[&tag].clone()
}

#[test]
fn a_leader_has_no_lease_while_only_its_followers_have_applied_the_split() {
    for fault in [None, Some(Fault::ReadAfterSplit)] {
        plant(fault);
        let (mut cluster, split) = splittable();
        cluster.hung.insert(0);
        cluster.propose(0, vec![(split, 1)]);
        cluster.run(3);
        assert_eq!([0, 1].map(|at| cluster.nodes[at].reader.volume_count()), [2, 1]);
        assert_eq!(cluster.nodes[0].replica.read_lease().is_some(), fault.is_some());
        cluster.hung.clear();
        cluster.run(1);
        assert_eq!(cluster.nodes[0].answers[&1], ReplicaReply::Outcome(Outcome::ShardSplit));
        assert!(cluster.nodes[0].replica.read_lease().is_some());
    }
}

#[test]
fn the_members_stay_until_the_split_has_ended() {
    let (mut cluster, split) = splittable();
    let removal = MembershipChange::Remove(ReplicaId::new(3).unwrap());
    let busy = ReplicaReply::Refused(RejectReason::MembershipBusy);
    cluster.propose(0, vec![(split, 1)]);
    assert_eq!(change(&mut cluster, removal, 2), busy, "before the entry is applied");
    assert_eq!(change(&mut cluster, removal, 3), busy);
    cluster.propose(0, vec![(encode_finish_split(NEW), 4)]);
    cluster.settle();
    assert_eq!(change(&mut cluster, removal, 5), ReplicaReply::Changed);
}

#[test]
fn a_replica_that_joins_after_a_split_replays_no_earlier_entry() {
    let (mut cluster, split) = splittable();
    cluster.cut.insert(2);
    cluster.propose(0, vec![(split, 1)]);
    cluster.settle();
    // The leader still has its whole log, and a new term makes it probe the empty replica.
    let lineage = cluster.nodes[0].reader.lineage();
    cluster.form_anew(2, |formation| formation.lineage = lineage);
    cluster.step(0, ReplicaEvent::TransferLeader(ReplicaId::new(2).unwrap()));
    cluster.run(2);
    assert_eq!(cluster.leader(), Some(1));
    cluster.cut.clear();
    cluster.run(100);
    assert_eq!(cluster.nodes[2].replica.applied(), LogIndex::ZERO);
    assert!(cluster.nodes[2].offered.is_some());
}

#[test]
fn empty_voters_elect_only_a_replica_with_data() {
    let (mut cluster, split) = splittable();
    cluster.propose(0, vec![(split, 1)]);
    cluster.settle();
    cluster.cut.insert(0);
    for node in [1, 2] {
        let lineage = cluster.nodes[0].reader.lineage();
        cluster.form_anew(node, |formation| formation.lineage = lineage);
    }
    cluster.run(200);
    assert!(cluster.nodes[1..].iter().all(|node| node.replica.status().term.0 == 0));
    cluster.cut.clear();
    cluster.run(200);
    assert!(cluster.nodes[1..].iter().all(|node| node.offered.is_some()));
}

#[test]
fn a_follower_applies_a_logged_split_that_the_source_of_its_resync_names() {
    let (mut cluster, split) = splittable();
    cluster.cut.insert(1);
    cluster.hung.insert(0);
    cluster.propose(0, vec![(split, 1)]);
    cluster.run(1);
    let index = cluster.nodes[2].replica.status().last;
    for (node, new, volumes) in [(1, NEW, 2), (2, ShardId(9), 2), (2, NEW, 1)] {
        cluster.step(node, ReplicaEvent::SplitElsewhere(index, new));
        assert_eq!(cluster.nodes[node].reader.volume_count(), volumes, "{node} {new}");
    }
}
