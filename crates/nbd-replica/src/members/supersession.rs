//! Notices that an operator has recovered the shard without this node's replica.
//!
//! The replicas of a lost majority may return and elect a leader. The recovered group ignores their
//! messages, so they must ask. A replica is superseded if another node of the shard has a higher
//! [recovery number](Term::recovery), and does not list the replica. It then never serves again.
//!
//! | state of the replica | nodes that it asks |
//! | --- | --- |
//! | not started yet, or without a leader | all |
//! | leader | those without an active replica |
//! | follower | none |
//!
//! A healthy group thus makes no calls. Only answers count, never incoming calls. Each call names
//! the cluster ID if the shard has one, so that nodes of other clusters refuse to answer.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use nbd_log::io::is_out_of_space;
use nbd_model::{NodeName, ReplicaId, Term};
use nbd_rpc::v1;
use nbd_rpc::v1::admin_client::AdminClient;
use nbd_service::tasks::TaskSet;
use nbd_service::workers::spawn_blocking;
use nbd_store::SupersededMarkers;
use tokio::time::timeout;
use tonic::transport::Channel;
use tracing::warn;

use crate::disk::failure::Failure;
use crate::group::handle::GroupHandle;
use crate::group::peers::Addresses;
use crate::members::formation::{AdminPeers, NodeIdentity};
use crate::members::join::Removal;

/// Pause between two rounds of questions.
const INTERVAL: Duration = Duration::from_secs(1);

/// Time for a node to answer. An unreachable node can delay the start of a group by this much.
const CALL_TIMEOUT: Duration = Duration::from_secs(1);

/// Watches one shard.
#[derive(Debug)]
pub(crate) struct SupersessionWatch {
    pub(crate) group: GroupHandle,
    pub(crate) identity: Arc<NodeIdentity>,
    pub(crate) peers: Arc<AdminPeers>,
    pub(crate) addresses: Addresses,
    pub(crate) markers: SupersededMarkers,
    pub(crate) failure: Failure,
}

/// What another node knows.
enum Answer {
    /// Its group was recovered without this replica.
    Superseded(NodeName),
    /// This replica's group has a leader.
    Led,
    Other,
}

impl SupersessionWatch {
    /// Reads the marker, and asks the other nodes once.
    pub(crate) async fn check_at_start(&self) {
        let (shard, Some(me)) = (self.group.shard(), self.replica()) else { return };
        if self.on_disk(Box::new(move |markers| markers.has(shard, me))).await {
            self.group.supersede(me);
            warn!(%shard, replica = %me, "{}", Removal::Superseded.advice());
            return;
        }
        let mut calls = self.ask(me, &[]);
        while let Some(answer) = calls.join_next().await {
            match answer {
                Ok(Answer::Superseded(by)) => return self.supersede(me, &by).await,
                // That leader keeps asking, so a dead node need not delay this start.
                Ok(Answer::Led) => return,
                Ok(Answer::Other) | Err(_) => {}
            }
        }
    }

    /// Repeats the questions forever.
    pub(crate) async fn run(self) {
        loop {
            tokio::time::sleep(INTERVAL).await;
            let Some(me) = self.replica().filter(|me| !self.group.is_superseded(*me)) else {
                continue;
            };
            let is_leader = self.group.route().borrow().leader.as_ref().map(|leader| leader.local);
            let active = match is_leader {
                None => Vec::new(),
                Some(true) => self.active_nodes().await,
                Some(false) => continue,
            };
            let mut calls = self.ask(me, &active);
            while let Some(answer) = calls.join_next().await {
                if let Ok(Answer::Superseded(by)) = answer {
                    self.supersede(me, &by).await;
                    break;
                }
            }
        }
    }

    fn replica(&self) -> Option<ReplicaId> {
        self.group.reader().formation().map(|formation| formation.replica)
    }

    /// The nodes whose replicas follow this leader.
    async fn active_nodes(&self) -> Vec<NodeName> {
        let peers = self.group.details().await.map(|status| status.peers).unwrap_or_default();
        let mut replicas = self.group.reader().replicas();
        replicas.retain(|info| peers.iter().any(|peer| peer.replica == info.id && peer.active));
        replicas.into_iter().map(|info| info.node).collect()
    }

