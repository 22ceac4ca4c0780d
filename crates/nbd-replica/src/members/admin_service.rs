//! The gRPC service [`Admin`], which forms groups and changes their membership.
//!
//! A replica that does not lead forwards a call to the leader, at most once. If the recipient does
//! not lead either, its error names the leader.

mod addition;
mod barring;
mod format_level;
mod give_up;
mod host;
mod leader;
mod moves;
mod placeholder;
mod replacement;
mod rules;
mod split;

use std::sync::Arc;
use std::time::Duration;

use nbd_consensus::Role;
use nbd_model::{FormatLevel, Formation, ReplicaId, ReplicaRegistration, ShardId};
use nbd_replica_core::disk::checkpoint_thread::CheckpointHandle;
use nbd_replica_core::group::handle::GroupHandle;
use nbd_replica_core::group::peers::Addresses;
use nbd_replica_core::sessions::hosted::missing_split;
use nbd_rpc::error::CallRefusal;
use nbd_rpc::identity::{check_level, node_name, replica_id};
use nbd_rpc::v1::NotBegun;
use nbd_rpc::v1::admin_client::AdminClient;
use nbd_rpc::v1::admin_server::Admin;
use nbd_rpc::v1::status_reply::Role as WireRole;
use nbd_rpc::{Credentials, not_begun, v1, with_timeout};
use nbd_store::Supersession;
use tokio::sync::mpsc;
use tonic::transport::Channel;
use tonic::{Request, Response, Status};
use tracing::{info, warn};

use self::format_level::parse_level;
use crate::map::MapEditor;
use crate::members::formation::{
    AdminPeers, NO_NEW_CLUSTER, NodeIdentity, check_founders, formation_reply, only_joins,
    record_to_wire, registration_from_wire,
};
use crate::members::invitation::HostOrder;
use crate::members::join::RemovedShards;
use crate::registry::{HostedReplica, Replicas};
use crate::repair::scrub::ScrubState;
use crate::usage::UsageMeter;

pub(crate) use self::give_up::may_have_data;
pub(crate) use self::leader::{AdminLeader, find_leader, not_leader};
pub(crate) use self::placeholder::placeholder_of;
#[cfg(test)]
pub(crate) use self::rules::tests::status_at;
pub(crate) use self::rules::{avoided, best_transfer_target, can_take_over, has_caught_up};
pub(crate) use self::split::PREPARE_MAX;

/// Timeout of a forwarded call.
const FORWARD_DEADLINE: Duration = Duration::from_secs(10);

/// Timeout for asking a node for its identity.
const CALL_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Debug)]
pub(crate) struct AdminParts {
    pub(crate) identity: Arc<NodeIdentity>,
    pub(crate) shards: Replicas,
    /// Reaches the task that adds replicas.
    pub(crate) host: mpsc::Sender<HostOrder>,
    pub(crate) meter: UsageMeter,
    pub(crate) editor: MapEditor,
    pub(crate) peers: Arc<AdminPeers>,
    pub(crate) removed: RemovedShards,
    pub(crate) scrub: ScrubState,
    pub(crate) addresses: Addresses,
    pub(crate) checkpoints: CheckpointHandle,
    /// The node had no formed shard when its process started.
    pub(crate) is_new_node: bool,
}

/// Serves [`Admin`].
#[derive(Debug, Clone)]
pub(crate) struct AdminService {
    parts: Arc<AdminParts>,
}

/// Where a call is answered.
enum AdminCallTarget {
    Local(AdminLeader),
    /// The leader's node, and the shard address for the forwarded call.
    Remote(AdminClient<Channel>, v1::ShardAddress),
}

impl AdminService {
    pub(crate) fn new(parts: AdminParts) -> Self {
        Self { parts: Arc::new(parts) }
    }

    /// Whether the node had no formed shard when its process started.
    pub(crate) fn is_new_node(&self) -> bool {
        self.parts.is_new_node
    }

    fn shard(&self, to: &v1::ShardAddress) -> Result<Arc<HostedReplica>, Status> {
        let shard = ShardId(to.shard);
        self.parts.identity.cluster.check(&to.cluster, shard)?;
        self.hosted(shard)
    }

    fn hosted(&self, shard: ShardId) -> Result<Arc<HostedReplica>, Status> {
        Ok(self.parts.shards.get(shard).ok_or(CallRefusal::Shard(shard))?)
    }

