//! What keeps the planner from an action.

use std::time::Duration;

use nbd_model::cluster_map::{FILL_PERCENT_MAX, NODE_REPLICAS_MAX};
use nbd_model::{MoveReason, NodeName, ShardId, Zone};

/// The text of each says what the planner cannot do, why, and the remedy.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Obstacle {
    #[error("the planner has just started, and lacks some reports: wait a few seconds")]
    Starting,
    #[error(
        "nothing moves, because {silent} of {nodes} nodes are silent, which is more than a third: \
         check the network, start these nodes, or give lost ones up with `nbdctl node remove`"
    )]
    ManySilent { silent: usize, nodes: usize },
    #[error(
        "shard {shard} cannot change, because no leader with a majority reports: start its nodes, \
         or see `nbdctl recover --help` if they are lost"
    )]
    NoMajority { shard: ShardId },
    #[error("shard {shard} is new, and has not reported yet: wait a few seconds")]
    NewShard { shard: ShardId },
    #[error(
        "the move of shard {shard} to node {to} makes no progress, and the planner may not cancel \
         it: read the logs of that node and of the shard's leader"
    )]
    Stalled { shard: ShardId, to: NodeName },
    #[error(
        "the last {failures} moves to node {node} did not start: the log of the leader of shard 0 \
         has the errors"
    )]
    OrdersFail { node: NodeName, failures: u32 },
    #[error("shard {shard} cannot leave node {from} ({}), because {by}", reason.as_str())]
    Blocked { shard: ShardId, from: NodeName, reason: MoveReason, by: Blocker },
    #[error("shard {shard} has fewer than its {wanted} voters, because {by}")]
    FewVoters { shard: ShardId, wanted: usize, by: Blocker },
}

/// Why a replica stays on a node that it should leave, or why a shard gets no further one.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Blocker {
    /// `vacant` is the zone that the replica leaves, and `taken` has those of the other members.
    #[error("no other node is in a free zone: add a node {}", place(vacant.as_ref(), taken))]
    NoZone { vacant: Option<Zone>, taken: Vec<Zone> },
    #[error(
        "each possible target is silent or cordoned, or its disk hangs: start or uncordon node \
         {node}, or add a node in zone {zone}"
    )]
    Unavailable { node: NodeName, zone: Zone },
    #[error("each possible target has {NODE_REPLICAS_MAX} replicas: add a node in zone {zone}")]
    ReplicaLimit { zone: Zone },
    #[error(
        "no possible target stays below {FILL_PERCENT_MAX} % full with {} MiB more: free disk \
         space, or add a node in zone {zone}",
        bytes.div_ceil(1 << 20)
    )]
    NoSpace { bytes: u64, zone: Zone },
    #[error("node {node} rests for an hour after a stalled copy: check its disk and its log")]
    Resting { node: NodeName },
    #[error("node {node} must first delete an old replica: wait, or read its log")]
    OldReplica { node: NodeName },
    #[error(
        "node {node} keeps old data of the shard, which may have lost writes: read its log, and \
         discard the data with `nbdctl shard add`, or add a node"
    )]
    KeptReplica { node: NodeName },
    #[error("node {node} is busy with other copies: wait for them")]
    NodeBusy { node: NodeName },
    #[error("another change of the shard comes first: wait for it")]
    ShardBusy,
    #[error("its replica on node {node} is silent or lags: start that node, or wait")]
    Degraded { node: NodeName },
    #[error("the node may still return: start it, remove it, or wait {} s", left.as_secs().max(1))]
    MayReturn { left: Duration },
    #[error(
        "only the shard's leader misses the node: check its log, and its link to node {leader}"
    )]
    Disputed { leader: NodeName },
}

impl Obstacle {
    /// One word for programs.
    #[must_use]
    pub const fn kind(&self) -> &'static str {
        match self {
            Self::Starting => "starting",
            Self::ManySilent { .. } => "many_silent",
            Self::NoMajority { .. } => "no_majority",
            Self::NewShard { .. } => "new_shard",
            Self::Stalled { .. } => "stalled",
            Self::OrdersFail { .. } => "orders_fail",
            Self::Blocked { by, .. } | Self::FewVoters { by, .. } => match by {
                Blocker::NoZone { .. } => "no_zone",
                Blocker::Unavailable { .. } => "target_unavailable",
                Blocker::ReplicaLimit { .. } => "replica_limit",
                Blocker::NoSpace { .. } => "no_space",
                Blocker::Resting { .. } => "target_rests",
                Blocker::KeptReplica { .. } => "kept_replica",
                Blocker::OldReplica { .. } => "old_replica",
                Blocker::NodeBusy { .. } | Blocker::ShardBusy => "busy",
                Blocker::Degraded { .. } => "degraded",
                Blocker::MayReturn { .. } => "may_return",
                Blocker::Disputed { .. } => "disputed",
            },
        }
    }

    #[must_use]
    pub const fn shard(&self) -> Option<ShardId> {
        match self {
            Self::Starting | Self::ManySilent { .. } | Self::OrdersFail { .. } => None,
            Self::NoMajority { shard }
            | Self::NewShard { shard }
            | Self::Stalled { shard, .. }
            | Self::Blocked { shard, .. }
            | Self::FewVoters { shard, .. } => Some(*shard),
        }
    }

    /// False if waiting is enough.
    #[must_use]
    pub const fn needs_operator(&self) -> bool {
        use Blocker::{Degraded, MayReturn, NodeBusy, OldReplica, ShardBusy};
        match self {
            Self::Starting | Self::NewShard { .. } => false,
            Self::Blocked { by, .. } | Self::FewVoters { by, .. } => !matches!(
                by,
                OldReplica { .. }
                    | NodeBusy { .. }
                    | ShardBusy
                    | Degraded { .. }
                    | MayReturn { .. }
            ),
            _ => true,
        }
    }
}

fn place(vacant: Option<&Zone>, taken: &[Zone]) -> String {
    let taken: Vec<_> = taken.iter().map(Zone::as_str).collect();
    match vacant {
        Some(zone) => format!("in zone {zone}, or in a new zone"),
        None if taken.is_empty() => "in any zone".to_owned(),
        None => format!("in another zone than {}", taken.join(" and ")),
    }
}
