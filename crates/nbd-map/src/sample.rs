//! A small map for tests.

use nbd_model::{ClusterId, ClusterMap, MapNode, NodeName, Placement, ReplicaAddresses, ShardId};

/// One shard on one node, with automatic placement.
pub(crate) fn map(cluster: u128, version: u64) -> ClusterMap {
    let name: NodeName = "a".parse().unwrap();
    let addresses = ReplicaAddresses { nbd: "a:1".into(), grpc: "a:2".into(), http: "a:3".into() };
    ClusterMap {
        version,
        cluster: Some(ClusterId::from_random(cluster)),
        placement: Placement::Auto,
        nodes: [(name.clone(), MapNode::new(1, addresses, (&name).into()))].into(),
        shards: [(ShardId(0), vec![name])].into(),
        ..ClusterMap::default()
    }
}
