//! The format levels of the cluster.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The format levels of the shards, and what keeps them from rising.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Upgrade {
    /// The lowest format level of any reachable shard.
    pub level: u32,
    /// The highest format level that any reachable node supports.
    pub target_level: u32,
    /// The format level of each shard.
    pub shards: Vec<ShardLevel>,
    /// What keeps shards from reaching `target_level`. Empty if the level can be raised.
    pub blockers: Vec<UpgradeBlocker>,
}

/// The format level of one shard.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ShardLevel {
    /// The shard's number.
    pub shard: u32,
    /// Absent if the shard does not answer.
    pub level: Option<u32>,
}

/// A process that is not ready for the target level, or a shard that does not answer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct UpgradeBlocker {
    /// The shard that cannot be raised.
    pub shard: u32,
    /// The name of the node or load balancer. Absent if the whole shard does not answer.
    pub process: Option<String>,
    /// Why the process is not ready, and what to do.
    pub reason: String,
}
