//! Ids and counters. Each has its own type, so that they cannot be mixed up.

use std::fmt;
use std::num::NonZeroU64;
use std::str::FromStr;

/// One hash slot of the cluster, served by one Raft group. Shards are numbered from 0.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ShardId(pub u32);

/// One member of a Raft group. Never 0, which Raft uses for "none". An id is never reused, in
/// particular not after a disk wipe.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ReplicaId(pub NonZeroU64);

/// The index of an entry in a group's log. The first entry has index 1; 0 is "before the first".
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct LogIndex(pub u64);

/// A Raft term. 0 is "before the first election".
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Term(pub u64);

/// Names an entry on all replicas. Logs that have this entry also agree on all earlier ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub struct EntryId {
    /// The entry's place in the log.
    pub index: LogIndex,
    /// The term in which a leader created the entry. 0 stands for an unknown term.
    pub term: Term,
}

/// The permanent id of a volume. The upper 32 bits are the shard that has created it, and the lower
/// 32 bits count that shard's volumes. Never 0, and never reused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct VolumeId(pub u64);

/// One logical client of a volume. The process that opens the session chooses 128 random bits. 0
/// means "no session".
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SessionId(pub u128);

/// The number of an attachment within its session. Each resume increases the epoch, so that
/// in-flight requests of earlier attachments can be rejected.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Epoch(pub u32);

/// The index of a chunk in its volume: byte offset / 64 KiB.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ChunkIndex(pub u64);

/// The process that holds a session open.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Owner {
    /// The node: XXH3-64 of its name.
    pub node: u64,
    /// Increases with each restart of the node.
    pub incarnation: u64,
}

impl LogIndex {
    /// Before the first entry.
    pub const ZERO: Self = Self(0);

    /// The index that follows.
    #[must_use]
    pub const fn next(self) -> Self {
        Self(self.0 + 1)
    }
}

impl Term {
    /// Before the first election.
    pub const ZERO: Self = Self(0);
}

impl ReplicaId {
    /// The id with this number, or `None` for 0.
    #[must_use]
    pub const fn new(id: u64) -> Option<Self> {
        match NonZeroU64::new(id) {
            Some(id) => Some(Self(id)),
            None => None,
        }
    }

    /// The number, as Raft carries it.
    #[must_use]
    pub const fn get(self) -> u64 {
        self.0.get()
    }
}

macro_rules! display_number {
    ($($name:ident),*) => {$(
        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                self.0.fmt(f)
            }
        }
    )*};
}
display_number!(ShardId, ReplicaId, LogIndex, Term, VolumeId, Epoch, ChunkIndex);

/// Longest cluster or node name, in bytes.
pub const NAME_BYTES_MAX: usize = 64;

/// A cluster or node name that is not 1 to [`NAME_BYTES_MAX`] characters of `A-Z a-z 0-9 . _ -`.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0:?} is not a valid name: use 1 to {NAME_BYTES_MAX} characters of A-Z a-z 0-9 . _ -")]
pub struct InvalidName(pub String);

fn check_name(name: &str) -> Result<(), InvalidName> {
    let allowed = |b: u8| b.is_ascii_alphanumeric() || b"._-".contains(&b);
    if name.is_empty() || name.len() > NAME_BYTES_MAX || !name.bytes().all(allowed) {
        return Err(InvalidName(name.to_owned()));
    }
    Ok(())
}

/// Name of a cluster, the same in all its processes and in every data directory.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ClusterName(String);

/// Name of a node: one `nbd-replica` process and its data directory.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct NodeName(String);

/// Nodes that can fail together, such as those of a rack, a room or a machine.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Zone(String);

macro_rules! checked_name {
    ($($name:ident),*) => {$(
        impl $name {
            /// The name as text.
            #[must_use]
            pub fn as_str(&self) -> &str {
                &self.0
            }
        }

        impl FromStr for $name {
            type Err = InvalidName;

            fn from_str(name: &str) -> Result<Self, InvalidName> {
                check_name(name)?;
                Ok(Self(name.to_owned()))
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                self.0.fmt(f)
            }
        }
    )*};
}
checked_name!(ClusterName, NodeName, Zone);

impl From<&NodeName> for Zone {
    fn from(node: &NodeName) -> Self {
        Self(node.0.clone())
    }
}

impl VolumeId {
    /// The `number`-th volume of `shard`.
    #[must_use]
    pub const fn new(shard: ShardId, number: u32) -> Self {
        Self((shard.0 as u64) << 32 | number as u64)
    }

    /// The id that follows.
    #[must_use]
    pub const fn next(self) -> Self {
        Self(self.0 + 1)
    }

    /// The shard that has created the id. A split may have given it to another shard since.
    #[must_use]
    pub const fn creator(self) -> ShardId {
        ShardId((self.0 >> 32) as u32)
    }
}

impl Epoch {
    /// The epoch that a session is opened with.
    pub const FIRST: Self = Self(1);
}

impl SessionId {
    /// "No session": metadata operations carry it.
    pub const NONE: Self = Self(0);
}

impl ChunkIndex {
    /// The chunk that follows.
    #[must_use]
    pub const fn next(self) -> Self {
        Self(self.0 + 1)
    }
}

impl fmt::Display for SessionId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_checked() {
        assert_eq!("nbd-1-1".parse::<NodeName>().unwrap().as_str(), "nbd-1-1");
        for bad in ["", "a b", "a/b", "é", &"x".repeat(NAME_BYTES_MAX + 1)] {
            assert_eq!(bad.parse::<ClusterName>(), Err(InvalidName(bad.to_owned())));
        }
    }

    #[test]
    fn zero_is_not_a_replica_id() {
        assert_eq!(ReplicaId::new(0), None);
        assert_eq!(ReplicaId::new(7).unwrap().get(), 7);
    }
}
