//! The cluster map: the nodes of a cluster, the nodes of each shard, and the settings of placement.
//!
//! Shard 0 stores the map. The log of each shard decides its members, and the map follows with a
//! delay. So the map says where to ask, and proves nothing about a replica.

mod access;
mod copies;
mod encoding;
mod machines;
mod records;
mod restart;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::num::NonZeroU64;
use std::sync::Arc;
use std::time::Duration;

pub use self::access::{ACCESS_BYTES_MAX, MapAccess};
pub use self::copies::{REPLICAS_MAX, ShardCopies};
pub use self::machines::{
    COPY_RATE_MIN, COPY_RATE_PER_DISK, DISKS_MAX, DiskName, default_zone, is_loopback, machine_of,
};
pub use self::records::{CONTROL_SILENCE_MAX, MapRecord, RECORD_BYTES_MAX, RecordKind};
pub use self::restart::{REFUSAL_BYTES_MAX, RestartOrder, RestartStage};
use crate::cluster_id::ClusterId;
use crate::ids::{NodeName, ShardId, Term, Zone};
use crate::limits::TERM_JUMP_MIN;
use crate::lineage::ShardOrigin;
use crate::members::ReplicaAddresses;
use crate::quota::Quota;

/// Maximum number of nodes in the map. Each reports to one leader, and gets every new map.
pub const NODES_MAX: usize = 256;

/// Maximum number of shards in the map, which must fit into one log entry.
pub const MAP_SHARDS_MAX: usize = 4096;

/// Maximum size of an encoded map: that of the largest write.
pub const MAP_BYTES_MAX: usize = 1 << 20;

/// A jump of the term skips this many versions, which lost entries may have used.
const VERSIONS_SKIPPED: u64 = 1_000_000;

/// A node with this many replicas gets no further one, because they share its log and threads.
pub const NODE_REPLICAS_MAX: usize = 64;

/// A node gets no replica that would fill more than this percentage of its disk.
pub const FILL_PERCENT_MAX: u64 = 85;

/// The space that a node keeps free even if a shard lacks a copy, and has no better target.
#[must_use]
pub fn spare_bytes_min(capacity: u64) -> u64 {
    (capacity / 10).min(10 << 30)
}

/// Longer than the reboot of a server, so that a reboot moves no data.
pub const REPLACE_AFTER_DEFAULT: Duration = Duration::from_secs(600);

/// An operator is working on a cordoned node, so it may be silent for at least this long.
pub const REPLACE_CORDONED_AFTER: Duration = Duration::from_secs(24 * 3600);

/// The longest time for which deleted volumes are kept.
pub const KEEP_DELETED_MAX: Duration = Duration::from_secs(365 * 24 * 3600);

/// One version of the map.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ClusterMap {
    /// Rises with each change.
    pub version: u64,
    /// Who places the replicas.
    pub placement: Placement,
    /// How long a node may be silent before other nodes take over its replicas.
    pub replace_after: Duration,
    /// How long a deleted volume can be undeleted. Zero makes deletions final.
    pub keep_deleted: Duration,
    /// Each shard should have at least this many voters. With 0, each keeps its own number.
    pub replicas: u8,
    /// The shards whose record differs from the default. See [`Self::copies_of`].
    pub copies: BTreeMap<ShardId, ShardCopies>,
    /// All nodes, also those without replicas.
    pub nodes: BTreeMap<NodeName, MapNode>,
    /// The nodes of each shard's voters and learners.
    pub shards: BTreeMap<ShardId, Vec<NodeName>>,
    /// Those of `shards` that splits have created.
    pub origins: BTreeMap<ShardId, ShardOrigin>,
    /// No split has got this number or a higher one. 0 before the first split.
    pub next_shard: u32,
    /// The cluster whose addresses the map has. A restored copy starts with its original's map.
    pub cluster: Option<ClusterId>,
    /// The settings of `cluster.toml`, for processes that have no such file.
    pub policy: MapPolicy,
    /// The names and directories of the last [`NODES_MAX`] removed nodes, oldest first.
    pub removed: Vec<(NodeName, u128)>,
    /// `None` while only files hold the record of the CA.
    pub access: Option<Arc<MapAccess>>,
    /// `None` before the first `nbdctl cluster restart`.
    pub restart: Option<Arc<RestartOrder>>,
    /// Backups and notifications.
    pub records: BTreeMap<RecordKind, Arc<MapRecord>>,
    /// The projects that have a limit.
    pub quotas: BTreeMap<String, Quota>,
    /// The bytes per second that one machine receives for copies. See [`Self::copy_rate_of`].
    pub copy_rate: Option<NonZeroU64>,
}

