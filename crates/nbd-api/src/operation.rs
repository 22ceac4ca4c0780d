//! Long-running operations.
//!
//! The id describes the goal, so any control API process can derive an operation's state from the
//! cluster. Only backups and restores have a record, in the cluster map.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The type of an operation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum OperationKind {
    /// Adds a replica to a shard.
    Add,
    /// Replaces a replica with a new one.
    Replace,
    /// Copies missing data to a replica that fell behind.
    Resync,
    /// Moves leadership away from a node.
    Drain,
    /// Copies the data that a volume inherits from its parent.
    Flatten,
    /// Moves all replicas away from a node, and takes it out of the cluster.
    Remove,
    /// One run of a backup job.
    Backup,
    /// Restores a volume from a repository.
    Restore,
}

/// The state of an operation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum OperationState {
    /// The operation is in progress.
    Running,
    /// The operation succeeded.
    Done,
    /// The operation was cancelled or can no longer succeed.
    Ended,
}

/// A long-running operation.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Operation {
    /// The id to use in `/operations/{id}`.
    #[schema(example = "replace-0-2-4")]
    pub id: String,
    /// The type of the operation.
    pub kind: OperationKind,
    /// The current state.
    pub state: OperationState,
    /// A human-readable description of the state.
    pub message: String,
    /// The affected shard, if any.
    pub shard: Option<u32>,
    /// The node that hosts the affected replica, or the node being drained or removed.
    pub node: Option<String>,
    /// Progress so far. Absent if unknown.
    pub progress: Option<Progress>,
    /// Whether the operation can be cancelled in its current state.
    pub cancellable: bool,
    /// Why the planner moves the replica: `repair`, `zone`, `removal`, `full` or `balance`. Absent
    /// for other operations, and after the move.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
}

/// The progress of an operation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Progress {
    /// Completed work, in `unit`.
    pub done: u64,
    /// Total work, in `unit`.
    pub total: u64,
    /// The unit of `done` and `total`: `bytes`, `shards` or `volumes`.
    pub unit: ProgressUnit,
    /// Estimated seconds remaining. Absent if unknown.
    pub seconds_left: Option<u64>,
}

/// The unit in which progress is measured.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum ProgressUnit {
    /// Bytes copied to a replica or a volume.
    Bytes,
    /// Shards that a drained node no longer leads.
    Shards,
    /// Volumes that a job has tried.
    Volumes,
}

/// A server-sent event in the stream of a watched operation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct OperationEvent {
    /// The event type, which determines the content of `data`.
    pub event: OperationEventKind,
    /// JSON: an [`Operation`], or a [`Problem`](crate::Problem).
    #[schema(content_media_type = "application/json")]
    pub data: String,
}

/// The type of a server-sent event.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum OperationEventKind {
    /// The operation's initial state, or its state after a change.
    Operation,
    /// The operation's state cannot be determined, temporarily or permanently.
    Problem,
}

impl OperationEventKind {
    /// The value of the `event` field in the stream.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Operation => "operation",
            Self::Problem => "problem",
        }
    }
}
