//! The shards of a cluster, their nodes and their names.

use std::collections::BTreeMap;
use std::num::NonZeroU32;

use crate::ids::{NodeName, ShardId};
use crate::lineage::ShardOrigin;
use crate::placement::{name_hash, root_of};

/// Maximum number of shards at creation. A list of all shards still stays small.
pub const SHARDS_MAX: usize = 65_536;

/// Maximum number of replicas in a shard. A group of 7 survives three failures. Each further
/// replica would add another copy to every write.
pub const REPLICAS_MAX: usize = 7;

/// Why a shard map is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ShardMapError {
    /// The number of shards is not between 1 and [`SHARDS_MAX`].
    #[error("a cluster has 1 to {SHARDS_MAX} shards, not {shards}")]
    Shards {
        /// The configured number of shards.
        shards: usize,
    },
    /// A shard's number of replicas is not between 1 and [`REPLICAS_MAX`].
    #[error("shard {shard} has {replicas} replicas: use 1 to {REPLICAS_MAX}")]
    Replicas {
        /// The invalid shard.
        shard: ShardId,
        /// The configured number of replicas.
        replicas: usize,
    },
    /// A node is named twice in one shard.
    #[error("shard {shard} names node {node} twice")]
    Repeated {
        /// The invalid shard.
        shard: ShardId,
        /// The duplicate node.
        node: NodeName,
    },
}

/// The nodes of each shard as configured when the cluster is created: 1 to [`SHARDS_MAX`] shards of
/// 1 to [`REPLICAS_MAX`] distinct nodes. A node may hold replicas of several shards. Splits add
/// shards, whose numbers can have gaps.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ShardMap {
    shards: BTreeMap<ShardId, Vec<NodeName>>,
    /// The number of shards at creation.
    count: NonZeroU32,
    /// The shards that splits have added.
    origins: BTreeMap<ShardId, ShardOrigin>,
    /// The same shards, by root and first hash.
    by_hash: BTreeMap<(ShardId, u64), ShardId>,
}

impl ShardMap {
    /// The map in which shard `n` is held by the nodes `shards[n]`.
    ///
    /// # Errors
    ///
    /// If a count is out of range, or a shard names a node twice.
    pub fn new(shards: Vec<Vec<NodeName>>) -> Result<Self, ShardMapError> {
        let count = u32::try_from(shards.len()).ok().and_then(NonZeroU32::new);
        let Some(count) = count.filter(|_| shards.len() <= SHARDS_MAX) else {
            return Err(ShardMapError::Shards { shards: shards.len() });
        };
        for (shard, nodes) in (0..).map(ShardId).zip(&shards) {
            if nodes.is_empty() || nodes.len() > REPLICAS_MAX {
                return Err(ShardMapError::Replicas { shard, replicas: nodes.len() });
            }
            for (index, node) in nodes.iter().enumerate() {
                if nodes[..index].contains(node) {
                    return Err(ShardMapError::Repeated { shard, node: node.clone() });
                }
            }
        }
        let shards = (0..).map(ShardId).zip(shards).collect();
        Ok(Self { shards, count, origins: BTreeMap::new(), by_hash: BTreeMap::new() })
    }

    /// Adds the shard of a split, on the nodes of its parent. Does nothing if the shard is known.
    pub fn add_split(&mut self, origin: ShardOrigin) {
        if !self.shards.contains_key(&origin.shard) {
            let nodes = self.nodes_of(origin.parent).unwrap_or_default().to_vec();
            self.shards.insert(origin.shard, nodes);
            self.origins.insert(origin.shard, origin);
            self.by_hash.insert((origin.root, origin.first_hash), origin.shard);
        }
    }

    /// The shards that splits have added, by id.
    #[must_use]
    pub const fn origins(&self) -> &BTreeMap<ShardId, ShardOrigin> {
        &self.origins
    }

    /// The number of known shards that were split from `shard` itself.
    #[must_use]
    pub fn splits_of(&self, shard: ShardId) -> u32 {
        self.origins.values().map(|origin| u32::from(origin.parent == shard)).sum()
    }

