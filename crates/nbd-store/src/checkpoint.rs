//! Checkpoints flush changed blocks to the data file, so that log segments can be freed.
//!
//! ```text
//!   1 freeze     the active overlay, with sessions, volumes and the applied index A
//!   2 wait       for older read plans, which may read slots that step 4 overwrites
//!   3 intent     one transaction: "everything up to A is committed"
//!   4 write      the blocks in place or to fresh slots; then sync the data file
//!   5 commit     one transaction: chunk metadata, slots, volumes, sessions, A
//!   6 publish    update the metadata cache, drop the frozen overlay
//!   7 wait       for older read plans; then free what only they could still read:
//!                retired slots, and log segments up to A
//! ```
//!
//! A block is overwritten in place only if its whole new content is in the log, where recovery
//! finds it after a crash. A chunk with a partly overwritten block is copied to a fresh slot. Step
//! 3 forces recovery to replay at least up to A. Otherwise replay could stop before an entry whose
//! block is already in the data file.
//!
//! A deleted volume is an ordinary range of holes, as long as the largest volume. From format level
//! 8 on, the checkpoint frees only its first slots; see `ended.rs`.
//!
//! If slots run out or a transaction reaches its size limit, steps 4 to 7 run for the work so far,
//! with the old applied index. This frees the retired slots for the remaining work. Such an
//! intermediate state is safe, because replaying the log rewrites every changed block.
//!
//! Snapshots divide the frozen changes of a volume into layers. Steps 4 to 7 then run in passes,
//! one layer of each volume at a time, oldest first. After a pass, the stored chunks are thus the
//! state at a snapshot index. The next pass preserves those that it replaces; see `versions.rs`.
//! A branch with a parent starts after the passes that store its parent; see `inherit.rs`.
//!
//! # Invariants
//!
//! - A slot that a snapshot needs is neither overwritten nor retired.
//! - A slot that the log holds is neither overwritten nor freed; see `log_slots.rs`.
//! - A deleted parent is released only by the transaction that covers all changes that need it.
//! - Data of the last durable transaction is overwritten only by blocks whose whole new content is
//!   in the log, after that transaction's applied index.
//! - A retired slot is reused only after its transaction is durable and all older read plans are
//!   dropped.
//! - Log segments are freed only after a durable transaction covers them.
//! - A failed transaction is fatal. A failed sync is fatal too, unless the disk was only full.

mod allocate;
mod batch;
mod ended;
mod error;
mod gauge;
mod histories;
mod hosting;
mod inherit;
mod log_slots;
mod pace;
mod prepare;
mod prune;
mod read_ahead;
mod receive;
mod reclaim;
mod recover;
mod reset;
mod restore;
mod sources;
mod spare;
mod splits;
mod versions;
mod work;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use nbd_log::io::Disk;
use nbd_log::log::{HardStates, LogReader, SegmentPool};
use nbd_model::limits::BLOCK_BYTES;
use nbd_model::{EntryId, FormatLevel, LogIndex, ShardId, VolumeId};
use nbd_planted::{Fault, is_planted};
use redb::WriteTransaction;

use self::allocate::PlacementResult;
use self::batch::Batch;
use self::error::data_error;
pub use self::error::{CheckpointError, FormError, ReceiveError};
pub use self::gauge::CheckpointGauge;
pub use self::hosting::SpaceWaits;
use self::pace::Steps;
pub use self::pace::{Pace, PacePlan, Progress, Speed};
pub use self::prune::PruneScan;
use self::receive::ResyncState;
use self::work::{LeftWork, WorkList};
use crate::chunk::Base;
use crate::chunk::database::snapshots::{self, ReclaimProgress, VersionCounts, VersionTable};
use crate::chunk::database::{self, ChunkTable, CountChanges, MetadataError};
use crate::chunk::history::{BranchEnd, KnownReferences};
use crate::chunk::meta::{ChunkKey, ChunkMeta, Slot};
use crate::chunk::record::ShardRecord;
use crate::chunk::slots::SlotMap;
use crate::dirty::DirtyLog;
use crate::limits::{
    CHANGES_PER_TRANSACTION_MAX, FRUITLESS_STEPS_MAX, META_BYTES_PER_CHANGE,
    META_HEADROOM_BYTES_MIN, RECLAIM_VERSIONS_MAX,
};
use crate::members::Members;
use crate::overlay::LayerStack;
use crate::recovery::newer_vote;
use crate::shard::Shard;
use crate::shard::pins::{Pin, PinGate, RetiredPin};
use crate::shard::state::FrozenState;
use crate::space::SpaceGauge;
use crate::transfer::{DamagedChunk, SourceIndexes};

