//! Stores chunks from other replicas, for a resync or a repair.
//!
//! During a resync, the shard keeps its old metadata, log and overlays. Old entries may still be
//! applied, or be replayed after a crash, and checkpoints may run. Three rules make this safe:
//!
//! - A fetched chunk is at least as new as the source's checkpoint, so it contains all changes of
//!   the old log. `Checkpointer::place` skips changes that a stored chunk already contains.
//! - The local log may advance beyond the source's checkpoint. Once a local checkpoint has flushed
//!   such entries, the rest of the resync is rejected.
//! - An old entry may recreate a chunk that the resync removed. Such chunks are tracked, and
//!   removed when the snapshot is installed. A crash loses this list, but the resync then reads the
//!   manifest from the start again. A hole row can be older than its last trim, so an old entry may
//!   also fill it. The installation restores such rows.
//!
//! Where snapshots exist, a chunk travels with its preserved versions; see `histories.rs`. Until
//! the replica has caught up with the log, a snapshot that the source has deleted may read wrongly.
//! `sources.rs` records until when that is.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use nbd_log::io::AlignedBuf;
use nbd_log::log::{HardState, LogPosition};
use nbd_model::limits::{BLOCK_BYTES, BLOCKS_PER_CHUNK, CHUNK_BYTES, to_usize};
use nbd_model::{FormatLevel, Formation, IdRanges, LogIndex, ShardId, VolumeId};
use nbd_planted::{Fault, is_planted};
use redb::WriteTransaction;

use super::batch::write_with_fallback;
use super::ended::EndChanges;
use super::{CheckpointError, Checkpointer, FormError, ReceiveError, TransactionState, data_error};
use crate::chunk::Target;
use crate::chunk::database::{self, ChunkTable, MetadataError, snapshots};
use crate::chunk::gaps::Gap;
use crate::chunk::meta::{ChunkKey, ChunkMeta};
use crate::chunk::record::ShardRecord;
use crate::limits::{CHANGES_PER_TRANSACTION_MAX, CHECKPOINT_BATCH_BYTES};
use crate::members::Members;
use crate::recovery::newer_vote;
use crate::shard::Shard;
use crate::shard::change_map::ChangeMap;
use crate::shard::reader::ShardReader;
use crate::shard::snapshot;
use crate::shard::state::Metadata;
use crate::transfer::{
    ChunkHistory, ChunkImage, ChunkRun, DamagedChunk, ShardSnapshot, SourceIndexes,
};

const BLOCK: usize = to_usize(BLOCK_BYTES);

/// Maximum number of created chunks that are tracked during one pass over a manifest. These chunks
/// come from the old log, and 1 GiB of log holds fewer 4 KiB writes than this limit.
const CREATED_MAX: usize = 262_144;

/// Maximum number of damaged chunks that a resync reports for repair. The scrub finds the others.
/// Each repair can take seconds, and delays those that a checkpoint waits for.
const DAMAGED_MAX: usize = 16;

/// What a chunk was before a local checkpoint created it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Former {
    Missing,
    HoleRow,
}

/// The state of a running or abandoned resync.
#[derive(Debug, Default)]
pub(super) struct ResyncState {
    /// Chunks that were created locally after the source's manifest was read.
    created: BTreeMap<ChunkKey, Former>,
    /// More than [`CREATED_MAX`] chunks were created, so `created` is incomplete.
    overtaken: bool,
    /// The first [`DAMAGED_MAX`] chunks that arrived with damaged blocks, and their versions.
    damaged: BTreeMap<ChunkKey, LogIndex>,
}

impl ResyncState {
    fn received(&mut self, image: &ChunkImage) {
        let key = (image.volume, image.chunk);
        self.created.remove(&key);
        if image.damaged != 0 && self.damaged.len() < DAMAGED_MAX {
            self.damaged.insert(key, image.last_index);
        }
    }

    pub(super) fn received_history(&mut self, history: &ChunkHistory) {
        self.created.remove(&history.key());
        history.images().for_each(|image| self.received(image));
    }

    fn note(&mut self, key: ChunkKey, former: Former) {
        if self.created.len() >= CREATED_MAX {
            self.overtaken = true;
        } else if former == Former::Missing || !self.created.contains_key(&key) {
            self.created.insert(key, former);
        }
    }

