//! The cluster as a whole.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::CopyAges;

/// The health of a shard or of the cluster, ordered from best to worst.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum HealthStatus {
    /// All replicas are healthy.
    Ok,
    /// I/O is served, but a replica is missing, lagging or low on disk space.
    Degraded,
    /// I/O is not served. Requests wait.
    Down,
}

/// A summary of the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Cluster {
    /// The cluster's name.
    pub name: String,
    /// The cluster ID, as 32 hexadecimal digits. Absent below format level 2, and until all shards
    /// are known to have it.
    #[serde(default)]
    pub id: Option<String>,
    /// Whether the configuration of the control API has the key `cluster_id`.
    #[serde(default)]
    pub id_pinned: bool,
    /// Describes a recent contact with a node of another cluster. Absent if there was none.
    #[serde(default)]
    pub id_conflict: Option<String>,
    /// Advises to set the key `cluster_id`. Absent if that is done, not needed or not safe now.
    #[serde(default)]
    pub id_advice: Option<String>,
    /// Software version of the control API.
    pub version: String,
    /// The worst health of any shard.
    pub health: HealthStatus,
    /// Number of shards.
    pub shards: u32,
    /// Number of nodes.
    pub nodes: u32,
    /// Number of reachable nodes.
    pub nodes_up: u32,
    /// Number of volumes in the reachable shards.
    pub volumes: u64,
    /// Total size of the volumes, in bytes.
    pub provisioned: u64,
    /// The size of a node's volumes in percent of the space that it has for them: the highest value
    /// of all nodes. Above 100, the volumes cannot all be filled. Absent if it is unknown.
    #[serde(default)]
    pub provisioned_percent: Option<u64>,
    /// Disk space used by the volumes, in bytes, counting one replica of each.
    pub allocated: u64,
    /// Total number of sessions.
    pub sessions: u64,
    /// Unreachable shards. Their volumes and sessions are not counted.
    #[serde(default)]
    pub missing_shards: Vec<u32>,
    /// Cordoned nodes, according to the reachable shards.
    #[serde(default)]
    pub cordoned: Vec<String>,
}

/// The health of the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ClusterHealth {
    /// The worst health of any shard.
    pub status: HealthStatus,
    /// The health of each shard.
    pub shards: Vec<ShardHealth>,
    /// Causes of present or coming trouble. They do not change the status.
    #[serde(default)]
    pub warnings: Vec<HealthWarning>,
    /// The ages of backups and standby copies. Absent if no volume has any.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub copies: Vec<CopyAges>,
    /// Which losses the cluster survives now, as text for people. Absent without the setting
    /// `replicas`, and while a shard is down.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub survives: Option<String>,
    /// Number of volumes without the label of a backup, in the reachable shards. Absent if it is 0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub never_backed_up: Option<u64>,
    /// The silent nodes of machines with several disks. Absent if there are none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub disk_outages: Vec<crate::DiskOutage>,
}

impl ClusterHealth {
    /// One line for each advice, with the shards to which it applies: `shards 0, 1: start nbd-2`.
    #[must_use]
    pub fn advice(&self) -> Vec<String> {
        let mut groups: Vec<(&str, Vec<String>)> = Vec::new();
        for of_shard in &self.shards {
            let Some(advice) = of_shard.advice.as_deref() else { continue };
            match groups.iter_mut().find(|(other, _)| *other == advice) {
                Some((_, shards)) => shards.push(of_shard.shard.to_string()),
                None => groups.push((advice, vec![of_shard.shard.to_string()])),
            }
        }
        let line = |(advice, shards): (&str, Vec<String>)| {
            let s = if shards.len() == 1 { "" } else { "s" };
            format!("shard{s} {}: {advice}", shards.join(", "))
        };
        groups.into_iter().map(line).collect()
    }
}

