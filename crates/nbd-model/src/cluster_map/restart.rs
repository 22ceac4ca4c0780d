//! The part of the map that makes one machine restart.

use crate::ids::NodeName;

/// Maximum length of the reason for a refusal.
pub const REFUSAL_BYTES_MAX: usize = u8::MAX as usize;

/// The latest order to restart a machine. It stays in the map until the next one replaces it.
///
/// Each process draws a random number at its start, its instance. The order names instances, so it
/// means nothing to the processes that start afterwards.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RestartOrder {
    /// The name of the machine and of its node.
    pub machine: NodeName,
    /// The instance of the node.
    pub node: u64,
    /// The instance of the load balancer, or 0.
    pub balancer: u64,
    /// The instance of the control API, or 0.
    pub control: u64,
    /// No process obeys after this time, in milliseconds since 1970.
    pub expires_ms: u64,
    /// Shards with fewer than three voters may pause.
    pub force: bool,
    /// The node's answer.
    pub stage: RestartStage,
}

/// What the node has decided about an order.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RestartStage {
    /// The node has not answered. Nothing stops yet.
    Ordered,
    /// The processes stop. No other order is accepted until the node has returned.
    Accepted,
    /// The node keeps running, for this reason.
    Refused(String),
}
