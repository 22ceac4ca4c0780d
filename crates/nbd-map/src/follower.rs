//! Keeps the map of a process current, over one connection.
//!
//! The process waits for the next map at one node of shard 0, while that node knows a leader.
//! Otherwise it asks random nodes, so the newest map also spreads while shard 0 is down.

mod contacts;
mod search;
mod trust;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use metrics::{describe_gauge, gauge};
use nbd_model::{ClusterMap, NodeName, ShardId};
use nbd_planted::{Fault, is_planted};
use nbd_rpc::{BoxFuture, Channels, KnownCluster, reason, v1};
use nbd_service::LiveCluster;
use nbd_service::tasks::TaskSet;
use nbd_service::tls::Tls;
use rand::seq::IndexedRandom as _;
use tokio::time::sleep;
use tonic::Code;
use tracing::{debug, info};

pub use self::contacts::StartContacts;
use self::search::OwnNode;
use crate::get_map;

/// How long a node delays its reply if it has no newer map. A caller leaves a node that has lost
/// contact with shard 0 after this time.
pub const WAIT_MAX: Duration = Duration::from_secs(3);

/// The first pause before another node is asked. It doubles while no node is current.
const PAUSE_MIN: Duration = Duration::from_millis(50);

/// A cluster of an earlier release is asked at this interval forever.
const PAUSE_MAX: Duration = Duration::from_secs(1);

/// The best answer of the nodes to a request for the map.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Answer {
    Missing,
    /// No node that has answered knows a leader of shard 0, so their maps may be old.
    Stored,
    Current,
}

/// Brings the maps of a process's own cluster into its configuration.
#[derive(Debug, Clone)]
pub struct MapFollower {
    live: LiveCluster,
    cluster: KnownCluster,
    /// Without these, each connection closes after its use.
    shared: Option<Channels>,
    /// `None` unless the process is a node.
    node: Option<Arc<OwnNode>>,
    /// See [`Self::noting_current`].
    was_current: Option<Arc<AtomicBool>>,
}

impl MapFollower {
    #[must_use]
    pub const fn new(live: LiveCluster, cluster: KnownCluster) -> Self {
        Self { live, cluster, shared: None, node: None, was_current: None }
    }

    /// Uses the connections that the process keeps to the nodes anyway.
    #[must_use]
    pub fn through(self, channels: Channels) -> Self {
        Self { shared: Some(channels), ..self }
    }

    /// Sets `flag` once [`Self::follow`] has caught up with a node that knows a leader of shard 0.
    #[must_use]
    pub fn noting_current(self, flag: Arc<AtomicBool>) -> Self {
        Self { was_current: Some(flag), ..self }
    }

    /// Takes `map` if it belongs to this cluster, and is the newest.
    ///
    /// A process without a cluster ID takes that of the map, unless placement is manual. It could
    /// not find the ID otherwise, because the nodes of its file may host nothing any more.
    pub fn accept(&self, map: Arc<ClusterMap>) {
        let ClusterMap { cluster: Some(id), version, placement, .. } = *map else { return };
        let is_own = self.cluster.id().map_or_else(|| placement.follows_map(), |own| own == id);
        if !is_own {
            return;
        }
        if placement.follows_map() {
            if self.cluster.learn(ShardId(0), id).is_err() {
                return;
            }
            self.cluster.require_in_all_shards();
        }
        let followed = self.live.follows_map();
        if self.live.offer(map) && placement.follows_map() && !followed {
            info!(version, "following the cluster map");
        }
        self.load_revocations();
        gauge!("cluster_map_version").set(self.live.map_version() as f64);
    }

