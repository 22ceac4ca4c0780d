//! Where a shard's leader is, and why it may not answer.

use nbd_model::{NodeName, ReplicaId, ShardOrigin, Term};
use nbd_rpc::Callee;

/// Where a shard's leader is, as far as this process knows.
///
/// The host process publishes routes over a watch channel. While the sender lives, requests wait
/// for a missing leader. Once the sender is dropped, they fail with [`GroupStopped`].
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Route {
    /// The leader's term.
    pub term: Term,
    /// The leader, if one is known.
    pub leader: Option<LeaderAddress>,
    /// The replica in this process leads and has applied an entry of its own term, so its store
    /// holds all acknowledged writes. Always false in a process without replicas.
    pub serving: bool,
}

/// A leader and how to reach it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LeaderAddress {
    pub replica: ReplicaId,
    pub node: NodeName,
    /// `host:port` of the gRPC server to call.
    pub grpc: String,
    /// The leader is in this process.
    pub local: bool,
    /// The leader is unreachable from here. `grpc` belongs to another node, which forwards.
    pub forwarded: bool,
}

impl LeaderAddress {
    /// The node that answers at `grpc`. Unknown if that node only forwards.
    #[must_use]
    pub fn callee(&self) -> Option<&NodeName> {
        (!self.forwarded).then_some(&self.node)
    }

    pub(crate) fn to_callee(&self) -> Callee {
        Callee { address: self.grpc.clone(), node: self.callee().cloned() }
    }
}

/// A node's NBD server. It serves all volumes of the node's shards, wherever their leaders are.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NbdAddress {
    pub node: NodeName,
    /// Host and port.
    pub nbd: String,
}

impl Route {
    /// The leader, unless it is local and not serving yet.
    #[must_use]
    pub fn usable(&self) -> Option<&LeaderAddress> {
        self.leader.as_ref().filter(|leader| !leader.local || self.serving)
    }

    /// Whether the route names a leader other than `current`.
    pub(crate) fn has_other_leader(&self, current: &LeaderAddress) -> bool {
        self.leader.as_ref().is_some_and(|leader| leader != current)
    }
}

/// The shard's group is unreachable for good, because this process is stopping or has failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the shard's group has stopped")]
pub struct GroupStopped;

/// Why a command has no outcome.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum RunError {
    /// Nothing was logged: the request did not reach a leader.
    #[error("this replica does not lead the shard")]
    NotLeader,
    /// The command may or may not have taken effect.
    #[error("leadership was lost meanwhile")]
    Lost,
    /// Nothing changed: a split has given the subject of the call to this shard.
    #[error("a split has moved the volume or its name to shard {}", .0.shard)]
    Moved(ShardOrigin),
    #[error(transparent)]
    Stopped(#[from] GroupStopped),
}
