//! Calls the leaders of other shards: for the quota of a project, and for groups of snapshots.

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
use tonic::transport::Channel;

/// After this time without an answer, the next node is asked too.
pub(crate) const HEDGE_DELAY: Duration = Duration::from_millis(150);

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

    /// The next call to `shard` goes to `node` first.
    pub(crate) fn prefer(&self, shard: ShardId, node: NodeName) {
        self.preferred.lock().insert(shard, node);
    }

    pub(crate) fn target(&self, shard: ShardId) -> v1::ShardTarget {
        v1::ShardTarget { cluster: self.cluster.label(shard), shard: shard.0, ..Default::default() }
    }

    /// Makes `call` at the nodes of `shard` in turn, until one has a result. Has no timeout.
    pub(crate) async fn call<T: Send + 'static, F: Future<Output = Option<T>> + Send + 'static>(
        &self,
        shard: ShardId,
        hedge_delay: Duration,
        call: impl Fn(ControlClient<Channel>) -> F,
    ) -> T {
        let mut calls = TaskSet::new();
        loop {
            for node in self.nodes(shard) {
                let Some(addresses) = self.addresses.of(&node) else { continue };
                let Ok(channel) = self.channels.to(Some(&node), &addresses.grpc) else { continue };
                let attempt = call(ControlClient::new(channel));
                calls.spawn(async move { Some((node, attempt.await?)) });
                let answer = timeout(hedge_delay, calls.join_next()).await;
                if let Ok(Some(Ok(Some((node, result))))) = answer {
                    self.prefer(shard, node);
                    return result;
                }
            }
            sleep(ROUND_PAUSE).await;
        }
    }
}

impl OtherShards for ShardCaller {
    fn project_part<'a>(&'a self, shard: ShardId, project: &'a str) -> BoxFuture<'a, ProjectPart> {
        Box::pin(self.call(shard, HEDGE_DELAY, move |mut client| {
            let target = Some(self.target(shard));
            let request = v1::GetProjectRequest { target, project: project.to_owned() };
            async move { part_from_wire(client.get_project(request).await.ok()?.into_inner()) }
        }))
    }
}

fn part_from_wire(reply: v1::GetProjectReply) -> Option<ProjectPart> {
    Some(ProjectPart {
        applied: Amount { bytes: reply.bytes, volumes: reply.volumes },
        pending: Amount { bytes: reply.pending_bytes, volumes: reply.pending_volumes },
        splits: reply.splits.into_iter().map(origin_from_wire).collect::<Option<_>>()?,
    })
}
