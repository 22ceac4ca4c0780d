//! Restarts of the machines that `nbdctl init` and `nbdctl join` have set up.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// What can restart, and what prevents a restart now.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct RestartStatus {
    /// The version of the cluster map that this control API has.
    pub map_version: u64,
    /// The machines that obey an order to restart, by name.
    pub machines: Vec<MachineProcesses>,
    /// The processes that were set up in another way, such as `node nbd-1-1`.
    pub skipped: Vec<String>,
    /// Why no machine may restart now.
    pub blockers: Vec<String>,
    /// The shards with fewer than three voters. A restart pauses them, and needs `force`.
    pub small_shards: Vec<u32>,
    /// Some volumes whose clients could not reconnect with their certificates. A restart takes the
    /// disk from these clients, and needs `force`.
    #[serde(default)]
    pub outdated_clients: Vec<String>,
}

/// The processes that one order restarts. A machine gets one order for each of its disks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct MachineProcesses {
    /// The name of the node. For the first disk, that is the machine's name.
    pub machine: String,
    /// Whether an earlier entry has the load balancer and the control API of this machine.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_further_disk: bool,
    /// The node. Null if it does not answer.
    pub node: Option<RunningProcess>,
    /// The load balancer. Null if it does not report.
    pub balancer: Option<RunningProcess>,
    /// The control API. Null if it does not answer.
    pub control: Option<RunningProcess>,
    /// Why the node has refused the latest order. Null if it has not.
    pub refusal: Option<String>,
}

/// One run of a program.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct RunningProcess {
    /// Changes with each start.
    pub instance: String,
    /// The release and its commit.
    pub version: String,
}

/// A request to restart one machine.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct RestartMachine {
    /// The machine's name.
    pub machine: String,
    /// The present instance of its node. A repeated request thus causes no second restart.
    pub instance: String,
    /// Accept that shards with fewer than three voters pause, and that outdated clients stop.
    #[serde(default)]
    pub force: bool,
}

/// An order that the cluster has recorded. The node can still refuse it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct RestartOrdered {
    /// A status with a lower version may describe an earlier order.
    pub map_version: u64,
}
