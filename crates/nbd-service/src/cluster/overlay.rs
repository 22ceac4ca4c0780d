//! Combines the configuration with the cluster map. Pure: no I/O.

use std::collections::BTreeMap;

use nbd_model::{
    ClusterId, ClusterMap, ClusterName, MapNode, MapPolicy, NodeName, ReplicaAddresses, ShardId,
    ShardMap, ShardOrigin,
};

use super::{ClusterConfig, NodeAddresses, NodeConfig, VolumePolicy};
use crate::units::ByteSize;

/// Where the content of a configuration comes from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Origin {
    /// `cluster.toml` or the environment.
    File,
    /// The nodes and shards come from the map, and the rest from a file with this digest.
    Overlay { digest: u32 },
    /// Everything comes from the map.
    Join,
}

impl ClusterConfig {
    /// The configuration of a process with `--join`. Returns `None` if the map has no node or no
    /// shard.
    #[must_use]
    pub fn from_map(name: ClusterName, map: &ClusterMap) -> Option<Self> {
        let any_node = map.nodes.keys().next()?.clone();
        let bare = Self {
            name,
            id: map.cluster,
            nodes: Vec::new(),
            shards: ShardMap::new(vec![vec![any_node]; map.roots()]).ok()?,
            preferred_leaders: BTreeMap::new(),
            volumes: VolumePolicy::default(),
            origin: Origin::Join,
        };
        Some(bare.overlaid(map))
    }

    /// Whether the process has `--join` instead of a file.
    #[must_use]
    pub fn has_joined(&self) -> bool {
        self.origin == Origin::Join
    }

    /// Adds `node`, or replaces its entry.
    #[must_use]
    pub fn with_node(mut self, node: NodeConfig) -> Self {
        self.nodes.retain(|other| other.name != node.name);
        self.nodes.push(node);
        self
    }

    /// This configuration with the nodes and shards of `map`. The addresses in a file stay, because
    /// they may lead through a proxy.
    #[must_use]
    pub fn overlaid(&self, map: &ClusterMap) -> Self {
        let node = |(name, node): (&NodeName, &MapNode)| {
            let listed = self.node(name).filter(|_| !self.has_joined() && !node.flags.has_joined);
            let mapped =
                || Some(NodeConfig::new(name.clone(), NodeAddresses::parse(&node.addresses)?));
            listed.cloned().or_else(mapped)
        };
        let mut shards = self.shards.clone();
        map.origins.values().for_each(|origin| shards.add_split(*origin));
        let shards = shards.moved_to(|shard| {
            let nodes = map.shards.get(&shard).into_iter().flatten();
            nodes.filter(|name| map.nodes.contains_key(name)).cloned().collect()
        });
        let (policy, origin) = match self.origin {
            Origin::Join => (map.policy.clone(), Origin::Join),
            _ => (self.policy(), Origin::Overlay { digest: self.digest() }),
        };
        let preferred = |(shard, nodes): (ShardId, &[NodeName])| {
            let root = map.origins.get(&shard).map_or(shard, |origin| origin.root);
            let preferred = policy.preferred_leaders.get(&root).into_iter().flatten();
            let preferred: Vec<_> =
                preferred.filter(|name| nodes.contains(name)).cloned().collect();
            (!preferred.is_empty()).then_some((shard, preferred))
        };
        let default_size = ByteSize::new(policy.default_size);
        Self {
            name: self.name.clone(),
            id: self.id,
            nodes: map.nodes.iter().filter_map(node).collect(),
            preferred_leaders: shards.shards().filter_map(preferred).collect(),
            shards,
            volumes: VolumePolicy { auto_create: policy.auto_create, default_size },
            origin,
        }
    }

    /// Adds the shards of splits that the map lacks. They run on the nodes of their parents.
    pub(super) fn with_splits(mut self, origins: impl Iterator<Item = ShardOrigin>) -> Self {
        if self.origin == Origin::File {
            self.origin = Origin::Overlay { digest: self.digest() };
        }
        origins.for_each(|origin| self.shards.add_split(origin));
        self
    }