/// The result of a successful checkpoint.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct CheckpointReport {
    /// The last flushed entry of each shard. The log may be compacted up to this entry.
    pub applied: BTreeMap<ShardId, LogIndex>,
    /// Number of chunks that were changed or removed.
    pub chunks: u64,
    /// The most chunks of deleted or rolled back volumes that one transaction has removed.
    pub ended_chunks_max: usize,
    /// Blocks written.
    pub blocks: u64,
    /// Bytes written.
    pub bytes: u64,
    /// Number of blocks whose only local copy is damaged. These blocks stay unreadable.
    pub corrupt_blocks: u64,
    /// The chunks with damaged blocks. [`Checkpointer::restore_chunk`] repairs them.
    pub damaged: Vec<DamagedChunk>,
    /// Log segments freed.
    pub segments_freed: usize,
}

/// What a checkpoint does with a damaged block that was overwritten in part.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PartialDamagePolicy {
    /// Fail with [`CheckpointError::Damaged`]. The new bytes stay in the log until the chunk is
    /// restored from another replica. A shard with a single member cannot be repaired, so there
    /// this acts like [`PartialDamagePolicy::Accept`].
    Refuse,
    /// The block becomes unreadable as a whole, and the log is freed.
    Accept,
}

/// Runs the checkpoints of a node, for all its shards at once. A dedicated thread owns it.
#[derive(Debug)]
pub struct Checkpointer {
    disk: Arc<dyn Disk>,
    base: Arc<Base>,
    /// The id of the data directory.
    directory: u128,
    /// Includes the deleted shards.
    shards: Vec<Arc<Shard>>,
    /// The shards that the node no longer hosts; see `hosting.rs`.
    deleted: BTreeSet<ShardId>,
    /// The deleted shards that may have data or markers left.
    deleting: BTreeSet<ShardId>,
    /// The shards that splits have created, until the caller takes them.
    new_shards: Vec<ShardId>,
    /// Each shard's record as of the last durable transaction.
    records: BTreeMap<ShardId, ShardRecord>,
    /// Each shard's replicas as of the last durable transaction.
    members: BTreeMap<ShardId, Arc<Members>>,
    slots: SlotMap,
    log: LogReader,
    segments: Arc<SegmentPool>,
    gate: Arc<PinGate>,
    gauge: CheckpointGauge,
    batch: Batch,
    /// The open transaction's changes to the chunk count of each volume.
    counts: CountChanges,
    /// The open transaction's changes to the number of preserved versions of each branch.
    preserved_counts: VersionCounts,
    /// Each shard's referenced indexes as of the last step 3.
    references: BTreeMap<ShardId, KnownReferences>,
    /// The branches whose reclaim is not finished, as of the last durable transaction. Their scans
    /// may be further here.
    reclaims: BTreeMap<VolumeId, ReclaimProgress>,
    /// The next step of reclaim begins at this branch.
    next_reclaim: VolumeId,
    /// The ended branches that may still have current versions, likewise; see `ended.rs`.
    ended: BTreeMap<VolumeId, BranchEnd>,
    /// See [`Checkpointer::set_step_rows`].
    step_rows: usize,
    /// The shards that are receiving a resync.
    receiving: BTreeMap<ShardId, ResyncState>,
    /// The source whose chunks the open transaction takes; see `sources.rs`.
    source: Option<(ShardId, SourceIndexes)>,
    /// See [`Checkpointer::demanded_slots`].
    demanded_slots: u64,
    /// Space that this process can use, although the file system reports none; see `spare.rs`.
    unreported_bytes: u64,
    /// The file system cannot punch holes.
    cannot_punch: bool,
    /// The highest format level that this program supports.
    level_max: FormatLevel,
    failed: bool,
}

