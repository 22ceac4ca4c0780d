use nbd_model::command::MoveOrder;
use nbd_model::limits::ADDRESS_BYTES_MAX;
use nbd_model::{MoveReason, ReplicaAddresses};

use super::*;
use crate::golden;

fn id(id: u64) -> ReplicaId {
    ReplicaId::new(id).unwrap()
}

fn registration(node: &str, directory: u128) -> ReplicaRegistration {
    let addresses = ReplicaAddresses {
        nbd: format!("{node}:10809"),
        grpc: format!("{node}:7400"),
        http: String::new(),
    };
    ReplicaRegistration { node: node.parse().unwrap(), directory, addresses }
}

/// Registers a replica under the next id.
fn register(members: &mut Members, new: ReplicaRegistration) -> Result<ReplicaInfo, Rejection> {
    members.register(id(members.next_replica), new)
}

fn three() -> Members {
    let mut members = Members::default();
    for (node, directory) in [("a", 0xa0), ("b", 0xb0), ("c", 0xc0)] {
        register(&mut members, registration(node, directory)).unwrap();
    }
    members.membership = Membership::of_voters([id(1), id(2), id(3)]);
    members
}

fn order(members: &[u64], old: u64, new: u64, node: &str) -> MoveOrder {
    MoveOrder {
        step: Move { old: id(old), new: id(new), reason: MoveReason::Zone },
        members: members.iter().copied().map(id).collect(),
        target: registration(node, node.as_bytes()[0].into()),
    }
}

#[test]
fn a_shard_has_one_move_and_rejects_stale_orders() {
    let mut members = three();
    members.begin_move(order(&[1, 2, 3], 1, 4, "d")).unwrap();
    assert!(members.encode().ends_with(&[5, 9, 0, 1, 0, 0, 0, 0, 0, 0, 0, 2]));
    assert_eq!(Members::decode(&members.encode()).as_ref(), Some(&members));
    assert!(members.begin_move(order(&[1, 2, 3], 2, 5, "e")).is_err());
    members.change(MembershipChange::AddVoter(id(4)));
    members.change(MembershipChange::Remove(id(1)));
    assert_eq!(members.running_move, None);
    assert!(members.begin_move(order(&[1, 2, 3], 2, 6, "e")).is_err());
    members.begin_move(order(&[2, 3, 4], 2, 7, "e")).unwrap();
}

#[test]
fn the_target_of_a_move_replays_the_orders_with_the_same_result() {
    let orders = [order(&[1, 2], 1, 4, "d"), order(&[1, 2, 3], 2, 5, "d")];
    let apply = |members: &mut Members| {
        assert_eq!(orders.clone().map(|order| members.begin_move(order).is_ok()), [false, true]);
        members.change(MembershipChange::AddLearner(id(5)));
    };
    let mut leader = three();
    apply(&mut leader);
    let mut target = Members::from_formation(&leader.formation(id(5))).unwrap();
    apply(&mut target);
    assert_eq!(target, leader);
}

#[test]
fn a_map_replaces_only_the_expected_one_and_may_exceed_a_field() {
    let nodes: Vec<NodeName> = (0..7).map(|n| format!("n{n}").parse().unwrap()).collect();
    let map = |version| {
        let shards = (0..4096).map(|shard| (nbd_model::ShardId(shard), nodes.clone())).collect();
        Arc::new(ClusterMap { version, shards, ..ClusterMap::default() })
    };
    let mut members = three();
    for (expected, version, is_taken) in
        [(1, 2, false), (0, 1, true), (0, 2, false), (1, 1, false), (1, 9, true)]
    {
        assert_eq!(members.set_map(expected, map(version)).is_ok(), is_taken);
    }
    let mut body = members.encode();
    assert!(body.len() > 1 << 16);
    assert_eq!(Members::decode(&body).unwrap().map, Some(map(9)));
    *body.last_mut().unwrap() = 1;
    assert_eq!(Members::decode(&body), None);
}

