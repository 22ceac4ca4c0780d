//! The cluster map: the nodes of a cluster, the nodes of each shard, and the settings of placement.
//!
//! Shard 0 stores the map. The log of each shard decides its members, and the map follows with a
//! delay. So the map says where to ask, and proves nothing about a replica.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::ids::{NodeName, ShardId, Zone};
use crate::members::ReplicaAddresses;

/// Maximum number of nodes in the map. Each reports to one leader, and gets every new map.
pub const NODES_MAX: usize = 256;

/// Maximum number of shards in the map, which must fit into one log entry.
pub const MAP_SHARDS_MAX: usize = 4096;

/// A node with this many replicas gets no further one, because they share its log and threads.
pub const NODE_REPLICAS_MAX: usize = 64;

/// A node gets no replica that would fill more than this percentage of its disk.
pub const FILL_PERCENT_MAX: u64 = 85;

/// Longer than the reboot of a server, so that a reboot moves no data.
pub const REPLACE_AFTER_DEFAULT: Duration = Duration::from_secs(600);

/// An operator is working on a cordoned node, so it may be silent for at least this long.
pub const REPLACE_CORDONED_AFTER: Duration = Duration::from_secs(24 * 3600);

/// One version of the map.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ClusterMap {
    /// Rises with each change.
    pub version: u64,
    /// Who places the replicas.
    pub placement: Placement,
    /// How long a node may be silent before other nodes take over its replicas.
    pub replace_after: Duration,
    /// All nodes, also those without replicas.
    pub nodes: BTreeMap<NodeName, MapNode>,
    /// The nodes of each shard's voters and learners.
    pub shards: BTreeMap<ShardId, Vec<NodeName>>,
}

/// Who places the replicas.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Placement {
    /// The operator does, with `cluster.toml`.
    #[default]
    Manual,
    /// The planner does, and all processes follow the map.
    Auto,
    /// All processes follow the map, but the planner starts nothing.
    Paused,
}

/// A node in the map.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MapNode {
    /// The random id of the node's data directory.
    pub directory: u128,
    /// Where other processes reach the node.
    pub addresses: ReplicaAddresses,
    /// A shard has at most one voter in each zone.
    pub zone: Zone,
    /// The node gives its replicas away, and then leaves the map.
    pub is_leaving: bool,
}

impl Placement {
    /// Whether the map, and not `cluster.toml`, says where the replicas are.
    #[must_use]
    pub const fn follows_map(self) -> bool {
        !matches!(self, Self::Manual)
    }
}
