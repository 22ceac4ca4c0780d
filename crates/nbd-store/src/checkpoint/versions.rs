//! Preserves, frees and repairs the versions of chunks that snapshots need. The rules are in
//! [`crate::chunk::history`].
//!
//! ```text
//!   1 release   step 3 of the checkpoint that covers a deletion marks the snapshot as released,
//!               and queues its branch
//!   2 reclaim   bounded transactions scan the branch, and free the versions that nobody needs
//! ```
//!
//! Older read plans are dropped before the release, and every restart replays the deletion after
//! it. Reclaim therefore need not wait for the end of that checkpoint, which may lack space.
//! Only a parent that the frozen changes need is kept until that end.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use nbd_model::limits::CHUNK_BYTES;
use nbd_model::{ChunkIndex, LogIndex, ShardId, VolumeId};
use nbd_planted::{Fault, is_planted};
use redb::WriteTransaction;

use super::receive::ImageBuffer;
use super::{CheckpointError, Checkpointer, Freeze, TransactionState};
use crate::chunk::database::MetadataError;
use crate::chunk::database::snapshots::{self, ReclaimProgress, VersionTable};
use crate::chunk::history::{self, KnownReferences, Version};
use crate::chunk::meta::{ChunkKey, ChunkMeta};
use crate::limits::{FRUITLESS_STEPS_MAX, RECLAIM_VERSIONS_MAX};
use crate::shard::reader::ShardReader;
use crate::space::Freeing;
use crate::transfer::ChunkImage;

const LAST_CHUNK: ChunkIndex = ChunkIndex(u64::MAX);

type Versions = Vec<(ChunkKey, Version)>;

/// The new progress of some branches. `None` means that the reclaim is finished.
type ReclaimChanges = BTreeMap<VolumeId, Option<ReclaimProgress>>;

impl Checkpointer {
    /// Whether deleted snapshots or ended branches may still have rows for [`Self::reclaim`]. A
    /// deletion counts from the next checkpoint on.
    #[must_use]
    pub fn has_reclaimable(&self) -> bool {
        !self.reclaims.is_empty() || !self.ended.is_empty()
    }

    /// Frees slots of deleted snapshots and of ended branches, and returns their number. Checks at
    /// most [`RECLAIM_VERSIONS_MAX`] versions of each kind, and needs no free slot.
    ///
    /// Each checkpoint takes one such step, and more if it lacks slots. Call this between
    /// checkpoints while [`Self::has_reclaimable`] holds, to free the rest sooner.
    ///
    /// # Errors
    /// [`CheckpointError::NoSpace`] if the disk is too full for the metadata; the store stays
    /// usable. Other errors are fatal.
    pub fn reclaim(&mut self) -> Result<u64, CheckpointError> {
        self.attempt_with_spare(Self::reclaim_step)
    }

    /// See [`Self::reclaim`].
    pub(super) fn reclaim_step(&mut self) -> Result<u64, CheckpointError> {
        let of_branches = if self.ended.is_empty() { 0 } else { self.reclaim_ended()? };
        let of_snapshots = if self.reclaims.is_empty() { 0 } else { self.reclaim_versions()? };
        Ok(of_branches + of_snapshots)
    }

    fn reclaim_versions(&mut self) -> Result<u64, CheckpointError> {
        let (unneeded, changes, last) = self.find_unneeded(self.changes_max()?)?;
        // Mere progress is not worth a commit. A restart only scans these versions again.
        if !unneeded.is_empty() || changes.values().any(Option::is_none) {
            let txn = self.base.database().write()?;
            for (branch, progress) in &changes {
                snapshots::put_reclaim(&txn, *branch, *progress)?;
            }
            self.remove_versions(txn, &unneeded, Vec::new())?;
        }
        self.next_reclaim = VolumeId(last.0.wrapping_add(1));
        self.reclaims_changed(changes);
        Ok(unneeded.len() as u64)
    }