    /// Calls the configured nodes and the members, except the nodes in `skipped`.
    fn ask(&self, me: ReplicaId, skipped: &[NodeName]) -> TaskSet<Answer> {
        let members = self.addresses.resolve(self.group.reader().replicas());
        let mut nodes: Vec<_> =
            members.into_iter().map(|it| (it.node, it.addresses.grpc)).collect();
        for node in self.addresses.cluster().current().replicas(self.group.shard()) {
            if nodes.iter().all(|(member, _)| member != node) {
                nodes.extend(self.addresses.of(node).map(|at| (node.clone(), at.grpc)));
            }
        }
        nodes.retain(|(node, _)| *node != self.identity.node && !skipped.contains(node));
        let (mut calls, term) = (TaskSet::new(), self.group.status().term);
        for (node, grpc) in nodes {
            let Ok(client) = self.peers.client(Some(&node), &grpc) else { continue };
            let (to, caller) = (self.identity.address(self.group.shard()), &self.identity.node);
            let request = v1::FormationRequest { to, node: caller.to_string(), nodes: Vec::new() };
            calls.spawn(async move {
                ask_node(client, node, request, me, term).await.unwrap_or(Answer::Other)
            });
        }
        calls
    }

    async fn supersede(&self, me: ReplicaId, by: &NodeName) {
        let shard = self.group.shard();
        self.group.supersede(me);
        self.on_disk(Box::new(move |markers| markers.record(shard, me).map(|()| true))).await;
        warn!(%shard, replica = %me, told_by = %by, "{}", Removal::Superseded.advice());
    }

    /// Returns `false` on errors. Any error except a full disk fails the node.
    async fn on_disk(&self, work: MarkerWork) -> bool {
        let (shard, markers) = (self.group.shard(), self.markers.clone());
        match spawn_blocking(move || work(&markers)).await {
            Ok(Ok(result)) => return result,
            Ok(Err(error)) if is_out_of_space(&error) => {
                warn!(%shard, "disk full: cannot record that the replica is superseded");
            }
            Ok(Err(error)) => {
                self.failure.set(format!("cannot access the marker of shard {shard}: {error}"));
            }
            Err(_) => {}
        }
        false
    }
}

type MarkerWork = Box<dyn FnOnce(&SupersededMarkers) -> io::Result<bool> + Send>;

/// Asks `node` about the replica `me`, whose term is `term`. Returns `None` without a valid answer.
async fn ask_node(
    mut client: AdminClient<Channel>,
    node: NodeName,
    request: v1::FormationRequest,
    me: ReplicaId,
    term: Term,
) -> Option<Answer> {
    let status = v1::StatusRequest { to: request.to.clone() };
    let status = timeout(CALL_TIMEOUT, client.status(status)).await.ok()?.ok()?.into_inner();
    status.me.filter(|it| it.node == node.as_str())?;
    let recovery = Term(status.term).recovery();
    if recovery <= term.recovery() {
        return (recovery == term.recovery() && status.leader != 0).then_some(Answer::Led);
    }
    let reply = timeout(CALL_TIMEOUT, client.formation(request)).await.ok()?.ok()?;
    is_left_out(&reply.into_inner().formed?, me).then_some(Answer::Superseded(node))
}

/// A replica that has just joined the recovered group does not know its term yet. It is listed, or
/// has an id that the answering node has not heard of.
fn is_left_out(group: &v1::FormationRecord, me: ReplicaId) -> bool {
    me.get() < group.next_replica && group.replicas.iter().all(|listed| listed.id != me.get())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_replica_that_joins_the_recovered_group_is_not_left_out() {
        let replicas = [1, 1004].map(|id| v1::ReplicaInfo { id, ..Default::default() }).into();
        let group = v1::FormationRecord { replicas, next_replica: 1005, ..Default::default() };
        let ids = [1, 2, 4, 1004, 1005].map(|id| ReplicaId::new(id).unwrap());
        assert_eq!(ids.map(|id| is_left_out(&group, id)), [false, true, true, false, false]);
    }
}
