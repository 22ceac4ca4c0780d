//! The identities and addresses of a shard's replicas, and their encoding.

use std::sync::Arc;

use crate::cluster_id::ClusterId;
use crate::ids::{NodeName, ReplicaId};
use crate::input::Input;
use crate::level::FormatLevel;
use crate::limits::ADDRESS_BYTES_MAX;
use crate::lineage::Lineage;
use crate::membership::Membership;

/// The addresses of a replica's node, each as `host:port`, or empty if there is none.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ReplicaAddresses {
    /// For NBD clients and load balancers.
    pub nbd: String,
    /// For other nodes.
    pub grpc: String,
    /// For health checks and metrics.
    pub http: String,
}

/// A request to register a replica: a [`ReplicaInfo`] without the id.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReplicaRegistration {
    /// The node that hosts the replica.
    pub node: NodeName,
    /// The random id of the node's data directory.
    pub directory: u128,
    /// The addresses of the node.
    pub addresses: ReplicaAddresses,
}

/// A registered replica. It may not be a member of the group yet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReplicaInfo {
    /// The replica's id within its shard.
    pub id: ReplicaId,
    /// The node that hosts the replica.
    pub node: NodeName,
    /// The random id of the data directory. After a disk wipe, the node hosts a new replica.
    pub directory: u128,
    /// The addresses of the node.
    pub addresses: ReplicaAddresses,
}

/// The initial state that a replica needs to start its Raft group.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Formation {
    /// This replica's own id. It need not be a member (yet).
    pub replica: ReplicaId,
    /// The group's members.
    pub membership: Membership,
    /// All registered replicas.
    pub replicas: Vec<ReplicaInfo>,
    /// The id for the next registration. Higher than all assigned ids.
    pub next_replica: u64,
    /// The shard's format level.
    pub level: FormatLevel,
    /// The cluster ID in the shard's log, if there is one.
    pub cluster_id: Option<ClusterId>,
    /// The splits so far. After one, a new replica must begin with a resync.
    pub lineage: Arc<Lineage>,
}

impl ReplicaAddresses {
    /// Whether each address is short enough to be stored.
    #[must_use]
    pub fn is_bounded(&self) -> bool {
        [&self.nbd, &self.grpc, &self.http].iter().all(|text| text.len() <= ADDRESS_BYTES_MAX)
    }
}

/// Parses a node name. Returns `None` if it is invalid.
pub fn decode_node(name: &[u8]) -> Option<NodeName> {
    std::str::from_utf8(name).ok()?.parse().ok()
}

/// Encodes the body of `RegisterReplica`: the directory id, then the node name and addresses.
pub(crate) fn encode_registration(new: &ReplicaRegistration) -> Vec<u8> {
    let mut out = new.directory.to_le_bytes().to_vec();
    put_node_and_addresses(&mut out, &new.node, &new.addresses);
    out
}

/// Decodes the body of `RegisterReplica`. Returns `None` if it is malformed.
pub(crate) fn decode_registration(body: &[u8]) -> Option<ReplicaRegistration> {
    let mut rest = Input(body);
    let directory = rest.u128()?;
    let (node, addresses) = take_node_and_addresses(&mut rest)?;
    rest.0.is_empty().then_some(ReplicaRegistration { node, directory, addresses })
}

/// Appends a node name and its three addresses: four `u16` lengths, then the four strings.
///
/// # Panics
/// May panic unless [`ReplicaAddresses::is_bounded`] holds.
pub fn put_node_and_addresses(out: &mut Vec<u8>, node: &NodeName, addresses: &ReplicaAddresses) {
    let texts = [node.as_str(), &addresses.nbd, &addresses.grpc, &addresses.http];
    for text in texts {
        out.extend(u16::try_from(text.len()).expect("addresses are bounded").to_le_bytes());
    }
    for text in texts {
        out.extend(text.as_bytes());
    }
}

/// Decodes the output of [`put_node_and_addresses`]. Returns `None` if the bytes are invalid.
pub fn take_node_and_addresses(rest: &mut Input<'_>) -> Option<(NodeName, ReplicaAddresses)> {
    let lengths = [rest.u16()?, rest.u16()?, rest.u16()?, rest.u16()?];
    let mut text = |len: u16| std::str::from_utf8(rest.take(usize::from(len))?).ok();
    let [node, nbd, grpc, http] =
        [text(lengths[0])?, text(lengths[1])?, text(lengths[2])?, text(lengths[3])?];
    let addresses = ReplicaAddresses { nbd: nbd.into(), grpc: grpc.into(), http: http.into() };
    addresses.is_bounded().then_some((node.parse().ok()?, addresses))
}
