//! Load balancers, as the nodes know them from their reports.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// A load balancer. Its name and address identify it across restarts and takeovers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Balancer {
    /// The load balancer's name.
    #[schema(example = "lb-1")]
    pub name: String,
    /// The address on which it listens for NBD clients. If it listens on all interfaces, this is
    /// the address of its machine, as far as that is known. Null if it runs an earlier release.
    pub address: Option<String>,
    /// Whether it accepts clients.
    pub state: BalancerState,
    /// Seconds since its last report.
    pub silent_seconds: u64,
    /// Software version, as that of a node. Absent while all nodes of shard 0 run version 0.1.0.
    #[serde(default)]
    pub version: Option<String>,
}

/// Whether a load balancer accepts clients.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum BalancerState {
    /// It reports to the nodes.
    Up,
    /// Its reports have ended without notice. It has failed, or cannot reach the nodes.
    Silent,
    /// It was stopped on purpose. It is listed only if it was the last one.
    Stopped,
}

/// Where clients attach volumes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ClusterAddresses {
    /// The load balancers that run, as `HOST:PORT`.
    pub nbd: Vec<String>,
    /// Whether at least one of them refuses clients without TLS.
    pub requires_tls: bool,
    /// The host and port of each control API. Empty unless the cluster holds the CA's record.
    #[serde(default)]
    pub api: Vec<String>,
    /// The present CAs and revocations, if the cluster holds the CA's record.
    #[serde(default)]
    pub trust: Option<crate::enrolment::Trust>,
    /// The caller should store `trust`, and then renew its certificate.
    #[serde(default)]
    pub renewal_due: bool,
}