    /// Checks that the caller is the node `claimed`, in whose name it calls. A member of the shard
    /// may also forward the call of another node, because it has made this check itself.
    fn check_caller(
        &self,
        caller: &Credentials,
        to: Option<&v1::ShardAddress>,
        claimed: &str,
    ) -> Result<(), CallRefusal> {
        caller.check_node(claimed).or_else(|refusal| {
            let forwarded = to.filter(|to| to.forwarded);
            let shard = forwarded.and_then(|to| self.parts.shards.get(ShardId(to.shard)));
            if shard.is_some_and(|shard| shard.group.has_member(caller)) {
                return Ok(());
            }
            warn!(why = %refusal, "call refused");
            Err(refusal)
        })
    }

    /// Wakes the shard's membership controller.
    fn wake_controller(&self, leader: &AdminLeader) {
        if let Some(shard) = self.parts.shards.get(leader.group.shard()) {
            shard.controller.wake();
        }
    }

    /// Finds the leader of the addressed shard.
    async fn call_target(&self, to: Option<v1::ShardAddress>) -> Result<AdminCallTarget, Status> {
        let to = to.ok_or(CallRefusal::Malformed("no address"))?;
        let group = self.shard(&to)?.group.clone();
        let leader = find_leader(&group).await?;
        let shard = to.shard;
        if leader.local {
            return Ok(AdminCallTarget::Local(AdminLeader { group }));
        }
        let (node, grpc) = (&leader.node, &leader.grpc);
        if to.forwarded {
            let text = format!("shard {shard} is led by {node}, at {grpc}: ask again");
            return Err(not_begun(NotBegun::NotLeader, text));
        }
        let client = self.parts.peers.client(Some(node), grpc);
        let client = client.map_err(|error| Status::internal(error.to_string()))?;
        Ok(AdminCallTarget::Remote(client, v1::ShardAddress { forwarded: true, ..to }))
    }

    /// Asks a node for its identity, and checks its name.
    async fn identify(
        &self,
        shard: ShardId,
        node: &str,
        grpc: &str,
    ) -> Result<v1::FormationReply, Status> {
        let name = node_name(node)?;
        let client = self.parts.peers.client(Some(&name), grpc);
        let mut client = client.map_err(|error| Status::invalid_argument(error.to_string()))?;
        let request = v1::FormationRequest {
            to: self.parts.identity.address(shard),
            node: self.parts.identity.node.to_string(),
            // An empty list skips the founder check, because a new node may have another list.
            nodes: Vec::new(),
        };
        let reply =
            client.formation(with_timeout(CALL_TIMEOUT, request)).await.map_err(|status| {
                let reason = nbd_rpc::reason(&status);
                Status::failed_precondition(format!("cannot reach node {name} at {grpc}: {reason}"))
            })?;
        let reply = reply.into_inner();
        match &reply.me {
            Some(me) if me.node == name.as_str() => Ok(reply),
            Some(me) => {
                let found = &me.node;
                Err(Status::failed_precondition(format!(
                    "the node at {grpc} is {found}, not {name}"
                )))
            }
            None => Err(CallRefusal::Malformed("a node's reply lacks its identity").into()),
        }
    }

    /// Lists the members of a group that this node leads.
    pub(crate) async fn members_of(&self, group: &GroupHandle) -> Result<v1::MembersReply, Status> {
        AdminLeader::new(group).members(&self.parts.addresses).await
    }

    /// Returns the status of the local replica, or `None` if this node does not host the shard.
    pub(crate) fn replica_status(&self, shard: ShardId) -> Option<v1::StatusReply> {
        self.parts.shards.get(shard).map(|shard| self.status_of(&shard))
    }

