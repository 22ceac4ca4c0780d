//! Maps an export name to its shard.

use std::num::NonZeroU32;

use xxhash_rust::xxh3::xxh3_64;

use crate::ids::ShardId;

/// The volume that the empty export name stands for.
pub const DEFAULT_VOLUME_NAME: &str = "default";

/// The volume that an export name refers to: [`DEFAULT_VOLUME_NAME`] if the name is empty.
#[must_use]
pub const fn volume_name(export_name: &str) -> &str {
    if export_name.is_empty() { DEFAULT_VOLUME_NAME } else { export_name }
}

/// XXH3-64 (seed 0) of the name. The empty name means [`DEFAULT_VOLUME_NAME`]. Changing this
/// function would make existing volumes unreachable.
#[must_use]
pub fn name_hash(export_name: &[u8]) -> u64 {
    xxh3_64(str::from_utf8(export_name).map_or(export_name, |name| volume_name(name).as_bytes()))
}

/// The shard that owns this name until a split: its hash modulo the first number of shards.
/// [`crate::ShardMap::shard_of`] also knows the splits.
#[must_use]
pub fn shard_of(export_name: &[u8], shard_count: NonZeroU32) -> ShardId {
    root_of(name_hash(export_name), shard_count)
}

pub(crate) fn root_of(hash: u64, roots: NonZeroU32) -> ShardId {
    let Ok(shard) = u32::try_from(hash % u64::from(roots.get())) else {
        unreachable!("a remainder is less than its divisor");
    };
    ShardId(shard)
}

#[cfg(test)]
mod tests;
