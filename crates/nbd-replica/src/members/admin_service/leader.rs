//! Executes membership calls at the shard's leader.

use std::collections::BTreeSet;
use std::time::Duration;

use nbd_consensus::limits::LEARNERS_MAX;
use nbd_consensus::{RaftStatus, RejectReason, Role};
use nbd_front::{LeaderAddress, Route, RunError};
use nbd_model::{
    Formation, LogIndex, MembershipChange, NodeName, Outcome, Rejection, ReplicaId, ReplicaInfo,
    ReplicaRegistration, encode_register_replica, encode_set_replacement,
};
use nbd_planted::{Fault, is_planted};
use nbd_replica_core::group::handle::GroupHandle;
use nbd_replica_core::group::peers::Addresses;
use nbd_rpc::not_begun;
use nbd_rpc::v1::{self, NotBegun};
use nbd_shard::ReplicaReply;
use tonic::Status as RpcStatus;
use tracing::info;

use super::rules::{
    MembershipError, PromotionStep, RemovalStep, avoided, is_dispensable, leftovers, may_join,
    may_lead, may_rejoin, promotion, removal, successor,
};
use crate::members::formation::info_to_wire;
use crate::members::restart_turns::RestartTurns;

/// How long a call waits for a leader. Enough for one or two elections.
const LEADER_WAIT: Duration = Duration::from_secs(3);

/// Maximum number of membership changes in one promotion, including removals of dead predecessors.
const CHANGES_MAX: usize = 8;

/// Attempts of a call while the group is busy with another change.
const BUSY_ATTEMPTS: usize = 20;

/// Delay between attempts while the group is busy. A change commits within milliseconds, if at all.
const BUSY_WAIT: Duration = Duration::from_millis(50);

/// Executes membership calls on a shard that this node leads.
#[derive(Debug, Clone)]
pub(crate) struct AdminLeader {
    pub(super) group: GroupHandle,
}

/// Retry delay for an isolated node that the majority still needs.
const NEEDED_WAIT: Duration = Duration::from_secs(5);

/// The result of requesting a replacement.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ReplaceResult {
    /// The old replica has already left the group.
    AlreadyRemoved,
    /// The log records the replacement. The leader removes the old replica once the new one votes.
    Recorded,
}

fn stopped() -> RpcStatus {
    RpcStatus::unavailable("the node is stopping")
}

impl AdminLeader {
    pub(crate) fn new(group: &GroupHandle) -> Self {
        Self { group: group.clone() }
    }

    /// The members on cordoned nodes.
    pub(crate) fn avoided(&self) -> BTreeSet<ReplicaId> {
        let reader = self.group.reader();
        avoided(&reader.replicas(), &reader.cordoned())
    }

    pub(super) fn me(&self) -> Result<Formation, RpcStatus> {
        let formed = self.group.reader().formation();
        formed.ok_or_else(|| RpcStatus::unavailable("the shard is not formed here yet"))
    }

    /// Returns the Raft status once the last membership change has settled. A caller that sees a
    /// new voter may then safely shut down another replica.
    pub(super) async fn status(&self) -> Result<RaftStatus, RpcStatus> {
        for _ in 0..BUSY_ATTEMPTS {
            let status = self.group.details().await.map_err(|_| stopped())?;
            // A replica that has just stepped down knows no peers, so they would all seem dead.
            if status.role != Role::Leader {
                return Err(not_leader());
            }
            if status.membership_settled {
                return Ok(status);
            }
            tokio::time::sleep(BUSY_WAIT).await;
        }
        Err(RpcStatus::unavailable(
            "the last membership change has not reached a majority: try again",
        ))
    }

    /// Waits until all that was proposed so far is applied. A call whose caller has left releases
    /// the membership lock, but its change still commits, and the next check must see it.
    pub(super) async fn wait_for_proposals(&self) -> Result<(), RpcStatus> {
        // The barrier queues behind the proposals that have not reached the log yet.
        self.group.barrier().await.map_err(|_| not_leader())?;
        let RaftStatus { term, last, .. } = self.group.details().await.map_err(|_| stopped())?;
        loop {
            let status = self.group.details().await.map_err(|_| stopped())?;
            if status.role != Role::Leader || status.term != term {
                return Err(not_leader());
            }
            if status.applied >= last {
                return Ok(());
            }
            tokio::time::sleep(BUSY_WAIT).await;
        }
    }

