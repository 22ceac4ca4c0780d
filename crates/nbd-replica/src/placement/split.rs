//! Orders the split of a shard, for the planner or an operator. Only the leader of shard 0 can,
//! because the map has the next number.

use nbd_model::cluster_map::MAP_SHARDS_MAX;
use nbd_model::{ClusterMap, NodeName, ReplicaId, ShardId, ShardOrigin};
use nbd_rpc::identity::node_name;
use nbd_rpc::{CallRefusal, origin_from_wire, v1, with_timeout};
use tonic::Status;

use super::{ORDER_TIMEOUT, PlannerService};
use crate::members::admin_service::PREPARE_MAX;

/// Timeout of a call that orders a split.
pub(super) const SPLIT_TIMEOUT: std::time::Duration = PREPARE_MAX.saturating_add(ORDER_TIMEOUT);

impl PlannerService {
    /// Splits `shard`, whoever its members are now.
    pub(super) async fn split_now(&self, shard: ShardId) -> Result<ShardOrigin, Status> {
        let unknown = format!("the cluster has no shard {shard}: see `nbdctl shard list`");
        self.map()?.shards.get(&shard).ok_or_else(|| Status::not_found(unknown))?;
        let mut failure = Status::unavailable("none of its nodes is known");
        // The reports can be seconds old, so a member must say who leads.
        for grpc in self.live.current().grpc_addresses_of(shard) {
            let Ok(mut client) = self.peers.client(None, &grpc) else { continue };
            let request = v1::MembersRequest { to: self.identity.address(shard) };
            match client.members(with_timeout(ORDER_TIMEOUT / 2, request)).await {
                Ok(reply) => {
                    let v1::MembersReply { leader, members, .. } = reply.into_inner();
                    let members: Vec<_> = members.into_iter().filter_map(|it| it.replica).collect();
                    let leader = members.iter().find(|member| member.id == leader);
                    let leader =
                        leader.ok_or(CallRefusal::Malformed("a leader that is no member"))?;
                    let ids: Vec<_> =
                        members.iter().filter_map(|it| ReplicaId::new(it.id)).collect();
                    return self.split(shard, &node_name(&leader.node)?, &ids).await;
                }
                Err(status) => failure = status,
            }
        }
        let reason = nbd_rpc::reason(&failure);
        Err(Status::failed_precondition(format!("cannot split shard {shard}: {reason}")))
    }

    /// Splits `shard` if it still has these `members`, and lists the new shard in the map.
    pub(super) async fn split(
        &self,
        shard: ShardId,
        leader: &NodeName,
        members: &[ReplicaId],
    ) -> Result<ShardOrigin, Status> {
        let mut leader = self.admin(leader)?;
        let splits = self.map()?.origins.values().map(|it| u32::from(it.parent == shard)).sum();
        let mut order = v1::SplitRequest {
            to: self.identity.address(shard),
            new_shard: 0,
            members: members.iter().map(|member| member.get()).collect(),
            splits_known: splits,
        };
        // Most refusals come here, where they waste no number.
        leader.split(with_timeout(ORDER_TIMEOUT, order.clone())).await?;
        let reserve = |map: &mut ClusterMap| {
            if map.shards.len() >= MAP_SHARDS_MAX {
                let text = format!("the cluster has its limit of {MAP_SHARDS_MAX} shards");
                return Err(Status::failed_precondition(text));
            }
            order.new_shard = map.reserve_shard().0;
            Ok(())
        };
        self.editor.update(reserve).await?;
        let reply = leader.split(with_timeout(SPLIT_TIMEOUT, order)).await?.into_inner();
        let origin = reply.created.and_then(origin_from_wire);
        let origin = origin.ok_or(CallRefusal::Malformed("a split without a new shard"))?;
        // After a failure, the next report of the shard lists the split.
        let listed = self.list_splits(&[origin]).await;
        listed.map_err(|status| {
            let reason = nbd_rpc::reason(&status);
            Status::unavailable(format!("shard {shard} was split, but the map lags: {reason}"))
        })?;
        Ok(origin)
    }

    /// Enters the shards that the map lacks.
    pub(super) async fn list_splits(&self, origins: &[ShardOrigin]) -> Result<(), Status> {
        let map = self.map()?;
        if origins.iter().all(|origin| map.shards.contains_key(&origin.shard)) {
            return Ok(());
        }
        let add = |map: &mut ClusterMap| {
            origins.iter().for_each(|origin| map.add_split(*origin));
            Ok(())
        };
        self.editor.update(add).await.map(drop)
    }
}
