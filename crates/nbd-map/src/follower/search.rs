//! Finds nodes and newer maps without a leader of shard 0.
//!
//! A process tries each address that it has: those of the map, its file, `--join` and its callers.
//! A node also names the addresses at which it has found others, so one good address leads to all.
//! Only an answer counts, and only with the process's own cluster ID.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use nbd_model::cluster_map::NODES_MAX;
use nbd_model::{NodeName, ReplicaAddresses};
use nbd_rpc::identity::directory_to_bytes;
use nbd_rpc::known_cluster::id_to_wire;
use nbd_rpc::{BoxFuture, v1};
use nbd_service::NodeAddresses;
use nbd_service::tasks::TaskSet;
use tokio::sync::watch;
use tokio::time::sleep;
use tracing::info;

use super::MapFollower;
use crate::get_map;

/// The shortest pause between two searches.
const PAUSE_MIN: Duration = Duration::from_secs(2);

/// All processes search at once, so the pause grows with the cluster.
const PAUSE_FOR_NODE: Duration = Duration::from_millis(100);

/// Callers that wait to be asked. Further ones call again.
const CALLERS_MAX: usize = 16;

/// Keeps two nodes that have both moved from calling each other without a pause.
const CALLERS_PAUSE: Duration = Duration::from_millis(250);

#[derive(Debug)]
pub(super) struct OwnNode {
    pub(super) me: v1::ReplicaInfo,
    /// The gRPC address of each caller that is worth a question.
    callers: watch::Sender<BTreeMap<NodeName, String>>,
}

impl MapFollower {
    /// Names the node `me` in each call, so that a node with an old map can find it.
    #[must_use]
    pub fn of_node(self, me: v1::ReplicaInfo) -> Self {
        let node = OwnNode { me, callers: watch::Sender::default() };
        Self { node: Some(node.into()), ..self }
    }

    /// Plans a question to `caller`, if its map has a higher `version`, or if it has moved.
    pub fn note_caller(&self, caller: &v1::ReplicaInfo, version: u64) {
        let (Some(own), Some((name, at))) = (&self.node, parse(caller)) else { return };
        let map = self.live.map().filter(|map| map.placement.follows_map());
        let has_moved = map
            .is_some_and(|it| it.nodes.get(&name).is_some_and(|it| it.addresses != at))
            && self.address_of(&name).as_ref() != Some(&at.grpc);
        if has_moved || version > self.live.map_version() {
            own.callers.send_if_modified(|it| {
                it.len() < CALLERS_MAX && it.insert(name, at.grpc).is_none()
            });
        }
    }

    /// Asks `nodes` for newer maps. Those that have an older one ask back.
    #[must_use]
    pub fn call_on(&self, nodes: &[NodeName]) -> BoxFuture<'_, ()> {
        Box::pin(self.search(nodes.iter().filter_map(|node| self.address_of(node)).collect()))
    }

    pub(super) async fn search_while(&self, is_lost: impl Fn() -> bool) {
        loop {
            // A node that has moved can return before the map has followed it.
            let is_due = is_lost() || self.live.has_moved_nodes();
            let (file, current) = (self.live.file(), self.live.current());
            if let Some(map) = self.live.map().filter(|it| it.placement.follows_map() && is_due) {
                let seeds = self.live.seeds().into_iter().map(|seed| seed.to_string());
                let listed = file.nodes().iter().chain(current.nodes());
                let listed = listed.map(|node| node.addresses.grpc.to_string());
                let mapped = file.overlaid(&map).grpc_addresses().concat();
                self.search(seeds.chain(listed).chain(mapped).collect()).await;
            }
            let nodes = u32::try_from(current.nodes().len()).unwrap_or(u32::MAX);
            sleep(PAUSE_MIN.max(PAUSE_FOR_NODE * nodes)).await;
        }
    }

    pub(super) async fn answer_callers(&self) {
        let Some(own) = &self.node else { return };
        let mut waiting = own.callers.subscribe();
        while waiting.wait_for(|callers| !callers.is_empty()).await.is_ok() {
            let callers = own.callers.send_replace(BTreeMap::new());
            let known = callers.keys().filter_map(|node| self.address_of(node));
            self.search(known.chain(callers.values().cloned()).collect()).await;
            sleep(CALLERS_PAUSE).await;
        }
    }

    /// Asks `addresses` at once. Takes the newest map, and the addresses of nodes that have moved.
    async fn search(&self, mut addresses: BTreeSet<String>) {
        let Some(id) = self.cluster.id() else { return };
        let (channels, mut calls) = (self.channels(), TaskSet::new());
        let ask = |address: String| {
            let timeout = self.cluster.security().connect_timeout();
            let call = get_map(&channels, &address, self.request(false), timeout);
            async move { (address, call.await) }
        };
        for address in &addresses {
            calls.spawn(ask(address.clone()));
        }
        let (mut found, calls_max) = (BTreeMap::new(), addresses.len() + NODES_MAX);
        while let Some(answer) = calls.join_next().await {
            if let Ok((address, Ok(reply))) = answer
                && reply.cluster_id == id_to_wire(Some(id))
            {
                self.take(&reply);
                for moved in reply.moved {
                    if addresses.len() < calls_max && addresses.insert(moved.clone()) {
                        calls.spawn(ask(moved));
                    }
                }
                found.insert(address, (reply.node, reply.me));
            }
        }
        let Some(map) = self.live.map() else { return };
        for me in found.values().filter_map(|(_, me)| me.as_ref()) {
            let Some((node, at)) = parse(me) else { continue };
            let entry = map.nodes.get(&node);
            let is_same = entry.is_some_and(|it| directory_to_bytes(it.directory) == me.directory);
            // While the node answers at its address, the other process has a copy of its directory.
            let has_left = self.address_of(&node).is_some_and(|old| {
                addresses.contains(&old) && found.get(&old).is_none_or(|it| it.0 != me.node)
            });
            if is_same && has_left && self.live.learn_addresses(&node, &at) {
                info!(%node, grpc = at.grpc, "node found at a new address");
            }
        }
    }

    fn address_of(&self, node: &NodeName) -> Option<String> {
        Some(self.live.current().node(node)?.addresses.grpc.to_string())
    }
}

fn parse(node: &v1::ReplicaInfo) -> Option<(NodeName, ReplicaAddresses)> {
    let v1::NodeAddresses { nbd, grpc, http } = node.addresses.clone()?;
    let addresses = ReplicaAddresses { nbd, grpc, http };
    let is_valid = addresses.is_bounded() && NodeAddresses::parse(&addresses).is_some();
    is_valid.then_some((node.node.parse().ok()?, addresses))
}