    fn status_of(&self, shard: &HostedReplica) -> v1::StatusReply {
        let HostedReplica { group, resync, .. } = shard;
        let formation = group.reader().formation();
        let (status, route) = (group.status(), group.route().borrow().clone());
        let role = match &formation {
            _ if self.parts.removed.contains(group.shard()) => WireRole::Removed,
            None => WireRole::Forming,
            Some(me) if me.membership.learners().contains(&me.replica) => WireRole::Learner,
            Some(_) => match status.role {
                Role::Leader => WireRole::Leader,
                Role::Follower => WireRole::Follower,
                Role::Candidate | Role::PreCandidate => WireRole::Candidate,
            },
        };
        let resync = resync.borrow().map(|progress| v1::ResyncStatus {
            bytes_done: progress.bytes_done,
            bytes_total: progress.bytes_total,
            eta_ms: progress.eta.map_or(0, |eta| u64::try_from(eta.as_millis()).unwrap_or(0)),
            waits_for_space: progress.obstacle.is_some(),
        });
        v1::StatusReply {
            me: Some(self.parts.identity.to_wire(formation.map(|me| me.replica))),
            role: role.into(),
            term: status.term.0,
            leader: route.leader.map_or(0, |leader| leader.replica.get()),
            applied: status.applied.0,
            committed: status.committed.0,
            resync,
            scrub: Some(self.parts.scrub.to_wire()),
            is_new_node: self.parts.is_new_node,
            timeline: Default::default(),
            conflicting_nodes: group.standing().conflicting_nodes(),
            is_diverged: group.supersession() == Some(Supersession::Diverged),
            is_unchecked_copy: group.standing().is_unchecked_copy(),
            is_superseded: group.supersession().is_some(),
        }
    }
}

/// Adds a node that supports the shard's format level. `outdated` is a replica that the node gives
/// up. No move begins or ends between `check` and the change.
async fn admit(
    leader: &AdminLeader,
    new: v1::ReplicaInfo,
    outdated: Option<ReplicaId>,
    follows_map: bool,
    check: impl FnOnce(&ReplicaRegistration) -> Result<(), Status>,
) -> Result<Formation, Status> {
    let (shard, level_max) = (leader.group.shard(), FormatLevel::reported(new.level_max));
    let new = registration_from_wire(new)?;
    let node = new.node.clone();
    check_level(shard, leader.group.reader().format_level(), &node, level_max)?;
    let _lock = leader.group.lock_membership().await;
    leader.wait_for_proposals().await?;
    check(&new)?;
    let formation = match outdated {
        Some(outdated) => leader.rejoin(outdated, new, follows_map).await?,
        None => leader.join(new).await?,
    };
    // The level may have risen during the join.
    check_level(shard, formation.level, &node, level_max)?;
    Ok(formation)
}

fn optional_id(id: u64) -> Option<ReplicaId> {
    ReplicaId::new(id)
}

/// Executes a call if this replica leads, and forwards it to the leader otherwise.
macro_rules! at_leader {
    ($self:ident, $request:ident, $method:ident, |$leader:ident, $message:ident| $here:expr) => {{
        let mut $message = $request.into_inner();
        match $self.call_target($message.to.take()).await? {
            AdminCallTarget::Local($leader) => Ok(Response::new($here)),
            AdminCallTarget::Remote(mut client, to) => {
                $message.to = Some(to);
                client.$method(with_timeout(FORWARD_DEADLINE, $message)).await
            }
        }
    }};
}

impl Admin for AdminService {
    async fn formation(
        &self,
        request: Request<v1::FormationRequest>,
    ) -> Result<Response<v1::FormationReply>, Status> {
        self.check_caller(&Credentials::of(&request), None, &request.get_ref().node)?;
        let v1::FormationRequest { to, nodes, .. } = request.into_inner();
        let to = to.ok_or(CallRefusal::Malformed("no address"))?;
        let cluster = &self.parts.identity.cluster;
        let shard = match cluster.check(&to.cluster, ShardId(to.shard)) {
            // A leader must be able to add an empty node. Founders must not count on such a node.
            Err(CallRefusal::NodeWithoutId(_)) if nodes.is_empty() => {
                self.hosted(ShardId(to.shard))
            }
            checked => checked.map_err(Status::from).and_then(|()| self.hosted(ShardId(to.shard))),
        }?;
        let formation = shard.group.reader().formation();
        if formation.is_none() && !nodes.is_empty() {
            if only_joins(self.parts.addresses.cluster(), &self.parts.identity.node) {
                return Err(Status::failed_precondition("the shard exists: the map has its nodes"));
            }
            if cluster.pinned().is_some() {
                let node = &self.parts.identity.node;
                return Err(Status::failed_precondition(format!("node {node}: {NO_NEW_CLUSTER}")));
            }
            check_founders(&nodes, &shard.founders)?;
        }
        let removed = self.parts.removed.contains(shard.group.shard());
        Ok(Response::new(formation_reply(&self.parts.identity, formation.as_ref(), removed)))
    }

