//! Begins and cancels the moves that the planner orders.
//!
//! The planner acts on reports that are seconds old, and a former planner may still send orders. So
//! the shard's leader checks each order again, against what it sees itself.

use std::sync::Arc;
use std::time::Duration;

use nbd_consensus::RaftStatus;
use nbd_consensus::limits::VOTERS_MAX;
use nbd_model::cluster_map::REPLACE_CORDONED_AFTER;
use nbd_model::command::MoveOrder;
use nbd_model::{
    ClusterMap, FormatLevel, Move, MoveReason, NodeName, Outcome, ReplicaId, ReplicaInfo,
    ReplicaRegistration,
};
use nbd_planted::{Fault, is_planted};
use nbd_rpc::error::CallRefusal;
use nbd_rpc::identity::{check_level, node_name, replica_id};
use nbd_rpc::v1;
use tonic::Status;
use tracing::info;

use super::rules::{has_caught_up, is_alive};
use super::{AdminLeader, AdminService, CALL_TIMEOUT};
use crate::members::formation::registration_from_wire;
use crate::usage::replica_bytes;

/// A voter that is silent for a shorter time during its move may only be busy.
const DEAD_AFTER: Duration = Duration::from_secs(2);

/// Why the leader refuses a change of its members. The messages are for operators.
#[derive(Debug, thiserror::Error)]
enum Refusal {
    #[error("the members of the shard have changed since the move was planned")]
    Stale,
    #[error("a replica of the shard is moving: wait, or cancel it with `nbdctl operation cancel`")]
    Busy,
    #[error("the shard is being split: wait until the new shard has a leader")]
    Splitting,
    #[error(
        "node {0} is not in the cluster, is being removed, or is cordoned: choose another node"
    )]
    Unfit(NodeName),
    #[error(
        "the shard already has a replica in the zone of node {0}: choose another node, or change \
         its zone with `nbdctl node set`"
    )]
    Zone(NodeName),
    #[error("the leader of the shard has not missed node {0} for long enough")]
    NotDead(NodeName),
    #[error("the shard has {VOTERS_MAX} voters, and a move needs one more: remove a replica")]
    TooManyVoters,
    #[error("replica {0} is not the learner of a move, so it stays")]
    NoLearner(ReplicaId),
}

impl From<Refusal> for Status {
    fn from(refusal: Refusal) -> Self {
        Self::failed_precondition(refusal.to_string())
    }
}

impl AdminService {
    /// The map, unless the operator places the replicas.
    pub(super) fn followed_map(&self) -> Option<Arc<ClusterMap>> {
        self.parts.addresses.cluster().map().filter(|map| map.placement.follows_map())
    }