/// A problem that the operator should fix.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct HealthWarning {
    /// The cause, such as `disk_slow`, `disk_hung`, `disk_nearly_full`, `clock_skew` or
    /// `link_down`. Later versions can add kinds.
    #[schema(example = "disk_slow")]
    pub kind: String,
    /// The node that has the problem. Absent if it is no single node.
    pub node: Option<String>,
    /// For `link_down`, the node that cannot be reached. For other kinds, the job, repository,
    /// receiver or control API that has the problem.
    pub peer: Option<String>,
    /// What is wrong.
    #[schema(example = "the disk of nbd-1-2 needs 900 ms for a write")]
    pub message: String,
    /// What to do.
    pub advice: String,
    /// Up to 10 of the volumes that have the problem. The one that has got it last is first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub volumes: Vec<String>,
    /// Number of volumes that have the problem. Absent if it is not about volumes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub volume_count: Option<u64>,
}

/// The health of one shard.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ShardHealth {
    /// The shard's number.
    pub shard: u32,
    /// Whether the shard serves I/O with full redundancy.
    pub status: HealthStatus,
    /// Why the shard is degraded or down. Absent if it is healthy.
    pub reason: Option<String>,
    /// How many more voters the shard can lose without stopping. Absent if this is unknown.
    #[serde(default)]
    pub spare_voters: Option<u32>,
    /// What the operator should know or do. Absent if there is nothing.
    #[serde(default)]
    pub advice: Option<String>,
    /// The configured nodes of the shard that do not answer the control API.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub down_nodes: Vec<String>,
    /// The copies of the shard's volumes. Absent if the shard is down.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub copies: Option<ShardCopies>,
    /// What happens next to the shard's lost replicas. Absent if it has none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub repair: Option<RepairState>,
    /// With the state `waiting`: the time until the repair starts, if the planner has told it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub repair_in_seconds: Option<u64>,
}

/// How many copies a shard has. A replica that does not vote yet is no copy.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
pub struct ShardCopies {
    /// The voters that follow the leader.
    pub working: usize,
    /// The voters that the shard should have.
    pub wanted: usize,
}

/// Whether the cluster replaces a lost replica by itself. Later versions can add states.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum RepairState {
    /// A repair is running.
    Running,
    /// Placement is manual or paused.
    NotAutomatic,
    /// No running node is in a zone that the other replicas leave free.
    NeedsMachine,
    /// The planner waits, because the node may return.
    Waiting,
    /// A state that this version does not know.
    #[serde(other)]
    Other,
}

impl ShardHealth {
    /// A shard of which only the status is known.
    #[must_use]
    pub const fn new(shard: u32, status: HealthStatus, reason: Option<String>) -> Self {
        Self {
            shard,
            status,
            reason,
            spare_voters: None,
            advice: None,
            down_nodes: Vec::new(),
            copies: None,
            repair: None,
            repair_in_seconds: None,
        }
    }
}

/// Whether some nodes can be stopped together without stopping a shard.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct StopCheck {
    /// Whether every shard keeps a healthy majority without the nodes.
    pub ok: bool,
    /// The nodes, sorted by name.
    pub nodes: Vec<String>,
    /// The shards that would lack a healthy majority.
    pub blockers: Vec<StopBlocker>,
}

/// A shard that would lack a healthy majority.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct StopBlocker {
    /// The shard's number.
    pub shard: u32,
    /// Whether the nodes host all voters of the shard.
    pub all_voters: bool,
    /// Whether the nodes host a replica of the shard.
    pub hosted: bool,
    /// Whether the other replicas are all healthy, so that the shard only has too few voters.
    pub others_healthy: bool,
    /// A sentence that names the shard and the cause.
    #[schema(example = "shard 0 would lose its majority: nbd-1-3 is down")]
    pub reason: String,
}

impl StopBlocker {
    /// Whether a drain fails because of this shard. A shard that is small by design does not fail
    /// it, and neither does a shard on other nodes.
    #[must_use]
    pub const fn fails_drain(&self) -> bool {
        self.hosted && !self.others_healthy
    }
}