/// The arguments of [`Checkpointer::new`].
pub(crate) struct CheckpointerParts {
    pub(crate) disk: Arc<dyn Disk>,
    pub(crate) base: Arc<Base>,
    pub(crate) directory: u128,
    pub(crate) shards: Vec<Arc<Shard>>,
    pub(crate) deleted: BTreeSet<ShardId>,
    pub(crate) records: BTreeMap<ShardId, ShardRecord>,
    pub(crate) members: BTreeMap<ShardId, Arc<Members>>,
    pub(crate) references: BTreeMap<ShardId, KnownReferences>,
    pub(crate) reclaims: BTreeMap<VolumeId, ReclaimProgress>,
    pub(crate) ended: BTreeMap<VolumeId, BranchEnd>,
    pub(crate) slots: SlotMap,
    pub(crate) log: LogReader,
    pub(crate) segments: Arc<SegmentPool>,
    pub(crate) gate: Arc<PinGate>,
    pub(crate) dirty: Arc<DirtyLog>,
    pub(crate) space: Arc<SpaceGauge>,
    pub(crate) log_bytes: u64,
    pub(crate) level_max: FormatLevel,
}

/// The frozen state of each shard that takes part in a checkpoint.
struct Freeze {
    shards: Vec<(Arc<Shard>, Arc<FrozenState>)>,
    /// The amount of log that the checkpoint covers.
    log_bytes: u64,
}

impl Freeze {
    /// Records that the stored chunks are about to get ahead of the stored applied index.
    fn mark_partly_flushed(&self) {
        for (shard, frozen) in &self.shards {
            shard.state.write().partly_flushed = frozen.metadata.applied;
        }
    }

    /// Whether another member of the shard may have a good copy of a damaged chunk.
    fn has_other_members(&self, id: ShardId) -> bool {
        self.shards
            .iter()
            .any(|(shard, frozen)| shard.id == id && !frozen.metadata.members.membership.is_alone())
    }
}

/// The progress of one metadata transaction.
#[derive(Default)]
struct TransactionState {
    /// The changed chunks, for updating the cache.
    changed: Vec<(ChunkKey, Option<ChunkMeta>)>,
    /// Work items started plus chunks removed. `changes_max` limits this count.
    changes: usize,
    changes_max: usize,
    /// The removed rows of ended branches.
    ended_rows: usize,
    /// Only a checkpoint may use the slots that are set aside for the log, because it ends loans.
    is_checkpoint: bool,
    /// The data file cannot grow any further.
    is_full: bool,
    /// Whether the disk has space for new hole rows. `None` until the first one is needed.
    has_space_for_holes: Option<bool>,
    /// Shards with a damaged block whose partial overwrite exists only in the log.
    partly_damaged_shards: BTreeSet<ShardId>,
}

impl TransactionState {
    const fn has_capacity(&self) -> bool {
        self.changes < self.changes_max
    }
}

impl Checkpointer {
    pub(crate) fn new(parts: CheckpointerParts) -> Self {
        let CheckpointerParts {
            disk,
            base,
            shards,
            records,
            members,
            slots,
            log,
            segments,
            gate,
            ..
        } = parts;
        let (dirty, space, log_bytes) = (parts.dirty, parts.space, parts.log_bytes);
        space.set_slots(&slots);
        if parts.references.values().any(|known| !known.references.is_empty()) {
            space.note_snapshots();
        }
        let gauge = CheckpointGauge { dirty, space, log_bytes };
        let (batch, counts) = (Batch::default(), CountChanges::new());
        let (receiving, failed) = (BTreeMap::new(), false);
        let this = Self {
            disk,
            base,
            shards,
            records,
            members,
            slots,
            log,
            segments,
            gate,
            gauge,
            batch,
            counts,
            preserved_counts: VersionCounts::default(),
            directory: parts.directory,
            deleting: parts.deleted.clone(),
            deleted: parts.deleted,
            new_shards: Vec::new(),
            references: parts.references,
            reclaims: parts.reclaims,
            next_reclaim: VolumeId(0),
            ended: parts.ended,
            step_rows: RECLAIM_VERSIONS_MAX,
            receiving,
            source: None,
            demanded_slots: 0,
            unreported_bytes: 0,
            cannot_punch: false,
            level_max: parts.level_max,
            failed,
        };
        this.report_reclaimable();
        this
    }

