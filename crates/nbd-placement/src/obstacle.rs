//! What keeps the planner from an action.

use std::time::Duration;

use nbd_model::cluster_map::{FILL_PERCENT_MAX, NODE_REPLICAS_MAX};
use nbd_model::{MoveReason, NodeName, ObstacleKind, ShardId, Zone};

const NO_MAJORITY: &str = "no leader with a majority reports: start its nodes, or see `nbdctl \
    recover --help` if they are lost";

/// The text of each says what the planner cannot do, why, and the remedy.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Obstacle {
    #[error("the planner has just started, and lacks some reports: wait a few seconds")]
    Starting,
    #[error(
        "nothing moves, because {silent} of {nodes} nodes are silent, which amounts to more than \
         a third of the machines: check the network, start these nodes, or give lost ones up with \
         `nbdctl node remove`, or `nbdctl disk rm` for single disks"
    )]
    ManySilent { silent: usize, nodes: usize },
    #[error("shard {shard} cannot change, because {NO_MAJORITY}")]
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
         space, or add a disk or a node in zone {zone}",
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
    #[error("the machine of node {node} is busy with other copies: wait for them")]
    NodeBusy { node: NodeName },
    #[error("node {node} first makes room for it, by giving other replicas away: wait for that")]
    MakingRoom { node: NodeName },
    #[error("another change of the shard comes first: wait for it")]
    ShardBusy,
    #[error("its replica on node {node} is silent or lags: start that node, or wait")]
    Degraded { node: NodeName },
    #[error(
        "the node may still return, so the planner seeks no other yet: start it, or wait {} s",
        left.as_secs().max(1)
    )]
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
        self.code().into_str()
    }

    const fn code(&self) -> ObstacleKind {
        match self {
            Self::Starting => ObstacleKind::Starting,
            Self::ManySilent { .. } => ObstacleKind::ManySilent,
            Self::NoMajority { .. } => ObstacleKind::NoMajority,
            Self::NewShard { .. } => ObstacleKind::NewShard,
            Self::Stalled { .. } => ObstacleKind::Stalled,
            Self::OrdersFail { .. } => ObstacleKind::OrdersFail,
            Self::Blocked { by, .. } | Self::FewVoters { by, .. } => match by {
                Blocker::NoZone { .. } => ObstacleKind::NoZone,
                Blocker::Unavailable { .. } => ObstacleKind::TargetUnavailable,
                Blocker::ReplicaLimit { .. } => ObstacleKind::ReplicaLimit,
                Blocker::NoSpace { .. } => ObstacleKind::NoSpace,
                Blocker::Resting { .. } => ObstacleKind::TargetRests,
                Blocker::KeptReplica { .. } => ObstacleKind::KeptReplica,
                Blocker::OldReplica { .. } => ObstacleKind::OldReplica,
                Blocker::NodeBusy { .. } | Blocker::MakingRoom { .. } | Blocker::ShardBusy => {
                    ObstacleKind::Busy
                }
                Blocker::Degraded { .. } => ObstacleKind::Degraded,
                Blocker::MayReturn { .. } => ObstacleKind::MayReturn,
                Blocker::Disputed { .. } => ObstacleKind::Disputed,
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

    /// Why the shard cannot change, and the remedy. The text does not name the shard.
    #[must_use]
    pub fn cause(&self) -> Option<String> {
        match self {
            Self::NoMajority { .. } => Some(NO_MAJORITY.to_owned()),
            Self::Blocked { by, .. } => Some(by.to_string()),
            _ => None,
        }
    }

    /// False if waiting is enough.
    #[must_use]
    pub const fn needs_operator(&self) -> bool {
        use Blocker::{Degraded, MakingRoom, MayReturn, NodeBusy, OldReplica, ShardBusy};
        match self {
            Self::Starting | Self::NewShard { .. } => false,
            Self::Blocked { by, .. } | Self::FewVoters { by, .. } => !matches!(
                by,
                OldReplica { .. }
                    | NodeBusy { .. }
                    | MakingRoom { .. }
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
