//! The records of the log and their positions.

use std::fmt;

use bytes::Bytes;
use nbd_model::{LogIndex, ShardId, Term};

/// The position of a byte in the log: segment sequence number times segment size, plus the offset
/// in the segment. Positions only increase. 0 is never valid, because sequence numbers start at 1.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LogPosition(pub u64);

impl LogPosition {
    /// Returns this position advanced by `bytes`.
    #[must_use]
    pub const fn plus(self, bytes: u64) -> Self {
        Self(self.0 + bytes)
    }
}

impl fmt::Display for LogPosition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// The persistent Raft state of a replica, apart from its entries.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct HardState {
    /// Latest term the replica has seen.
    pub term: Term,
    /// The candidate that the replica voted for in `term`, or 0 for none.
    pub vote: u64,
    /// Highest index known to be committed. May lag behind the group's commit index.
    pub commit: LogIndex,
}

/// The Raft entry type. The discriminants are stored on disk and match those of raft-rs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[repr(u8)]
pub enum EntryKind {
    /// Commands for the state machine, or nothing (a new leader's first entry).
    Command = 0,
    /// A membership change in the `ConfChange` encoding.
    ConfChange = 1,
    /// A membership change in the `ConfChangeV2` encoding.
    ConfChangeV2 = 2,
}

impl EntryKind {
    /// Decodes the stored discriminant.
    #[must_use]
    pub const fn from_u8(kind: u8) -> Option<Self> {
        match kind {
            0 => Some(Self::Command),
            1 => Some(Self::ConfChange),
            2 => Some(Self::ConfChangeV2),
            _ => None,
        }
    }
}

/// A record to append.
#[derive(Debug, Clone, Copy)]
pub enum Record<'a> {
    /// A group's hard state, which supersedes its earlier hard states.
    HardState(ShardId, HardState),
    /// An entry. It supersedes earlier ones of its group at its index and above.
    Entry(EntryRecord<'a>),
}

/// An entry to append.
#[derive(Debug, Clone, Copy)]
pub struct EntryRecord<'a> {
    /// The shard whose group owns the entry.
    pub shard: ShardId,
    /// The index in the group's Raft log.
    pub index: LogIndex,
    /// The term of the leader that created the entry.
    pub term: Term,
    /// The Raft entry type.
    pub kind: EntryKind,
    /// The payload, at most `LogOptions::entry_bytes_max`. The reader's cache keeps a reference.
    pub data: &'a Bytes,
}

/// A record that recovery found. Recovery reports records in write order.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ScannedRecord<'a> {
    /// A group's hard state.
    HardState(ShardId, HardState),
    /// An entry.
    Entry(ScannedEntry<'a>),
}

/// An entry that recovery found. The data is borrowed only for the visitor call; use the entry's
/// position to read it later.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ScannedEntry<'a> {
    /// The shard whose group owns the entry.
    pub shard: ShardId,
    /// The index in the group's Raft log.
    pub index: LogIndex,
    /// The term of the leader that created the entry.
    pub term: Term,
    /// The Raft entry type.
    pub kind: EntryKind,
    /// The payload, with zeroes in place of the chunks that lie in the data file.
    pub data: &'a [u8],
    /// CRC32C of the payload as it was appended.
    pub crc: u32,
}

/// Fingerprint of a log's cluster, node and data directory. Every segment stores the fingerprint,
/// so that recovery rejects files copied from another log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LogIdentity(pub u64);

impl fmt::Display for LogIdentity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}