    /// Forgets the chunks that a split has given away. The installation would remove them.
    pub(super) fn forget(&mut self, ids: &IdRanges) {
        self.created.retain(|(id, _), _| !ids.contains(*id));
        self.damaged.retain(|(id, _), _| !ids.contains(*id));
    }

    /// Records that the keys in `(after, next]` were compared with the manifest, and that the
    /// chunks that the source lacks were removed.
    fn checked(&mut self, after: Option<ChunkKey>, next: Option<ChunkKey>) {
        if after.is_none() {
            // A new pass begins, which will check every chunk that exists now.
            self.created.clear();
            self.overtaken = false;
            return;
        }
        self.created.retain(|key, _| {
            after.is_some_and(|after| *key <= after) || next.is_some_and(|next| *key > next)
        });
    }
}

/// Buffers received chunks until they are written to fresh slots.
#[derive(Default)]
pub(super) struct ImageBuffer {
    buffer: AlignedBuf,
    /// The offset in the data file for each block of the buffer.
    targets: Vec<u64>,
}

impl ImageBuffer {
    pub(super) fn add(&mut self, image: &ChunkImage, meta: &ChunkMeta) {
        self.buffer.extend_from_slice(&image.data);
        let present = (0..BLOCKS_PER_CHUNK).filter(|&at| meta.present & (1 << at) != 0);
        self.targets.extend(present.map(|at| meta.slot.block_offset(at)));
    }

    pub(super) const fn is_full(&self) -> bool {
        self.targets.len() as u64 * BLOCK_BYTES + CHUNK_BYTES > CHECKPOINT_BATCH_BYTES
    }

    /// Writes all buffered blocks without syncing.
    pub(super) fn write(&mut self, to: &Checkpointer) -> Result<(), CheckpointError> {
        let (mut writes, mut first) = (Vec::new(), 0);
        for run in self.targets.chunk_by(|a, b| a + BLOCK_BYTES == *b) {
            writes.push((run[0], &self.buffer[first * BLOCK..(first + run.len()) * BLOCK]));
            first += run.len();
        }
        write_with_fallback(to.base.data(), &writes).map_err(data_error)?;
        self.buffer.clear();
        self.targets.clear();
        Ok(())
    }
}

impl Checkpointer {
    /// Stores the replica id and the initial members of a new shard. Idempotent, and durable on
    /// return.
    ///
    /// # Errors
    /// [`FormError::AlreadyFormed`] if the shard was formed differently, or anything was applied.
    pub fn form(&mut self, shard: ShardId, formation: &Formation) -> Result<(), FormError> {
        let target = self.find(shard).ok_or(FormError::UnknownShard)?;
        let members = Arc::new(Members::from_formation(formation).ok_or(FormError::Invalid)?);
        {
            let state = target.state.read();
            if state.replica == Some(formation.replica) && state.metadata.members == members {
                return Ok(());
            }
            if state.replica.is_some() || state.metadata.applied != LogIndex::ZERO {
                return Err(FormError::AlreadyFormed);
            }
        }
        self.prepare(formation.level)?;
        self.claim(shard, &formation.lineage)?;
        let record = ShardRecord { replica: Some(formation.replica), ..self.records[&shard] };
        let ended = self.attempt(|this| {
            let txn = this.base.database().write()?;
            database::put_shard(&txn, shard, &record)?;
            database::put_members(&txn, shard, &members)?;
            let ended = this.forget_ended(&txn, shard)?;
            txn.commit().map(|()| ended).map_err(MetadataError::from)
        })?;
        self.ends_changed(ended);
        self.records.insert(shard, record);
        self.members.insert(shard, Arc::clone(&members));
        let mut state = target.state.write();
        state.replica = record.replica;
        state.metadata.members = members;
        Ok(())
    }

