//! What the planner decides.

use nbd_model::{MoveReason, NodeName, ReplicaId, ShardId};

use crate::obstacle::Obstacle;

/// The next step towards a healthy and even cluster.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Plan {
    /// All of these can start at once. The most urgent comes first.
    pub actions: Vec<Action>,
    /// Also has the orders that no report shows yet.
    pub running: Vec<RunningMove>,
    /// Also has the orders that no report shows yet.
    pub splitting: Vec<RunningSplit>,
    pub obstacles: Vec<Obstacle>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    /// Replaces the replica `old` by a new one on the node `to`.
    Move {
        shard: ShardId,
        /// All voters and learners, sorted. The order is stale if the shard has other members.
        members: Vec<ReplicaId>,
        old: ReplicaId,
        from: NodeName,
        to: NodeName,
        reason: MoveReason,
        bytes: u64,
    },
    /// Gives a shard with too few voters a further replica on the node `to`.
    Add {
        shard: ShardId,
        /// As in a move.
        members: Vec<ReplicaId>,
        to: NodeName,
        bytes: u64,
    },
    /// Ends a move that the planner has started.
    Cancel {
        shard: ShardId,
        old: ReplicaId,
        new: ReplicaId,
        from: NodeName,
        to: NodeName,
        reason: CancelReason,
    },
    /// Gives about half of the shard's `bytes` to a new shard on the same nodes.
    Split {
        shard: ShardId,
        /// All voters, sorted. The order is stale if the shard has other members.
        members: Vec<ReplicaId>,
        leader: NodeName,
        reason: SplitReason,
        bytes: u64,
    },
    /// Makes `replica`, on the node `to`, the leader.
    Transfer { shard: ShardId, replica: ReplicaId, from: NodeName, to: NodeName },
    /// Takes a leaving node without members out of the map.
    Forget { node: NodeName },
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RunningMove {
    pub shard: ShardId,
    pub from: NodeName,
    pub to: NodeName,
    /// `None` if an operator has started the replacement.
    pub reason: Option<MoveReason>,
    /// The size of a complete replica.
    pub bytes: u64,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RunningSplit {
    pub shard: ShardId,
    pub leader: NodeName,
    /// `None` once the shard has applied the split, and only waits for the new shard.
    pub reason: Option<SplitReason>,
    pub bytes: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SplitReason {
    /// The shard takes too much of its smallest node.
    LargeShard,
    /// The cluster has too few replicas for its nodes.
    FewShards,
}

impl SplitReason {
    pub const ALL: [Self; 2] = [Self::LargeShard, Self::FewShards];

    /// The word for logs, metrics and the control API.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::LargeShard => "large_shard",
            Self::FewShards => "few_shards",
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum CancelReason {
    /// The target has been silent for too long.
    TargetDead,
    /// The target is leaving, or it now shares its zone with another member.
    TargetUnfit,
    /// The replica that a repair would replace has caught up.
    Returned,
    /// Clients write faster than a balancing move copies.
    Outpaced,
    /// The copy makes no progress.
    Stalled,
    /// A repair needs the shard, the target or the sender.
    Preempted,
}

impl CancelReason {
    pub const ALL: [Self; 6] = [
        Self::TargetDead,
        Self::TargetUnfit,
        Self::Returned,
        Self::Outpaced,
        Self::Stalled,
        Self::Preempted,
    ];

    /// The word for logs, metrics and the control API.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::TargetDead => "target_dead",
            Self::TargetUnfit => "target_unfit",
            Self::Returned => "returned",
            Self::Outpaced => "outpaced",
            Self::Stalled => "stalled",
            Self::Preempted => "preempted",
        }
    }
}