#[test]
fn golden_bytes() {
    let mut members = Members::default();
    register(&mut members, registration("nbd-1-2", 0x0102_0304_0506_0708_090a_0b0c_0d0e_0f10))
        .unwrap();
    register(&mut members, registration("b", 0xb0)).unwrap();
    members.membership = Membership::of_voters([id(1)]);
    members.change(MembershipChange::AddLearner(id(2)));
    let sealed = crate::chunk::record::seal(&3_u32.to_le_bytes(), members.encode());
    let golden = include_str!("../../tests/golden/records.txt");
    assert_eq!(sealed, golden::bytes(golden, "members"));
    members.cordon("nbd-1-2".parse().unwrap(), true).unwrap();
    members.replace(id(1), Some(id(2))).unwrap();
    let sealed = crate::chunk::record::seal(&3_u32.to_le_bytes(), members.encode());
    assert_eq!(sealed, golden::bytes(golden, "members_with_plans"));
    let body = members.encode();
    assert_eq!(Members::decode(&body), Some(members));
    // Without its last section, the body is a valid record of the previous version.
    let before = body.len() - (8 + 2 + 7 + 16);
    for len in 0..body.len() {
        assert_eq!(Members::decode(&body[..len]).is_some(), len == before, "{len}");
    }
}

#[test]
fn cordoned_nodes_are_bounded() {
    let mut members = three();
    let name = |n: usize| format!("node-{n}").parse().unwrap();
    (0..CORDONED_MAX).for_each(|n| members.cordon(name(n), true).unwrap());
    assert_eq!(members.cordon(name(CORDONED_MAX), true), Err(Rejection::LimitReached));
    members.cordon(name(0), true).unwrap();
    members.cordon(name(0), false).unwrap();
    members.cordon(name(CORDONED_MAX), true).unwrap();
    assert_eq!(members.cordoned.len(), CORDONED_MAX);
}

#[test]
fn replacements_end_with_either_replica() {
    let mut members = three();
    let new = register(&mut members, registration("d", 0xd0)).unwrap().id;
    for (old, new) in [(id(1), id(1)), (id(9), new), (new, id(1)), (id(1), id(9))] {
        assert_eq!(members.replace(old, Some(new)), Err(Rejection::BadCommand), "{old} {new}");
    }
    members.replace(id(1), Some(new)).unwrap();
    members.replace(id(1), None).unwrap();
    assert!(members.replacements.is_empty());
    for leaves in [id(1), new] {
        let mut members = members.clone();
        members.change(MembershipChange::AddLearner(new));
        members.replace(id(1), Some(new)).unwrap();
        members.replace(id(2), Some(id(3))).unwrap();
        members.change(MembershipChange::Remove(leaves));
        assert_eq!(members.replacements, [(id(2), id(3))].into());
    }
    // A planned replacement is not evicted when the table is full.
    members.replace(id(1), Some(new)).unwrap();
    for n in 0..2 * REPLICAS_KNOWN_MAX as u128 {
        register(&mut members, registration("wiped", 0x1000 + n)).unwrap();
    }
    assert!(members.replicas.contains_key(&new));
    assert_eq!(members.replacements, [(id(1), new)].into());
}

#[test]
fn records_round_trip_and_malformed_ones_are_rejected() {
    let mut members = three();
    members.change(MembershipChange::AddLearner(id(4)));
    assert_eq!(Members::decode(&members.encode()), None, "a member whose id was never given");
    register(&mut members, registration("d", 0xd0)).unwrap();
    let body = members.encode();
    assert_eq!(Members::decode(&body), Some(members));
    for len in 0..body.len() {
        assert_eq!(Members::decode(&body[..len]), None);
    }
    assert_eq!(Members::decode(&[&body[..], &[0]].concat()), None);
    for at in [8, 12, 16] {
        let mut large = body.clone();
        large[at..at + 4].fill(0xff);
        assert_eq!(Members::decode(&large), None, "counts are validated");
    }
    let empty = Members::default();
    assert_eq!(Members::decode(&empty.encode()), Some(empty));
}

#[test]
fn a_directory_has_one_id_and_ids_are_never_given_twice() {
    let mut members = three();
    let again = register(&mut members, registration("b2", 0xb0)).unwrap();
    assert_eq!((again.id, again.node.as_str()), (id(2), "b2"));
    assert_eq!(again.addresses.nbd, "b2:10809", "the address is updated");
    // The node's disk was wiped.
    assert_eq!(register(&mut members, registration("b2", 0xb1)).unwrap().id, id(4));
    members.change(MembershipChange::Remove(id(2)));
    assert!(!members.replicas.contains_key(&id(2)));
    assert_eq!(register(&mut members, registration("b2", 0xb0)).unwrap().id, id(5));
    // Removing a non-member has no effect, so its registration stays.
    members.change(MembershipChange::Remove(id(4)));
    assert!(members.replicas.contains_key(&id(4)));
}