/// The settings that the map takes from `cluster.toml`, as long as a node has that file.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct MapPolicy {
    /// Whether the first attach creates a volume.
    pub auto_create: bool,
    /// The size of such a volume, in bytes.
    pub default_size: u64,
    /// The nodes that should lead a shard, best first.
    pub preferred_leaders: BTreeMap<ShardId, Vec<NodeName>>,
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
    /// How the node was last started.
    pub flags: NodeFlags,
}

/// The flags of a node's process that the map remembers.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct NodeFlags {
    /// The node has `--join`, so a `cluster.toml` that lists it is outdated.
    pub has_joined: bool,
    /// The value of `--zone`. Only a new value replaces a zone that an operator has set since.
    pub zone: Option<Zone>,
}

impl ClusterMap {
    /// The number of shards at the creation of the cluster.
    #[must_use]
    pub fn roots(&self) -> usize {
        self.shards.keys().filter(|shard| !self.origins.contains_key(shard)).count()
    }

    /// Takes the number for the next split. A split that fails leaves a gap.
    pub fn reserve_shard(&mut self) -> ShardId {
        let unused = self.shards.keys().next_back().map_or(0, |last| last.0.saturating_add(1));
        let shard = ShardId(self.next_shard.max(unused));
        self.next_shard = shard.0.saturating_add(1);
        shard
    }

    /// Lists the shard of a split, on the nodes of its parent. Does nothing if the shard is known.
    pub fn add_split(&mut self, origin: ShardOrigin) {
        if !self.shards.contains_key(&origin.shard)
            && let Some(nodes) = self.shards.get(&origin.parent).cloned()
        {
            self.shards.insert(origin.shard, nodes);
            self.origins.insert(origin.shard, origin);
            // The split may be older than a recovery of the parent.
            let copies = ShardCopies { recovery: 0, ..self.copies_of(origin.parent) };
            self.set_copies(origin.shard, copies);
            self.next_shard = self.next_shard.max(origin.shard.0.saturating_add(1));
        }
    }

    /// Takes a node out of the map, and keeps it from registering again by itself.
    pub fn remove_node(&mut self, name: &NodeName) {
        let Some(node) = self.nodes.remove(name) else { return };
        self.shards.values_mut().for_each(|nodes| nodes.retain(|other| other != name));
        if self.removed.len() >= NODES_MAX {
            self.removed.remove(0);
        }
        self.removed.push((name.clone(), node.directory));
    }

    /// Whether the node was removed, and has not joined again.
    #[must_use]
    pub fn is_removed(&self, name: &NodeName) -> bool {
        !self.nodes.contains_key(name) && self.removed.iter().any(|(other, _)| other == name)
    }

    /// Whether a shard lists the node.
    #[must_use]
    pub fn has_replica_on(&self, name: &NodeName) -> bool {
        self.shards.values().any(|nodes| nodes.contains(name))
    }

    /// The lowest version that a leader of shard 0 may write in `term`. The term jumps after lost
    /// writes, so the next map replaces all that the lost entries had.
    #[must_use]
    pub const fn first_version_in(term: Term) -> u64 {
        (term.0 / TERM_JUMP_MIN).saturating_mul(VERSIONS_SKIPPED).saturating_add(1)
    }
}

impl MapNode {
    /// A node without flags that is not leaving.
    #[must_use]
    pub fn new(directory: u128, addresses: ReplicaAddresses, zone: Zone) -> Self {
        Self { directory, addresses, zone, is_leaving: false, flags: NodeFlags::default() }
    }
}

impl Placement {
    /// Whether the map, and not `cluster.toml`, says where the replicas are.
    #[must_use]
    pub const fn follows_map(self) -> bool {
        !matches!(self, Self::Manual)
    }
}