    /// Stores chunks from another replica, even if their volumes are unknown here. Atomic, and
    /// durable on return. An image with damaged blocks replaces only an older or damaged copy.
    ///
    /// An image replaces a newer chunk from an earlier source, because a snapshot of this source
    /// may still read the older one. Newer chunks stay if the local log may have changed them.
    ///
    /// The source's checkpoint covered the entry `source.upto` when the chunks were requested, so
    /// the images contain all changes up to it. See [`crate::transfer`]. The source must have no
    /// snapshots, so each image is a whole history.
    ///
    /// # Errors
    /// [`ReceiveError::BadChunk`]; [`ReceiveError::Stale`] if the checkpoint here or an earlier
    /// source is beyond `source.upto`; or [`ReceiveError::Store`].
    pub fn write_chunks(
        &mut self,
        shard: ShardId,
        source: impl Into<SourceIndexes>,
        images: Vec<ChunkImage>,
    ) -> Result<(), ReceiveError> {
        let source = source.into();
        self.reject_stale_source(shard, source.upto.index)?;
        if let Some(bad) =
            images.iter().find(|it| !self.owns(shard, it.volume) || !it.is_consistent())
        {
            return Err(ReceiveError::BadChunk { volume: bad.volume, chunk: bad.chunk });
        }
        if self.base.has_versions(shard) {
            let histories: Vec<_> = images.into_iter().map(ChunkHistory::from).collect();
            return self.write_histories(shard, source, &histories);
        }
        let reader = ShardReader { shard: self.find(shard).ok_or(ReceiveError::UnknownShard)? };
        let with_damage = images.iter().filter(|image| image.damaged != 0);
        let intact_here: BTreeSet<ChunkKey> = with_damage
            .map(|image| (image.volume, image.chunk))
            .filter(|&(volume, chunk)| reader.stored().is_undamaged(volume, chunk).unwrap_or(false))
            .collect();
        let is_ahead = reader.applied() > source.upto.index;
        self.receiving.entry(shard).or_default();
        self.attempt_from(shard, source, |this| {
            this.put_images(&images, |stored, image| {
                let is_better = stored.is_some_and(|stored| {
                    stored.last_index > image.last_index && is_ahead
                        || stored.last_index >= image.last_index
                            && intact_here.contains(&(image.volume, image.chunk))
                });
                (!is_better).then_some(image.last_index)
            })
        })?;
        if let Some(receiving) = self.receiving.get_mut(&shard) {
            images.iter().for_each(|image| receiving.received(image));
        }
        Ok(())
    }

    /// Removes the shard's chunks in `(after, next]` that `present` does not list, and returns
    /// their number. The arguments describe a [`crate::ManifestPage`]; `None` means unbounded.
    /// `source` is as for [`Self::write_chunks`].
    ///
    /// # Errors
    /// [`ReceiveError::Stale`] as for [`Self::write_chunks`], or [`ReceiveError::Store`].
    pub fn remove_absent(
        &mut self,
        shard: ShardId,
        source: impl Into<SourceIndexes>,
        after: Option<ChunkKey>,
        next: Option<ChunkKey>,
        present: &[ChunkRun],
    ) -> Result<u64, ReceiveError> {
        let (source, mut all_removed) = (source.into(), 0);
        loop {
            let (removed, more) = self.remove_absent_step(shard, source, after, next, present)?;
            all_removed += removed;
            if !more {
                return Ok(all_removed);
            }
        }
    }

    /// One transaction of [`Self::remove_absent`]. Also returns whether another must follow.
    /// Checkpoints may run between two steps, because each step begins at `after`.
    ///
    /// # Errors
    /// As [`Self::remove_absent`].
    pub fn remove_absent_step(
        &mut self,
        shard: ShardId,
        source: SourceIndexes,
        after: Option<ChunkKey>,
        next: Option<ChunkKey>,
        present: &[ChunkRun],
    ) -> Result<(u64, bool), ReceiveError> {
        self.reject_stale_source(shard, source.upto.index)?;
        self.receiving.entry(shard).or_default();
        let gaps = Gap { after, through: next }.without(present);
        let (removed, more) =
            self.attempt_from(shard, source, |this| this.remove_some(shard, &gaps))?;
        if !more && let Some(receiving) = self.receiving.get_mut(&shard) {
            receiving.checked(after, next);
        }
        Ok((removed, more))
    }

