//! Finds a shard's leader for this node's clients when the local replica knows none.
//!
//! A replica normally learns the leader through Raft. That fails if the replica is removed,
//! unformed or cut off, and its clients would wait forever. The node then asks the shard's other
//! nodes, as a load balancer does.
//!
//! ```text
//!  group task ──Route─────▶ ┌────────┐
//!                           │ search │ ──Route──▶ sessions, readiness, forwarded calls
//!  other nodes ═ShardView═▶ └────────┘
//! ```
//!
//! This node tells other nodes only what its replica knows from Raft, never a search result
//! (`session_service::watch`). Otherwise two nodes could keep reporting a dead leader to each
//! other.
//!
//! The task exits when the group stops. If the replica has ended, the search continues until its
//! last client has left, or the node stops.

use std::time::Duration;

use nbd_front::finder::{ConfiguredNode, send_changed};
use nbd_front::{NodeChannels, Route, ShardFinder};
use nbd_model::{NodeName, ReplicaAddresses};
use nbd_planted::{Fault, is_planted};
use nbd_rpc::{IdSearch, KnownCluster};
use nbd_service::{LiveCluster, tasks};
use tokio::sync::watch;
use tokio_util::sync::{CancellationToken, DropGuard};
use tracing::info;

use crate::group::handle::GroupHandle;
use crate::group::peers::Addresses;

/// Time without a leader before the other nodes are asked. Longer than an election.
const LEADERLESS_MAX: Duration = Duration::from_secs(1);

/// Replaces [`LEADERLESS_MAX`] where replicas move. A replica that has moved away notices only that
/// its leader is silent, and the node's clients wait meanwhile.
const LEADERLESS_MAX_WITH_MOVES: Duration = Duration::from_millis(200);

#[derive(Debug)]
struct LeaderSearch {
    group: GroupHandle,
    known: KnownCluster,
    addresses: Addresses,
    node: NodeName,
}

/// The group has stopped permanently, so the route will not change again.
struct RouteClosed;

/// Starts the search task. Returns a handle whose [`GroupHandle::client_route`] includes the search
/// results. `stop` is cancelled when the node stops its groups.
pub fn start(
    group: GroupHandle,
    known: &KnownCluster,
    addresses: &Addresses,
    node: &NodeName,
    stop: CancellationToken,
) -> GroupHandle {
    let (sender, client_route) = watch::channel(group.route().borrow().clone());
    let search = LeaderSearch {
        group: group.clone(),
        known: known.clone(),
        addresses: addresses.clone(),
        node: node.clone(),
    };
    tasks::spawn(search.run(sender, stop));
    group.with_client_route(client_route)
}

impl LeaderSearch {
    async fn run(self, client_route: watch::Sender<Route>, stop: CancellationToken) {
        let mut own = self.group.route();
        let mut live = self.addresses.cluster().clone();
        while self.follow(&mut own, &mut live, &client_route).await.is_ok() {}
        if self.group.ended().is_cancelled() {
            tokio::select! {
                () = self.follow_others(&mut live, &client_route) => {}
                () = client_route.closed() => {}
                () = stop.cancelled() => {}
            }
        }
    }

    /// Publishes the leader for the clients of an ended replica, as a load balancer would. They
    /// reach even a later replica on this node through a relay. Never returns.
    async fn follow_others(&self, live: &mut LiveCluster, client_route: &watch::Sender<Route>) {
        client_route
            .send_if_modified(|route| route.leader.take_if(|leader| leader.local).is_some());
        loop {
            let mut nodes = self.nodes();
            // The map is stale while shard 0 is down.
            let last = client_route.borrow().leader.clone();
            let last = last.filter(|last| nodes.iter().all(|known| known.node != last.node));
            nodes.extend(last.map(|it| ConfiguredNode {
                node: it.node,
                grpc: it.grpc,
                nbd: String::new(),
            }));
            let (mut found, _searching) = self.search(nodes);
            loop {
                tokio::select! {
                    Ok(()) = found.changed() => {}
                    _ = live.changed() => break,
                }
                let route = found.borrow_and_update().clone();
                if route.leader.is_some()
                    && route.term.recovery() >= client_route.borrow().term.recovery()
                {
                    send_changed(client_route, route);
                }
            }
        }
    }

