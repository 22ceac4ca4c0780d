//! Nodes: the processes that host replicas.

use nbd_model::cluster_map::DiskName;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::{MemberRole, Timestamp};

/// Whether the control API can reach a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum NodeState {
    /// The node responds.
    Up,
    /// The node does not respond.
    Down,
}

/// A process that hosts replicas of shards.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Node {
    /// The node's name.
    #[schema(example = "nbd-1-1")]
    pub node: String,
    /// Whether the node is reachable.
    pub state: NodeState,
    /// Why the node is down. Absent if it is up.
    pub reason: Option<String>,
    /// A cordoned node leads a shard only if no other node can, and gets no new replicas.
    pub cordoned: bool,
    /// Software version, with `+COMMIT` if the program knows it. Absent if the node is down.
    pub version: Option<String>,
    /// Start time of the process. Absent if the node is down.
    pub started: Option<Timestamp>,
    /// Size of the file system with the node's data, in bytes, up to the greatest size of a file.
    /// Absent if the node is down.
    pub disk: Option<u64>,
    /// Free space within that size, in bytes. Absent if the node is down.
    pub disk_free: Option<u64>,
    /// Space available for new data, in bytes. Absent if the node is down.
    pub writable: Option<u64>,
    /// The node's gRPC address.
    pub grpc: String,
    /// The replicas that the node hosts.
    pub shards: Vec<NodeShard>,
    /// Nodes of one zone can fail together. Absent below format level 6.
    #[serde(default)]
    pub zone: Option<String>,
    /// The node gives its replicas away, and then leaves the cluster.
    #[serde(default)]
    pub leaving: bool,
    /// The percentage of `disk` that is not available for new data. Absent if the node is down.
    #[serde(default)]
    pub fill_percent: Option<u64>,
    /// When a node that is down last answered another node. Absent if this is unknown.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub down_since: Option<Timestamp>,
    /// Whether the node's data is on dm-crypt. Absent if the node is down, or cannot tell.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub encrypted: Option<bool>,
    /// The name of the node's machine, or its host if `init` or `join` has not set it up.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub machine: Option<String>,
}

/// A node that does not answer, on a machine with several disks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct DiskOutage {
    /// The node's name.
    pub node: String,
    /// The machine's name.
    pub machine: String,
    /// Whether no node of the machine answers.
    pub is_machine_down: bool,
}

impl DiskOutage {
    /// What is down, in words: the machine, or its disk.
    #[must_use]
    pub fn subject(&self) -> String {
        let Self { node, machine, is_machine_down } = self;
        if *is_machine_down {
            format!("machine {machine}")
        } else {
            format!("disk {node} of machine {machine}")
        }
    }
}

impl Node {
    /// The name that means this node alone, and not its whole machine.
    #[must_use]
    pub fn disk_name(&self) -> String {
        let is_machine = self.machine.as_ref() == Some(&self.node);
        if is_machine || DiskName::parse(&self.node).is_none() {
            DiskName { number: 1, machine: &self.node }.to_string()
        } else {
            self.node.clone()
        }
    }
}

/// A request to change a node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct UpdateNode {
    /// The node's new zone.
    #[schema(example = "rack-a", pattern = "^[A-Za-z0-9._-]{1,64}$")]
    pub zone: String,
}

/// A node's replica of a shard.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct NodeShard {
    /// The shard's number.
    pub shard: u32,
    /// The replica's id.
    pub replica: u64,
    /// The replica's role in its Raft group.
    pub role: MemberRole,
}

/// What a maintainer needs to know about a node. It contains no volume data.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct NodeDiagnostics {
    /// The node's name.
    pub node: String,
    /// The effective settings, as `nbd-replica --check-config` prints them.
    pub settings: String,
    /// The node's metrics, in the text format of Prometheus.
    pub metrics: String,
    /// The latest warnings and information lines of the process, oldest first.
    pub log: Vec<String>,
    /// Where writes have spent their time since the process started, in their order.
    #[serde(default)]
    pub stages: Vec<WriteStage>,
}

/// One stage of the writes at a leader.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct WriteStage {
    /// The label `stage` of the metric `request_stage_seconds`.
    #[schema(example = "fsync")]
    pub stage: String,
    /// The number of measurements.
    pub count: u64,
    /// Their mean, in microseconds.
    pub mean_us: u64,
}