    /// The settings that the map passes on to processes with `--join`.
    #[must_use]
    pub fn policy(&self) -> MapPolicy {
        MapPolicy {
            auto_create: self.volumes.auto_create,
            default_size: self.volumes.default_size.bytes(),
            preferred_leaders: self.preferred_leaders.clone(),
        }
    }

    /// The map for the restored copy `id`. A map of the original keeps none of its addresses: nodes
    /// get those of this configuration, or leave the map.
    #[must_use]
    pub fn map_for_copy(&self, mut map: ClusterMap, id: ClusterId) -> ClusterMap {
        if map.cluster.replace(id) != Some(id) {
            // The record would send new machines and clients to the original.
            map.access = None;
            map.restart = None;
            // The copy would prune the original's backups, and send its heartbeats.
            map.records.clear();
            map.nodes.retain(|name, node| {
                node.flags.has_joined = false;
                self.node(name).map(|listed| node.addresses = listed.addresses.to_text()).is_some()
            });
        }
        map
    }
}

impl NodeConfig {
    /// A node that listens where others can reach it at `addresses`.
    #[must_use]
    pub fn new(name: NodeName, addresses: NodeAddresses) -> Self {
        let listen = NodeAddresses {
            nbd: addresses.nbd.to_listen(),
            grpc: addresses.grpc.to_listen(),
            http: addresses.http.to_listen(),
        };
        Self { name, addresses, listen }
    }
}

impl NodeAddresses {
    /// Returns `None` unless each address is `host:port`.
    #[must_use]
    pub fn parse(ReplicaAddresses { nbd, grpc, http }: &ReplicaAddresses) -> Option<Self> {
        Some(Self { nbd: nbd.parse().ok()?, grpc: grpc.parse().ok()?, http: http.parse().ok()? })
    }

    /// The stored form.
    #[must_use]
    pub fn to_text(&self) -> ReplicaAddresses {
        let [nbd, grpc, http] = [&self.nbd, &self.grpc, &self.http].map(ToString::to_string);
        ReplicaAddresses { nbd, grpc, http }
    }
}

#[cfg(test)]
mod tests {
    use nbd_model::Placement;

    use super::super::LiveCluster;
    use super::super::tests::{DEMO, node, parse};
    use super::*;

    fn map(version: u64, placement: Placement) -> ClusterMap {
        let entry = |name: &str| {
            let [nbd, grpc, http] = [1, 2, 3].map(|port| format!("{name}.production:{port}"));
            (
                node(name),
                MapNode::new(1, ReplicaAddresses { nbd, grpc, http }, "z".parse().unwrap()),
            )
        };
        let nodes = ["nbd-1-1", "new"].map(entry).into();
        let shards = [(0, "nbd-1-1"), (1, "new")].map(|(n, name)| (ShardId(n), vec![node(name)]));
        ClusterMap { version, placement, nodes, shards: shards.into(), ..ClusterMap::default() }
    }

    #[test]
    fn the_newest_map_overlays_the_file_unless_placement_is_manual() {
        let file = parse(DEMO).unwrap();
        let live = LiveCluster::fixed(file.clone());
        assert!(live.offer(map(1, Placement::Manual).into()));
        assert_eq!(*live.current(), file);
        assert!(live.offer(map(3, Placement::Auto).into()));
        assert!(!live.offer(map(2, Placement::Manual).into()));
        assert_eq!(live.current().grpc_addresses(), [["127.0.0.1:11002"], ["new.production:2"]]);
        assert_eq!(live.current().digest(), file.digest());

        let mut rejoined = map(4, Placement::Paused);
        rejoined.nodes.values_mut().for_each(|node| node.flags.has_joined = true);
        live.offer(rejoined.into());
        assert_eq!(live.current().grpc_addresses()[0], ["nbd-1-1.production:2"]);
    }

    #[test]
    fn a_copy_keeps_no_address_of_its_original() {
        let id = ClusterId::from_random(2);
        let copy = parse(DEMO).unwrap().map_for_copy(map(1, Placement::Auto), id);
        assert!(!format!("{copy:?}").contains("production"), "{copy:?}");
        assert_eq!((copy.cluster, copy.nodes.len()), (Some(id), 1));
    }
}