    /// Reclaims until a slot is free. Returns `false` if [`FRUITLESS_STEPS_MAX`] steps free none.
    pub(super) fn reclaim_any(&mut self) -> Result<bool, CheckpointError> {
        for _ in 0..FRUITLESS_STEPS_MAX {
            if self.reclaim_step()? > 0 {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Continues the scans of the queued branches. They take turns, because deletions can keep a
    /// large one queued for ever. Returns the versions to free, the progress, and the last branch.
    fn find_unneeded(
        &self,
        changes_max: usize,
    ) -> Result<(Versions, ReclaimChanges, VolumeId), MetadataError> {
        let (mut unneeded, mut changes, mut scanned) = (Vec::new(), ReclaimChanges::new(), 0);
        let (first, queue) = (self.next_reclaim, &self.reclaims);
        for (&branch, progress) in queue.range(first..).chain(queue.range(..first)) {
            let shard = self.base.shard_of(branch);
            let Some(known) = self.references.get(&shard) else {
                // A deleted shard has given up its claim together with its last version.
                if self.base.preserved_counts().of(branch) == 0 {
                    changes.insert(branch, None);
                    continue;
                }
                return Err(MetadataError::Damaged { table: "reclaim" });
            };
            let reader = self.base.database().read_histories(shard)?;
            for row in reader.versions((branch, progress.next), (branch, LAST_CHUNK))? {
                let (key, version) = row?;
                if scanned >= RECLAIM_VERSIONS_MAX || unneeded.len() + changes.len() >= changes_max
                {
                    changes.insert(branch, Some(ReclaimProgress { next: key.1, ..*progress }));
                    return Ok((unneeded, changes, branch));
                }
                scanned += 1;
                if !known.needs(branch, &version) {
                    unneeded.push((key, version));
                }
            }
            changes.insert(branch, progress.repeats.then_some(ReclaimProgress::START));
        }
        Ok((unneeded, changes, VolumeId(u64::MAX)))
    }

    /// Removes the versions, commits `txn`, and frees their slots. `changed` updates the cache.
    pub(super) fn remove_versions(
        &mut self,
        txn: WriteTransaction,
        versions: &[(ChunkKey, Version)],
        changed: Vec<(ChunkKey, Option<ChunkMeta>)>,
    ) -> Result<(), CheckpointError> {
        let mut table = VersionTable::new(&txn);
        for (key, version) in versions {
            table.remove(*key, version.until)?;
            self.slots.retire(version.meta.slot);
        }
        self.close_versions(table);
        self.commit_chunks(txn, changed)
    }

    /// Releases the snapshots whose deletion is frozen, and queues their branches. The caller must
    /// commit `txn` with the commit index, and then call [`Self::adopt_references`].
    pub(super) fn release_deleted(
        &self,
        txn: &WriteTransaction,
        freeze: &Freeze,
    ) -> Result<ReclaimChanges, MetadataError> {
        let mut changes = ReclaimChanges::new();
        for (_, frozen) in &freeze.shards {
            let parents = frozen.metadata.deleted_parents.iter();
            let kept: BTreeSet<_> = parents.map(|parent| parent.id).collect();
            for id in frozen.metadata.snapshots.deleted().filter(|id| !kept.contains(id)) {
                snapshots::release_snapshot(txn, id)?;
            }
            for &branch in &frozen.metadata.snapshots.released {
                self.queue(txn, branch, &mut changes)?;
            }
        }
        Ok(changes)
    }

    /// Queues the branches of the deleted parents that the checkpoint has kept. `txn` must be its
    /// last transaction. The caller must then call [`Self::release_parents`].
    pub(super) fn queue_parents(
        &self,
        txn: &WriteTransaction,
        freeze: &Freeze,
    ) -> Result<ReclaimChanges, MetadataError> {
        let mut changes = ReclaimChanges::new();
        for parent in freeze.shards.iter().flat_map(|(_, it)| &it.metadata.deleted_parents) {
            self.queue(txn, parent.branch, &mut changes)?;
        }
        Ok(changes)
    }

    /// Lets reclaim free the deleted parents. Older read plans must be dropped.
    pub(super) fn release_parents(&mut self, freeze: &Freeze, queued: ReclaimChanges) {
        for parent in freeze.shards.iter().flat_map(|(_, it)| &it.metadata.deleted_parents) {
            let known = self.references.get_mut(&self.base.shard_of(parent.branch));
            if let Some((known, index)) = known.zip(parent.index) {
                known.references.remove(parent.branch, index);
            }
        }
        self.reclaims_changed(queued);
    }

    /// Asks for one more whole scan of `branch`, if it has preserved versions.
    fn queue(
        &self,
        txn: &WriteTransaction,
        branch: VolumeId,
        changes: &mut ReclaimChanges,
    ) -> Result<(), MetadataError> {
        let has_versions = self.base.preserved_counts().of(branch) > 0
            || self.preserved_counts.rows.contains_key(&branch);
        if has_versions && !is_planted(Fault::NeverReclaimed) {
            let next = self.reclaims.get(&branch).unwrap_or(&ReclaimProgress::START).next;
            let progress = Some(ReclaimProgress { next, repeats: next != ChunkIndex(0) });
            snapshots::put_reclaim(txn, branch, progress)?;
            changes.insert(branch, progress);
        }
        Ok(())
    }

    /// Makes the frozen references decide what is preserved and freed from now on.
    pub(super) fn adopt_references(&mut self, freeze: &Freeze, queued: ReclaimChanges) {
        for (shard, frozen) in &freeze.shards {
            let references = frozen.metadata.references.clone();
            let known = KnownReferences { references, as_of: frozen.metadata.applied };
            self.references.insert(shard.id, known);
        }
        self.reclaims_changed(queued);
    }

    /// Queues all branches of a shard whose snapshots are replaced. The caller must commit `txn`,
    /// and then call [`Self::reclaims_changed`].
    pub(super) fn queue_all(
        &self,
        txn: &WriteTransaction,
        shard: ShardId,
    ) -> Result<ReclaimChanges, MetadataError> {
        let queue = |branch| {
            snapshots::put_reclaim(txn, branch, Some(ReclaimProgress::START))?;
            Ok((branch, Some(ReclaimProgress::START)))
        };
        let branches = self.base.preserved_counts().volumes_in(&self.base.ids_of(shard));
        branches.into_iter().map(queue).collect()
    }

    /// Updates the queue in memory after a commit.
    pub(super) fn reclaims_changed(&mut self, changes: ReclaimChanges) {
        for (branch, progress) in changes {
            match progress {
                Some(progress) => self.reclaims.insert(branch, progress),
                None => self.reclaims.remove(&branch),
            };
        }
        self.report_reclaimable();
    }

    /// Tells the gauge what waits for reclaim.
    pub(super) fn report_reclaimable(&self) {
        self.gauge.space.set_reclaimable(self.has_reclaimable());
        self.gauge.space.set_freeing(!self.ended.is_empty(), self.freeing());
    }

    fn freeing(&self) -> Freeing {
        let base = &self.base;
        let is_unread = |branch: &&VolumeId| {
            !self.has_snapshots(**branch) && !self.deleting.contains(&base.shard_of(**branch))
        };
        let preserved =
            |it| base.preserved_counts().of(it).saturating_sub(base.preserved_holes().of(it));
        let chunks = self.ended.keys().filter(is_unread).map(|branch| base.counts().of(*branch));
        let versions = self.reclaims.keys().filter(is_unread).map(|branch| preserved(*branch));
        let deleted = self.shards.iter().filter(|shard| self.deleting.contains(&shard.id));
        Freeing {
            volumes: chunks.sum::<u64>() * CHUNK_BYTES,
            snapshots: versions.sum::<u64>() * CHUNK_BYTES,
            replicas: deleted.map(|it| ShardReader::new(Arc::clone(it)).checkpointed_total()).sum(),
        }
    }

    /// The version that a snapshot needs if entry `change` replaces `stored`.
    pub(super) fn needed_version(
        &self,
        branch: VolumeId,
        stored: &ChunkMeta,
        change: LogIndex,
    ) -> Option<Version> {
        self.references[&self.base.shard_of(branch)].references.preserve(branch, stored, change)
    }

    /// Takes the slot from the current version that entry `change` replaces. Hands the slot over to
    /// a preserved version if a snapshot needs it, and retires it otherwise.
    pub(super) fn give_up_slot(
        &mut self,
        versions: &mut VersionTable<'_>,
        key: ChunkKey,
        stored: &ChunkMeta,
        change: LogIndex,
        progress: &mut TransactionState,
    ) -> Result<(), MetadataError> {
        match self.needed_version(key.0, stored, change) {
            // After an interrupted checkpoint, a repair may have restored the chunk a second time.
            Some(version) if versions.next_version(key, version.until)?.is_none() => {
                versions.put(key, &version)?;
                progress.changes += 1;
            }
            _ => self.slots.retire(stored.slot),
        }
        Ok(())
    }

    /// Whether the chunk's history already contains the changes through entry `change`.
    pub(super) fn contains_change(
        &self,
        versions: &mut VersionTable<'_>,
        key: ChunkKey,
        stored: Option<&ChunkMeta>,
        change: LogIndex,
    ) -> Result<bool, MetadataError> {
        let may_be_trimmed = stored.is_none() && self.may_have_versions(versions, key);
        let next = if may_be_trimmed { versions.next_version(key, change)? } else { None };
        Ok(history::contains_change(change, next, stored))
    }

    /// Closes the table of versions and collects its changes to their counts.
    pub(super) fn close_versions(&mut self, table: VersionTable<'_>) {
        self.preserved_counts.add(table.close());
    }

    /// Replaces the version that the snapshot at `index` of `branch` reads with a good copy.
    /// Returns `false` if the copy is of another version.
    pub(super) fn repair_version(
        &mut self,
        branch: VolumeId,
        index: LogIndex,
        image: &ChunkImage,
    ) -> Result<bool, CheckpointError> {
        let key = (branch, image.chunk);
        let fits = |stored: &ChunkMeta| stored.last_index < index && image.is_copy_of(stored);
        let shard = self.base.shard_of(branch);
        let found = self.base.database().read_histories(shard)?.next_version(key, index)?;
        let Some(old) = found else {
            // The snapshot shares the current version.
            let images = [ChunkImage { volume: branch, ..image.clone() }];
            let stored = self.put_images(&images, |stored, _| {
                stored.filter(|stored| fits(stored)).map(|stored| stored.last_index)
            })?;
            return Ok(stored > 0);
        };
        if !fits(&old.meta) {
            return Ok(false);
        }
        self.changes_max()?;
        let slot = self.take_slot(&mut TransactionState::default())?;
        let meta = image.meta(slot.ok_or(CheckpointError::NoSpace)?, old.meta.last_index);
        let mut buffer = ImageBuffer::default();
        buffer.add(image, &meta);
        buffer.write(self)?;
        self.sync_data()?;
        let txn = self.base.database().write()?;
        let mut table = VersionTable::new(&txn);
        table.put(key, &Version { meta, ..old })?;
        self.close_versions(table);
        self.slots.retire(old.meta.slot);
        // The unchanged row makes the cache forget the old slot of the snapshots.
        let current = self.base.database().read()?.chunk(key)?;
        self.commit_chunks(txn, vec![(key, current)])?;
        Ok(true)
    }
}