    /// Removes chunks that the source of a resync had listed and no longer has. Durable on
    /// return. `source` is as for [`Self::write_chunks`].
    ///
    /// # Errors
    /// [`ReceiveError::BadChunk`] for a chunk of another shard; [`ReceiveError::Stale`] as for
    /// [`Self::write_chunks`]; or [`ReceiveError::Store`].
    pub fn discard_chunks(
        &mut self,
        shard: ShardId,
        source: impl Into<SourceIndexes>,
        chunks: &[ChunkKey],
    ) -> Result<(), ReceiveError> {
        let source = source.into();
        self.reject_stale_source(shard, source.upto.index)?;
        if let Some(&(volume, chunk)) = chunks.iter().find(|(volume, _)| !self.owns(shard, *volume))
        {
            return Err(ReceiveError::BadChunk { volume, chunk });
        }
        // The old log may recreate these chunks. Track that, so that `install` removes them again.
        self.receiving.entry(shard).or_default();
        let mut left = chunks;
        while !left.is_empty() {
            let removed = self.attempt_from(shard, source, |this| {
                let has_versions = this.base.has_versions(shard);
                let max = if has_versions { this.histories_max()? } else { this.changes_max()? };
                let some = &left[..left.len().min(max)];
                this.remove_histories(some)?;
                Ok(some.len())
            })?;
            left = &left[removed..];
        }
        Ok(())
    }

    /// Removes as many chunks in the `gaps` as fit in one transaction. Returns their number, and
    /// whether the limit was reached. Without any, nothing is committed.
    pub(super) fn remove_some(
        &mut self,
        shard: ShardId,
        gaps: &[Gap],
    ) -> Result<(u64, bool), CheckpointError> {
        if self.base.has_versions(shard) {
            return self.remove_some_histories(shard, gaps);
        }
        let max = self.changes_max()?;
        let txn = self.base.database().write()?;
        let mut changed = Vec::new();
        let mut table = database::chunk_table(&txn)?;
        database::remove_absent(&mut table, &self.base.ids_of(shard), gaps, max, |key, stored| {
            self.slots.retire(stored.slot);
            changed.push((key, None));
        })?;
        self.close(table);
        let removed = changed.len();
        if removed > 0 {
            self.commit_chunks(txn, changed)?;
        }
        Ok((removed as u64, removed == max))
    }

    /// Replaces the shard's state with a snapshot. The stored chunks must already match the
    /// source's manifest. Atomic, and durable on return. Readers see the new state at once.
    ///
    /// The term and vote are taken from Raft's `hard_state`. All log entries of the shard become
    /// obsolete. No append for the shard may be in flight.
    ///
    /// Returns chunks that arrived with damaged blocks. A replica that the source could not reach
    /// may still have good copies.
    ///
    /// # Errors
    /// [`ReceiveError::BadSnapshot`], [`ReceiveError::Level`], [`ReceiveError::Stale`],
    /// [`ReceiveError::Overtaken`] or [`ReceiveError::Store`].
    pub fn install(
        &mut self,
        shard: ShardId,
        snapshot: &ShardSnapshot,
        hard_state: HardState,
    ) -> Result<Vec<DamagedChunk>, ReceiveError> {
        let target = self.find(shard).ok_or(ReceiveError::UnknownShard)?;
        let level = snapshot::level_of(snapshot).ok_or(ReceiveError::BadSnapshot)?;
        level.check(self.level_max)?;
        let metadata = snapshot::decode(shard, snapshot).ok_or(ReceiveError::BadSnapshot)?;
        let applied = target.state.read().metadata.applied;
        if metadata.applied < applied {
            return Err(ReceiveError::Stale { snapshot: metadata.applied, applied });
        }
        let stray = self.receiving.get(&shard).map(|receiving| receiving.created.clone());
        if self.receiving.get(&shard).is_some_and(|receiving| receiving.overtaken) {
            self.receiving.insert(shard, ResyncState::default());
            return Err(ReceiveError::Overtaken);
        }
        let needed = if metadata.snapshots.is_empty() { level } else { FormatLevel::SNAPSHOTS };
        self.require_level::<ReceiveError>(level.max(needed))?;
        let log_floor = self.segments.next_position();
        // The final transaction removes the stray chunks. First remove those that would not fit.
        let mut stray: Vec<_> = stray.unwrap_or_default().into_iter().collect();
        while stray.len() > CHANGES_PER_TRANSACTION_MAX {
            let some = stray.split_off(stray.len() - CHANGES_PER_TRANSACTION_MAX);
            self.attempt(|this| this.remove_strays(&some))?;
        }
        self.attempt(|this| {
            let record = this.record_of(shard, &metadata, hard_state, log_floor);
            this.try_install(&target, record, metadata, &stray)
        })?;
        let damaged = self.receiving.remove(&shard).unwrap_or_default().damaged.into_iter();
        self.segments.discard_before(shard, log_floor, None);
        let report = |((volume, chunk), last_index)| DamagedChunk { volume, chunk, last_index };
        Ok(damaged.map(report).collect())
    }