    /// Asks all known nodes once, and takes the newest map. In a process without a cluster ID, the
    /// nodes vote, so that one wrong address does not lead to another cluster.
    #[must_use]
    pub fn ask_all(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            self.ask(self.cluster.security().connect_timeout(), false).await;
        })
    }

    /// Takes the newest map of the nodes that answer within `timeout`. With `ends_early`, a
    /// majority is enough if it has a current node. That node alone may not have caught up yet.
    async fn ask(&self, timeout: Duration, ends_early: bool) -> Answer {
        let (channels, mut calls, nodes) = (self.channels(), TaskSet::new(), self.nodes());
        let majority = nodes.len() / 2 + 1;
        for (node, address) in nodes {
            let call = get_map(&channels, &address, self.request(false), timeout);
            calls.spawn(async move {
                call.await.map(|reply| Some(reply).filter(|it| it.node == node.as_str()))
            });
        }
        let (mut replies, mut answer, mut taken) = (Vec::new(), Answer::Missing, 0);
        while let Some(reply) = calls.join_next().await {
            let reply = match reply {
                Ok(Ok(Some(reply))) if !reply.cluster_id.is_empty() => reply,
                Ok(Err(status)) if status.code() != Code::Unimplemented => continue,
                Ok(Ok(None)) | Err(_) => continue,
                // A node without a map counts only while nothing shows that the cluster has one.
                Ok(_) => {
                    if self.live.map().is_none() {
                        answer = answer.max(Answer::Stored);
                    }
                    continue;
                }
            };
            answer = answer.max(if reply.is_current { Answer::Current } else { Answer::Stored });
            if self.cluster.id().is_none() {
                replies.push(reply);
                continue;
            }
            self.take(&reply);
            taken += 1;
            if ends_early && answer == Answer::Current && taken >= majority {
                break;
            }
        }
        for reply in &replies {
            let votes = replies.iter().filter(|it| it.cluster_id == reply.cluster_id).count();
            if 2 * votes > replies.len() {
                self.take(reply);
            }
        }
        answer
    }

    /// Waits at most `time` until all running nodes have the map `version`.
    #[must_use]
    pub fn await_nodes(&self, version: u64, time: Duration) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let request =
                v1::GetMapRequest { version: version.saturating_sub(1), ..self.request(true) };
            let mut calls = TaskSet::new();
            for address in self.nodes().into_values() {
                let (channels, request) = (self.channels(), request.clone());
                calls.spawn(async move {
                    let ask = || get_map(&channels, &address, request.clone(), time);
                    while ask().await.is_ok_and(|reply| reply.map.is_empty()) {
                        sleep(PAUSE_MIN).await;
                    }
                });
            }
            let _ = tokio::time::timeout(time, calls.join_all()).await;
        })
    }

    /// Follows the map, and never returns.
    #[must_use]
    pub fn follow(self) -> BoxFuture<'static, ()> {
        self.follow_unless(Box::new(|| false))
    }

    /// Like [`Self::follow`], but asks nobody while `is_current` holds.
    #[must_use]
    pub fn follow_unless(
        self,
        is_current: Box<dyn Fn() -> bool + Send + Sync>,
    ) -> BoxFuture<'static, ()> {
        describe_gauge!("cluster_map_version", "Version of the newest known cluster map, or 0.");
        gauge!("cluster_map_version").set(self.live.map_version() as f64);
        // A map from the start, such as a stored one, gives the process its cluster ID.
        self.live.map().into_iter().for_each(|map| self.accept(map));
        let held = self.cluster.security().tls().map(Tls::hold_clients);
        Box::pin(async move {
            let is_served = AtomicBool::new(false);
            let is_lost = || !is_current() && !is_served.load(Ordering::Relaxed);
            let follow = async {
                let mut pause = PAUSE_MIN;
                for round in 0_u64.. {
                    let is_first = round == 0 && self.live.map().is_none();
                    if !is_current() && (self.cluster.id().is_none() || is_first) {
                        self.ask_all().await;
                    }
                    if let Some(address) = self.cluster.id().and_then(|_| self.pick(round % 2 == 0))
                    {
                        let channels = self.channels();
                        while !is_current() && self.wait_at(&channels, &address).await {
                            is_served.store(true, Ordering::Relaxed);
                            pause = PAUSE_MIN;
                        }
                        is_served.store(false, Ordering::Relaxed);
                    }
                    sleep(pause).await;
                    pause = (pause * 2).min(PAUSE_MAX);
                }
            };
            tokio::join!(
                follow,
                self.search_while(is_lost),
                self.answer_callers(),
                self.check_first_clients(held, is_lost),
                self.keep_trust()
            );
        })
    }

    /// Waits for the next map at one node. Returns whether the node is worth asking again.
    async fn wait_at(&self, channels: &Channels, address: &str) -> bool {
        let timeout = WAIT_MAX + self.cluster.security().connect_timeout();
        let before = self.live.map_version();
        match get_map(channels, address, self.request(true), timeout).await {
            Ok(reply) => {
                self.take(&reply);
                if let Some(flag) = &self.was_current
                    && reply.is_current
                    && reply.map.is_empty()
                {
                    flag.store(true, Ordering::Release);
                }
                reply.is_current && (reply.map.is_empty() || self.live.map_version() > before)
            }
            Err(status) => {
                debug!(address, why = reason(&status), "node sends no cluster map");
                false
            }
        }
    }

    fn take(&self, reply: &v1::GetMapReply) {
        if (reply.is_current || !is_planted(Fault::MapOnIoPath))
            && let Some(map) = ClusterMap::decode(&reply.map)
        {
            self.accept(map.into());
        }
    }

    /// The gRPC addresses of the nodes in the map and in the file.
    fn nodes(&self) -> BTreeMap<NodeName, String> {
        let (file, current) = (self.live.file(), self.live.current());
        let nodes = file.nodes().iter().chain(current.nodes());
        nodes.map(|node| (node.name.clone(), node.addresses.grpc.to_string())).collect()
    }

    /// The gRPC address of a random node.
    fn pick(&self, of_first_shard: bool) -> Option<String> {
        let (mut nodes, current) = (self.nodes(), self.live.current());
        nodes.retain(|name, _| !of_first_shard || current.replicas(ShardId(0)).contains(name));
        Vec::from_iter(nodes.into_values()).choose(&mut rand::rng()).cloned()
    }

    fn request(&self, wait: bool) -> v1::GetMapRequest {
        let (cluster, version) = (self.cluster.node_label(), self.live.map_version());
        v1::GetMapRequest {
            cluster,
            version,
            wait,
            caller: self.node.as_ref().map(|it| it.me.clone()),
        }
    }

    fn channels(&self) -> Channels {
        self.shared.clone().unwrap_or_else(|| Channels::new(self.cluster.security()))
    }
}