    pub(super) async fn begin_move(
        &self,
        leader: &AdminLeader,
        request: &v1::MoveReplicaRequest,
    ) -> Result<(), Status> {
        let (old, node) = (ReplicaId::new(request.old), node_name(&request.node)?);
        let reason = MoveReason::from_number(request.reason);
        let reason = reason.ok_or(CallRefusal::Malformed("a move without a reason"))?;
        let arrival =
            self.parts.addresses.cluster().map_after(request.map_version.saturating_sub(1));
        let _ = tokio::time::timeout(CALL_TIMEOUT, arrival).await;
        let map = self.followed_map().filter(|map| map.version >= request.map_version);
        let map = map.ok_or_else(|| Status::unavailable("the leader lacks the newest map"))?;
        let (shard, reader) = (leader.group.shard(), leader.group.reader());

        let _lock = leader.group.lock_membership().await;
        leader.wait_for_proposals().await?;
        let status = leader.status().await?;
        leader.check_order(&status, &request.members)?;
        if leader.member_infos().iter().any(|info| info.node == node) {
            return Err(Refusal::Stale.into());
        }
        let Some(old) = old else {
            let new = self.prepare_target(leader, &map, (None, &node), true).await?;
            leader.unbar(&node).await?;
            return leader.join(new).await.map(drop);
        };
        let from = leader.check_source(&status, old)?;
        if reason == MoveReason::Repair {
            leader.check_dead(&status, &map, &from)?;
        }
        let is_urgent = !is_working_voter(&status, leader.me()?.replica, old);
        let target =
            self.prepare_target(leader, &map, (Some(&from.node), &node), is_urgent).await?;
        leader.remove_leftovers(&from).await?;
        // The promotion of the node's new disk would end the move, and both nodes would vote.
        for other in leader.member_infos().iter().filter(|it| it.node == from.node && it.id != old)
        {
            if !is_urgent || status.membership.is_voter(other.id) {
                return Err(Refusal::Stale.into());
            }
            leader.remove_replica(other.id, false).await?;
        }

        let step = Move { old, new: replica_id(leader.me()?.next_replica)?, reason };
        let left = reader.membership();
        let members = status.membership.all().filter(|id| left.contains(*id)).collect();
        let order = MoveOrder { step, members, target };
        let command = order.encode().ok_or(CallRefusal::Malformed("an address is too long"))?;
        match leader.group.run(command).await {
            Ok(Outcome::Done) => {}
            Ok(_) => return Err(Refusal::Stale.into()),
            Err(error) => return Err(Status::unavailable(error.to_string())),
        }
        info!(%shard, from = %from.node, to = %node, reason = reason.as_str(), "move started");
        leader.add_learner_of(step).await
    }

    /// Makes the node `to` start an empty replica, if it may have one once that of `from` goes.
    async fn prepare_target(
        &self,
        leader: &AdminLeader,
        map: &ClusterMap,
        (from, to): (Option<&NodeName>, &NodeName),
        is_urgent: bool,
    ) -> Result<ReplicaRegistration, Status> {
        let (grpc, reader) = (leader.check_target(map, from, to)?, leader.group.reader());
        let bytes = replica_bytes(reader).await?;
        let host = self.request_host(leader, to, grpc, bytes, is_urgent).await?;
        let level_max = FormatLevel::reported(host.level_max);
        check_level(leader.group.shard(), reader.format_level(), to, level_max)?;
        Ok(registration_from_wire(host)?)
    }

    /// Checks an operator's request for a replica on `node`, which may replace `old`.
    pub(super) fn check_addition(
        &self,
        leader: &AdminLeader,
        node: &str,
        old: Option<ReplicaId>,
    ) -> Result<(), Status> {
        let Some(map) = self.followed_map() else { return Ok(()) };
        let (node, members, reader) =
            (node_name(node)?, leader.member_infos(), leader.group.reader());
        let is_member = members.iter().any(|info| info.node == node);
        leader.check_not_splitting()?;
        if reader.running_move().is_some() || !is_member && !reader.replacements().is_empty() {
            return Err(Refusal::Busy.into());
        }
        if !is_member {
            let from = members.iter().find(|info| Some(info.id) == old).map(|info| &info.node);
            leader.check_target(&map, from, &node)?;
        }
        Ok(())
    }
}

impl AdminLeader {
    pub(super) fn member_infos(&self) -> Vec<ReplicaInfo> {
        let Some(mut group) = self.group.reader().formation() else { return Vec::new() };
        group.replicas.retain(|info| group.membership.contains(info.id));
        group.replicas
    }

    fn check_not_splitting(&self) -> Result<(), Refusal> {
        self.group.reader().lineage().running_split().map_or(Ok(()), |_| Err(Refusal::Splitting))
    }

    /// Checks that the shard has the `expected` members and is free for a move.
    fn check_order(&self, status: &RaftStatus, expected: &[u64]) -> Result<(), Status> {
        let members = &status.membership;
        if !is_planted(Fault::StaleOrder) {
            if !self.group.reader().replacements().is_empty() {
                return Err(Refusal::Busy.into());
            }
            self.check_not_splitting()?;
            let is_expected = |id: ReplicaId| expected.contains(&id.get());
            if members.all().count() != expected.len() || !members.all().all(is_expected) {
                return Err(Refusal::Stale.into());
            }
        }
        Ok(())
    }

