//! Resolves the addresses of group members, and routes transport events to the groups.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use bytes::Bytes;
use nbd_model::{FormatLevel, NodeName, ReplicaAddresses, ReplicaId, ReplicaInfo, ShardId};
use nbd_planted::{Fault, is_planted};
use nbd_rpc::v1::{NodeAddresses, SpaceReport, TraceNote};
use nbd_service::{ClusterConfig, HostPort, LiveCluster};
use parking_lot::RwLock;
use tracing::info;

use crate::group::handle::GroupHandle;
use crate::running::RunningReplicas;
use crate::transport::{PeerAddress, PeerEvents};

/// Resolves node addresses. Precedence, highest first:
///
/// 1. the address that the node announced, if the node has moved and is reachable only there
/// 2. this node's configuration, which may name a proxy that the other node does not know
/// 3. the address registered when the shard was formed or the replica joined
///
/// Clones share the announced addresses.
#[derive(Debug, Clone)]
pub struct Addresses {
    cluster: LiveCluster,
    /// Holds only nodes with a known identity. The lock is held briefly.
    announced: Arc<RwLock<HashMap<NodeName, Announced>>>,
}

/// The addresses that a node has announced.
#[derive(Debug, Clone)]
struct Announced {
    addresses: ReplicaAddresses,
    /// The node had other addresses before. Announcements of a node that never moved are ignored,
    /// because the configuration may route around a proxy or a firewall.
    has_moved: bool,
    /// The node was reachable at the announced address, but not at the configured one.
    in_use: bool,
}

impl Addresses {
    pub fn new(cluster: LiveCluster) -> Self {
        Self { cluster, announced: Arc::default() }
    }

    pub const fn cluster(&self) -> &LiveCluster {
        &self.cluster
    }

    /// Makes the `replicas` use the addresses of each reloaded configuration. Never returns.
    pub async fn follow_reloads(mut self, replicas: RunningReplicas) {
        let mut old = self.cluster.current();
        loop {
            let new = self.cluster.changed().await;
            self.prefer_changed(&old, &new);
            for group in replicas.groups() {
                group.addresses_reloaded().await;
            }
            old = new;
        }
    }

    /// Returns to the configured addresses of the nodes whose entries have changed. An announced
    /// address was in use only because the old entry failed.
    fn prefer_changed(&self, old: &ClusterConfig, new: &ClusterConfig) {
        for (node, announced) in self.announced.write().iter_mut() {
            announced.in_use &= new.node(node).is_none() || new.node(node) == old.node(node);
        }
    }

    /// Returns the configured gRPC address of a node, as host:port.
    pub fn configured(&self, node: &NodeName) -> Option<String> {
        Some(self.cluster.current().node(node)?.addresses.grpc.to_string())
    }

    /// Returns the addresses of a node that has moved or is in the configuration.
    pub fn of(&self, node: &NodeName) -> Option<ReplicaAddresses> {
        if let Some(announced) = self.announced.read().get(node).filter(|it| it.in_use) {
            return Some(announced.addresses.clone());
        }
        let cluster = self.cluster.current();
        let addresses = &cluster.node(node)?.addresses;
        Some(ReplicaAddresses {
            nbd: addresses.nbd.to_string(),
            grpc: addresses.grpc.to_string(),
            http: addresses.http.to_string(),
        })
    }

    /// Replaces the registered addresses of `members` with the addresses to use from this node.
    pub fn resolve(&self, mut members: Vec<ReplicaInfo>) -> Vec<ReplicaInfo> {
        for member in &mut members {
            if let Some(addresses) = self.of(&member.node) {
                member.addresses = addresses;
            }
        }
        members
    }

    /// Records the addresses that a node announces, and returns whether the node has moved.
    /// `registered` holds its addresses from when it joined.
    fn announce(
        &self,
        node: &NodeName,
        registered: &ReplicaAddresses,
        addresses: ReplicaAddresses,
    ) -> bool {
        let mut announced = self.announced.write();
        let before = announced.get(node);
        let same = before.is_some_and(|before| before.addresses == addresses);
        let has_moved = addresses.grpc != registered.grpc
            || before.is_some_and(|before| before.has_moved || !same);
        let in_use = same && before.is_some_and(|before| before.in_use);
        announced.insert(node.clone(), Announced { addresses, has_moved, in_use });
        has_moved
    }

    /// Switches to the announced addresses of a node. Returns whether that is a change.
    fn use_announced(&self, node: &NodeName) -> bool {
        let mut announced = self.announced.write();
        let Some(announced) = announced.get_mut(node).filter(|it| !it.in_use) else { return false };
        announced.in_use = true;
        let grpc = &announced.addresses.grpc;
        info!(%node, %grpc, "node address changed");
        true
    }
}

/// Returns the announced addresses if all of them are valid.
fn checked(addresses: &NodeAddresses) -> Option<ReplicaAddresses> {
    let NodeAddresses { nbd, grpc, http } = addresses.clone();
    let addresses = ReplicaAddresses { nbd, grpc, http };
    let ReplicaAddresses { nbd, grpc, http } = &addresses;
    let valid = [nbd, grpc, http].into_iter().all(|text| text.parse::<HostPort>().is_ok());
    (addresses.is_bounded() && valid).then_some(addresses)
}

