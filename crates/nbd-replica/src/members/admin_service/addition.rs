//! Adds a replica on the node that an operator names.

use std::time::Duration;

use nbd_model::{NodeName, ReplicaId, ShardId};
use nbd_rpc::error::CallRefusal;
use nbd_rpc::identity::{node_name, replica_id};
use nbd_rpc::{reason, v1};
use tokio::time::{sleep, timeout};
use tonic::{Code, Status};

use super::{AdminLeader, AdminService, CALL_TIMEOUT, admit};

/// How long one call waits for the node. The control API ends an attempt after 1.5 s, and would
/// then blame the shard. Callers repeat the call, and show its last error.
const NODE_WAIT: Duration = Duration::from_millis(1200);

/// Interval between questions to a node that is not ready.
const NODE_POLL: Duration = Duration::from_millis(100);

/// What the node has of the shard.
enum Candidate {
    /// A replica that is empty, or that the node empties once it is admitted.
    Ready(v1::ReplicaInfo),
    Member(ReplicaId),
}

impl AdminService {
    /// Adds a replica on a running node. `UNAVAILABLE` says why the node is not ready yet.
    pub(super) async fn add(
        &self,
        leader: &AdminLeader,
        node: &str,
        grpc: &str,
        replaces: Option<ReplicaId>,
    ) -> Result<ReplicaId, Status> {
        let check = || self.check_addition(leader, node, replaces);
        check()?;
        let mut obstacle =
            Status::unavailable(format!("node {node} at {grpc} does not answer in time"));
        let wait = async {
            loop {
                match self.candidate(leader, node, grpc).await {
                    Err(status) if status.code() == Code::Unavailable => obstacle = status,
                    found => return found,
                }
                sleep(NODE_POLL).await;
            }
        };
        match timeout(NODE_WAIT, wait).await.map_err(|_| obstacle)?? {
            Candidate::Member(id) => Ok(id),
            Candidate::Ready(me) => {
                leader.unbar(&node_name(node)?).await?;
                let follows_map = self.followed_map().is_some();
                Ok(admit(leader, me, None, follows_map, |_| check()).await?.replica)
            }
        }
    }

    /// Asks the node once.
    async fn candidate(
        &self,
        leader: &AdminLeader,
        node: &str,
        grpc: &str,
    ) -> Result<Candidate, Status> {
        let (shard, name) = (leader.group.shard(), node_name(node)?);
        // An operator may fill a node further than the planner, such as after a recovery.
        let request_host = || self.request_host(leader, &name, grpc, 0, false);
        let follows_map = self.parts.addresses.cluster().follows_map();
        let mut refusal = None;
        if follows_map {
            self.check_address(&name, grpc).await?;
            refusal = request_host().await.err();
        }
        if let Some(busy) = refusal.take_if(|refusal| refusal.code() == Code::Unavailable) {
            return Err(busy);
        }
        // A node that keeps a removed replica refuses, but an operator may overrule that.
        let reply = self.identify(shard, node, grpc).await.map_err(|it| refusal.unwrap_or(it))?;
        let me = reply.me.ok_or(CallRefusal::Malformed("a node's reply lacks its identity"))?;
        if reply.formed.is_none() || reply.rejoins {
            return Ok(Candidate::Ready(me));
        }
        let id = replica_id(me.id)?;
        if leader.group.reader().membership().contains(id) {
            return Ok(Candidate::Member(id));
        }
        if !follows_map {
            // The node refuses, but the request makes its replica check its membership.
            let _ = request_host().await;
        }
        Err(still_holds(node, shard))
    }

    /// Fails unless `node` is at `grpc`. Any other node there would start a replica on request.
    async fn check_address(&self, node: &NodeName, grpc: &str) -> Result<(), Status> {
        if self.parts.addresses.configured(node).is_some_and(|known| known == grpc) {
            return Ok(());
        }
        let text = match self.parts.identity.probe(grpc, CALL_TIMEOUT).await {
            Ok(reply) if reply.node == node.as_str() => return Ok(()),
            Ok(reply) => format!("the node at {grpc} is {:.64}, not {node}", reply.node),
            Err(status) => format!("cannot reach node {node} at {grpc}: {}", reason(&status)),
        };
        Err(Status::failed_precondition(text))
    }
}

/// The error for a node that has not noticed the removal of its replica.
pub(super) fn still_holds(node: &str, shard: ShardId) -> Status {
    Status::unavailable(format!(
        "node {node} still holds a removed replica of shard {shard}: try again, and check that \
         the node reaches the shard's leader"
    ))
}
