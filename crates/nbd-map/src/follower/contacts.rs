//! Notices that a process without a saved map would not find its cluster after a restart.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use nbd_model::{ClusterMap, NodeName};
use nbd_rpc::BoxFuture;
use nbd_rpc::known_cluster::id_to_wire;
use tokio::time::timeout;

use super::MapFollower;
use crate::get_map;

/// A reload, or a change in DNS, can mend the contacts without a new map.
const INTERVAL: Duration = Duration::from_secs(10);

/// The nodes that a process asks at its start. Clones share state.
#[derive(Debug, Clone, Default)]
pub struct StartContacts {
    are_stale: Arc<AtomicBool>,
}

impl StartContacts {
    /// Whether none of them stays in the cluster. `false` unless [`Self::watch`] runs.
    #[must_use]
    pub fn are_stale(&self) -> bool {
        self.are_stale.load(Ordering::Relaxed)
    }

    /// Compares the contacts with each new map, and never returns.
    #[must_use]
    pub fn watch(self, follower: MapFollower) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let mut contact = None;
            loop {
                let map = follower.live.map_after(0).await;
                if map.placement.follows_map() {
                    // A contact that is only down for a while must cause no warning.
                    if contact.as_ref().is_none_or(|node| !stays(&map, node)) {
                        contact = follower.find_contact(&map).await;
                    }
                    self.are_stale.store(contact.is_none(), Ordering::Relaxed);
                }
                _ = timeout(INTERVAL, follower.live.map_after(map.version)).await;
            }
        })
    }
}

impl MapFollower {
    async fn find_contact(&self, map: &ClusterMap) -> Option<NodeName> {
        let file = self.live.file();
        if !file.has_joined() {
            return file.nodes().iter().map(|node| node.name.clone()).find(|it| stays(map, it));
        }
        let seeds: Vec<_> = self.live.seeds().iter().map(ToString::to_string).collect();
        let mut staying = map.nodes.iter().filter(|(_, node)| !node.is_leaving);
        if let Some((name, _)) = staying.find(|(_, node)| seeds.contains(&node.addresses.grpc)) {
            return Some(name.clone());
        }
        // A host name or a proxy leads to a node under another address than that of the map.
        for seed in seeds {
            let time = self.cluster.security().connect_timeout();
            if let Ok(reply) = get_map(&self.channels(), &seed, self.request(false), time).await
                && reply.cluster_id == id_to_wire(map.cluster)
                && let Ok(node) = reply.node.parse()
                && stays(map, &node)
            {
                return Some(node);
            }
        }
        None
    }
}

fn stays(map: &ClusterMap, node: &NodeName) -> bool {
    map.nodes.get(node).is_some_and(|node| !node.is_leaving)
}
