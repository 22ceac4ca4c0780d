//! The identities and addresses of a shard's replicas, and their encoding.

use crate::ids::{NodeName, ReplicaId};
use crate::input::Input;
use crate::limits::ADDRESS_BYTES_MAX;
use crate::membership::Membership;

/// Where a replica's node is reached, as `host:port` each; empty where it is not.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ReplicaAddresses {
    /// NBD clients and load balancers.
    pub nbd: String,
    /// Other nodes.
    pub grpc: String,
    /// Health and metrics.
    pub http: String,
}

/// A replica that asks to be known: everything of [`ReplicaInfo`] but the id, which applying the
/// command gives.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReplicaRegistration {
    /// Its node.
    pub node: NodeName,
    /// Its data directory, see `Identity::directory` in `nbd-store`.
    pub directory: u128,
    /// Where it is reached.
    pub addresses: ReplicaAddresses,
}

/// A replica that is or was about to be a member of a shard's group.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReplicaInfo {
    /// Its id in this shard.
    pub id: ReplicaId,
    /// Its node.
    pub node: NodeName,
    /// Its data directory: a node whose disk was wiped is another replica.
    pub directory: u128,
    /// Where it is reached.
    pub addresses: ReplicaAddresses,
}

/// What a replica must know before its group may start.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Formation {
    /// This replica's own id. It need not be a member (yet).
    pub replica: ReplicaId,
    /// The group's members.
    pub membership: Membership,
    /// All replicas known.
    pub replicas: Vec<ReplicaInfo>,
    /// Id that the next replica to register gets; above all others.
    pub next_replica: u64,
}

impl ReplicaAddresses {
    /// Whether each address is short enough to be stored.
    #[must_use]
    pub fn is_bounded(&self) -> bool {
        [&self.nbd, &self.grpc, &self.http].iter().all(|text| text.len() <= ADDRESS_BYTES_MAX)
    }
}

/// The name of a node, or `None` if it is not one.
pub fn decode_node(name: &[u8]) -> Option<NodeName> {
    std::str::from_utf8(name).ok()?.parse().ok()
}

/// The body of a command that registers a replica: the directory, then as in the record.
pub(crate) fn encode_registration(new: &ReplicaRegistration) -> Vec<u8> {
    let mut out = new.directory.to_le_bytes().to_vec();
    put_texts(&mut out, &new.node, &new.addresses);
    out
}

/// The registration in a command's body, or `None` if it is not one.
pub(crate) fn decode_registration(body: &[u8]) -> Option<ReplicaRegistration> {
    let mut rest = Input(body);
    let directory = rest.u128()?;
    let (node, addresses) = take_texts(&mut rest)?;
    rest.0.is_empty().then_some(ReplicaRegistration { node, directory, addresses })
}

/// Appends a node name and its three addresses: four `u16` lengths, then the four strings.
///
/// # Panics
/// May panic unless [`ReplicaAddresses::is_bounded`] holds.
pub fn put_texts(out: &mut Vec<u8>, node: &NodeName, addresses: &ReplicaAddresses) {
    let texts = [node.as_str(), &addresses.nbd, &addresses.grpc, &addresses.http];
    for text in texts {
        out.extend(u16::try_from(text.len()).expect("addresses are bounded").to_le_bytes());
    }
    for text in texts {
        out.extend(text.as_bytes());
    }
}

/// Decodes the output of [`put_texts`]. Returns `None` if the bytes are invalid.
pub fn take_texts(rest: &mut Input<'_>) -> Option<(NodeName, ReplicaAddresses)> {
    let lengths = [rest.u16()?, rest.u16()?, rest.u16()?, rest.u16()?];
    let mut text = |len: u16| std::str::from_utf8(rest.take(usize::from(len))?).ok();
    let [node, nbd, grpc, http] =
        [text(lengths[0])?, text(lengths[1])?, text(lengths[2])?, text(lengths[3])?];
    let addresses = ReplicaAddresses { nbd: nbd.into(), grpc: grpc.into(), http: http.into() };
    addresses.is_bounded().then_some((node.parse().ok()?, addresses))
}