    /// Applies a membership change. Retries briefly while another change is in progress.
    pub(super) async fn change(&self, change: MembershipChange) -> Result<(), RpcStatus> {
        let shard = self.group.shard();
        for _ in 0..BUSY_ATTEMPTS {
            let answer = self.group.change_membership(change).await.map_err(|_| stopped())?;
            match answer {
                ReplicaReply::Changed => {
                    info!(%shard, %change, "membership changed");
                    return Ok(());
                }
                // The change is already in effect.
                ReplicaReply::Refused(RejectReason::NoEffect) => return Ok(()),
                ReplicaReply::Refused(
                    RejectReason::MembershipBusy | RejectReason::Transferring,
                ) => {
                    tokio::time::sleep(BUSY_WAIT).await;
                }
                ReplicaReply::Refused(reason) => {
                    return Err(MembershipError::Rejected(reason).into_status());
                }
                ReplicaReply::NotLeader(_) => return Err(not_leader()),
                ReplicaReply::Lost | ReplicaReply::Outcome(_) | ReplicaReply::Ready => {
                    return Err(RpcStatus::unavailable("leadership was lost meanwhile: ask again"));
                }
            }
        }
        Err(MembershipError::Rejected(RejectReason::MembershipBusy).into_status())
    }

    /// Adds a node as a learner with a new id, or returns its existing id. Removes dead learners
    /// that earlier data directories of the node left behind.
    pub(super) async fn join(&self, new: ReplicaRegistration) -> Result<Formation, RpcStatus> {
        let me = self.me()?.replica;
        let status = self.status().await?;
        let replicas = self.group.reader().replicas();
        let cordoned = self.group.reader().cordoned();
        self.check_barred(&new)?;
        may_join(&status, &replicas, me, &new, &cordoned).map_err(MembershipError::into_status)?;
        let info = self.register(&new).await?;
        // A leftover may be the node's only member, and the node must never be without one.
        if status.membership.learners().len() < LEARNERS_MAX {
            self.add_learner(info.id).await?;
        }
        if !is_planted(Fault::DeadLearnersKept) {
            self.remove_leftovers(&info).await?;
        }
        self.add_learner(info.id).await?;
        Ok(Formation { replica: info.id, ..self.me()? })
    }

    /// Does nothing if the replica is a member.
    pub(super) async fn add_learner(&self, id: ReplicaId) -> Result<(), RpcStatus> {
        if self.group.reader().membership().contains(id) {
            return Ok(());
        }
        self.change(MembershipChange::AddLearner(id)).await
    }

    /// Gives a data directory its id, or returns the id that it has.
    pub(super) async fn register(
        &self,
        new: &ReplicaRegistration,
    ) -> Result<ReplicaInfo, RpcStatus> {
        let next = ReplicaId::new(self.me()?.next_replica)
            .ok_or_else(|| RpcStatus::internal("no replica id is available"))?;
        let command = encode_register_replica(new, next)
            .map_err(|error| RpcStatus::invalid_argument(error.to_string()))?;
        match self.group.run(command).await {
            Ok(Outcome::ReplicaRegistered(info)) => Ok(*info),
            // Another node was given the id meanwhile.
            Ok(Outcome::Rejected(Rejection::BadCommand)) => {
                Err(RpcStatus::unavailable("another node is joining: ask again"))
            }
            Ok(Outcome::Rejected(reason)) => {
                Err(RpcStatus::failed_precondition(reason.to_string()))
            }
            Ok(other) => {
                Err(RpcStatus::internal(format!("registering a replica returned {other:?}")))
            }
            Err(RunError::NotLeader) => Err(not_leader()),
            Err(error) => Err(RpcStatus::unavailable(error.to_string())),
        }
    }

    /// Removes the replica `outdated`, and adds its node as a learner with a new id. The old
    /// replica has lost acknowledged entries or gives them up, so its vote must not count.
    pub(super) async fn rejoin(
        &self,
        outdated: ReplicaId,
        new: ReplicaRegistration,
        follows_map: bool,
    ) -> Result<Formation, RpcStatus> {
        let (me, status) = (self.me()?.replica, self.status().await?);
        let reader = self.group.reader();
        let is_outdated =
            |info: &ReplicaInfo| info.id == outdated && info.directory == new.directory;
        // An earlier attempt may have removed the replica already.
        if status.membership.contains(outdated) && reader.replicas().iter().any(is_outdated) {
            let cordoned = reader.cordoned();
            may_rejoin(&status, me, outdated, &new.node, &cordoned)
                .map_err(MembershipError::into_status)?;
            let plans = reader.replacements().into_iter();
            let replaces: Vec<_> = plans.filter(|(_, by)| *by == outdated).collect();
            // The node is still a member, so only a failed removal can have barred it.
            self.unbar(&new.node).await?;
            if follows_map && !is_planted(Fault::RejoinLosesPlace) {
                self.add_placeholder(&new).await?;
            }
            self.remove_replica(outdated, false).await?;
            let formation = self.join(new).await?;
            for (old, _) in replaces {
                self.replace(old, formation.replica).await?;
            }
            return Ok(formation);
        }
        self.join(new).await
    }