    /// Returns a gauge from which other threads can read the backlog.
    #[must_use]
    pub fn gauge(&self) -> CheckpointGauge {
        self.gauge.clone()
    }

    /// Bytes of log that the next run would cover.
    #[must_use]
    pub fn dirty_log_bytes(&self) -> u64 {
        self.gauge.dirty_log_bytes()
    }

    /// The last flushed entry of `shard`, if the node has the shard.
    #[must_use]
    pub fn checkpointed(&self, shard: ShardId) -> Option<EntryId> {
        self.records.get(&shard).map(|it| EntryId { index: it.applied, term: it.applied_term })
    }

    /// Whether a checkpoint is due; see [`CheckpointGauge::should_run`].
    #[must_use]
    pub fn should_run(&self) -> bool {
        self.gauge.should_run()
    }

    /// Flushes all applied entries. Blocks during the I/O, and until older read plans are dropped.
    /// Other threads can apply entries and read meanwhile.
    ///
    /// # Errors
    /// [`CheckpointError::NoSpace`] leaves the store usable. Other errors are fatal.
    pub fn run(&mut self) -> Result<CheckpointReport, CheckpointError> {
        self.run_paced(&mut |_| ())
    }

    /// Like [`Checkpointer::run`], but `pace` sets the speed of each step.
    ///
    /// # Errors
    /// As [`Checkpointer::run`].
    pub fn run_paced(&mut self, pace: &mut dyn Pace) -> Result<CheckpointReport, CheckpointError> {
        self.run_with_policy(PartialDamagePolicy::Accept, pace)
    }

    /// Like [`Checkpointer::run_paced`], with a policy for partly overwritten damaged blocks.
    ///
    /// # Errors
    /// The errors of [`Checkpointer::run`], and [`CheckpointError::Damaged`], which is not fatal.
    pub fn run_with_policy(
        &mut self,
        partly_damaged: PartialDamagePolicy,
        pace: &mut dyn Pace,
    ) -> Result<CheckpointReport, CheckpointError> {
        let covered = self.gauge.dirty.covered();
        let result = self.attempt_with_spare(|this| this.try_run(partly_damaged, pace));
        self.gauge
            .space
            .set_checkpoint_lacks_space(matches!(result, Err(CheckpointError::NoSpace)));
        if result.is_err() {
            // The next checkpoint must still cover this part of the log.
            self.gauge.dirty.start(covered);
        }
        result
    }

    /// Runs `action`, and rolls back the in-memory allocation state if it fails. After a fatal
    /// error, all later calls fail.
    fn attempt<T, E>(
        &mut self,
        action: impl FnOnce(&mut Self) -> Result<T, E>,
    ) -> Result<T, CheckpointError>
    where
        CheckpointError: From<E>,
    {
        if self.failed {
            return Err(CheckpointError::Failed);
        }
        let result = action(self).map_err(CheckpointError::from);
        if let Err(error) = &result {
            self.failed = error.is_fatal();
            self.slots.aborted();
            self.counts.clear();
            self.preserved_counts = VersionCounts::default();
            self.batch.clear();
            // The data file may have grown. A second error must not hide the first.
            _ = self.gauge.space.measure(&self.slots);
        }
        result
    }

