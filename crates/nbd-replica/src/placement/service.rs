//! The gRPC service [`Planner`].

use nbd_model::{ClusterMap, NodeName, ShardId, Term};
use nbd_rpc::identity::{directory_to_bytes, node_name};
use nbd_rpc::v1::planner_client::PlannerClient;
use nbd_rpc::v1::planner_server::Planner;
use nbd_rpc::{Credentials, v1};
use tonic::{Request, Response, Status};
use tracing::info;

use super::{ORDER_TIMEOUT, PlannerService, unknown_node, wire};
use crate::map::forward_to_leader;
use crate::map::zones::disks_by_name;
use crate::members::admin_service::not_leader;

impl Planner for PlannerService {
    async fn report(
        &self,
        request: Request<v1::NodeReport>,
    ) -> Result<Response<v1::ReportReply>, Status> {
        Credentials::of(&request).check_node(&request.get_ref().node)?;
        let message = request.into_inner();
        // A forwarded report would lack the certificate of its node.
        if !self.editor.is_local(message.to.as_ref())? {
            return Err(not_leader());
        }
        let (map, mut report) = (self.map()?, wire::report(&message)?);
        let node = map.nodes.get(&report.node);
        if node.is_none_or(|node| directory_to_bytes(node.directory) != message.directory) {
            return Err(unknown_node(&report.node));
        }
        report.led.retain(|led| {
            map.shards.contains_key(&led.shard) && !map.supersedes(led.shard, led.term)
        });
        let copying_neighbours =
            self.copying.lock().report(self.now(), &map, &report.node, message.is_copying);
        self.lock().await?.report(self.now(), report);
        let current =
            message.led.iter().filter(|it| !map.supersedes(ShardId(it.shard), Term(it.term)));
        let splits = current.flat_map(|led| &led.splits).copied();
        self.list_splits(&splits.filter_map(nbd_rpc::origin_from_wire).collect::<Vec<_>>()).await?;
        Ok(Response::new(v1::ReportReply { copying_neighbours }))
    }

    async fn get_plan(
        &self,
        request: Request<v1::GetPlanRequest>,
    ) -> Result<Response<v1::Plan>, Status> {
        let message = request.into_inner();
        forward_to_leader!(self.editor, PlannerClient::get_plan, message, ORDER_TIMEOUT);
        let map = self.map()?;
        let (planner, plan) = self.plan(&map).await?;
        Ok(Response::new(wire::plan(&map, &planner, self.now(), &plan)))
    }

    async fn split_shard(
        &self,
        request: Request<v1::SplitShardRequest>,
    ) -> Result<Response<v1::SplitShardReply>, Status> {
        let v1::SplitShardRequest { to, shard } = request.into_inner();
        if !self.editor.is_local(to.as_ref())? {
            // A repeated call would split again, so the caller must find the leader itself.
            return Err(not_leader());
        }
        let created = self.split_now(ShardId(shard)).await?;
        info!(shard, new = %created.shard, "an operator has split a shard");
        Ok(Response::new(v1::SplitShardReply { created: Some(created.into()) }))
    }

    async fn remove_node(
        &self,
        request: Request<v1::RemoveNodeRequest>,
    ) -> Result<Response<v1::MapChanged>, Status> {
        let message = request.into_inner();
        forward_to_leader!(self.editor, PlannerClient::remove_node, message, ORDER_TIMEOUT);
        let names = [&message.node].into_iter().chain(&message.further_nodes);
        let nodes = names.map(|name| node_name(name)).collect::<Result<Vec<_>, _>>()?;
        let version = self.set_leaving(&nodes, !message.cancel).await?;
        Ok(Response::new(v1::MapChanged { version }))
    }
}

impl PlannerService {
    async fn set_leaving(&self, nodes: &[NodeName], is_leaving: bool) -> Result<u64, Status> {
        let (planner, node) = (self.lock().await?, &nodes[0]);
        let change = move |map: &mut ClusterMap| {
            let mut was_leaving = true;
            for node in nodes {
                was_leaving &= map.nodes.get(node).ok_or_else(|| unknown_node(node))?.is_leaving;
            }
            if !map.placement.follows_map() {
                return Err(Status::failed_precondition(
                    "placement is manual: run `nbdctl cluster set --placement auto` first",
                ));
            }
            if is_leaving && !was_leaving {
                // Two control APIs can each have seen the other disk stay.
                let others = disks_by_name(map, node).filter(|disk| !nodes.contains(disk));
                if others.map(|disk| map.nodes[disk].is_leaving).min() == Some(true) {
                    return Err(Status::failed_precondition(format!(
                        "{node} is the last disk of its machine: add another one first"
                    )));
                }
                planner.check_removal_of(self.now(), map, nodes).map_err(|obstacle| {
                    let text = format!("cannot remove node {node}: {obstacle}");
                    if obstacle.needs_operator() {
                        Status::failed_precondition(text)
                    } else {
                        Status::unavailable(text)
                    }
                })?;
            }
            for node in nodes {
                map.nodes.entry(node.clone()).and_modify(|node| node.is_leaving = is_leaving);
            }
            Ok(())
        };
        let version = self.editor.update(change).await?;
        info!(%node, "removal of a node {}", if is_leaving { "requested" } else { "cancelled" });
        Ok(version)
    }
}