    /// Replaces a damaged chunk with a good copy. Returns `false` if the stored chunk is missing,
    /// or differs from the copy in both version and content. The copy may be of a snapshot.
    ///
    /// # Errors
    /// [`ReceiveError::BadChunk`], or [`ReceiveError::Store`].
    pub fn replace_chunk(
        &mut self,
        shard: ShardId,
        image: &ChunkImage,
    ) -> Result<bool, ReceiveError> {
        let target = self.find(shard).ok_or(ReceiveError::UnknownShard)?;
        self.check_image(shard, image)?;
        let found = target.state.read().stored_target(image.volume);
        if let Target { branch, index: Some(index), .. } = found {
            return Ok(self.attempt(|this| this.repair_version(branch, index, image))?);
        }
        let images = std::slice::from_ref(image);
        let replaced = self.attempt(|this| {
            // Keep the local version, even if the copy has another one.
            this.put_images(images, |stored, image| {
                stored.filter(|stored| image.is_copy_of(stored)).map(|stored| stored.last_index)
            })
        })?;
        Ok(replaced > 0)
    }

    /// Rejects data from a source at index `upto` if the local checkpoint is newer. Such data could
    /// remove a new chunk or restore a removed one, and no replay would correct this. The same
    /// holds if an earlier source was newer; see `sources.rs`.
    pub(super) fn reject_stale_source(
        &self,
        shard: ShardId,
        upto: LogIndex,
    ) -> Result<(), ReceiveError> {
        let target = self.find(shard).ok_or(ReceiveError::UnknownShard)?;
        let applied = self.records[&shard].applied.max(target.state.read().sources.upto.index);
        if applied > upto && !is_planted(Fault::OvertakenTransferTaken) {
            return Err(ReceiveError::Stale { snapshot: upto, applied });
        }
        Ok(())
    }

    pub(super) fn find(&self, shard: ShardId) -> Option<Arc<Shard>> {
        self.shards
            .iter()
            .find(|found| found.id == shard && !self.deleted.contains(&shard))
            .map(Arc::clone)
    }

    /// Whether a peer's chunk of `id` may be stored for `shard`. The state no longer has the
    /// snapshots of an id that an applied split has given away.
    pub(super) fn owns(&self, shard: ShardId, id: VolumeId) -> bool {
        let has_moved = |it: Arc<Shard>| it.state.read().metadata.members.lineage.moved_id(id);
        self.base.shard_of(id) == shard && self.find(shard).and_then(has_moved).is_none()
    }

    /// Rejects an image that is damaged or belongs to another shard. Data from peers is untrusted.
    pub(super) fn check_image(
        &self,
        shard: ShardId,
        image: &ChunkImage,
    ) -> Result<(), ReceiveError> {
        let ChunkImage { volume, chunk, .. } = *image;
        let is_valid = self.owns(shard, volume) && image.is_intact();
        is_valid.then_some(()).ok_or(ReceiveError::BadChunk { volume, chunk })
    }

    /// Tracks a newly allocated chunk if its shard is receiving a resync.
    pub(super) fn track_created(&mut self, key: ChunkKey) {
        if !self.receiving.is_empty()
            && let Some(receiving) = self.receiving.get_mut(&self.base.shard_of(key.0))
        {
            receiving.note(key, Former::Missing);
        }
    }

