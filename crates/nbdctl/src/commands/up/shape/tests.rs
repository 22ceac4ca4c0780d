use super::*;

fn any(_: u16) -> bool {
    true
}

fn shape_of(shards: u16, replicas: u16) -> ShapeFlags {
    ShapeFlags { shards: Some(shards), replicas: Some(replicas), ..ShapeFlags::default() }
}

fn created(shards: u16, replicas: u16) -> ClusterConfig {
    create(&shape_of(shards, replicas), &any).unwrap().cluster
}

/// A cluster as earlier versions made it, in which each shard has nodes of its own.
fn earlier(shards: u16, replicas: u16, base: u16) -> ClusterConfig {
    let numbers = |shard| (1..=replicas).map(move |replica| NodeNumber { shard, replica });
    let nodes = (1..=shards).flat_map(numbers).map(|number| number.node(base)).collect();
    let lists = (1..=shards).map(|shard| numbers(shard).map(|number| number.name()).collect());
    let name = NAME_DEFAULT.parse().unwrap();
    ClusterConfig::new(name, nodes, lists.collect(), VolumePolicy::default()).unwrap()
}

fn names(cluster: &ClusterConfig, shard: u32) -> Vec<&str> {
    cluster.replicas(ShardId(shard)).iter().map(NodeName::as_str).collect()
}

fn addresses(cluster: &ClusterConfig, node: &str) -> [String; 3] {
    let node = cluster.node(&node.parse().unwrap()).unwrap();
    let NodeAddresses { nbd, grpc, http } = &node.addresses;
    [nbd, grpc, http].map(ToString::to_string)
}

fn refusal(existing: &ClusterConfig, shape_flags: &ShapeFlags) -> String {
    update(existing, shape_flags, &any).unwrap_err().to_string()
}

#[test]
fn a_new_cluster_has_one_shard_of_three_replicas() {
    let shape = create(&ShapeFlags::default(), &any).unwrap();
    assert_eq!(shape.added, []);
    let cluster = shape.cluster;
    assert_eq!((cluster.name().as_str(), cluster.shard_count().get()), ("cinderblock", 1));
    assert_eq!(names(&cluster, 0), ["nbd-1-1", "nbd-1-2", "nbd-1-3"]);
    let expected = ["127.0.0.1:11121", "127.0.0.1:11122", "127.0.0.1:11123"];
    assert_eq!(addresses(&cluster, "nbd-1-2"), expected);
    assert!(cluster.volumes().auto_create);
}

#[test]
fn all_shards_are_on_the_same_nodes() {
    let shape_flags = ShapeFlags { ports: Some(20_000), ..shape_of(9, 7) };
    let cluster = create(&shape_flags, &any).unwrap().cluster;
    assert_eq!((cluster.nodes().len(), cluster.shard_count().get()), (7, 9));
    for shard in 0..9 {
        assert_eq!(names(&cluster, shard), names(&cluster, 0), "shard {shard}");
    }
    assert_eq!(names(&cluster, 8)[6], "nbd-1-7");
    assert_eq!(addresses(&cluster, "nbd-1-7")[2], "127.0.0.1:20173");
    let highest = ShapeFlags { ports: Some(u16::try_from(PORTS_MAX).unwrap()), ..shape_of(9, 7) };
    assert!(create(&highest, &any).is_ok());
}

#[test]
fn ports_in_use_are_skipped() {
    let shape = create(&shape_of(1, 1), &|port| port != 11_112 && port != 12_113).unwrap();
    assert_eq!(addresses(&shape.cluster, "nbd-1-1")[0], "127.0.0.1:13111");
    let error = create(&shape_of(1, 1), &|_| false).unwrap_err();
    assert!(error.to_string().contains("--ports"), "{error}");
}

#[test]
fn absent_or_equal_flags_keep_the_shape() {
    for existing in [created(2, 3), earlier(2, 3, 11_000)] {
        for shape_flags in [ShapeFlags::default(), shape_of(2, 3)] {
            let shape = update(&existing, &shape_flags, &|_| false).unwrap();
            assert_eq!(shape, Shape { cluster: existing.clone(), added: Vec::new() });
        }
    }
}

