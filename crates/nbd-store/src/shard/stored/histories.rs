//! Reads whole chunk histories for a resync and the scrub. All methods **block**.
//!
//! A history comes from one transaction, so no checkpoint can move content past its reader. It is
//! the state of the source at one moment, and the receiver replays the log over it as after an
//! interrupted checkpoint.

use std::sync::Arc;

use nbd_model::limits::{BLOCKS_PER_CHUNK, CHUNK_BYTES, to_usize};
use nbd_model::{ChunkIndex, FormatLevel, LogIndex, VolumeId};

use super::StoredShard;
use super::source::{AsOf, ChunkView, image_of};
use super::unchanged::Unchanged;
use crate::chunk::Target;
use crate::chunk::database::MetadataError;
use crate::chunk::database::snapshots::{FIRST_CHUNK, HistoryReader, StoredHistory};
use crate::chunk::history::Version;
use crate::chunk::meta::{ChunkKey, ChunkMeta};
use crate::limits::{PAGE_CHUNKS_MAX, SEEK_COST};
use crate::shard::pins::Pin;
use crate::shard::plan::{BlockSource, ReadError, ReadPlan};
use crate::transfer::{ChunkHistory, ChunkImage, ManifestPage, PreservedImage};

impl StoredShard<'_> {
    /// Reads a chunk with all versions that snapshots need, and marks damaged blocks in the images.
    /// The history may be newer than its version in the manifest, and may be empty.
    ///
    /// # Errors
    /// A failure of the disk or the database.
    pub fn read_history(
        &self,
        volume: VolumeId,
        chunk: ChunkIndex,
    ) -> Result<ChunkHistory, ReadError> {
        let key = (volume, chunk);
        let mut history = ChunkHistory::empty(key);
        if !self.is_valid_key(volume, chunk) {
            return Ok(history);
        }
        // Take the pin first, so that no slot of the transaction is reused.
        let pin = Arc::clone(&self.shard.state.read().pin);
        let reader = self.shard.base.database().read_histories(self.shard.id)?;
        let StoredHistory { current, versions, .. } = self.needed_history(&reader, key)?;
        drop(reader);
        for Version { until, meta } in versions {
            let image = self.read_stored(&pin, key, meta)?;
            history.preserved.extend(image.map(|image| PreservedImage { until, image }));
        }
        if let Some(meta) = current {
            history.current = self.read_stored(&pin, key, meta)?;
            if history.current.as_ref().is_some_and(|image| image.damaged != 0) {
                // The newer state lacks hole rows and the content of deleted parents. The receiver
                // then gets the torn blocks, and replays the writes that replace them.
                let newer = self.read_overwritten(key, meta.last_index)?;
                let state = self.shard.state.read();
                let all = Version { until: state.metadata.applied, meta };
                let may_inherit = state.metadata.volumes.by_branch(volume).is_some()
                    || state.overlays().any(|overlay| overlay.parent_of(volume).is_some());
                if !state.is_inherited(volume, &all) && (newer.is_some() || !may_inherit) {
                    history.current = newer;
                }
            }
        }
        Ok(history)
    }

    /// Reads a chunk for a resync. Uses [`Self::read_history`] only where snapshots or parents
    /// require it.
    ///
    /// # Errors
    /// A failure of the disk or the database.
    pub fn read_for_resync(&self, key: ChunkKey) -> Result<ChunkHistory, ReadError> {
        match self.read_chunk_with_damaged(key.0, key.1) {
            Ok(current) => Ok(ChunkHistory { current, ..ChunkHistory::empty(key) }),
            Err(ReadError::HasSnapshots) => self.read_history(key.0, key.1),
            Err(error) => Err(error),
        }
    }

    /// One snapshot for each stored version of a chunk that snapshots read, oldest first. A repair
    /// addresses the versions by these ids.
    ///
    /// # Errors
    /// A failure of the database.
    pub fn snapshots_reading(&self, key: ChunkKey) -> Result<Vec<VolumeId>, ReadError> {
        let reader = self.shard.base.database().read_histories(self.shard.id)?;
        let mut versions = reader.versions_of(key)?;
        let current = reader.current.chunk(key)?;
        versions.extend(current.map(|meta| Version { until: LogIndex(u64::MAX), meta }));
        Ok(self.snapshots_within(key.0, &versions))
    }

    /// The snapshots of `branch` whose content no finished checkpoint has stored, oldest first.
    /// Each can combine a stored block with changes that a later write hides from the volume.
    ///
    /// # Errors
    /// A failure of the database.
    pub fn unflushed_snapshots(&self, branch: VolumeId) -> Result<Vec<VolumeId>, ReadError> {
        let checkpointed = self.checkpointed()?;
        let state = self.shard.state.read();
        let after = |index| state.metadata.snapshots.oldest_after(branch, index);
        let found = std::iter::successors(after(checkpointed), |older| after(older.index));
        Ok(found.map(|snapshot| snapshot.id).collect())
    }

    fn snapshots_within(&self, branch: VolumeId, versions: &[Version]) -> Vec<VolumeId> {
        let state = self.shard.state.read();
        let newest = |it: &Version| state.metadata.snapshots.newest_within(branch, &it.span());
        versions.iter().filter_map(newest).map(|snapshot| snapshot.id).collect()
    }

    /// Reads the preserved version that entry `last_index` has written, if it is stored.
    pub(super) fn read_version(
        &self,
        key: ChunkKey,
        last_index: LogIndex,
    ) -> Result<Option<ChunkImage>, ReadError> {
        if !self.is_valid_key(key.0, key.1) {
            return Ok(None);
        }
        let pin = Arc::clone(&self.shard.state.read().pin);
        let history = self.shard.base.database().read_histories(self.shard.id)?.history(key)?;
        let found = history.versions.iter().find(|version| version.meta.last_index == last_index);
        found.map_or(Ok(None), |version| self.read_stored(&pin, key, version.meta))
    }

    /// Reads exactly this version, without any overlay.
    fn read_stored(
        &self,
        pin: &Arc<Pin>,
        key: ChunkKey,
        meta: ChunkMeta,
    ) -> Result<Option<ChunkImage>, ReadError> {
        if meta.is_hole() {
            return Ok(Some(ChunkImage::hole(key, meta.last_index)));
        }
        let sources = (0..BLOCKS_PER_CHUNK).map(|block| BlockSource::in_base(Some(meta), block));
        let (shard, pin, target) = (Arc::clone(self.shard), Arc::clone(pin), Target::branch(key.0));
        let offset = key.1.0 * CHUNK_BYTES;
        let plan = ReadPlan::new(shard, pin, target, offset, CHUNK_BYTES, sources.collect());
        read_whole(key, ChunkView { plan, last_index: meta.last_index, is_changing: false })
    }

    /// Reads a current version that a running or interrupted checkpoint may have overwritten in
    /// place. Such changes all precede the next snapshot after `stored`. The state at that snapshot
    /// includes them, and skips no content that another snapshot needs.
    fn read_overwritten(
        &self,
        key: ChunkKey,
        stored: LogIndex,
    ) -> Result<Option<ChunkImage>, ReadError> {
        let next_snapshot = || {
            let state = self.shard.state.read();
            state.metadata.snapshots.oldest_after(key.0, stored).map(|snapshot| snapshot.id)
        };
        loop {
            let snapshot = next_snapshot();
            let view = self.view((snapshot.unwrap_or(key.0), key.1), AsOf::Now)?;
            if next_snapshot() == snapshot {
                return view.map_or(Ok(None), |view| read_whole(key, view));
            }
        }
    }

    /// The chunks of a page of [`Self::manifest`] or [`Self::manifest_of_changes`].
    pub(super) fn list_chunks(
        &self,
        since: LogIndex,
        after: Option<ChunkKey>,
        max: usize,
        skips_unchanged: bool,
    ) -> Result<ManifestPage, MetadataError> {
        let reader = self.shard.base.database().read_histories(self.shard.id)?;
        let (mut page, mut seen) = (ManifestPage::empty(reader.applied), 0);
        let mut unchanged =
            skips_unchanged.then(|| Unchanged::new(self.shard, since, page.applied));
        let mut histories = reader.shard_histories(self.shard.id, after);
        while let Some(history) = histories.next() {
            if seen >= PAGE_CHUNKS_MAX || page.chunks.len() >= max.max(1) {
                return Ok(page);
            }
            let StoredHistory { key, current, mut versions } = history?;
            if let Some(end) = unchanged.as_mut().and_then(|it| it.end_from(key)) {
                page.add_present(key, end);
                seen += to_usize(SEEK_COST);
                histories = reader.shard_histories(self.shard.id, page.next);
                continue;
            }
            (page.next, seen) = (Some(key), seen + 1 + versions.len());
            self.retain_needed(key.0, &mut versions);
            let Some(stamp) = stamp_of(current, versions.last()) else { continue };
            // Nothing records when the last trim removed the content, so that may be recent. Most
            // trims are old, and their bytes would keep the passes of a resync from shrinking.
            let is_changed = stamp > since || current.is_none_or(|it| it.is_hole());
            let mut all = versions.iter().map(|version| &version.meta).chain(&current);
            if since == ManifestPage::ONLY_HOLES {
                page.add(key, all.find(|it| it.is_hole()).map(|hole| (hole.last_index, 0)));
                continue;
            }
            let blocks =
                if stamp > since { all.map(|it| it.present.count_ones()).sum() } else { 0 };
            page.add(key, is_changed.then_some((stamp, blocks)));
        }
        page.next = None;
        Ok(page)
    }

    /// The version of a chunk, as in a manifest.
    pub(super) fn stamp(&self, key: ChunkKey) -> Result<Option<LogIndex>, MetadataError> {
        let reader = self.shard.base.database().read_histories(self.shard.id)?;
        let StoredHistory { current, versions, .. } = self.needed_history(&reader, key)?;
        Ok(stamp_of(current, versions.last()))
    }

    /// The newest entry that the data file shows: a change, or a snapshot with a preserved version.
    /// Scans all chunks of the shard, including those of volumes that no applied entry has created.
    pub(crate) fn newest_stored_change(&self) -> Result<LogIndex, ReadError> {
        let reader = self.shard.base.database().read_histories(self.shard.id)?;
        let mut newest = LogIndex::ZERO;
        for row in reader.current.shard_chunks(self.shard.id, None) {
            newest = newest.max(row?.1.last_index);
        }
        for row in reader.shard_versions(self.shard.id, FIRST_CHUNK) {
            newest = newest.max(row?.1.until);
        }
        Ok(newest)
    }

    /// Whether the current version is not enough for a resync. After a crash or a resync, a version
    /// may belong to a snapshot that this replica has not applied yet.
    pub(super) fn needs_history(&self, key: ChunkKey) -> Result<bool, MetadataError> {
        let may_have_hole_rows = {
            let metadata = &self.shard.state.read().metadata;
            metadata.members.level >= FormatLevel::SNAPSHOTS
                && (metadata.volumes.by_branch(key.0).is_some()
                    || !metadata.volumes.has_branch(key.0))
        };
        if may_have_hole_rows || self.reader.has_snapshot_after(key.0, LogIndex::ZERO) {
            return Ok(true);
        }
        if self.shard.base.preserved_counts().of(key.0) == 0 {
            return Ok(false);
        }
        let reader = self.shard.base.database().read_histories(self.shard.id)?;
        Ok(!self.needed_history(&reader, key)?.versions.is_empty())
    }

    /// Adds a key for each version of the chunks after `after`, until `max` versions were seen.
    /// Omits versions that no snapshot reads. Returns the last chunk, unless the shard ends.
    pub(super) fn list_versions(
        &self,
        after: Option<ChunkKey>,
        max: usize,
        keys: &mut Vec<ChunkKey>,
    ) -> Result<Option<ChunkKey>, MetadataError> {
        let reader = self.shard.base.database().read_histories(self.shard.id)?;
        let mut seen = 0;
        for history in reader.shard_histories(self.shard.id, after) {
            let StoredHistory { key, versions, .. } = history?;
            keys.push(key);
            keys.extend(self.snapshots_within(key.0, &versions).into_iter().map(|id| (id, key.1)));
            seen += 1 + versions.len();
            if seen >= max {
                return Ok(Some(key));
            }
        }
        Ok(None)
    }

    /// The versions of a chunk, without those that wait for reclaim.
    fn needed_history(
        &self,
        reader: &HistoryReader,
        key: ChunkKey,
    ) -> Result<StoredHistory, MetadataError> {
        let mut history = reader.history(key)?;
        self.retain_needed(key.0, &mut history.versions);
        Ok(history)
    }

    fn retain_needed(&self, branch: VolumeId, versions: &mut Vec<Version>) {
        if !versions.is_empty() {
            let state = self.shard.state.read();
            let known = state.metadata.known_references();
            versions.retain(|it| known.needs(branch, it) || state.is_inherited(branch, it));
        }
    }
}

/// The version of a history. No change has the index of a snapshot, so the two cases never clash.
fn stamp_of(current: Option<ChunkMeta>, newest: Option<&Version>) -> Option<LogIndex> {
    current.map(|meta| meta.last_index).or_else(|| newest.map(|version| version.until))
}

fn read_whole(key: ChunkKey, mut view: ChunkView) -> Result<Option<ChunkImage>, ReadError> {
    let mut bytes = vec![0; to_usize(CHUNK_BYTES)];
    let damaged = view.plan.read_undamaged(&mut bytes)?;
    Ok(image_of(key, &view, &mut bytes, &damaged))
}