    /// Tracks a chunk that gets content, if the row `old` had none.
    pub(super) fn track_filled(&mut self, key: ChunkKey, old: Option<ChunkMeta>) {
        if old.is_none_or(|old| old.is_hole())
            && !self.receiving.is_empty()
            && let Some(receiving) = self.receiving.get_mut(&self.base.shard_of(key.0))
        {
            receiving.note(key, old.map_or(Former::Missing, |_| Former::HoleRow));
        }
    }

    /// Writes the images to fresh slots in one transaction, and returns how many were stored.
    /// `version` returns the version to record for an image, or `None` to skip the image.
    pub(super) fn put_images(
        &mut self,
        images: &[ChunkImage],
        version: impl Fn(Option<&ChunkMeta>, &ChunkImage) -> Option<LogIndex>,
    ) -> Result<u64, CheckpointError> {
        if self.changes_max()? < images.len() {
            return Err(CheckpointError::NoSpace);
        }
        let txn = self.base.database().write()?;
        let mut table = database::chunk_table(&txn)?;
        let (mut progress, mut buffer) = (TransactionState::default(), ImageBuffer::default());
        for image in images {
            let key = (image.volume, image.chunk);
            let old = database::get_chunk(&table, key)?;
            let Some(last_index) = version(old.as_ref(), image) else { continue };
            let slot = self.take_slot(&mut progress)?.ok_or(CheckpointError::NoSpace)?;
            let meta = image.meta(slot, last_index);
            if let Some(old) = old {
                self.slots.retire(old.slot);
            }
            put_chunk_row(&mut table, key, meta, &mut progress)?;
            buffer.add(image, &meta);
            if buffer.is_full() {
                buffer.write(self)?;
            }
        }
        self.close(table);
        buffer.write(self)?;
        self.sync_data()?;
        let put = progress.changed.len() as u64;
        self.commit_chunks(txn, progress.changed)?;
        Ok(put)
    }

    /// Commits changed chunk metadata and frees the retired slots.
    pub(super) fn commit_chunks(
        &mut self,
        txn: WriteTransaction,
        changed: Vec<(ChunkKey, Option<ChunkMeta>)>,
    ) -> Result<(), CheckpointError> {
        if !changed.is_empty() {
            self.put_source(&txn)?;
        }
        self.write_allocation_tables(&txn)?;
        txn.commit().map_err(MetadataError::from)?;
        let retired = self.allocation_committed();
        if !changed.is_empty() {
            let chunks: BTreeSet<_> = changed.iter().map(|((_, chunk), _)| *chunk).collect();
            self.base.evict_snapshots(|(_, chunk)| chunks.contains(chunk));
        }
        self.base.update_cache(changed, None);
        self.gauge.space.measure(&self.slots).map_err(data_error)?;
        self.free_slots(retired);
        Ok(())
    }

    /// The record of a shard whose state becomes `metadata`.
    pub(super) fn record_of(
        &self,
        shard: ShardId,
        metadata: &Metadata,
        hard_state: HardState,
        log_floor: LogPosition,
    ) -> ShardRecord {
        let old = self.records[&shard];
        let written = self.segments.hard_states().states.get(&shard).copied();
        let known = newer_vote(old.hard_state, written.unwrap_or(old.hard_state));
        ShardRecord {
            applied: metadata.applied,
            applied_term: metadata.applied_term,
            hard_state: HardState { commit: metadata.applied, ..newer_vote(known, hard_state) },
            counter: metadata.counter,
            volumes_created: metadata.volumes_created,
            replica: old.replica,
            log_floor: log_floor.max(old.log_floor),
        }
    }

    /// Removes the content that the old log has created, durably.
    fn remove_strays(&mut self, stray: &[(ChunkKey, Former)]) -> Result<(), CheckpointError> {
        let txn = self.base.database().write()?;
        let changed = self.remove_chunk_rows(&txn, stray.iter().copied())?;
        self.commit_chunks(txn, changed)
    }

