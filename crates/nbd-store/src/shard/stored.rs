//! The queries on a shard that read the disk.
//!
//! - [`space`]: the space that volumes occupy, and that mutations need.
//! - [`snapshot_space`]: the space of snapshots, by volume.
//! - [`source`], [`histories`]: data for the resync, scrub and repair of replicas.
//! - [`pass_size`]: how much a pass of a resync must copy. [`unchanged`]: what it can skip.
//! - [`changes`]: the ranges in which two snapshots differ.
//! - [`digests`]: hashes by which replicas compare their chunks.
//! - [`missing_holes`]: compares the hole rows, which digests omit.
//! - [`flatten`]: plans the steps of a flatten.
//! - [`freeable`]: finds the snapshots whose deletion frees space.

pub(crate) mod changes;
mod digests;
mod families;
mod flatten;
mod freeable;
mod histories;
mod missing_holes;
pub(crate) mod pass_size;
pub(crate) mod snapshot_space;
mod source;
mod space;
mod unchanged;

use std::sync::Arc;

use nbd_model::{Extent, VolumeId};

use super::plan::ReadError;
use super::reader::{ShardReader, check_range};
use super::{Shard, status};
use crate::chunk::Target;
use crate::limits::STATUS_CHUNKS_MAX;

/// Reads a shard's part of the data file and of the metadata database. Every method may **block**.
///
/// An async task must move a [`ShardReader`] to a thread for blocking work, and call
/// [`ShardReader::stored`] there. On the task of a group, a slow disk would stall Raft.
#[derive(Debug)]
pub struct StoredShard<'a> {
    reader: &'a ShardReader,
    shard: &'a Arc<Shard>,
}

impl ShardReader {
    /// The queries that read the disk. Use them only on a thread that may block.
    #[must_use]
    pub const fn stored(&self) -> StoredShard<'_> {
        StoredShard { reader: self, shard: &self.shard }
    }
}

impl StoredShard<'_> {
    /// Reports the holes and zeroes of the range in 4 KiB units, with equal neighbours merged.
    /// Returns at least one extent and at most `extents_max`, which may cover less than `len`.
    /// **Blocks** on the metadata database.
    ///
    /// # Errors
    /// As [`ShardReader::resolve`] (of any length), or a failure of the database.
    pub fn block_status(
        &self,
        volume: VolumeId,
        offset: u64,
        len: u64,
        extents_max: usize,
    ) -> Result<Vec<Extent>, ReadError> {
        let state = self.shard.state.read();
        let target = check_range(&state, volume, offset, len)?;
        let scan = |chain: &[Target]| {
            let bytes = offset..offset + len;
            status::block_status(self.shard, chain, bytes, extents_max, STATUS_CHUNKS_MAX)
        };
        if !target.may_inherit {
            drop(state);
            return scan(&[target]);
        }
        let chain = [vec![target], state.ancestors(target)?].concat();
        // A flatten may end meanwhile. The pin keeps the former parent from being reclaimed.
        let _pin = (chain.len() > 1).then(|| Arc::clone(&state.pin));
        drop(state);
        let extents = scan(&chain)?;
        // A deletion or rollback may have removed the content meanwhile.
        let now = self.shard.state.read().target(volume);
        now.filter(|(now, _)| now.branch == target.branch)
            .map(|_| extents)
            .ok_or(ReadError::UnknownVolume)
    }
}