#[test]
fn a_shape_that_would_lose_data_is_refused() {
    let existing = created(2, 3);
    let shards = refusal(&existing, &shape_of(3, 3));
    assert!(shards.contains("has 2 shards, not 3"), "{shards}");
    let fewer = refusal(&existing, &shape_of(2, 1));
    assert!(fewer.contains("shard 0 of the existing cluster has 3 replicas, not 1"), "{fewer}");
    let renamed = ShapeFlags { name: Some("other".parse().unwrap()), ..ShapeFlags::default() };
    let renamed = refusal(&existing, &renamed);
    assert_eq!(renamed, "the existing cluster is named cinderblock, not other");
    let moved = ShapeFlags { ports: Some(15_000), ..ShapeFlags::default() };
    let moved = refusal(&existing, &moved);
    assert!(moved.contains("nbd-1-1 has 127.0.0.1:11111"), "{moved}");
}

#[test]
fn an_added_node_hosts_all_shards() {
    let existing = created(3, 1);
    let shape = update(&existing, &shape_of(3, 3), &any).unwrap();
    let added: Vec<_> = shape.added.iter().map(NodeName::as_str).collect();
    assert_eq!(added, ["nbd-1-2", "nbd-1-3"]);
    assert_eq!(shape.cluster, created(3, 3));
}

// Goal: new replicas are appended to the lists, because the order determines the replica ids.
#[test]
fn shards_with_nodes_of_their_own_get_new_nodes_of_their_own() {
    let existing = earlier(2, 1, 11_000);
    let shape = update(&existing, &shape_of(2, 3), &any).unwrap();
    assert_eq!(names(&shape.cluster, 0), ["nbd-1-1", "nbd-1-2", "nbd-1-3"]);
    assert_eq!(names(&shape.cluster, 1), ["nbd-2-1", "nbd-2-2", "nbd-2-3"]);
    let added: Vec<_> = shape.added.iter().map(NodeName::as_str).collect();
    assert_eq!(added, ["nbd-1-2", "nbd-1-3", "nbd-2-2", "nbd-2-3"]);
    for node in existing.nodes() {
        assert_eq!(shape.cluster.node(&node.name), Some(node));
    }
    // Ports of existing nodes are avoided, even if those nodes are not running.
    let mut nodes = existing.nodes().to_vec();
    nodes[1].addresses.nbd = "127.0.0.1:11121".parse().unwrap();
    let lists = existing.shard_map().shards().map(|(_, list)| list.to_vec()).collect();
    let edited = ClusterConfig::new(existing.name().clone(), nodes, lists, existing.volumes());
    let shape = update(&edited.unwrap(), &shape_of(2, 2), &any).unwrap();
    assert_eq!(addresses(&shape.cluster, "nbd-1-2")[0], "127.0.0.1:12121");
}

#[test]
fn added_replicas_have_ports_beside_the_others() {
    let existing = earlier(2, 3, 26_100);
    let shape = update(&existing, &shape_of(2, 4), &any).unwrap();
    assert_eq!(addresses(&shape.cluster, "nbd-1-4")[0], "127.0.0.1:26241");
    assert_eq!(addresses(&shape.cluster, "nbd-2-4")[2], "127.0.0.1:26343");
    // If one of these ports is in use, another base is chosen.
    let shape = update(&existing, &shape_of(2, 4), &|port| port != 26_342).unwrap();
    assert_eq!(addresses(&shape.cluster, "nbd-1-4")[0], "127.0.0.1:11141");
}

#[test]
fn size_sets_the_default_volume_size() {
    let existing = created(1, 3);
    let shape_flags = ShapeFlags { size: Some(ByteSize::new(1 << 20)), ..ShapeFlags::default() };
    let shape = update(&existing, &shape_flags, &any).unwrap();
    assert_eq!(shape.cluster.volumes().default_size, ByteSize::new(1 << 20));
    let shape_flags = ShapeFlags { size: Some(ByteSize::new(1)), ..ShapeFlags::default() };
    assert!(refusal(&existing, &shape_flags).contains("default_size"));
}
