//! Moves leadership to the nodes that `preferred_leaders` in `cluster.toml` names.
//!
//! The membership controller asks this module only while it has no other reason for a transfer.
//! [`policy`] chooses a target from what the leader knows. The leader then asks the target, which
//! alone knows its configuration and the history of its disk. Only nodes with equal lists transfer
//! to each other, so different files cannot pass leadership around.

mod policy;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use nbd_front::Route;
use nbd_model::{NodeName, ReplicaId, ShardId};
use nbd_replica_core::group::handle::GroupHandle;
use nbd_replica_core::group::peers::Addresses;
use nbd_rpc::v1::control_client::ControlClient;
use nbd_rpc::{Channels, v1};
use tokio::time::Instant;
use tracing::info;

use self::policy::{Policy, Target};
use crate::members::admin_service::{avoided, can_take_over};
use crate::members::formation::NodeIdentity;

/// Timeout for the target's answer. Meanwhile, the controller cannot act on a new cordon.
const ASK_TIMEOUT: Duration = Duration::from_secs(1);

/// Follows the leaders of one shard, and finds a preferred successor while this node leads.
#[derive(Debug)]
pub(crate) struct PreferredLeader {
    identity: Arc<NodeIdentity>,
    group: GroupHandle,
    addresses: Addresses,
    channels: Channels,
    policy: Policy,
    /// The refusals that were logged since this node last transferred leadership.
    logged: Vec<(NodeName, Refusal)>,
}

/// Why a preferred node does not get leadership, although the leader finds it healthy.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
enum Refusal {
    #[error("it does not answer")]
    Silent,
    #[error("it has another list of preferred leaders: reload the same file on all nodes")]
    OtherList,
    #[error("it is stopping, or it recently gave up leadership because of its disk")]
    Declines,
}

impl PreferredLeader {
    pub(crate) fn new(
        identity: Arc<NodeIdentity>,
        group: GroupHandle,
        addresses: Addresses,
    ) -> Self {
        let (channels, policy) = (Channels::new(identity.cluster.security()), Policy::default());
        Self { identity, group, addresses, channels, policy, logged: Vec::new() }
    }

    /// Records the current leader. Followers do this too, because any of them may lead next.
    pub(super) fn observe(&mut self, route: &Route) {
        let cluster = self.addresses.cluster().current();
        if self.policy.configure(cluster.preferred_leaders(self.group.shard())) {
            self.logged.clear();
        }
        if let Some(leader) = route.leader.as_ref().filter(|_| self.policy.is_set()) {
            let is_cordoned = |node: &NodeName| self.group.reader().is_cordoned(node);
            self.policy.observe(&leader.node, route.term, &is_cordoned, Instant::now());
        }
    }

    /// Returns the replica to which this leader must now transfer leadership, if any.
    pub(super) async fn successor(&mut self) -> Option<ReplicaId> {
        let target = self.choose().await?;
        if let Err(reason) = self.ask(&target.node).await {
            self.policy.postpone(&target.node, Instant::now());
            let refusal = (target.node, reason);
            if !self.logged.contains(&refusal) {
                let (shard, node) = (self.group.shard(), &refusal.0);
                info!(%shard, %node, %reason, "the preferred node cannot lead yet");
                self.logged.push(refusal);
            }
            return None;
        }
        // The node may have been cordoned during the call.
        if self.choose().await? != target {
            return None;
        }
        self.logged.clear();
        self.policy.transfer_started(&target.node, Instant::now());
        Some(target.replica)
    }

    async fn choose(&mut self) -> Option<Target> {
        if !self.policy.prefers_others_to(&self.identity.node) {
            return None;
        }
        let status = self.group.details().await.ok()?;
        let reader = self.group.reader();
        let replicas = reader.replicas();
        let mut unfit: BTreeSet<ReplicaId> = avoided(&replicas, &reader.cordoned());
        unfit.extend(self.group.space().full_logs().replicas);
        unfit.extend(reader.replacements().into_keys());
        let mut healthy = Vec::new();
        for info in replicas {
            if !unfit.contains(&info.id) && can_take_over(&status, info.id) {
                healthy.push(Target { node: info.node, replica: info.id });
            }
        }
        let target = self.policy.choose(&self.identity.node, &healthy, Instant::now());
        let is_calm = status.serving && status.membership_settled && status.transferring.is_none();
        target.filter(|_| is_calm)
    }

    async fn ask(&self, node: &NodeName) -> Result<(), Refusal> {
        let grpc = self.addresses.of(node).ok_or(Refusal::Silent)?.grpc;
        let mut client =
            ControlClient::new(self.channels.to(Some(node), &grpc).or(Err(Refusal::Silent))?);
        let call = client.get_node(v1::GetNodeRequest {
            cluster: self.identity.cluster.name().to_string(),
            with_space: false,
        });
        match tokio::time::timeout(ASK_TIMEOUT, call).await {
            Ok(Ok(reply)) if reply.get_ref().node == node.as_str() => {
                judge(reply.get_ref(), self.group.shard(), &self.policy.nodes())
            }
            _ => Err(Refusal::Silent),
        }
    }
}

/// Judges the target's answer. `preferred` is the leader's list.
fn judge(reply: &v1::GetNodeReply, shard: ShardId, preferred: &[&str]) -> Result<(), Refusal> {
    let hosted = reply.shards.iter().find(|hosted| hosted.shard == shard.0);
    match hosted.filter(|hosted| hosted.preferred_leaders == preferred) {
        None => Err(Refusal::OtherList),
        Some(hosted) if hosted.declines_leadership => Err(Refusal::Declines),
        Some(_) => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_target_must_have_the_same_list_and_accept() {
        let judged = |list: &[&str], declines_leadership| {
            let preferred_leaders = list.iter().map(ToString::to_string).collect();
            let hosted =
                v1::NodeShard { preferred_leaders, declines_leadership, ..Default::default() };
            let reply = v1::GetNodeReply { shards: vec![hosted], ..Default::default() };
            judge(&reply, ShardId(0), &["a", "b"])
        };
        assert_eq!(judged(&["a", "b"], false), Ok(()));
        assert_eq!(judged(&["a", "b"], true), Err(Refusal::Declines));
        // Earlier releases send no list.
        for other in [&[][..], &["a"], &["b", "a"]] {
            assert_eq!(judged(other, false), Err(Refusal::OtherList));
        }
    }
}