    async fn host(
        &self,
        request: Request<v1::HostRequest>,
    ) -> Result<Response<v1::HostReply>, Status> {
        let me = self.host_replica(request.into_inner()).await?;
        Ok(Response::new(v1::HostReply { me: Some(me) }))
    }

    async fn give_up(
        &self,
        request: Request<v1::GiveUpRequest>,
    ) -> Result<Response<v1::GiveUpReply>, Status> {
        self.form_anew(request.into_inner()).await?;
        Ok(Response::new(v1::GiveUpReply {}))
    }

    async fn join(
        &self,
        request: Request<v1::JoinRequest>,
    ) -> Result<Response<v1::JoinReply>, Status> {
        let v1::JoinRequest { to, replica } = request.get_ref();
        if let Some(replica) = replica {
            self.check_caller(&Credentials::of(&request), to.as_ref(), &replica.node)?;
        }
        at_leader!(self, request, join, |leader, message| {
            let new = message
                .replica
                .ok_or(CallRefusal::Malformed("the join request names no replica"))?;
            let outdated = optional_id(new.id);
            // The node would claim names and ids that another shard may have there.
            if missing_split(self.parts.addresses.cluster(), leader.group.reader()).is_some() {
                return Err(Status::unavailable("the shard is repeating a lost split: ask again"));
            }
            let check = |new: &ReplicaRegistration| {
                self.followed_map().map_or(Ok(()), |_| leader.check_own_join(new, outdated))
            };
            let follows_map = self.followed_map().is_some();
            let formation = admit(&leader, new, outdated, follows_map, check).await?;
            let replica = formation.replica.get();
            let is_copy = self.parts.identity.cluster.is_copy();
            v1::JoinReply { replica, formation: Some(record_to_wire(&formation)), is_copy }
        })
    }

    async fn promote(
        &self,
        request: Request<v1::PromoteRequest>,
    ) -> Result<Response<v1::PromoteReply>, Status> {
        at_leader!(self, request, promote, |leader, message| {
            let learner = replica_id(message.replica)?;
            let _lock = leader.group.lock_membership().await;
            if let Some(map) = self.followed_map() {
                leader.prepare_promotion(&map, learner).await?;
            }
            leader.promote(learner).await?;
            self.wake_controller(&leader);
            v1::PromoteReply {}
        })
    }

    async fn members(
        &self,
        request: Request<v1::MembersRequest>,
    ) -> Result<Response<v1::MembersReply>, Status> {
        at_leader!(self, request, members, |leader, message| self.members_of(&leader.group).await?)
    }

    async fn add_replica(
        &self,
        request: Request<v1::AddReplicaRequest>,
    ) -> Result<Response<v1::AddReplicaReply>, Status> {
        at_leader!(self, request, add_replica, |leader, message| {
            let replica = self.add(&leader, &message.node, &message.grpc, None).await?.get();
            v1::AddReplicaReply { replica }
        })
    }

    async fn remove_replica(
        &self,
        request: Request<v1::RemoveReplicaRequest>,
    ) -> Result<Response<v1::RemoveReplicaReply>, Status> {
        at_leader!(self, request, remove_replica, |leader, message| {
            leader.remove(replica_id(message.replica)?, optional_id(message.replaces)).await?;
            v1::RemoveReplicaReply {}
        })
    }

    async fn replace_replica(
        &self,
        request: Request<v1::ReplaceReplicaRequest>,
    ) -> Result<Response<v1::ReplaceReplicaReply>, Status> {
        at_leader!(self, request, replace_replica, |leader, message| {
            let old = replica_id(message.replica)?;
            let new = self.replace(&leader, old, &message.node, &message.grpc).await?;
            v1::ReplaceReplicaReply { replica: new.get() }
        })
    }

    async fn move_replica(
        &self,
        request: Request<v1::MoveReplicaRequest>,
    ) -> Result<Response<v1::MoveReplicaReply>, Status> {
        at_leader!(self, request, move_replica, |leader, message| {
            self.begin_move(&leader, &message).await?;
            v1::MoveReplicaReply {}
        })
    }