    fn try_run(
        &mut self,
        partly_damaged: PartialDamagePolicy,
        pace: &mut dyn Pace,
    ) -> Result<CheckpointReport, CheckpointError> {
        let freeze = self.freeze();
        let mut report = CheckpointReport::default();
        // Even without changes, a checkpoint may free segments. They may hold only hard states, or
        // entries that are no longer retained.
        if !freeze.shards.is_empty()
            || self.segments.could_free(&self.covered())
            || self.segments.slots_need_checkpoint()
        {
            self.gate.wait(self.replace_pins());
            self.changes_max()?;
            for (_, frozen) in &freeze.shards {
                // The old copy of a directory can learn a raise that it was never prepared for.
                self.base.database().prepare(frozen.metadata.members.level)?;
                if !frozen.metadata.snapshots.rows.is_empty() {
                    // An earlier program would overwrite chunks that the snapshots need.
                    self.base.database().prepare(FormatLevel::SNAPSHOTS)?;
                }
            }
            let new = self.prepare_new_shards(&freeze)?;
            self.store_commit_index(&freeze)?;
            self.reclaim_step()?;
            let stored = self.flush(&freeze, new, partly_damaged, pace, &mut report)?;
            report.segments_freed = self.segments.free_through(&self.covered(), &stored);
        } else {
            self.reclaim_step()?;
        }
        report.applied = self.covered();
        Ok(report)
    }

    /// The last flushed entry of each shard.
    fn covered(&self) -> BTreeMap<ShardId, LogIndex> {
        self.records.iter().map(|(id, record)| (*id, record.applied)).collect()
    }

    /// Step 1. Merges newer changes into the frozen state that a failed checkpoint left behind.
    fn freeze(&self) -> Freeze {
        let space = &self.gauge.space;
        let mut shards = Vec::new();
        let log_bytes = self.dirty_log_bytes();
        self.gauge.dirty.start(self.gauge.dirty.newest());
        space.set_cleared(false);
        self.gauge.dirty.set_due(false);
        self.gauge.dirty.set_awaited(false);
        for shard in &self.shards {
            let mut state = shard.state.write();
            let is_new = state.metadata.applied != self.records[&shard.id].applied;
            if state.frozen.is_none() && !is_new {
                continue;
            }
            let active = std::mem::take(&mut state.active);
            let mut metadata = state.metadata.freeze();
            metadata.include(&state.outgoing);
            let mut overlay = match state.frozen.take() {
                None => active,
                Some(left_over) => {
                    let left_over = Arc::into_inner(left_over).expect("no checkpoint is running");
                    metadata.merge_older(left_over.metadata);
                    let mut overlay = left_over.overlay;
                    let before = overlay.pending_chunks() + active.pending_chunks();
                    overlay.merge(&active);
                    space.pending_changed(before, overlay.pending_chunks());
                    overlay
                }
            };
            let before = overlay.pending_chunks();
            state.metadata.prepare_flush(&mut overlay, &mut metadata);
            space.pending_changed(before, overlay.pending_chunks());
            let frozen = Arc::new(FrozenState { overlay, metadata });
            state.frozen = Some(Arc::clone(&frozen));
            shards.push((Arc::clone(shard), frozen));
        }
        Freeze { shards, log_bytes }
    }

    /// The caller must wait for the returned pins, because no later checkpoint knows them.
    fn replace_pins(&self) -> Vec<RetiredPin> {
        self.shards.iter().map(|shard| Pin::replace(&mut shard.state.write().pin)).collect()
    }

    /// The number of chunks that the next transaction can change without filling the disk.
    fn changes_max(&self) -> Result<usize, CheckpointError> {
        let available = self.disk.space_available().map_err(data_error)?.max(self.unreported_bytes);
        if available < META_HEADROOM_BYTES_MIN {
            return Err(CheckpointError::NoSpace);
        }
        let max = usize::try_from(available / META_BYTES_PER_CHANGE).unwrap_or(usize::MAX);
        Ok(max.min(CHANGES_PER_TRANSACTION_MAX))
    }

