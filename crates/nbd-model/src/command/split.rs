//! The commands that split a shard. They need [`crate::FormatLevel::GROWTH`].
//!
//! ```text
//! body of SplitShard: | number of roots u32 | last hash u64 | voters x u64 |
//! ```

use std::num::NonZeroU32;

use bytes::Bytes;

use super::level::decode_prepared;
use super::{CommandHeader, CommandKind, encode_with_body, metadata_header};
use crate::ids::{ReplicaId, ShardId};
use crate::input::Input;

/// Gives the upper part of a shard's hashes, and the families there, to a new shard.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SplitOrder {
    /// The new shard.
    pub shard: ShardId,
    /// The lowest hash of the new shard.
    pub first_hash: u64,
    /// The highest hash that the old shard must have.
    pub last_hash: u64,
    /// The number of shards at the creation of the cluster.
    pub roots: NonZeroU32,
    /// The members that the old shard must have, ordered by id.
    pub members: Vec<ReplicaId>,
    /// The new shard exists already, because a recovery has lost its split. The replicas then keep
    /// their older copy of its data, but never serve it.
    pub was_lost: bool,
}

impl SplitOrder {
    /// The command.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let mut body = self.roots.get().to_le_bytes().to_vec();
        body.extend(self.last_hash.to_le_bytes());
        body.extend(self.members.iter().flat_map(|id| id.get().to_le_bytes()));
        let header = metadata_header(CommandKind::SplitShard, self.shard.0.into());
        let header = CommandHeader { seq: self.was_lost.into(), offset: self.first_hash, ..header };
        encode_with_body(&header, &body)
    }

    pub(super) fn decode(header: &CommandHeader, body: &[u8]) -> Option<Self> {
        let mut rest = Input(body);
        Some(Self {
            shard: ShardId(header.length.try_into().ok()?),
            first_hash: header.offset,
            roots: NonZeroU32::new(rest.u32()?)?,
            last_hash: rest.u64()?,
            members: decode_prepared(rest.0)?,
            was_lost: header.seq != 0,
        })
    }
}

/// Ends the split that has created `shard`.
#[must_use]
pub fn encode_finish_split(shard: ShardId) -> Bytes {
    encode_with_body(&metadata_header(CommandKind::FinishSplit, shard.0.into()), &[])
}