    async fn cancel_move(
        &self,
        request: Request<v1::CancelMoveRequest>,
    ) -> Result<Response<v1::CancelMoveReply>, Status> {
        at_leader!(self, request, cancel_move, |leader, message| {
            let (learner, map) = (replica_id(message.replica)?, self.followed_map());
            leader.cancel_move(learner, message.unless_urgent, map.as_deref()).await?;
            v1::CancelMoveReply {}
        })
    }

    async fn split(
        &self,
        request: Request<v1::SplitRequest>,
    ) -> Result<Response<v1::SplitReply>, Status> {
        let mut message = request.into_inner();
        // A forwarded call would end before the checkpoints do.
        let AdminCallTarget::Local(leader) = self.call_target(message.to.take()).await? else {
            return Err(not_leader());
        };
        let created = self.split_shard(&leader, &message).await?.map(Into::into);
        Ok(Response::new(v1::SplitReply { created }))
    }

    async fn prepare_split(
        &self,
        request: Request<v1::PrepareSplitRequest>,
    ) -> Result<Response<v1::PrepareSplitReply>, Status> {
        let v1::PrepareSplitRequest { to, run_checkpoint } = request.into_inner();
        self.shard(&to.ok_or(CallRefusal::Malformed("no address"))?)?;
        self.prepare_for_split(run_checkpoint).await?;
        Ok(Response::new(v1::PrepareSplitReply {}))
    }

    async fn transfer_leadership(
        &self,
        request: Request<v1::TransferLeadershipRequest>,
    ) -> Result<Response<v1::TransferLeadershipReply>, Status> {
        at_leader!(self, request, transfer_leadership, |leader, message| {
            let to = leader.transfer(optional_id(message.replica)).await?;
            v1::TransferLeadershipReply { replica: to.get() }
        })
    }

    async fn status(
        &self,
        request: Request<v1::StatusRequest>,
    ) -> Result<Response<v1::StatusReply>, Status> {
        let v1::StatusRequest { to, with_timeline } = request.into_inner();
        let shard = self.shard(&to.ok_or(CallRefusal::Malformed("no address"))?)?;
        let mut reply = self.status_of(&shard);
        // The replica of a lost split must not help to outvote the real shard.
        if with_timeline && shard.group.supersession() != Some(Supersession::LostSplit) {
            reply.timeline = shard.group.reader().timeline().encode().into();
        }
        Ok(Response::new(reply))
    }

    async fn may_restart(
        &self,
        request: Request<v1::MayRestartRequest>,
    ) -> Result<Response<v1::MayRestartReply>, Status> {
        let v1::MayRestartRequest { to, node, .. } = request.get_ref();
        self.check_caller(&Credentials::of(&request), to.as_ref(), node)?;
        at_leader!(self, request, may_restart, |leader, message| {
            let (shard, node) = (leader.group.shard(), node_name(&message.node)?);
            let turns = &self.hosted(shard)?.turns;
            let wait = leader.may_restart(turns, &node, message.incarnation).await?.err();
            info!(%shard, %node, granted = wait.is_none(), "isolated node requested a restart");
            let wait_ms =
                wait.map_or(0, |wait| u64::try_from(wait.as_millis()).unwrap_or(u64::MAX));
            v1::MayRestartReply { granted: wait.is_none(), wait_ms }
        })
    }

    async fn raise_format_level(
        &self,
        request: Request<v1::RaiseFormatLevelRequest>,
    ) -> Result<Response<v1::RaiseFormatLevelReply>, Status> {
        at_leader!(self, request, raise_format_level, |leader, message| {
            self.raise(&leader, parse_level(message.level)?, message.only_new_nodes).await?;
            v1::RaiseFormatLevelReply {}
        })
    }

    async fn prepare_format_level(
        &self,
        request: Request<v1::PrepareFormatLevelRequest>,
    ) -> Result<Response<v1::PrepareFormatLevelReply>, Status> {
        let v1::PrepareFormatLevelRequest { to, replica, level } = request.into_inner();
        let to = to.ok_or(CallRefusal::Malformed("no address"))?;
        self.prepare(&*self.shard(&to)?, replica_id(replica)?, parse_level(level)?).await?;
        Ok(Response::new(v1::PrepareFormatLevelReply {}))
    }
}