    /// Deletes these chunks from the table, or makes them hole rows again, and retires their slots.
    /// Returns the cache updates.
    pub(super) fn remove_chunk_rows(
        &mut self,
        txn: &WriteTransaction,
        chunks: impl Iterator<Item = (ChunkKey, Former)>,
    ) -> Result<Vec<(ChunkKey, Option<ChunkMeta>)>, MetadataError> {
        let mut changed = Vec::new();
        let mut table = database::chunk_table(txn)?;
        for (key, former) in chunks {
            if let Some(stored) = database::get_chunk(&table, key)? {
                self.slots.retire(stored.slot);
                let row = (former == Former::HoleRow).then(|| ChunkMeta::hole(stored.last_index));
                database::put_chunk(&mut table, key, row.as_ref())?;
                changed.push((key, row));
            }
        }
        self.close(table);
        Ok(changed)
    }

    /// Replaces all rows of `shard` except its chunks.
    pub(super) fn replace_state(
        &self,
        txn: &WriteTransaction,
        shard: ShardId,
        record: &ShardRecord,
        metadata: &Metadata,
    ) -> Result<(), MetadataError> {
        let ids = self.base.ids_of(shard);
        database::put_shard(txn, shard, record)?;
        database::put_members(txn, shard, &metadata.members)?;
        database::replace_volumes(txn, &ids, &metadata.volumes)?;
        snapshots::replace_snapshots(txn, &ids, &metadata.snapshots)?;
        database::replace_sessions(txn, shard, &metadata.sessions)?;
        database::redirects::replace_redirects(txn, shard, &metadata.redirects)
    }

    pub(super) fn try_install(
        &mut self,
        target: &Shard,
        record: ShardRecord,
        metadata: Metadata,
        stray: &[(ChunkKey, Former)],
    ) -> Result<(), CheckpointError> {
        let shard = target.id;
        self.changes_max()?;
        let is_new_replica = record.replica != self.records[&shard].replica;
        let new_shards = if is_new_replica {
            Vec::new()
        } else {
            self.prepare_passed_splits(target, &metadata.members)?
        };
        let txn = self.base.database().write()?;
        let changed = self.remove_chunk_rows(&txn, stray.iter().copied())?;
        // A new replica may belong to a recovered group, whose entries reuse the indexes.
        let ended = if is_new_replica {
            database::sources::remove_sources(&txn, shard)?;
            self.forget_ended(&txn, shard)?
        } else {
            EndChanges::new()
        };
        let ids = self.base.ids_of(shard);
        self.replace_state(&txn, shard, &record, &metadata)?;
        let queued = self.queue_all(&txn, shard)?;
        self.write_allocation_tables(&txn)?;
        self.put_new_shards(&txn, &new_shards)?;
        txn.commit().map_err(MetadataError::from)?;
        let retired = self.allocation_committed();
        self.records.insert(shard, record);
        self.members.insert(shard, Arc::clone(&metadata.members));
        self.references.insert(shard, metadata.known_references());
        self.reclaims_changed(queued);
        self.ends_changed(ended);
        if !metadata.snapshots.is_empty() {
            self.gauge.space.note_snapshots();
        }
        let mut state = target.state.write();
        let frozen = state.frozen.take();
        let active = std::mem::take(&mut state.active);
        if !is_planted(Fault::StaleChangeMap) {
            state.changes = Arc::new(ChangeMap::new(metadata.applied));
        }
        state.metadata = metadata;
        state.outgoing.clear();
        if is_new_replica {
            state.sources = SourceIndexes::default();
            state.partly_flushed = LogIndex::ZERO;
            state.timeline = nbd_model::Timeline::default();
        }
        state.timeline.end_at(record.applied, record.applied_term);
        // Update the cache before unlocking, because the overlays may have hidden stale entries.
        self.base.evict_snapshots(|(id, _)| ids.contains(*id));
        self.base.update_cache(changed, None);
        drop(state);
        self.adopt_new_shards(new_shards)?;
        let frozen = frozen.as_ref().map_or(0, |frozen| frozen.overlay.pending_chunks());
        self.gauge.space.pending_changed(active.pending_chunks() + frozen, 0);
        self.gauge.space.measure(&self.slots).map_err(data_error)?;
        self.free_slots(retired);
        Ok(())
    }
}

fn put_chunk_row(
    table: &mut ChunkTable<'_>,
    key: ChunkKey,
    meta: ChunkMeta,
    progress: &mut TransactionState,
) -> Result<(), MetadataError> {
    database::put_chunk(table, key, Some(&meta))?;
    progress.changed.push((key, Some(meta)));
    Ok(())
}