    /// Returns the member `old`, if it can move.
    fn check_source(&self, status: &RaftStatus, old: ReplicaId) -> Result<ReplicaInfo, Status> {
        let voters = status.membership.voters().len();
        if voters >= VOTERS_MAX && is_alive(status, self.me()?.replica, old) {
            return Err(Refusal::TooManyVoters.into());
        }
        Ok(self.member_infos().into_iter().find(|info| info.id == old).ok_or(Refusal::Stale)?)
    }

    /// A node that only the planner misses has a broken link, and its replica works.
    fn check_dead(
        &self,
        status: &RaftStatus,
        map: &ClusterMap,
        member: &ReplicaInfo,
    ) -> Result<(), Refusal> {
        let wait = if map.nodes.get(&member.node).is_some_and(|node| node.is_leaving) {
            Duration::ZERO
        } else if self.group.reader().is_cordoned(&member.node) {
            map.replace_after.max(REPLACE_CORDONED_AFTER)
        } else {
            map.replace_after
        };
        let silence = self.group.silences().observe(status).remove(&member.id);
        if silence.is_some_and(|silence| silence >= wait) || is_planted(Fault::RepairStorm) {
            return Ok(());
        }
        Err(Refusal::NotDead(member.node.clone()))
    }

    /// Checks that `to` may get a replica if that of `from` goes. Returns its gRPC address.
    fn check_target<'a>(
        &self,
        map: &'a ClusterMap,
        from: Option<&NodeName>,
        to: &NodeName,
    ) -> Result<&'a str, Refusal> {
        let is_cordoned = self.group.reader().is_cordoned(to);
        let target = map.nodes.get(to).filter(|node| !node.is_leaving && !is_cordoned);
        let target = target.ok_or_else(|| Refusal::Unfit(to.clone()))?;
        self.check_zone(map, from, to).map(|()| target.addresses.grpc.as_str())
    }

    fn check_zone(
        &self,
        map: &ClusterMap,
        from: Option<&NodeName>,
        to: &NodeName,
    ) -> Result<(), Refusal> {
        let members = self.member_infos();
        let nodes = members.iter().map(|info| &info.node);
        let staying = nodes.filter(|node| Some(*node) != from && *node != to);
        let is_allowed = nbd_placement::zone_allows(map, staying, to);
        is_allowed.then_some(()).ok_or_else(|| Refusal::Zone(to.clone()))
    }

    /// Fails if a node's own request to join would change the number of voters.
    pub(super) fn check_own_join(
        &self,
        new: &ReplicaRegistration,
        outdated: Option<ReplicaId>,
    ) -> Result<(), Status> {
        let (shard, reader, node) = (self.group.shard(), self.group.reader(), &new.node);
        let (members, plans) = (reader.membership(), reader.replacements());
        let mut own = reader.replicas();
        own.retain(|info| {
            let is_planned = plans.values().any(|new| *new == info.id);
            info.node == *node && (members.contains(info.id) || is_planned)
        });
        if own.iter().any(|info| info.directory == new.directory && Some(info.id) != outdated) {
            return Ok(());
        }
        // The removal of the node's earlier replica would end the move, and both nodes would stay.
        let target = reader.running_move().map(|step| step.new);
        if own.iter().any(|info| plans.contains_key(&info.id) || Some(info.id) == target) {
            return Err(Refusal::Busy.into());
        }
        // The repair of a placeholder bars its node, whose directory may still be registered.
        if own.is_empty() && (outdated.is_none() || reader.is_barred(node)) {
            let text = format!(
                "node {node} was removed from shard {shard}, or never had a replica of it: wait \
                 for the planner, or run `nbdctl shard add {shard} {node}`"
            );
            return Err(nbd_rpc::conflicting(v1::Conflict::Barred, text));
        }
        Ok(())
    }

    /// Adds the learner of a move, if the previous leader did not get that far.
    pub(crate) async fn continue_move(&self) -> Result<(), Status> {
        let _lock = self.group.lock_membership().await;
        let Some(step) = self.group.reader().running_move() else { return Ok(()) };
        self.add_learner_of(step).await
    }

    async fn add_learner_of(&self, step: Move) -> Result<(), Status> {
        self.add_learner(step.new).await?;
        if is_planted(Fault::RemoveBeforeCopy) {
            self.remove_replica(step.old, true).await?;
        }
        Ok(())
    }

    /// Prepares the promotion of `learner`, which has compared its copy with the leader's. The
    /// caller holds the membership lock.
    pub(super) async fn prepare_promotion(
        &self,
        map: &ClusterMap,
        learner: ReplicaId,
    ) -> Result<(), Status> {
        self.wait_for_proposals().await?;
        let status = self.status().await?;
        let step = self.move_to(learner).filter(|_| !status.membership.is_voter(learner));
        let Some(step) = step else { return Ok(()) };
        let members = self.member_infos();
        let node_of = |id| members.iter().find(|info| info.id == id).map(|info| &info.node);
        let to = node_of(learner).ok_or(Refusal::Stale)?;
        // An operator can change a zone during the copy.
        if let Err(refusal) = self.check_zone(map, node_of(step.old), to) {
            self.remove_replica(learner, true).await?;
            return Err(refusal.into());
        }
        let silence = self.group.silences().observe(&status).remove(&step.old);
        let Some(silence) = silence else { return Ok(()) };
        // A new leader has missed even a dead voter only briefly.
        if silence < DEAD_AFTER && step.reason != MoveReason::Repair {
            return Err(Status::unavailable("the old replica may be dead: ask again"));
        }
        if !has_caught_up(&status, learner) {
            return Err(Status::unavailable("the learner lags behind: ask again"));
        }
        // With the dead voter, the promotion would raise the majority and add no spare vote.
        self.remove_replica(step.old, true).await
    }

    pub(super) async fn cancel_move(
        &self,
        learner: ReplicaId,
        unless_urgent: bool,
        map: Option<&ClusterMap>,
    ) -> Result<(), Status> {
        let _lock = self.group.lock_membership().await;
        self.wait_for_proposals().await?;
        let (me, status) = (self.me()?.replica, self.status().await?);
        if !unless_urgent && map.is_some_and(|map| self.is_refill(&status, map, learner)) {
            return self.remove_replica(learner, true).await;
        }
        let is_done = status.membership.is_voter(learner) && is_alive(&status, me, learner);
        let step = self.move_to(learner).filter(|_| !is_done).ok_or(Refusal::NoLearner(learner))?;
        if unless_urgent && !is_working_voter(&status, me, step.old) {
            return Err(Status::failed_precondition("the shard lacks a copy, so the move goes on"));
        }
        // Only the removal of a member deletes its registration, with which it could join.
        self.add_learner_of(step).await?;
        self.remove_replica(learner, true).await?;
        info!(shard = %self.group.shard(), old = %step.old, new = %learner, "move cancelled");
        Ok(())
    }

    /// Whether `learner` belongs to no move, and the planner would add another one without it.
    fn is_refill(&self, status: &RaftStatus, map: &ClusterMap, learner: ReplicaId) -> bool {
        let (members, mut others) = (&status.membership, self.member_infos());
        others.retain(|info| info.id != learner);
        let staying = others.iter().map(|info| (info.node.as_str(), members.is_voter(info.id)));
        let copies = map.copies_of(self.group.shard()).after(status.term, staying);
        members.learners().contains(&learner)
            && self.group.reader().replacements().is_empty()
            && others.len() < map.wanted_voters(copies)
    }

    fn move_to(&self, new: ReplicaId) -> Option<Move> {
        self.group.reader().running_move().filter(|step| step.new == new)
    }
}

fn is_working_voter(status: &RaftStatus, me: ReplicaId, replica: ReplicaId) -> bool {
    status.membership.is_voter(replica) && is_alive(status, me, replica)
}
