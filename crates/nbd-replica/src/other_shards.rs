//! Asks the leaders of other shards what counts towards the quota of a project.

use std::collections::BTreeMap;
use std::time::Duration;

use nbd_model::quota::Amount;
use nbd_model::{NodeName, ShardId};
use nbd_replica_core::group::peers::Addresses;
use nbd_replica_core::sessions::hosted::{OtherShards, ProjectPart};
use nbd_rpc::v1::control_client::ControlClient;
use nbd_rpc::{BoxFuture, Channels, KnownCluster, origin_from_wire, v1};
use nbd_service::tasks::TaskSet;
use parking_lot::Mutex;
use tokio::time::{sleep, timeout};

/// After this time without an answer, the next node is asked too.
const HEDGE_DELAY: Duration = Duration::from_millis(150);

/// The pause after all nodes of a shard were asked.
const ROUND_PAUSE: Duration = Duration::from_millis(50);

/// Calls any node of a shard, which forwards the call to its leader.
#[derive(Debug)]
pub(crate) struct ShardCaller {
    cluster: KnownCluster,
    addresses: Addresses,
    channels: Channels,
    /// The node that has answered last is asked first, so a dead machine delays only one call.
    preferred: Mutex<BTreeMap<ShardId, NodeName>>,
}

impl ShardCaller {
    pub(crate) fn new(cluster: KnownCluster, addresses: Addresses) -> Self {
        let channels = Channels::new(cluster.security());
        Self { cluster, addresses, channels, preferred: Mutex::default() }
    }

    fn nodes(&self, shard: ShardId) -> Vec<NodeName> {
        let live = self.addresses.cluster();
        let mut nodes = live.current().replicas(shard).to_vec();
        let preferred = self.preferred.lock();
        nodes.sort_by_key(|node| preferred.get(&shard) != Some(node));
        nodes
    }

    async fn ask(&self, shard: ShardId, project: &str) -> ProjectPart {
        let cluster = self.cluster.label(shard);
        let target = Some(v1::ShardTarget { cluster, shard: shard.0, ..Default::default() });
        let request = v1::GetProjectRequest { target, project: project.to_owned() };
        let mut calls = TaskSet::new();
        loop {
            for node in self.nodes(shard) {
                let Some(addresses) = self.addresses.of(&node) else { continue };
                let Ok(channel) = self.channels.to(Some(&node), &addresses.grpc) else { continue };
                let (mut client, request) = (ControlClient::new(channel), request.clone());
                calls.spawn(async move {
                    let reply = client.get_project(request).await.ok()?;
                    Some((node, part_from_wire(reply.into_inner())?))
                });
                let answer = timeout(HEDGE_DELAY, calls.join_next()).await;
                if let Ok(Some(Ok(Some((node, part))))) = answer {
                    self.preferred.lock().insert(shard, node);
                    return part;
                }
            }
            sleep(ROUND_PAUSE).await;
        }
    }
}

impl OtherShards for ShardCaller {
    fn project_part<'a>(&'a self, shard: ShardId, project: &'a str) -> BoxFuture<'a, ProjectPart> {
        Box::pin(self.ask(shard, project))
    }
}

fn part_from_wire(reply: v1::GetProjectReply) -> Option<ProjectPart> {
    Some(ProjectPart {
        applied: Amount { bytes: reply.bytes, volumes: reply.volumes },
        pending: Amount { bytes: reply.pending_bytes, volumes: reply.pending_volumes },
        splits: reply.splits.into_iter().map(origin_from_wire).collect::<Option<_>>()?,
    })
}