    /// Removes dead learners on the node of `new`. `new` inherits their pending replacements.
    pub(super) async fn remove_leftovers(&self, new: &ReplicaInfo) -> Result<(), RpcStatus> {
        let (me, status) = (self.me()?.replica, self.status().await?);
        for dead in leftovers(&status, &self.group.reader().replicas(), me, new) {
            for (old, by) in self.group.reader().replacements() {
                if by == dead {
                    self.replace(old, new.id).await?;
                }
            }
            self.change(MembershipChange::Remove(dead)).await?;
        }
        Ok(())
    }

    /// Promotes a learner to a voter.
    pub(super) async fn promote(&self, replica: ReplicaId) -> Result<(), RpcStatus> {
        let me = self.me()?.replica;
        for _ in 0..CHANGES_MAX {
            let status = self.status().await?;
            let replicas = self.group.reader().replicas();
            let next =
                promotion(&status, &replicas, me, replica).map_err(MembershipError::into_status)?;
            match next {
                PromotionStep::Done => return Ok(()),
                PromotionStep::Remove(old) => self.change(MembershipChange::Remove(old)).await?,
                PromotionStep::Promote => self.change(MembershipChange::AddVoter(replica)).await?,
            }
        }
        Err(RpcStatus::unavailable("the members keep changing: ask again"))
    }

    /// Fails if the replica `old` never existed.
    pub(super) async fn may_replace(&self, old: ReplicaId) -> Result<(), RpcStatus> {
        let Formation { replica: me, next_replica, .. } = self.me()?;
        let status = self.status().await?;
        match removal(&status, me, old, next_replica, &self.avoided()) {
            // The replacement will add another voter first.
            Ok(_) | Err(MembershipError::LastVoter(_) | MembershipError::NoSuccessor) => Ok(()),
            Err(denied) => Err(denied.into_status()),
        }
    }

    /// Records in the log that `new` replaces `old`.
    pub(super) async fn replace(
        &self,
        old: ReplicaId,
        new: ReplicaId,
    ) -> Result<ReplaceResult, RpcStatus> {
        if !self.group.reader().membership().contains(old) {
            return Ok(ReplaceResult::AlreadyRemoved);
        }
        match self.group.run(encode_set_replacement(old, Some(new))).await {
            Ok(Outcome::Done) => Ok(ReplaceResult::Recorded),
            Ok(Outcome::Rejected(_)) if !self.group.reader().membership().contains(old) => {
                Ok(ReplaceResult::AlreadyRemoved)
            }
            Ok(other) => {
                Err(RpcStatus::internal(format!("recording a replacement returned {other:?}")))
            }
            Err(RunError::NotLeader) => Err(not_leader()),
            Err(error) => Err(RpcStatus::unavailable(error.to_string())),
        }
    }

    /// Removes a replica. To remove itself, the leader transfers leadership and asks for a retry.
    pub(super) async fn remove_replica(
        &self,
        replica: ReplicaId,
        bars: bool,
    ) -> Result<(), RpcStatus> {
        let (Formation { replica: me, next_replica, .. }, status) =
            (self.me()?, self.status().await?);
        match removal(&status, me, replica, next_replica, &self.avoided())
            .map_err(MembershipError::into_status)?
        {
            RemovalStep::Done => Ok(()),
            RemovalStep::Remove => {
                if bars {
                    self.bar(replica).await?;
                }
                self.change(MembershipChange::Remove(replica)).await
            }
            RemovalStep::TransferTo(to) => {
                self.group.transfer(to).await.map_err(|_| stopped())?;
                let text = format!("replica {replica} leads and hands over to {to}: ask again");
                Err(RpcStatus::unavailable(text))
            }
        }
    }

    /// Transfers leadership to `to`, or to the best voter. Returns the transfer target.
    pub(super) async fn transfer(&self, to: Option<ReplicaId>) -> Result<ReplicaId, RpcStatus> {
        let (me, status) = (self.me()?.replica, self.status().await?);
        let avoided = self.avoided();
        let to = match to {
            Some(to) if to == me => return Ok(to),
            Some(to) => {
                may_lead(&status, &self.group.reader().replicas(), &avoided, to).map(|()| to)
            }
            None => successor(&status, &avoided),
        };
        let to = to.map_err(MembershipError::into_status)?;
        self.group.transfer(to).await.map_err(|_| stopped())?;
        Ok(to)
    }

