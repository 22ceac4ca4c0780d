//! The commands that split a shard. They need [`crate::FormatLevel::GROWTH`].
//!
//! ```text
//! body of SplitShard: | number of roots u32 | last hash u64 | ids if lost | voters x u64 |
//! ```

use std::num::NonZeroU32;

use bytes::Bytes;

use super::level::decode_prepared;
use super::{CommandHeader, CommandKind, encode_with_body, metadata_header};
use crate::id_ranges::IdRanges;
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
    /// Set if the new shard exists already, because a recovery has lost its split. The replicas
    /// then keep their older copy of its data, but never serve it. These are the ids that it has
    /// received. If they are empty, the hashes choose the families.
    pub lost_ids: Option<IdRanges>,
}

impl SplitOrder {
    /// The command.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let mut body = self.roots.get().to_le_bytes().to_vec();
        body.extend(self.last_hash.to_le_bytes());
        if let Some(ids) = &self.lost_ids {
            ids.encode(&mut body);
        }
        body.extend(self.members.iter().flat_map(|id| id.get().to_le_bytes()));
        let header = metadata_header(CommandKind::SplitShard, self.shard.0.into());
        let header = CommandHeader {
            seq: self.lost_ids.is_some().into(),
            offset: self.first_hash,
            ..header
        };
        encode_with_body(&header, &body)
    }

    pub(super) fn decode(header: &CommandHeader, body: &[u8]) -> Option<Self> {
        let mut rest = Input(body);
        let (roots, last_hash) = (NonZeroU32::new(rest.u32()?)?, rest.u64()?);
        let lost_ids = if header.seq == 0 { None } else { Some(IdRanges::decode(&mut rest)?) };
        Some(Self {
            shard: ShardId(header.length.try_into().ok()?),
            first_hash: header.offset,
            roots,
            last_hash,
            members: decode_prepared(rest.0)?,
            lost_ids,
        })
    }
}

/// Ends the split that has created `shard`.
#[must_use]
pub fn encode_finish_split(shard: ShardId) -> Bytes {
    encode_with_body(&metadata_header(CommandKind::FinishSplit, shard.0.into()), &[])
}