#[cfg(test)]
mod tests {
    use nbd_model::Placement;
    use nbd_service::ClusterConfig;

    use super::*;
    use crate::sample::map;

    /// The follower of a process that knows no cluster ID yet.
    fn follower() -> MapFollower {
        let config = ClusterConfig::from_map("prod".parse().unwrap(), &map(1, 1)).unwrap();
        MapFollower::new(LiveCluster::fixed(config), "prod".parse().unwrap())
    }

    #[test]
    fn only_newer_maps_of_the_first_cluster_are_taken() {
        let follower = follower();
        let version_after = |map: ClusterMap| {
            follower.accept(map.into());
            follower.live.map_version()
        };
        assert_eq!(version_after(map(1, 5)), 5);
        assert_eq!(version_after(map(1, 4)), 5);
        assert_eq!(version_after(map(2, 9)), 5);
        assert_eq!(version_after(ClusterMap { placement: Placement::Manual, ..map(2, 9) }), 5);
        assert_eq!(version_after(ClusterMap { cluster: None, ..map(1, 9) }), 5);
        assert_eq!(version_after(map(1, 6)), 6);
        assert_eq!(follower.cluster.id(), map(1, 6).cluster);
    }

    #[test]
    fn a_map_with_manual_placement_gives_a_process_no_id() {
        let follower = follower();
        follower.accept(ClusterMap { placement: Placement::Manual, ..map(1, 5) }.into());
        assert_eq!((follower.cluster.id(), follower.live.map_version()), (None, 0));
    }
}
