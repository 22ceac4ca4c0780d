use super::*;
use crate::command::encode_set_map;
use crate::ids::NAME_BYTES_MAX;
use crate::limits::ADDRESS_BYTES_MAX;
use crate::{Command, decode_all, golden};

fn name(text: &str) -> NodeName {
    text.parse().unwrap()
}

fn node(directory: u128, [nbd, grpc, http]: [&str; 3]) -> MapNode {
    let addresses = ReplicaAddresses { nbd: nbd.into(), grpc: grpc.into(), http: http.into() };
    MapNode::new(directory, addresses, "z".parse().unwrap())
}

fn sample() -> ClusterMap {
    let flags = NodeFlags { has_joined: true, zone: "y".parse().ok() };
    let kept = MapNode { flags, ..node(0xa1, ["h:1", "h:2", "h:3"]) };
    let preferred_leaders = [(ShardId(3), vec![name("a")])].into();
    let mut map = ClusterMap {
        origins: BTreeMap::new(),
        next_shard: 0,
        version: 7,
        placement: Placement::Paused,
        replace_after: Duration::from_secs(2),
        replicas: 0,
        copies: BTreeMap::new(),
        keep_deleted: Duration::ZERO,
        nodes: [(name("a"), kept), (name("c"), node(0xc1, [""; 3]))].into(),
        shards: [(ShardId(3), ["b", "c", "a"].map(name).into())].into(),
        cluster: Some(ClusterId::from_random(0xab)),
        policy: MapPolicy { auto_create: true, default_size: 4096, preferred_leaders },
        ..ClusterMap::default()
    };
    map.remove_node(&name("c"));
    map
}

#[test]
fn golden_bytes() {
    let bytes = golden::bytes(include_str!("../../tests/golden/map.txt"), "set_map");
    assert_eq!(encode_set_map(6, &sample()).unwrap(), bytes);
    let parsed = decode_all(&bytes).next().unwrap().unwrap().parse(&bytes);
    assert_eq!(parsed, Some(Command::SetMap { expected: 6, map: sample().into() }));
}

#[test]
fn no_other_bytes_decode_to_the_same_map() {
    let bytes = sample().encode().unwrap();
    assert_eq!(ClusterMap::decode(&[&bytes[..], &[0]].concat()), None);
    for at in 0..bytes.len() {
        assert_eq!(ClusterMap::decode(&bytes[..at]), None);
        for bit in 0..8 {
            let mut changed = bytes.clone();
            changed[at] ^= 1 << bit;
            assert_ne!(ClusterMap::decode(&changed), Some(sample()), "byte {at}");
        }
    }
}

#[test]
fn the_largest_cluster_fits_and_one_more_node_does_not() {
    let names: Vec<_> = (0..NODES_MAX).map(|n| name(&format!("{n:0NAME_BYTES_MAX$}"))).collect();
    let (mut map, long) = (sample(), node(1, [&"x".repeat(ADDRESS_BYTES_MAX); 3]));
    map.nodes = names.iter().map(|name| (name.clone(), long.clone())).collect();
    let lists = names.chunks(8).map(Vec::from).cycle().take(MAP_SHARDS_MAX);
    map.shards = (0..).map(ShardId).zip(lists).collect();
    let access = MapAccess {
        revision: 9,
        ca_certificates: "a".into(),
        revocation_lists: "b".into(),
        record: "c".repeat(ACCESS_BYTES_MAX - 2),
    };
    map.access = Some(access.into());
    assert_eq!(ClusterMap::decode(&map.encode().unwrap()).as_ref(), Some(&map));
    map.nodes.insert(name("more"), long);
    assert_eq!(map.encode(), None);
}

#[test]
fn the_nodes_of_a_machine_share_a_zone_except_on_loopback() {
    for (grpc, zone) in [
        ("10.0.0.4:1", "10.0.0.4"),
        ("[fd00::4]:1", "fd00--4"),
        ("rack.example:1", "rack.example"),
        ("127.0.0.2:1", "n"),
        ("[::1]:1", "n"),
        ("a.localhost:1", "n"),
    ] {
        assert_eq!(default_zone(&name("n"), grpc).as_str(), zone);
    }
}

#[test]
fn each_stage_of_a_restart_survives_the_encoding() {
    let refused = RestartStage::Refused("x".repeat(REFUSAL_BYTES_MAX));
    for stage in [RestartStage::Ordered, RestartStage::Accepted, refused] {
        let order = RestartOrder {
            machine: name("a"),
            node: 1,
            balancer: 2,
            control: 3,
            expires_ms: 4,
            force: true,
            stage,
        };
        let map = ClusterMap { restart: Some(order.into()), ..sample() };
        assert_eq!(ClusterMap::decode(&map.encode().unwrap()), Some(map));
    }
}

#[test]
fn a_bounded_number_of_quotas_survives_the_encoding() {
    let quota = Quota { bytes: Some(0), volumes: None };
    let quotas = (0..crate::quota::QUOTAS_MAX).map(|number| (format!("p{number}"), quota));
    let mut map = ClusterMap { quotas: quotas.collect(), ..sample() };
    assert_eq!(ClusterMap::decode(&map.encode().unwrap()).as_ref(), Some(&map));
    map.quotas.insert("more".to_owned(), quota);
    assert_eq!(map.encode(), None);
}

#[test]
fn the_copy_rate_grows_with_the_disks_until_it_is_set() {
    let (mut map, mut rates) = (sample(), Vec::new());
    for number in 1..=5 {
        let disk = DiskName { number, machine: "m" }.node();
        map.nodes.insert(name(&disk), node(number.into(), ["m:1", "m:2", "m:3"]));
        rates.push(map.copy_rate_of(&name("m")) >> 20);
    }
    assert_eq!(rates, [128, 256, 384, 512, 512]);
    map.copy_rate = NonZeroU64::new(0x0100_0000);
    assert_eq!(map.copy_rate_of(&name("m")), 16 << 20);
    let bytes = map.encode().unwrap();
    assert!(bytes.ends_with(&[5, 0, 0, 0, 1, 0, 0, 0, 0]));
    assert_eq!(ClusterMap::decode(&bytes), Some(map));
}
