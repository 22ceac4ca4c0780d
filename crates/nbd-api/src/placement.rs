//! Automatic placement: its settings, and what the planner does.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// Who places the replicas.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum Placement {
    /// The operator does, with `cluster.toml`.
    Manual,
    /// The planner does.
    Auto,
    /// The planner starts nothing, not even a repair.
    Paused,
}

impl Placement {
    /// The word in JSON.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Manual => "manual",
            Self::Auto => "auto",
            Self::Paused => "paused",
        }
    }
}

/// The settings of the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ClusterSettings {
    /// Who places the replicas.
    pub placement: Placement,
    /// How long a node may be silent before other nodes take over its replicas.
    pub replace_after_seconds: u64,
    /// How long a deleted volume can be undeleted. 0 makes deletions final.
    #[serde(default)]
    pub keep_deleted_seconds: u64,
    /// The planner gives each shard at least this many voters. With 0, each keeps its own number.
    #[serde(default)]
    pub replicas: u32,
    /// Whether the first attach creates a volume. Absent while `cluster.toml` decides.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub auto_create: Option<bool>,
    /// The size of a volume that is created without one. Absent while `cluster.toml` decides.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub default_size: Option<u64>,
    /// The bytes per second that one machine receives for repairs and moves. Absent by default,
    /// which is 128 MiB for each of its disks, up to 512 MiB.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub copy_rate: Option<u64>,
}

/// A request to change the settings of the cluster. An absent field keeps its value.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct UpdateCluster {
    /// `auto` or `paused`. Placement never returns to `manual`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub placement: Option<Placement>,
    /// How long a node may be silent before other nodes take over its replicas.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false, minimum = 1, maximum = 31_536_000)]
    pub replace_after_seconds: Option<u64>,
    /// How long volumes that are deleted from now on can be undeleted. 0 makes deletions final.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false, maximum = 31_536_000)]
    pub keep_deleted_seconds: Option<u64>,
    /// The least number of voters in each shard, or 0. Needs format level 7.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false, maximum = 6)]
    pub replicas: Option<u32>,
    /// Whether the first attach creates a volume. Refused while a node has a `cluster.toml`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    pub auto_create: Option<bool>,
    /// The size of a volume that is created without one. Refused while a node has a `cluster.toml`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false, minimum = 4096, multiple_of = 512)]
    pub default_size: Option<u64>,
    /// The bytes per second that one machine receives for repairs and moves: at least 1 MiB, or 0
    /// for the default. Needs format level 8.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    pub copy_rate: Option<u64>,
}

/// What the planner does next, and what blocks it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Plan {
    /// Rises with each change of the nodes, their shards or the settings.
    pub map_version: u64,
    /// The settings of placement.
    #[serde(flatten)]
    pub settings: ClusterSettings,
    /// Running moves come first. The others start only if placement is `auto`.
    pub actions: Vec<PlannedAction>,
    /// What the planner should do, but cannot.
    pub obstacles: Vec<PlanObstacle>,
}

impl Plan {
    /// The state of one of the plan's actions, for people.
    #[must_use]
    pub const fn state_of(&self, action: &PlannedAction) -> &'static str {
        match self.settings.placement {
            _ if action.running => "running",
            Placement::Auto => "next",
            Placement::Manual | Placement::Paused => "held",
        }
    }
}

/// One step of the planner.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct PlannedAction {
    /// `move` or `add` for a replica, `cancel` for a running move, `transfer` for a leadership, or
    /// `split` for a shard. Later versions can add kinds.
    pub kind: String,
    /// The shard's number.
    pub shard: u32,
    /// The node that gives up the replica or the leadership. Empty for `add`.
    pub from: String,
    /// The node that takes over. Empty for a split.
    pub to: String,
    /// One word, such as `repair`, `zone`, `removal`, `full`, `balance` or `operator`.
    pub reason: String,
    /// The size of the replica that moves, in bytes.
    pub bytes: u64,
    /// Whether the action has started.
    pub running: bool,
}

/// Something that keeps the planner from an action.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct PlanObstacle {
    /// One word for programs. Later versions can add kinds.
    pub kind: String,
    /// The affected shard. Absent if it is no single shard.
    pub shard: Option<u32>,
    /// What the planner cannot do, why, and the remedy.
    pub message: String,
    /// False if waiting is enough.
    pub needs_operator: bool,
    /// The node that a replica of the shard cannot leave.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
    /// Why the replica should leave that node, in the word of an action.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
    /// The part of `message` that says why the shard cannot change, and the remedy.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cause: Option<String>,
    /// How long the planner still waits for a silent node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub seconds_left: Option<u64>,
}
