//! The command that raises the format level of a shard.
//!
//! The body lists the replicas that have locked earlier programs out of their data directories,
//! each as a u64. The command is rejected if a member is missing, because a replica can join while
//! the leader prepares the others.

use bytes::Bytes;

use super::{COMMAND_HEADER_BYTES, CommandKind, encode_with_body, metadata_header};
use crate::ids::ReplicaId;
use crate::level::FormatLevel;

/// The position of the kind in the header of a command.
const KIND_OFFSET: usize = 4;

/// Raises the shard's level to `level`, if `prepared` lists all members.
#[must_use]
pub fn encode_set_format_level(level: FormatLevel, prepared: &[ReplicaId]) -> Bytes {
    let body: Vec<u8> = prepared.iter().flat_map(|id| id.get().to_le_bytes()).collect();
    encode_with_body(&metadata_header(CommandKind::SetFormatLevel, level.get().into()), &body)
}

/// Whether `command` must not share a log entry with other commands.
///
/// A rejected raise stays in the log of a shard at level 1. Releases without format levels skip the
/// rest of an entry after a command that they do not know.
///
/// A snapshot is identified with a log index, so no change may have the same index. A clone and a
/// rollback can take a snapshot too.
///
/// The new shard of a split begins with the state at the end of an entry.
///
/// Several commands in one proposal get one reply. In a shared entry, their further outcomes would
/// go to the proposers of other commands.
#[must_use]
pub fn needs_own_entry(command: &[u8]) -> bool {
    let kind = command.get(KIND_OFFSET).copied().and_then(CommandKind::from_u8);
    let first_len = command.first_chunk().map(|len| u32::from_le_bytes(*len) as usize);
    kind.is_some_and(|kind| kind == CommandKind::SetFormatLevel || kind.may_take_snapshot())
        || is_split(command)
        || first_len.is_some_and(|len| (COMMAND_HEADER_BYTES..command.len()).contains(&len))
}

/// Whether `data` begins with the command that splits a shard.
#[must_use]
pub fn is_split(data: &[u8]) -> bool {
    data.get(KIND_OFFSET) == Some(&(CommandKind::SplitShard as u8))
}

/// Returns `None` if the body is malformed.
pub(super) fn decode_prepared(body: &[u8]) -> Option<Vec<ReplicaId>> {
    let (ids, []) = body.as_chunks::<8>() else { return None };
    ids.iter().map(|id| ReplicaId::new(u64::from_le_bytes(*id))).collect()
}
