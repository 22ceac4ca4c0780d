//! Calls the leader of a shard from any node: for the map, redirects, quotas and snapshot groups.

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
use tonic::{Response, Status};

/// After this time without an answer, the next node is asked too.
pub(crate) const HEDGE_DELAY: Duration = Duration::from_millis(150);

/// The pause after all nodes of a shard were asked.
const ROUND_PAUSE: Duration = Duration::from_millis(50);

/// Tries the nodes of a shard until one gives its leader's answer.
#[derive(Debug)]
pub(crate) struct ShardCaller {
    cluster: KnownCluster,
    addresses: Addresses,
    channels: Channels,
    /// The address that has answered last is asked first, so a dead machine delays only one call.
    preferred: Mutex<BTreeMap<ShardId, String>>,
}

/// A gRPC address, and the node whose certificate must be there.
#[derive(Debug)]
pub(crate) struct Contact {
    node: Option<NodeName>,
    grpc: String,
}

/// The address of each node that has not given the leader's answer, and its error.
pub(crate) type Misses = Vec<(String, Status)>;

impl ShardCaller {
    pub(crate) fn new(cluster: KnownCluster, addresses: Addresses) -> Self {
        let channels = Channels::new(cluster.security());
        Self { cluster, addresses, channels, preferred: Mutex::default() }
    }

    /// The nodes that the configuration or the map lists for `shard`.
    pub(crate) fn nodes(&self, shard: ShardId) -> Vec<Contact> {
        let contact = |node: &NodeName| {
            Some(Contact { grpc: self.addresses.of(node)?.grpc, node: Some(node.clone()) })
        };
        let config = self.addresses.cluster().current();
        let mut nodes = Vec::from_iter(config.replicas(shard).iter().filter_map(contact));
        let preferred = self.preferred.lock();
        nodes.sort_by_key(|it| preferred.get(&shard) != Some(&it.grpc));
        nodes
    }

    /// Like [`Self::nodes`], after `hint`. Any node may answer there, and the last good address
    /// stays, because this node's map can be outdated.
    pub(crate) fn addresses(&self, shard: ShardId, hint: Option<String>) -> Vec<Contact> {
        let last = self.preferred.lock().get(&shard).cloned();
        let listed = self.addresses.cluster().current().grpc_addresses_of(shard);
        let mut contacts = Vec::<Contact>::new();
        for grpc in hint.into_iter().chain(last).chain(listed) {
            if contacts.iter().all(|it| it.grpc != grpc) {
                contacts.push(Contact { node: None, grpc });
            }
        }
        contacts
    }

    /// The next call to `shard` goes to `node` first.
    pub(crate) fn prefer(&self, shard: ShardId, node: &NodeName) {
        if let Some(addresses) = self.addresses.of(node) {
            self.preferred.lock().insert(shard, addresses.grpc);
        }
    }

    pub(crate) fn target(&self, shard: ShardId) -> v1::ShardTarget {
        v1::ShardTarget { cluster: self.cluster.label(shard), shard: shard.0, ..Default::default() }
    }

    /// Makes `call` at one contact after another, each for at most `patience`. Returns the first
    /// reply, or the first error that `is_final`.
    pub(crate) async fn call_in_turn<T, F: Future<Output = Result<Response<T>, Status>>>(
        &self,
        shard: ShardId,
        contacts: Vec<Contact>,
        patience: Duration,
        is_final: fn(&Status) -> bool,
        call: impl Fn(Channel) -> F,
    ) -> Result<Result<Response<T>, Status>, Misses> {
        let mut misses = Misses::new();
        for Contact { node, grpc } in contacts {
            let Ok(channel) = self.channels.to(node.as_ref(), &grpc) else { continue };
            let reply = timeout(patience, call(channel)).await;
            match reply.unwrap_or_else(|_| Err(Status::unavailable("no answer in time"))) {
                Err(status) if !is_final(&status) => misses.push((grpc, status)),
                reply => {
                    self.preferred.lock().insert(shard, grpc);
                    return Ok(reply);
                }
            }
        }
        Err(misses)
    }

    /// Makes `call` at a further node after each `hedge_delay`, until one has a result. Has no
    /// timeout.
    pub(crate) async fn call_hedged<
        T: Send + 'static,
        F: Future<Output = Option<T>> + Send + 'static,
    >(
        &self,
        shard: ShardId,
        hedge_delay: Duration,
        call: impl Fn(ControlClient<Channel>) -> F,
    ) -> T {
        let mut calls = TaskSet::new();
        loop {
            for Contact { node, grpc } in self.nodes(shard) {
                let Ok(channel) = self.channels.to(node.as_ref(), &grpc) else { continue };
                let attempt = call(ControlClient::new(channel));
                calls.spawn(async move { Some((grpc, attempt.await?)) });
                let answer = timeout(hedge_delay, calls.join_next()).await;
                if let Ok(Some(Ok(Some((grpc, result))))) = answer {
                    self.preferred.lock().insert(shard, grpc);
                    return result;
                }
            }
            sleep(ROUND_PAUSE).await;
        }
    }
}

/// Lists the `misses` for a message.
pub(crate) fn describe(misses: &Misses) -> String {
    let line = |(grpc, status): &(String, Status)| format!("{grpc}: {}", nbd_rpc::reason(status));
    Vec::from_iter(misses.iter().map(line)).join("; ")
}

impl OtherShards for ShardCaller {
    fn project_part<'a>(&'a self, shard: ShardId, project: &'a str) -> BoxFuture<'a, ProjectPart> {
        Box::pin(self.call_hedged(shard, HEDGE_DELAY, move |mut client| {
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
