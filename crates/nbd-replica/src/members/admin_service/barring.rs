//! Keeps a node that an operator has removed from joining by itself.
//!
//! The leader bars the name before it removes the replica, so that no crash can lose the name. The
//! removal may fail afterwards. A bar therefore has no effect while the node has a member.

use nbd_front::RunError;
use nbd_model::{FormatLevel, NodeName, ReplicaId, ReplicaRegistration, encode_bar_node};
use nbd_rpc::conflicting;
use nbd_rpc::v1::Conflict;
use tonic::Status;

use super::{AdminLeader, not_leader};

impl AdminLeader {
    /// Fails if the node of `new` must wait for an operator.
    pub(super) fn check_barred(&self, new: &ReplicaRegistration) -> Result<(), Status> {
        let (shard, reader, node) = (self.group.shard(), self.group.reader(), &new.node);
        let membership = reader.membership();
        // A known directory is only repeating its request.
        let belongs = reader.replicas().iter().any(|info| {
            info.directory == new.directory || (info.node == *node && membership.contains(info.id))
        });
        if belongs || !reader.is_barred(node) {
            return Ok(());
        }
        let text = format!(
            "node {node} was removed from shard {shard}: run `nbdctl shard add {shard} {node}` to \
             let it join again, or stop the node"
        );
        Err(conflicting(Conflict::Barred, text))
    }

    /// Bars the node of `replica`, unless the node has another member.
    pub(super) async fn bar(&self, replica: ReplicaId) -> Result<(), Status> {
        let reader = self.group.reader();
        let (replicas, membership) = (reader.replicas(), reader.membership());
        let Some(leaving) = replicas.iter().find(|info| info.id == replica) else { return Ok(()) };
        let mut others = replicas.iter().filter(|it| it.node == leaving.node && it.id != replica);
        if others.any(|other| membership.contains(other.id)) {
            return Ok(());
        }
        self.set_barred(&leaving.node, true).await
    }

    /// Lets `node` join again.
    pub(super) async fn unbar(&self, node: &NodeName) -> Result<(), Status> {
        self.set_barred(node, false).await
    }

    async fn set_barred(&self, node: &NodeName, barred: bool) -> Result<(), Status> {
        let reader = self.group.reader();
        if reader.format_level() < FormatLevel::CLUSTER_ID || reader.is_barred(node) == barred {
            return Ok(());
        }
        match self.group.run(encode_bar_node(node, barred)).await {
            Ok(_) => Ok(()),
            Err(RunError::NotLeader) => Err(not_leader()),
            Err(error) => Err(Status::unavailable(error.to_string())),
        }
    }
}