#[test]
fn old_registrations_change_nothing_in_a_later_state() {
    // The history: node b is wiped twice, and its second directory is forgotten.
    let history = |members: &mut Members| {
        let _ = members.register(id(4), registration("b", 0xb1));
        members.change(MembershipChange::AddLearner(id(4)));
        members.change(MembershipChange::Remove(id(2)));
        members.change(MembershipChange::AddVoter(id(4)));
        let _ = members.register(id(5), registration("b", 0xb2));
        members.change(MembershipChange::AddLearner(id(5)));
        members.change(MembershipChange::Remove(id(4)));
        members.change(MembershipChange::AddVoter(id(5)));
        let _ = members.register(id(6), registration("b", 0xb3));
        members.change(MembershipChange::AddLearner(id(6)));
    };
    let mut members = three();
    history(&mut members);
    // The third directory's replica starts with the leader's state, then replays the whole log.
    let mut joined = members.clone();
    history(&mut joined);
    assert_eq!(joined, members);
}

#[test]
fn replicas_that_never_became_members_do_not_pile_up() {
    let mut members = three();
    for directory in 0x1000..0x1100 {
        register(&mut members, registration("d", directory)).unwrap();
    }
    assert_eq!(members.replicas.len(), REPLICAS_KNOWN_MAX);
    assert!(members.membership.all().all(|id| members.replicas.contains_key(&id)));
    assert_eq!(members.next_replica, 4 + 0x100);
}

#[test]
fn inconsistent_formations_are_rejected() {
    let members = three();
    let formation = members.formation(id(2));
    assert_eq!(Members::from_formation(&formation), Some(members));
    let refused = |formation: Formation| assert_eq!(Members::from_formation(&formation), None);
    refused(Formation { replica: id(4), ..formation.clone() });
    refused(Formation { next_replica: 3, ..formation.clone() });
    let mut twice = formation.clone();
    twice.replicas.push(twice.replicas[0].clone());
    refused(twice);
    let mut long = formation;
    long.replicas[0].addresses.grpc = "x".repeat(ADDRESS_BYTES_MAX + 1);
    refused(long);
}

#[test]
fn level_2_adds_only_a_tail() {
    let (mut members, cluster) = (three(), ClusterId::from_random(0x0102));
    let level_1 = members.encode();
    members.raise_level(FormatLevel::CLUSTER_ID, &[id(1), id(2), id(3)]).unwrap();
    members.set_cluster_id(cluster, true).unwrap();
    members.bar("d".parse().unwrap(), true);
    members.bar("ab".parse().unwrap(), true);
    let no_plans = [0; 8];
    let level = b"\x01\x04\x00\x02\0\0\0";
    let cluster_id = [&b"\x02\x10\x00\x02\x01"[..], &[0; 14], b"\x03\0\0"].concat();
    let body = [&level_1[..], &no_plans, level, &cluster_id, b"\x04\x05\x00\x01d\x02ab"].concat();
    assert_eq!(members.encode(), body);
    assert_eq!(Members::decode(&body), Some(members));
    assert_eq!(Members::decode(&body[..body.len() - 1]), None);
}

#[test]
fn the_first_cluster_id_stays_and_reaches_a_new_replica() {
    let (mut members, [first, second]) = (three(), [1, 2].map(ClusterId::from_random));
    members.set_cluster_id(first, true).unwrap();
    assert_eq!(members.set_cluster_id(second, false), Err(Rejection::BadCommand));
    members.set_cluster_id(first, false).unwrap();
    assert!(members.id_in_all_shards);
    let joined = Members::from_formation(&members.formation(id(2))).unwrap();
    assert_eq!(joined.cluster_id, Some(first));
}

#[test]
fn the_oldest_barred_node_is_forgotten_first() {
    let mut members = three();
    let name = |n: usize| format!("{n:064}").parse::<NodeName>().unwrap();
    (0..=BARRED_MAX).for_each(|n| members.bar(name(n), true));
    members.bar(name(2), false);
    assert_eq!(members.barred[..2], [name(1), name(3)]);
    members.bar(name(0), true);
    assert_eq!(members.barred.len(), BARRED_MAX);
    assert_eq!(Members::decode(&members.encode()), Some(members));
}
