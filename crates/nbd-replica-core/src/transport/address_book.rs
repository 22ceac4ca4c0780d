//! Maps replicas to nodes, and nodes to their connections.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use nbd_model::{NodeName, ReplicaId, ShardId};

use super::peer::Peer;
use super::{PeerAddress, ShardMember};

/// The peer addresses of all shards on this node. Shards share one [`Peer`] for each remote node.
#[derive(Default)]
pub(super) struct AddressBook {
    shards: HashMap<ShardId, ShardPeers>,
    peers: HashMap<NodeName, Arc<Peer>>,
    /// Accepted address announcements. A node may announce its address before any shard lists it.
    announced: HashMap<NodeName, String>,
}

struct ShardPeers {
    /// This node's replica.
    local: ReplicaId,
    others: BTreeMap<ReplicaId, PeerAddress>,
}

/// Why an incoming message does not match the address book.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum AddressMismatch {
    Shard,
    Receiver,
    /// The sender is known, but on another node or in another data directory.
    Sender,
    /// The sender is not in the address book.
    UnknownSender,
}

impl AddressBook {
    /// The node that a shard's replica is on.
    pub(super) fn peer(&self, shard: ShardId, replica: ReplicaId) -> Option<&Arc<Peer>> {
        let address = self.shards.get(&shard)?.others.get(&replica)?;
        self.peers.get(&address.node)
    }

    /// The node of this name, if any shard has a replica there.
    pub(super) fn node(&self, name: &NodeName) -> Option<&Arc<Peer>> {
        self.peers.get(name)
    }

    /// All nodes on which any shard has a replica.
    pub(super) fn nodes(&self) -> impl Iterator<Item = &Arc<Peer>> {
        self.peers.values()
    }

    /// Records a node's announced address for its current and any future [`Peer`]. `None` means
    /// that the announcement was rejected.
    pub(super) fn announce(&mut self, node: &NodeName, address: Option<String>) {
        if let Some(peer) = self.peers.get(node) {
            peer.announce(address.clone());
        }
        match address {
            Some(address) => self.announced.insert(node.clone(), address),
            None => self.announced.remove(node),
        };
    }

    /// Every replica on a node.
    pub(super) fn members(&self, node: &NodeName) -> Vec<ShardMember> {
        self.addresses(node).map(|(member, _)| member).collect()
    }

    fn addresses(&self, node: &NodeName) -> impl Iterator<Item = (ShardMember, &PeerAddress)> {
        self.shards.iter().flat_map(move |(shard, peers)| {
            let here = peers.others.iter().filter(move |(_, address)| address.node == *node);
            here.map(|(replica, address)| ((*shard, *replica), address))
        })
    }

    /// Checks that a message is addressed to the local replica, and that its sender belongs to
    /// `node` and `directory`.
    pub(super) fn admit(
        &self,
        (shard, from): ShardMember,
        to: ReplicaId,
        node: &NodeName,
        directory: u128,
    ) -> Result<(), AddressMismatch> {
        let peers = self.shards.get(&shard).ok_or(AddressMismatch::Shard)?;
        if peers.local != to {
            return Err(AddressMismatch::Receiver);
        }
        let address = peers.others.get(&from).ok_or(AddressMismatch::UnknownSender)?;
        if address.node != *node || address.directory.is_some_and(|known| known != directory) {
            return Err(AddressMismatch::Sender);
        }
        Ok(())
    }

    /// Replaces a shard's addresses. Calls `make` for nodes that are new or have moved, and returns
    /// these peers for the caller to start. Stops peers that are no longer needed.
    pub(super) fn replace(
        &mut self,
        shard: ShardId,
        local: ReplicaId,
        others: BTreeMap<ReplicaId, PeerAddress>,
        make: impl Fn(&NodeName, &str) -> Peer,
    ) -> Vec<Arc<Peer>> {
        let mut started = Vec::new();
        for PeerAddress { node, grpc, .. } in others.values() {
            if self.peers.get(node).is_some_and(|peer| peer.address() == grpc) {
                continue;
            }
            let peer = Arc::new(make(node, grpc));
            peer.announce(self.announced.get(node).cloned());
            started.push(Arc::clone(&peer));
            if let Some(former) = self.peers.insert(node.clone(), peer) {
                former.stop();
            }
        }
        self.shards.insert(shard, ShardPeers { local, others });
        self.stop_unneeded();
        started
    }

    pub(super) fn remove(&mut self, shard: ShardId) {
        self.shards.remove(&shard);
        self.stop_unneeded();
    }

    fn stop_unneeded(&mut self) {
        let Self { shards, peers, .. } = self;
        peers.retain(|name, peer| {
            let needed = shards
                .values()
                .any(|shard| shard.others.values().any(|address| address.node == *name));
            if !needed {
                peer.stop();
            }
            needed
        });
    }
}
