//! Lets a later pass of a resync skip the regions that no entry has changed since the pass before.

use std::sync::Arc;

use nbd_model::limits::CHUNKS_PER_VOLUME_MAX;
use nbd_model::{ChunkIndex, LogIndex, VolumeId};

use super::StoredShard;
use crate::chunk::meta::ChunkKey;
use crate::shard::Shard;
use crate::shard::change_map::ChangedRegions;
use crate::shard::plan::ReadError;
use crate::transfer::ManifestPage;

/// Finds the unchanged regions for one page of a manifest.
pub(super) struct Unchanged<'a> {
    shard: &'a Shard,
    /// The snapshot of the pass before, and the last entry that the page's rows cover.
    entries: (LogIndex, LogIndex),
    /// The branch of the last key.
    last: Option<(VolumeId, Option<ChangedRegions>)>,
}

impl StoredShard<'_> {
    /// Like [`Self::manifest`], for a receiver that has copied a whole pass up to the entry `since`
    /// from this replica, and has flushed no entry of its own since that pass began.
    ///
    /// Regions without later changes are not read. They count as present, whatever they contain, so
    /// the receiver keeps what it has there.
    ///
    /// # Errors
    /// A failure of the database.
    pub fn manifest_of_changes(
        &self,
        since: LogIndex,
        after: Option<ChunkKey>,
        max: usize,
    ) -> Result<ManifestPage, ReadError> {
        Ok(self.with_indexes(self.list_chunks(since, after, max, true)?))
    }
}

impl<'a> Unchanged<'a> {
    pub(super) const fn new(shard: &'a Shard, since: LogIndex, applied: LogIndex) -> Self {
        Self { shard, entries: (since, applied), last: None }
    }

    /// The end of the unchanged chunks that begin at a key, if any do. The keys must ascend.
    pub(super) fn end_from(&mut self, (branch, chunk): ChunkKey) -> Option<ChunkIndex> {
        let Self { shard, entries, last } = self;
        last.take_if(|(known, _)| *known != branch);
        let (_, regions) = last.get_or_insert_with(|| {
            let changes = Arc::clone(&shard.state.read().changes);
            let regions = changes.rows_of(branch, *entries);
            let metadata = &shard.state.read().metadata;
            let is_needed = metadata.volumes.has_branch(branch)
                || metadata.snapshots.references().newest(branch).is_some();
            (branch, regions.filter(|_| is_needed))
        });
        let end = regions.as_mut()?.next_from(chunk).min(ChunkIndex(CHUNKS_PER_VOLUME_MAX));
        (end > chunk).then_some(end)
    }
}
