//! Asks the leaders of all shards for their members. The first map and the end of manual placement
//! must not rely on a file or on old reports.

use std::collections::BTreeMap;
use std::time::Duration;

use nbd_model::cluster_map::default_zone;
use nbd_model::{ClusterMap, FormatLevel, MapNode, NodeName, ReplicaInfo, ShardId};
use nbd_rpc::{reason, v1, with_timeout};
use nbd_service::LiveCluster;
use tonic::Status;

use super::no_map;
use crate::members::formation::{AdminPeers, NodeIdentity, info_from_wire};

const CALL_TIMEOUT: Duration = Duration::from_secs(2);

/// The voters and learners of each shard.
#[derive(Debug)]
pub(super) struct Census(BTreeMap<ShardId, Vec<ReplicaInfo>>);

impl Census {
    /// Fails if a shard has no leader, or lacks the format level of the map.
    pub(super) async fn take(identity: &NodeIdentity, live: &LiveCluster) -> Result<Self, Status> {
        let (peers, mut shards) = (AdminPeers::new(identity.cluster.security()), BTreeMap::new());
        for (shard, _) in live.current().shard_map().shards() {
            let mut answer = Err(Status::unavailable("none of its nodes is known"));
            for grpc in live.current().grpc_addresses_of(shard) {
                answer = ask(identity, &peers, shard, &grpc).await;
                if answer.is_ok() {
                    break;
                }
            }
            let (level, members) = answer.map_err(|status| {
                let why = reason(&status);
                Status::unavailable(format!(
                    "cannot list the members of shard {shard} ({why}): start its nodes"
                ))
            })?;
            if level < FormatLevel::GROWTH {
                return Err(no_map());
            }
            shards.insert(shard, members);
        }
        Ok(Self(shards))
    }

    /// Makes `map` list exactly these members and their nodes.
    pub(super) fn apply(self, map: &mut ClusterMap) {
        let mut known = std::mem::take(&mut map.nodes);
        for (shard, members) in self.0 {
            let mut names: Vec<NodeName> = Vec::new();
            for ReplicaInfo { node, directory, addresses, .. } in members {
                map.nodes.entry(node.clone()).or_insert_with(|| {
                    let zone = default_zone(&node, &addresses.grpc);
                    known.remove(&node).unwrap_or_else(|| MapNode::new(directory, addresses, zone))
                });
                if !names.contains(&node) {
                    names.push(node);
                }
            }
            map.shards.insert(shard, names);
        }
    }
}

/// Gets the members through the node at `grpc`, and the format level from their leader.
async fn ask(
    identity: &NodeIdentity,
    peers: &AdminPeers,
    shard: ShardId,
    grpc: &str,
) -> Result<(FormatLevel, Vec<ReplicaInfo>), Status> {
    let client = |grpc| peers.client(None, grpc).map_err(|it| Status::internal(it.to_string()));
    // All shards have the ID, so a node without it is not asked by mistake.
    let cluster = identity.cluster.node_label();
    let to = Some(v1::ShardAddress { cluster, shard: shard.0, forwarded: false });
    let request = with_timeout(CALL_TIMEOUT, v1::MembersRequest { to: to.clone() });
    let reply = client(grpc)?.members(request).await?.into_inner();
    let members = reply.members.into_iter().filter_map(|member| member.replica);
    let members = members.map(info_from_wire).collect::<Result<Vec<_>, _>>()?;
    let leader = members.iter().find(|member| member.id.get() == reply.leader);
    let mut leader = client(leader.map_or(grpc, |leader| &leader.addresses.grpc))?;
    let request = v1::FormationRequest { to, node: identity.node.to_string(), nodes: Vec::new() };
    let formed = leader.formation(with_timeout(CALL_TIMEOUT, request)).await?.into_inner().formed;
    Ok((FormatLevel::reported(formed.map_or(0, |formed| formed.format_level)), members))
}