    /// Watches the leader through `nodes`, until the guard is dropped.
    fn search(&self, nodes: Vec<ConfiguredNode>) -> (watch::Receiver<Route>, DropGuard) {
        let (shard, stop) = (self.group.shard(), CancellationToken::new());
        // A node takes its ID only from its own shards, so this search asks nobody.
        let id = IdSearch::new(self.known.clone(), Vec::new());
        let links = NodeChannels::new(self.known.security());
        let finder = ShardFinder::start(&id, shard, nodes, links, Box::new(|_, _| ()), &stop);
        (finder.route(), stop.drop_guard())
    }

    /// Publishes the replica's own route. While that route has no leader, publishes the leader that
    /// other nodes report.
    async fn follow(
        &self,
        own: &mut watch::Receiver<Route>,
        live: &mut LiveCluster,
        client_route: &watch::Sender<Route>,
    ) -> Result<(), RouteClosed> {
        let now = own.borrow_and_update().clone();
        let is_led = now.leader.is_some();
        send_changed(client_route, now);
        if is_led {
            return own.changed().await.map_err(|_| RouteClosed);
        }
        let led = |route: &Route| route.leader.is_some();
        let wait = if live.follows_map() { LEADERLESS_MAX_WITH_MOVES } else { LEADERLESS_MAX };
        if let Ok(known) = tokio::time::timeout(wait, own.wait_for(led)).await {
            return known.map(|_| ()).map_err(|_| RouteClosed);
        }
        // A new map or file can name other nodes. The clients keep the route that was found.
        loop {
            tokio::select! {
                biased;
                known = own.wait_for(led) => return known.map(|_| ()).map_err(|_| RouteClosed),
                _ = live.changed() => {}
                () = self.ask_others(client_route) => {}
            }
        }
    }

    /// Publishes the leader that the other nodes report. Never returns.
    async fn ask_others(&self, client_route: &watch::Sender<Route>) {
        let mut nodes = self.nodes();
        nodes.retain(|node| node.node != self.node);
        if nodes.is_empty() || is_planted(Fault::RemovedReplicaStrandsClients) {
            return std::future::pending().await;
        }
        let shard = self.group.shard();
        info!(%shard, nodes = nodes.len(), "no leader is known here: asking the other nodes");
        let (mut found, _searching) = self.search(nodes);
        loop {
            let leader = found.borrow_and_update().clone();
            // Only the local replica can confirm that this node leads.
            let is_other = leader.leader.as_ref().is_some_and(|leader| leader.node != self.node);
            // The lost majority of a recovered shard may have returned and elected a leader.
            if is_other && leader.term.recovery() >= self.group.status().term.recovery() {
                send_changed(client_route, leader);
            }
            if found.changed().await.is_err() {
                return std::future::pending().await;
            }
        }
    }

    /// Returns the nodes that may know the leader: the configured nodes and the known members.
    fn nodes(&self) -> Vec<ConfiguredNode> {
        let cluster = self.addresses.cluster().current();
        let configured = cluster.replicas(self.group.shard()).iter();
        let mut nodes: Vec<_> = configured
            .filter_map(|name| {
                let ReplicaAddresses { grpc, nbd, .. } = self.addresses.of(name)?;
                Some(ConfiguredNode { node: name.clone(), grpc, nbd })
            })
            .collect();
        for member in self.addresses.resolve(self.group.reader().replicas()) {
            if nodes.iter().all(|node| node.node != member.node) {
                let (grpc, nbd) = (member.addresses.grpc, member.addresses.nbd);
                nodes.push(ConfiguredNode { node: member.node, grpc, nbd });
            }
        }
        nodes
    }
}