    /// The same shards on the nodes that host them now. Learners count, so no limit applies.
    #[must_use]
    pub fn moved_to(&self, nodes_of: impl Fn(ShardId) -> Vec<NodeName>) -> Self {
        Self {
            shards: self.shards().map(|(shard, _)| (shard, nodes_of(shard))).collect(),
            ..self.clone()
        }
    }

    /// Number of shards at creation, which splits do not change.
    #[must_use]
    pub const fn shard_count(&self) -> NonZeroU32 {
        self.count
    }

    /// Every shard with its nodes, by id.
    pub fn shards(&self) -> impl Iterator<Item = (ShardId, &[NodeName])> {
        self.shards.iter().map(|(shard, nodes)| (*shard, nodes.as_slice()))
    }

    /// The nodes of a shard, in the order given; `None` if there is no such shard.
    #[must_use]
    pub fn nodes_of(&self, shard: ShardId) -> Option<&[NodeName]> {
        self.shards.get(&shard).map(Vec::as_slice)
    }

    /// The shards that `node` hosts, ordered by id. Empty for an unknown node.
    pub fn shards_of(&self, node: &NodeName) -> impl Iterator<Item = ShardId> {
        self.shards().filter(|(_, nodes)| nodes.contains(node)).map(|(shard, _)| shard)
    }

    /// The shard that owns this name, or one that sends the caller on after an unknown split.
    #[must_use]
    pub fn shard_of(&self, export_name: &[u8]) -> ShardId {
        let hash = name_hash(export_name);
        let root = root_of(hash, self.count);
        // The nearest shard below the hash ends before it, if the owner's split is unknown.
        let mut below = self.by_hash.range((root, 0)..=(root, hash)).map(|(_, shard)| *shard);
        below.rfind(|shard| hash <= self.origins[shard].last_hash).unwrap_or(root)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shard_of;

    fn nodes(names: &[&str]) -> Vec<NodeName> {
        names.iter().map(|name| name.parse().unwrap()).collect()
    }

    #[test]
    fn maps_nodes_and_shards_both_ways() {
        let map = ShardMap::new(vec![nodes(&["a", "b", "c"]), nodes(&["d"]), nodes(&["b", "a"])]);
        let map = map.unwrap();
        assert_eq!(map.shard_count().get(), 3);
        assert_eq!(map.nodes_of(ShardId(2)), Some(nodes(&["b", "a"]).as_slice()));
        assert_eq!(map.nodes_of(ShardId(3)), None);
        let of = |name: &str| map.shards_of(&name.parse().unwrap()).collect::<Vec<_>>();
        assert_eq!(of("a"), [ShardId(0), ShardId(2)]);
        assert_eq!(of("d"), [ShardId(1)]);
        assert_eq!(of("x"), []);
        assert_eq!(map.shards().count(), 3);
        assert_eq!(map.shard_of(b"vol1"), shard_of(b"vol1", map.shard_count()));
    }

    #[test]
    fn invalid_maps_are_rejected() {
        let shards = |shards| Err(ShardMapError::Shards { shards });
        assert_eq!(ShardMap::new(vec![]), shards(0));
        assert_eq!(ShardMap::new(vec![nodes(&["a"]); SHARDS_MAX + 1]), shards(SHARDS_MAX + 1));
        assert!(ShardMap::new(vec![nodes(&["a"]); SHARDS_MAX]).is_ok());

        let replicas =
            |shard, replicas| Err(ShardMapError::Replicas { shard: ShardId(shard), replicas });
        assert_eq!(ShardMap::new(vec![vec![]]), replicas(0, 0));
        let eight = nodes(&["a", "b", "c", "d", "e", "f", "g", "h"]);
        assert_eq!(ShardMap::new(vec![nodes(&["a"]), eight.clone()]), replicas(1, 8));
        assert!(ShardMap::new(vec![eight[..7].to_vec()]).is_ok());

        let repeated = ShardMap::new(vec![nodes(&["a", "b", "a"])]).unwrap_err();
        let node = "a".parse().unwrap();
        assert_eq!(repeated, ShardMapError::Repeated { shard: ShardId(0), node });
        assert_eq!(repeated.to_string(), "shard 0 names node a twice");
    }
}
