//! Asks the other nodes of a shard about their replicas.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use nbd_model::{ClusterMap, NodeName};
use nbd_planted::{Fault, is_planted};
use nbd_rpc::v1::admin_client::AdminClient;
use nbd_rpc::{Channels, KnownCluster, Security, v1};
use nbd_service::tasks::TaskSet;
use nbd_service::{ClusterConfig, HostPort};
use nbd_store::offline::{OfflineShard, OfflineStore};
use tonic::Status;
use tonic::transport::Channel;

/// Time for a node to answer. All nodes are asked at once.
const CALL_TIMEOUT: Duration = Duration::from_secs(3);

/// Another node of a shard.
#[derive(Debug)]
pub struct Peer {
    pub node: NodeName,
    pub grpc: String,
    /// The state of its replica, or why the node did not answer.
    pub answer: Result<v1::StatusReply, String>,
    /// The node runs, but does not answer without another certificate.
    pub is_denied: bool,
}

/// The newest map that any reachable node has, unless placement is manual. The shards may have
/// moved to nodes that the `stored` map lacks.
pub async fn newest_map(
    store: &OfflineStore,
    cluster: Option<&ClusterConfig>,
    stored: Option<ClusterMap>,
    seeds: &[HostPort],
    security: Security,
) -> Option<ClusterMap> {
    let of_shards = || store.shards.iter().find_map(|shard| shard.reader.cluster_id());
    let id = store.assigned_id.or_else(|| stored.as_ref()?.cluster).or_else(of_shards);
    let known = KnownCluster::new(store.identity.cluster.clone(), id, security);
    let mut next: Vec<_> = seeds.iter().map(ToString::to_string).collect();
    next.extend(cluster.into_iter().flat_map(ClusterConfig::grpc_addresses).flatten());
    // The members of a restored copy have the addresses of the original.
    for shard in store.shards.iter().filter(|_| store.assigned_id.is_none()) {
        next.extend(addresses(shard, cluster).into_values());
    }
    let (mut newest, mut asked) = (stored, BTreeSet::new());
    let (channels, mut calls) = (Channels::new(known.security()), TaskSet::new());
    while !is_planted(Fault::RecoveryByOldMap) {
        let version = newest.as_ref().map_or(0, |map| map.version);
        next.extend(
            newest.iter().flat_map(|map| mapped_addresses(store, map, cluster).into_values()),
        );
        for grpc in next.drain(..).filter(|grpc| asked.insert(grpc.clone())) {
            let request =
                v1::GetMapRequest { cluster: known.node_label(), version, ..Default::default() };
            calls.spawn(nbd_map::get_map(&channels, &grpc, request, CALL_TIMEOUT));
        }
        let Some(reply) = calls.join_next().await else { break };
        let map = reply.ok().and_then(|reply| ClusterMap::decode(&reply.ok()?.map));
        if let Some(map) = map.filter(|map| map.cluster == id && map.version > version) {
            newest = Some(map);
        }
    }
    newest.filter(|map| map.placement.follows_map())
}

/// Returns the peers of each shard, sorted by name. These are its members and its configured nodes.
/// With a `map`, all nodes are asked, because the shard may have moved while this node was down.
pub async fn ask(
    store: &OfflineStore,
    shards: &[&OfflineShard],
    cluster: Option<&ClusterConfig>,
    map: Option<&ClusterMap>,
    security: Security,
) -> Vec<Vec<Peer>> {
    let me = &store.identity;
    // The nodes of a restored copy answer only callers that name its ID.
    let id = store.assigned_id.or_else(|| cluster?.pinned_id());
    let known = KnownCluster::new(me.cluster.clone(), id, security);
    let mapped = map.map(|map| mapped_addresses(store, map, cluster));
    let (channels, mut calls) = (Channels::new(known.security()), TaskSet::new());
    for (nth, shard) in shards.iter().enumerate() {
        let mut nodes = addresses(shard, cluster);
        nodes.extend(mapped.clone().unwrap_or_default());
        for (node, grpc) in nodes.into_iter().filter(|it| it.0 != me.node) {
            // Another node at the address must count as an answer of the wrong node.
            let channel = channels.to(None, &grpc).map_err(|error| error.to_string());
            let cluster = known.label(shard.shard);
            let to = v1::ShardAddress { cluster, shard: shard.shard.0, ..Default::default() };
            calls.spawn(async move {
                let answer = status(channel, to, &node).await;
                let is_denied = answer.as_ref().is_err_and(nbd_rpc::is_denied);
                let answer = answer.map_err(|status| nbd_rpc::reason(&status));
                (nth, Peer { node, grpc, answer, is_denied })
            });
        }
    }
    let mut peers: Vec<Vec<Peer>> = shards.iter().map(|_| Vec::new()).collect();
    for (nth, peer) in calls.join_all().await {
        let is_member = shards[nth].reader.replicas().iter().any(|it| it.node == peer.node);
        if map.is_none() || is_member || peer.answer.is_ok() || peer.is_denied {
            peers[nth].push(peer);
        }
    }
    peers.iter_mut().for_each(|peers| peers.sort_by(|one, other| one.node.cmp(&other.node)));
    peers
}

/// The gRPC address of each node. The configuration takes precedence over stored addresses.
fn addresses(shard: &OfflineShard, cluster: Option<&ClusterConfig>) -> BTreeMap<NodeName, String> {
    let stored = shard.reader.replicas().into_iter().map(|it| (it.node, it.addresses.grpc));
    let mut addresses: BTreeMap<_, _> = stored.collect();
    let Some(cluster) = cluster else { return addresses };
    for node in cluster.nodes() {
        if addresses.contains_key(&node.name) || cluster.replicas(shard.shard).contains(&node.name)
        {
            addresses.insert(node.name.clone(), node.addresses.grpc.to_string());
        }
    }
    addresses
}

/// The gRPC addresses of all nodes in the map.
fn mapped_addresses(
    store: &OfflineStore,
    map: &ClusterMap,
    cluster: Option<&ClusterConfig>,
) -> BTreeMap<NodeName, String> {
    let of_config = |config: &ClusterConfig| {
        config.nodes().iter().map(|it| (it.name.clone(), it.addresses.grpc.to_string())).collect()
    };
    // The map of a restored copy may still have the addresses of the original.
    if store.assigned_id.is_some_and(|id| map.cluster != Some(id)) {
        return cluster.map(of_config).unwrap_or_default();
    }
    match cluster {
        Some(cluster) => of_config(&cluster.overlaid(map)),
        None => {
            map.nodes.iter().map(|(name, it)| (name.clone(), it.addresses.grpc.clone())).collect()
        }
    }
}

async fn status(
    channel: Result<Channel, String>,
    to: v1::ShardAddress,
    node: &NodeName,
) -> Result<v1::StatusReply, Status> {
    let mut client = AdminClient::new(channel.map_err(Status::invalid_argument)?);
    let call = tokio::time::timeout(
        CALL_TIMEOUT,
        client.status(v1::StatusRequest { to: Some(to), with_timeline: false }),
    );
    let late = |_| Status::deadline_exceeded(format!("no answer within {CALL_TIMEOUT:?}"));
    let reply = call.await.map_err(late)??.into_inner();
    match &reply.me {
        Some(me) if me.node == node.as_str() => Ok(reply),
        _ => Err(Status::not_found("another node answers at this address")),
    }
}