    /// Decides whether an isolated node may exit now. The inner error is the retry delay.
    pub(super) async fn may_restart(
        &self,
        turns: &RestartTurns,
        node: &NodeName,
        incarnation: u64,
    ) -> Result<Result<(), Duration>, RpcStatus> {
        let (me, status) = (self.me()?.replica, self.status().await?);
        if !is_dispensable(&status, &self.group.reader().replicas(), me, node) {
            return Ok(Err(NEEDED_WAIT));
        }
        Ok(turns.ask(status.term, node, incarnation))
    }

    /// Lists the members. Confirms leadership first, because the stale list of a deposed leader
    /// would make a new member believe that it was removed.
    ///
    /// The list has the addresses that this node uses. The registered ones may be years old, or
    /// belong to the cluster from which the data directory was copied.
    pub(super) async fn members(
        &self,
        addresses: &Addresses,
    ) -> Result<v1::MembersReply, RpcStatus> {
        match self.group.barrier().await {
            Ok(()) => {}
            Err(RunError::NotLeader) => return Err(not_leader()),
            Err(error) => return Err(RpcStatus::unavailable(error.to_string())),
        }
        let (me, status) = (self.me()?.replica, self.status().await?);
        Ok(members_reply(&status, &addresses.resolve(self.group.reader().replicas()), me))
    }
}

/// Returns the shard's leader. Waits up to [`LEADER_WAIT`] if no leader is known, or if this
/// replica leads but does not serve yet.
pub(crate) async fn find_leader(group: &GroupHandle) -> Result<LeaderAddress, RpcStatus> {
    let mut route = group.client_route();
    let known = |route: &Route| route.usable().is_some();
    match tokio::time::timeout(LEADER_WAIT, route.wait_for(known)).await {
        Ok(Ok(route)) => route.usable().cloned(),
        Ok(Err(_)) => return Err(stopped()),
        Err(_) => None,
    }
    .ok_or_else(|| {
        let text = format!("shard {} has no leader just now", group.shard());
        not_begun(NotBegun::NoLeader, text)
    })
}

pub(crate) fn not_leader() -> RpcStatus {
    not_begun(NotBegun::NotLeader, "this replica no longer leads the shard: ask again")
}

/// The members as their leader sees them.
fn members_reply(status: &RaftStatus, replicas: &[ReplicaInfo], me: ReplicaId) -> v1::MembersReply {
    let member = |info: &ReplicaInfo| {
        let peer = status.peers.iter().find(|peer| peer.replica == info.id);
        let own = (info.id == me).then_some(status.persisted);
        let matched = own.or_else(|| peer.map(|peer| peer.matched)).unwrap_or(LogIndex::ZERO);
        v1::Member {
            replica: Some(info_to_wire(info)),
            voter: status.membership.is_voter(info.id),
            active: info.id == me || peer.is_some_and(|peer| peer.active),
            matched: matched.0,
            lag: status.committed.0.saturating_sub(matched.0),
            resyncing: peer.is_some_and(|peer| peer.snapshot || (peer.replaying && !peer.stalled)),
            stalled: peer.is_some_and(|peer| peer.stalled),
        }
    };
    let members = replicas.iter().filter(|info| status.membership.contains(info.id));
    v1::MembersReply {
        term: status.term.0,
        leader: status.leader.map_or(0, ReplicaId::get),
        committed: status.committed.0,
        members: members.map(member).collect(),
    }
}

#[cfg(test)]
mod tests {
    use nbd_model::ReplicaAddresses;

    use super::*;
    use crate::members::admin_service::status_at;

    // Goal: health reports no stall of a member that is resyncing.
    #[test]
    fn a_stalled_replay_is_not_reported_as_a_resync() {
        let mut status = status_at(100, &[(2, 10, true, false)]);
        let (node, addresses) = ("b".parse().unwrap(), ReplicaAddresses::default());
        let replicas = [ReplicaInfo { id: status.peers[0].replica, node, directory: 1, addresses }];
        status.peers[0].replaying = true;
        for stalled in [false, true] {
            status.peers[0].stalled = stalled;
            let reply = members_reply(&status, &replicas, status.leader.unwrap());
            assert_eq!(reply.members[0].resyncing, !stalled);
        }
    }
}
