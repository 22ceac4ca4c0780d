//! Checks that a caller is compatible and has reached the intended cluster, node and replica.

use bytes::Bytes;
use nbd_model::{ClusterName, FormatLevel, NodeName, ReplicaId, ShardId};

use crate::error::CallRefusal;

/// Version of the protocol between nodes. Raised with every change that an older node would
/// misunderstand; new fields and services do not count.
pub const PROTOCOL_VERSION: u32 = 1;

/// Checks the caller's protocol version.
///
/// # Errors
/// [`CallRefusal::Protocol`].
pub const fn check_protocol(found: u32) -> Result<(), CallRefusal> {
    if found == PROTOCOL_VERSION {
        return Ok(());
    }
    Err(CallRefusal::Protocol { found, expected: PROTOCOL_VERSION })
}

/// Checks the caller's cluster.
///
/// # Errors
/// [`CallRefusal::Cluster`].
pub fn check_cluster(found: &str, expected: &ClusterName) -> Result<(), CallRefusal> {
    if found == expected.as_str() {
        return Ok(());
    }
    Err(CallRefusal::Cluster { found: found.to_owned(), expected: expected.clone() })
}

/// Checks that the call is addressed to this node.
///
/// # Errors
/// [`CallRefusal::Node`].
pub fn check_node(found: &str, expected: &NodeName) -> Result<(), CallRefusal> {
    if found == expected.as_str() {
        return Ok(());
    }
    Err(CallRefusal::Node { found: found.to_owned(), expected: expected.clone() })
}

/// Checks that the call is addressed to this node's replica of the shard.
///
/// # Errors
/// [`CallRefusal::Replica`].
pub const fn check_replica(
    shard: ShardId,
    found: u64,
    expected: ReplicaId,
) -> Result<(), CallRefusal> {
    if found == expected.get() {
        return Ok(());
    }
    Err(CallRefusal::Replica { shard, found, expected })
}

/// Encodes a directory id as 16 big-endian bytes.
#[must_use]
pub fn directory_to_bytes(directory: u128) -> Bytes {
    Bytes::copy_from_slice(&directory.to_be_bytes())
}

/// Decodes a directory id.
///
/// # Errors
/// [`CallRefusal::Malformed`] when it is not 16 bytes.
pub fn directory_from_bytes(bytes: &[u8]) -> Result<u128, CallRefusal> {
    let bytes =
        bytes.try_into().map_err(|_| CallRefusal::Malformed("a directory id is 16 bytes"))?;
    Ok(u128::from_be_bytes(bytes))
}

/// Validates a received replica id.
///
/// # Errors
/// [`CallRefusal::Malformed`] when it is 0.
pub fn replica_id(id: u64) -> Result<ReplicaId, CallRefusal> {
    ReplicaId::new(id).ok_or(CallRefusal::Malformed("a replica id is never 0"))
}

/// Validates a received node name.
///
/// # Errors
/// [`CallRefusal::Name`].
pub fn node_name(name: &str) -> Result<NodeName, CallRefusal> {
    Ok(name.parse()?)
}

/// Checks that a node with the maximum `level_max` supports the format level of a shard.
///
/// # Errors
/// [`CallRefusal::Level`].
pub fn check_level(
    shard: ShardId,
    level: FormatLevel,
    node: &NodeName,
    level_max: FormatLevel,
) -> Result<(), CallRefusal> {
    let refusal = |_| CallRefusal::Level { shard, level, node: node.clone(), level_max };
    level.check(level_max).map_err(refusal)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mismatches_are_refused() {
        let cluster: ClusterName = "demo".parse().unwrap();
        let node: NodeName = "n1".parse().unwrap();
        assert_eq!(check_protocol(PROTOCOL_VERSION), Ok(()));
        assert_eq!(check_cluster("demo", &cluster), Ok(()));
        assert_eq!(check_node("n1", &node), Ok(()));
        assert!(matches!(check_protocol(2), Err(CallRefusal::Protocol { found: 2, expected: 1 })));
        assert!(matches!(check_cluster("other", &cluster), Err(CallRefusal::Cluster { .. })));
        assert!(matches!(check_node("n2", &node), Err(CallRefusal::Node { .. })));
        assert!(matches!(replica_id(0), Err(CallRefusal::Malformed(_))));
        assert!(matches!(node_name("a b"), Err(CallRefusal::Name(_))));
        let mine = ReplicaId::new(3).unwrap();
        assert_eq!(check_replica(ShardId(0), 3, mine), Ok(()));
        assert!(matches!(check_replica(ShardId(0), 1, mine), Err(CallRefusal::Replica { .. })));
    }

    #[test]
    fn directory_ids_keep_their_bytes() {
        let bytes = directory_to_bytes(0x0102);
        assert_eq!(bytes[..], [0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1, 2]);
        assert_eq!(directory_from_bytes(&bytes), Ok(0x0102));
        assert!(directory_from_bytes(&bytes[1..]).is_err());
    }
}
