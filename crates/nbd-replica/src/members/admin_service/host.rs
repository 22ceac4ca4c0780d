//! Both ends of `Admin.Host`, with which a leader makes a node start a replica.

use nbd_model::{NodeName, ReplicaId, ShardId};
use nbd_rpc::error::CallRefusal;
use nbd_rpc::{v1, with_timeout};
use nbd_service::HostPort;
use tokio::sync::oneshot;
use tonic::{Code, Status};

use super::addition::still_holds;
use super::{AdminLeader, AdminService, CALL_TIMEOUT};
use crate::members::invitation::{HostOrder, NewReplica};

/// Maximum number of addresses in a request. One that answers is enough.
const CONTACTS_MAX: usize = 16;

impl AdminService {
    /// Makes `node` start a replica of the leader's shard, unless it has a member. `UNAVAILABLE`
    /// means that the node is busy, or is not rid of an earlier replica yet.
    pub(crate) async fn request_host(
        &self,
        leader: &AdminLeader,
        node: &NodeName,
        grpc: &str,
        bytes: u64,
        is_urgent: bool,
    ) -> Result<v1::ReplicaInfo, Status> {
        let (shard, reader) = (leader.group.shard(), leader.group.reader());
        let mut members = self.parts.addresses.resolve(reader.replicas());
        members.retain(|member| member.node != *node);
        members.sort_by_key(|member| member.node != self.parts.identity.node);
        let contacts = members.into_iter().take(CONTACTS_MAX).map(|it| it.addresses.grpc).collect();
        let client = self.parts.peers.client(Some(node), grpc);
        let mut client = client.map_err(|error| Status::invalid_argument(error.to_string()))?;
        let to = self.parts.identity.address(shard);
        let request = v1::HostRequest { to, contacts, bytes, is_urgent };
        let reply = client.host(with_timeout(CALL_TIMEOUT, request)).await.map_err(|status| {
            let is_final = nbd_rpc::is_refusal(&status) || nbd_rpc::never_sent(&status);
            let code = if is_final { Code::FailedPrecondition } else { Code::Unavailable };
            let reason = nbd_rpc::reason(&status);
            Status::new(code, format!("cannot start a replica on node {node} at {grpc}: {reason}"))
        })?;
        let me = reply.into_inner().me;
        let me = me.ok_or(CallRefusal::Malformed("a node's reply lacks its identity"))?;
        if me.node != node.as_str() {
            let text = format!("the node at {grpc} is {}, not {node}", me.node);
            return Err(Status::failed_precondition(text));
        }
        if ReplicaId::new(me.id).is_some_and(|id| !reader.membership().contains(id)) {
            return Err(still_holds(node.as_str(), shard));
        }
        Ok(me)
    }

    pub(super) async fn start_replica(&self, replica: NewReplica) -> Result<(), Status> {
        let node = &self.parts.identity.node;
        let stopping = || Status::unavailable(format!("node {node} is stopping"));
        let (reply, answer) = oneshot::channel();
        self.parts.host.send(HostOrder { replica, reply }).await.map_err(|_| stopping())?;
        answer.await.map_err(|_| stopping())?
    }

    /// Starts an unformed replica, unless this node has one of the shard.
    pub(super) async fn host_replica(
        &self,
        request: v1::HostRequest,
    ) -> Result<v1::ReplicaInfo, Status> {
        let v1::HostRequest { to, contacts, bytes, is_urgent } = request;
        let to = to.ok_or(CallRefusal::Malformed("no address"))?;
        let (identity, live) = (&self.parts.identity, self.parts.addresses.cluster());
        let (shard, node) = (ShardId(to.shard), &identity.node);
        identity.cluster.check_observer(&to.cluster)?;
        if contacts.len() > CONTACTS_MAX
            || contacts.iter().any(|it| it.parse::<HostPort>().is_err())
        {
            let text = format!(
                "the contacts must be at most {CONTACTS_MAX} addresses of the form host:port"
            );
            return Err(Status::invalid_argument(text));
        }
        if live.current().shard_map().nodes_of(shard).is_none() {
            return Err(Status::invalid_argument(format!("the cluster has no shard {shard}")));
        }
        if let (Some(replica), Some(leader)) = (self.parts.shards.get(shard), contacts.first()) {
            replica.invitation.note_caller(leader.clone());
        }
        if !live.follows_map() {
            return Err(Status::failed_precondition(format!(
                "node {node} does not follow the map: run `nbdctl cluster set --placement auto`"
            )));
        }
        // A node whose registration is still open may give up, and exit.
        if live.map().is_some_and(|map| !map.nodes.contains_key(node)) {
            return Err(Status::unavailable(format!(
                "node {node} has not joined: try again later"
            )));
        }
        if let Some(removal) = self.parts.removed.get(shard) {
            let text =
                format!("node {node} keeps a replica of shard {shard}: {}", removal.advice());
            return Err(Status::failed_precondition(text));
        }
        if self.parts.shards.reader(shard).is_none_or(|reader| reader.formation().is_none()) {
            self.parts
                .meter
                .measure(&self.parts.shards.all())
                .await?
                .check_room(bytes, is_urgent)?;
        }
        self.start_replica(NewReplica::Joining(shard, contacts)).await?;
        // A removed replica may have ended just now.
        let reader = self.parts.shards.reader(shard);
        let formation = reader.ok_or_else(|| still_holds(node.as_str(), shard))?.formation();
        Ok(identity.to_wire(formation.map(|me| me.replica)))
    }
}