    /// Step 3: stores the commit index, so that recovery replays all frozen entries.
    fn store_commit_index(&mut self, freeze: &Freeze) -> Result<(), CheckpointError> {
        let txn = self.base.database().write()?;
        for (shard, frozen) in &freeze.shards {
            let record = self.record_mut(shard.id);
            record.hard_state.commit = record.hard_state.commit.max(frozen.metadata.applied);
            database::put_shard(&txn, shard.id, record)?;
        }
        let queued = self.release_deleted(&txn, freeze)?;
        txn.commit().map_err(MetadataError::from)?;
        self.adopt_references(freeze, queued);
        Ok(())
    }

    fn record_mut(&mut self, shard: ShardId) -> &mut ShardRecord {
        self.records.get_mut(&shard).expect("every shard has a record")
    }

    /// Steps 4 to 7, in as many transactions as necessary. Returns the stored hard states.
    fn flush(
        &mut self,
        freeze: &Freeze,
        new: Vec<splits::NewShard>,
        partly_damaged: PartialDamagePolicy,
        pace: &mut dyn Pace,
        report: &mut CheckpointReport,
    ) -> Result<HardStates, CheckpointError> {
        let frozen: Vec<&FrozenState> = freeze.shards.iter().map(|(_, frozen)| &**frozen).collect();
        let passes = frozen.iter().map(|frozen| frozen.overlay.passes()).max().unwrap_or(0);
        let mut steps = self.read_ahead(freeze, pace)?;
        let mut pass = 0;
        let mut work = WorkList::new(work::all(&frozen, pass));
        // Work that found no slot is retried, but only if this pass retired a slot.
        let (mut left, mut any_retired) = (LeftWork::default(), false);
        // Consecutive retries that have only advanced the end of a branch, and freed nothing.
        let mut fruitless = 0;
        loop {
            let txn = self.base.database().write()?;
            let mut progress = TransactionState {
                changes_max: self.changes_max()?,
                is_checkpoint: true,
                ..TransactionState::default()
            };
            self.place_all(&txn, &mut work, &mut left, &mut progress, &mut steps, report)?;
            // If no other replica can restore the chunk, keeping the log would only fill it.
            let restorable =
                progress.partly_damaged_shards.iter().any(|id| freeze.has_other_members(*id));
            if restorable && partly_damaged == PartialDamagePolicy::Refuse {
                return Err(CheckpointError::Damaged {
                    chunks: std::mem::take(&mut report.damaged),
                });
            }
            report.ended_chunks_max = report.ended_chunks_max.max(progress.ended_rows);
            any_retired |= self.slots.has_retired();
            let list_ends = work.is_empty();
            let pass_ends = list_ends && left.deferred.is_empty();
            let is_last = pass_ends && pass + 1 >= passes;
            let may_free = any_retired || !left.postponed.is_empty();
            let lacks_slots = list_ends && !pass_ends && !may_free;
            let lacks_rows = progress.has_space_for_holes == Some(false);
            let is_fruitless = list_ends && !pass_ends && !left.postponed.is_empty();
            fruitless = if any_retired { 0 } else { fruitless + usize::from(is_fruitless) };
            if lacks_slots && !lacks_rows && !self.has_reclaimable() {
                return Err(CheckpointError::NoSpace);
            }
            if is_planted(Fault::LogFreedBeforeSync) {
                let applied = freeze.shards.iter().map(|(s, f)| (s.id, f.metadata.applied));
                applied.clone().for_each(|(shard, index)| self.segments.retain(shard, index));
                self.segments.free_through(&applied.collect(), &self.segments.hard_states());
            }
            self.sync_data()?;
            self.write_allocation_tables(&txn)?;
            let metadata = if is_last { Some(self.put_metadata(&txn, freeze)?) } else { None };
            // The new shards take their ids at once, but get their references only later.
            let ended = self.list_ended(&txn, if is_last { &left.postponed } else { &[] })?;
            self.put_new_shards(&txn, if is_last { &new } else { &[] })?;
            let queued = if is_last { self.queue_parents(&txn, freeze)? } else { BTreeMap::new() };
            if !is_last {
                freeze.mark_partly_flushed();
            }
            txn.commit().map_err(MetadataError::from)?;
            if let Some((records, stored)) = metadata {
                self.records = records;
                let members = freeze.shards.iter().map(|(s, f)| (s.id, &f.metadata.members));
                self.members.extend(members.map(|(id, members)| (id, Arc::clone(members))));
                self.adopt_new_shards(new)?;
                self.ends_changed(ended);
                self.publish(freeze, progress, true)?;
                self.release_parents(freeze, queued);
                return Ok(stored);
            }
            self.publish(freeze, progress, false)?;
            // Stored chunks are now ahead of the stored index, which limits what a scrub can find.
            steps.hurry();
            if lacks_slots && !(self.reclaim_any()? || lacks_rows && self.make_space_for_holes()?) {
                return Err(CheckpointError::NoSpace);
            }
            if fruitless >= FRUITLESS_STEPS_MAX {
                return Err(CheckpointError::NoSpace);
            }
            if pass_ends {
                pass += 1;
                work = WorkList::new(work::all(&frozen, pass));
            } else if list_ends {
                work = std::mem::take(&mut left).retry();
            }
            any_retired &= !list_ends;
        }
    }

