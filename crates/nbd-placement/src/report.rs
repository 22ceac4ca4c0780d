//! What each node tells the planner.

use std::time::Duration;

use nbd_model::{
    ClusterMap, LogIndex, MoveReason, NodeName, ReplicaId, ShardCopies, ShardId, Term,
};

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeReport {
    pub node: NodeName,
    pub capacity_bytes: u64,
    pub free_bytes: u64,
    /// The process runs, but its disk finishes no write.
    pub is_disk_hung: bool,
    /// The disk would delay the clients of a leader. This is no reason to move a replica.
    pub declines_leadership: bool,
    /// All replicas on the node's disk, also removed ones that it has not deleted yet.
    pub replicas: Vec<ReplicaReport>,
    /// The shards that the node leads.
    pub led: Vec<ShardReport>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReplicaReport {
    pub shard: ShardId,
    /// The disk space that the replica takes now.
    pub bytes: u64,
    /// A number that changes while the replica catches up.
    pub progress: u64,
    /// The replica is superseded or removed, and keeps its data.
    pub has_stopped: bool,
}

/// A shard as its leader sees it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ShardReport {
    pub shard: ShardId,
    /// With `applied`, tells the newer of two reports.
    pub term: Term,
    pub applied: LogIndex,
    /// The disk space that a complete replica takes.
    pub bytes: u64,
    pub writes_per_second: u64,
    /// Voters and learners. After the change of a disk, a node can have one of each.
    pub members: Vec<MemberReport>,
    pub moves: Vec<MoveReport>,
    /// All nodes that this shard knows as cordoned, also those without a member.
    pub cordoned: Vec<NodeName>,
    pub preferred_leaders: Vec<NodeName>,
    /// The shards that were split from this one, oldest first.
    pub splits: Vec<ShardId>,
    /// The last split has not ended, so `bytes` may still include the new shard.
    pub is_splitting: bool,
    /// The shard has two large parts, and no learner, split, pending clone or flatten.
    pub can_split: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MemberReport {
    pub replica: ReplicaId,
    pub node: NodeName,
    pub is_voter: bool,
    /// The member answers, and has nearly all committed entries.
    pub has_caught_up: bool,
    /// How long this leader has missed the member. `None` while the member answers.
    pub silent_for: Option<Duration>,
}

/// A replacement in progress.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MoveReport {
    pub old: ReplicaId,
    pub new: ReplicaId,
    pub from: NodeName,
    pub to: NodeName,
    /// `None` if an operator has started the replacement.
    pub reason: Option<MoveReason>,
    /// Clients write faster than the new replica copies, so its passes do not shrink.
    pub is_outpaced: bool,
}

impl NodeReport {
    pub(crate) fn replica(&self, shard: ShardId) -> Option<&ReplicaReport> {
        self.replicas.iter().find(|replica| replica.shard == shard)
    }

    /// The used space that belongs to no replica.
    pub(crate) fn other_bytes(&self) -> f64 {
        let replicas: f64 = self.replicas.iter().map(|replica| replica.bytes as f64).sum();
        self.capacity_bytes.saturating_sub(self.free_bytes) as f64 - replicas
    }
}

impl ShardReport {
    /// The record that `map` should have of this shard.
    #[must_use]
    pub fn copies_in(&self, map: &ClusterMap) -> ShardCopies {
        let is_member = |id| self.members.iter().any(|member| member.replica == id);
        let is_replaced = |id| self.moves.iter().any(|it| it.old == id && is_member(it.new));
        let staying = self.members.iter().filter(|member| !is_replaced(member.replica));
        map.copies_of(self.shard)
            .after(self.term, staying.map(|it| (it.node.as_str(), it.is_voter)))
    }

    pub(crate) fn member_ids(&self) -> Vec<ReplicaId> {
        let mut ids: Vec<_> = self.members.iter().map(|member| member.replica).collect();
        ids.sort_unstable();
        ids
    }

    /// The members that should be catching up, with their nodes and with repeats.
    pub(crate) fn copies(&self) -> impl Iterator<Item = (ReplicaId, &NodeName)> {
        let is_behind = |it: &MemberReport| !it.has_caught_up && it.silent_for.is_none();
        let behind = self.members.iter().filter(move |it| !it.is_voter || is_behind(it));
        let targets = self.moves.iter().map(|running| (running.new, &running.to));
        behind.map(|member| (member.replica, &member.node)).chain(targets)
    }

    /// The nodes of members and moves, with repeats. A move begins before its learner is a member.
    pub(crate) fn nodes(&self) -> impl Iterator<Item = &NodeName> {
        let targets = self.moves.iter().map(|running| &running.to);
        self.members.iter().map(|member| &member.node).chain(targets)
    }
}