/// Converts members to the transport's peer list.
pub(crate) fn peer_addresses(members: &[ReplicaInfo]) -> BTreeMap<ReplicaId, PeerAddress> {
    let address = |info: &ReplicaInfo| PeerAddress {
        node: info.node.clone(),
        grpc: info.addresses.grpc.clone(),
        directory: Some(info.directory),
    };
    members.iter().map(|info| (info.id, address(info))).collect()
}

/// Forwards transport events to the groups.
#[derive(Debug)]
pub struct GroupEvents {
    pub replicas: RunningReplicas,
    pub addresses: Addresses,
}

impl PeerEvents for GroupEvents {
    fn message(&self, shard: ShardId, _to: ReplicaId, _from: ReplicaId, bytes: Bytes) {
        if let Some(replica) = self.replicas.get(shard) {
            replica.group.message(bytes);
        }
    }

    fn traces(&self, shard: ShardId, traces: Vec<TraceNote>) {
        if let Some(replica) = self.replicas.get(shard) {
            replica.group.traces(traces);
        }
    }

    fn space(&self, shard: ShardId, from: ReplicaId, report: SpaceReport) {
        if let Some(replica) = self.replicas.get(shard) {
            replica.group.space_reported(from, report);
        }
    }

    /// This replica cannot verify a replica that joined after its log ends. It trusts the nodes
    /// that its configuration lists for the shard. It trusts others only while it has no leader,
    /// because a leader's log soon names every member.
    fn may_have_joined(&self, shard: ShardId, peer: ReplicaId, node: &NodeName) -> bool {
        let Some(replica) = self.replicas.get(shard) else { return false };
        let group = &replica.group;
        let formation = group.reader().formation();
        formation.is_some_and(|formed| peer.get() >= formed.next_replica)
            && (self.addresses.cluster().current().replicas(shard).contains(node)
                || group.route().borrow().leader.is_none())
    }

    fn unknown_sender(&self, shard: ShardId, peer: ReplicaId, node: &NodeName, directory: u128) {
        if let Some(replica) = self.replicas.get(shard) {
            replica.group.newcomer(peer, node, directory);
        }
    }

    fn connection_lost(&self, node: &NodeName) {
        for group in self.replicas.groups() {
            group.connection_lost(node);
        }
    }

    fn announced(&self, node: &NodeName, directory: u128, addresses: &NodeAddresses) -> bool {
        let known = self.replicas.groups().iter().find_map(|group| {
            let replicas = group.reader().replicas();
            replicas.into_iter().find(|info| info.node == *node && info.directory == directory)
        });
        let (Some(known), Some(addresses)) = (known, checked(addresses)) else { return false };
        self.addresses.announce(node, &known.addresses, addresses)
            && !is_planted(Fault::NewAddressIgnored)
    }

    fn moved(&self, node: &NodeName) {
        if self.addresses.use_announced(node) {
            self.replicas.groups().iter().for_each(GroupHandle::peer_moved);
        }
    }

    fn unreachable(&self, shard: ShardId, peer: ReplicaId) {
        if let Some(replica) = self.replicas.get(shard) {
            replica.group.unreachable(peer);
        }
    }

    fn format_level(&self, shard: ShardId) -> FormatLevel {
        self.replicas.get(shard).map_or(FormatLevel::FIRST, |it| it.group.reader().format_level())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(host: &str) -> ReplicaAddresses {
        let [nbd, grpc, http] = [1, 2, 3].map(|port| format!("{host}:{port}"));
        ReplicaAddresses { nbd, grpc, http }
    }

    #[test]
    fn announced_addresses_are_used_only_if_the_node_has_moved() {
        let text = "name = 'demo'\n[[nodes]]\nname = 'n1'\nnbd = 'proxy:1'\ngrpc = 'proxy:2'\n\
                    http = 'proxy:3'\n[[shards]]\nreplicas = ['n1']";
        let cluster = ClusterConfig::from_toml(text, "cluster.toml".as_ref()).unwrap();
        let addresses = Addresses::new(LiveCluster::fixed(cluster.clone()));
        let node = "n1".parse().unwrap();
        let announce = |host| addresses.announce(&node, &at("old"), at(host));
        assert!(!announce("old"));
        assert!(announce("new"));
        // The configured address is used until it fails.
        assert_eq!(addresses.of(&node), Some(at("proxy")));
        assert!(addresses.use_announced(&node) && !addresses.use_announced(&node));
        assert_eq!(addresses.clone().of(&node), Some(at("new")));
        // The next connection announces the same address.
        assert!(announce("new"));
        assert_eq!(addresses.of(&node), Some(at("new")));
        // Only a reload that changes the node's entry gives the configuration another chance.
        addresses.prefer_changed(&cluster, &cluster);
        assert!(!addresses.use_announced(&node));
        let edited = ClusterConfig::from_toml(&text.replace("proxy", "edited"), "new".as_ref());
        addresses.prefer_changed(&cluster, &edited.unwrap());
        assert!(addresses.use_announced(&node));
        // The node moves back.
        assert!(announce("old"));
        assert_eq!(addresses.of(&node), Some(at("proxy")));
    }

    #[test]
    fn announced_addresses_are_checked() {
        let wire = |grpc: &str| {
            let [nbd, http] = ["n1:1", "n1:3"].map(ToOwned::to_owned);
            NodeAddresses { nbd, grpc: grpc.to_owned(), http }
        };
        assert_eq!(checked(&wire("n1:2")), Some(at("n1")));
        for bad in ["", "nowhere", "a b:1", &format!("{}:1", "x".repeat(5000))] {
            assert_eq!(checked(&wire(bad)), None);
        }
    }
}