    /// Step 4 for one transaction.
    fn place_all<'a>(
        &mut self,
        txn: &WriteTransaction,
        work: &mut WorkList<'a>,
        left: &mut LeftWork<'a>,
        progress: &mut TransactionState,
        steps: &mut Steps<'_>,
        report: &mut CheckpointReport,
    ) -> Result<(), CheckpointError> {
        while !work.is_empty() && progress.has_capacity() {
            let (mut table, mut versions) = (database::chunk_table(txn)?, VersionTable::new(txn));
            let (speed, changes_before) = (steps.speed(), progress.changes);
            while self.batch.has_capacity(speed)
                && progress.has_capacity()
                && let Some(item) = work.next()
            {
                progress.changes += 1;
                match self.place(&mut table, &mut versions, &item, progress, report)? {
                    PlacementResult::Placed => {}
                    PlacementResult::Partly(rest) => work.put_back(rest),
                    PlacementResult::Postponed(rest) => left.postponed.push(rest),
                    PlacementResult::OutOfSlots => left.deferred.push(item),
                }
            }
            let written = self.batch.write(&self.base, &self.log, speed)?;
            for (key, meta) in written.chunks {
                database::put_chunk(&mut table, key, Some(&meta))?;
                progress.changed.push((key, Some(meta)));
                report.chunks += 1;
            }
            report.blocks += written.blocks;
            report.bytes += written.blocks * BLOCK_BYTES;
            report.corrupt_blocks += written.corrupt_blocks;
            report.damaged.extend(written.damaged);
            progress.partly_damaged_shards.extend(written.partly_damaged_shards);
            self.close(table);
            self.close_versions(versions);
            if !report.damaged.is_empty() {
                // Repairs begin only after this checkpoint.
                steps.hurry();
            }
            self.end_step(steps, (progress.changes - changes_before) as u64, speed.batch_bytes())?;
        }
        Ok(())
    }

    /// Closes the chunk table and collects its changes to the chunk counts.
    fn close(&mut self, table: ChunkTable<'_>) {
        for (volume, change) in table.close() {
            *self.counts.entry(volume).or_default() += change;
        }
    }

    /// Makes the data file durable, with the space that was allocated for it.
    fn sync_data(&mut self) -> Result<(), CheckpointError> {
        self.base.data().sync().map_err(data_error)?;
        self.slots.synced();
        Ok(())
    }

    /// Stores the slot bitmaps and the chunk count of each volume.
    fn write_allocation_tables(&mut self, txn: &WriteTransaction) -> Result<(), CheckpointError> {
        if self.slots.needs_sync() {
            self.sync_data()?;
        }
        database::put_regions(txn, &self.slots)?;
        let rows = self.base.preserved_counts().after(&self.preserved_counts.rows);
        let holes = self.base.preserved_holes().after(&self.preserved_counts.holes);
        snapshots::put_preserved_counts(txn, rows.collect(), holes.collect())?;
        Ok(database::put_counts(txn, self.base.counts().after(&self.counts))?)
    }

    /// Updates the in-memory allocation state after a commit. Returns the retired slots.
    fn allocation_committed(&mut self) -> Vec<Slot> {
        self.base.counts().apply(&std::mem::take(&mut self.counts));
        let VersionCounts { rows, holes } = std::mem::take(&mut self.preserved_counts);
        self.base.preserved_counts().apply(&rows);
        self.base.preserved_holes().apply(&holes);
        self.slots.committed()
    }

    /// Step 5 for everything except chunks. Returns the new shard records and their hard states.
    ///
    /// Writes the record of every shard, because a segment to be freed may hold hard states of
    /// shards that applied nothing.
    fn put_metadata(
        &self,
        txn: &WriteTransaction,
        freeze: &Freeze,
    ) -> Result<(BTreeMap<ShardId, ShardRecord>, HardStates), CheckpointError> {
        let written = self.segments.hard_states();
        let mut records = BTreeMap::new();
        for (&id, old) in &self.records {
            let newest = written.states.get(&id).copied().unwrap_or(old.hard_state);
            let mut record = *old;
            record.hard_state = newer_vote(old.hard_state, newest);
            record.hard_state.commit = old.hard_state.commit;
            if let Some((shard, frozen)) = freeze.shards.iter().find(|(shard, _)| shard.id == id) {
                let metadata = &frozen.metadata;
                record.hard_state.commit = old.hard_state.commit.max(metadata.applied);
                record.applied = metadata.applied;
                record.applied_term = metadata.applied_term;
                record.counter = metadata.counter;
                record.volumes_created = metadata.volumes_created;
                let timeline = shard.state.read().timeline.clone();
                database::timelines::put_timeline(txn, id, &record, timeline)?;
                database::put_volumes(txn, &metadata.volumes)?;
                snapshots::put_snapshots(txn, &metadata.snapshots)?;
                database::put_sessions(txn, id, &metadata.sessions)?;
                database::redirects::put_redirects(txn, id, &metadata.redirects)?;
                if metadata.members != self.members[&id] {
                    database::put_members(txn, id, &metadata.members)?;
                }
            }
            database::put_shard(txn, id, &record)?;
            records.insert(id, record);
        }
        Ok((records, written))
    }

    /// Steps 6 and 7 for a durable transaction.
    fn publish(
        &mut self,
        freeze: &Freeze,
        progress: TransactionState,
        is_last: bool,
    ) -> Result<(), CheckpointError> {
        let retired = self.allocation_committed();
        let cleared = |key: &ChunkKey| is_cleared(freeze, key);
        let any_cleared = freeze.shards.iter().any(|(_, frozen)| frozen.overlay.has_ranges());
        let dropped: Option<&dyn Fn(&ChunkKey) -> bool> =
            if any_cleared { Some(&cleared) } else { None };
        self.base.update_cache(progress.changed, dropped);
        // Account for the consumed space before the frozen chunks stop counting as pending.
        self.gauge.space.measure(&self.slots).map_err(data_error)?;
        if is_last {
            for (shard, frozen) in &freeze.shards {
                let changes = Arc::clone(&shard.state.read().changes);
                changes.record(&frozen.overlay, frozen.metadata.applied);
                let done = shard.state.write().frozen.take();
                changes.forget_unneeded(&frozen.metadata.references, &self.base.ids_of(shard.id));
                self.gauge.space.pending_changed(frozen.overlay.pending_chunks(), 0);
                drop(done);
            }
        }
        self.free_slots(retired);
        Ok(())
    }

    /// Step 7 for slots: waits for older read plans, then frees the retired slots.
    fn free_slots(&mut self, retired: Vec<Slot>) {
        self.gate.wait(self.replace_pins());
        self.slots.release(retired);
        self.gauge.space.set_slots(&self.slots);
    }
}

fn is_cleared(freeze: &Freeze, (volume, chunk): &ChunkKey) -> bool {
    let stacks = freeze.shards.iter().map(|(_, frozen)| frozen.overlay.layers(*volume));
    stacks.flat_map(LayerStack::oldest_first).any(|changes| changes.cleared_at(*chunk).is_some())
}
