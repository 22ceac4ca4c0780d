//! Adds and deletes shards while the other shards of the node keep running.
//!
//! ```text
//!   1 mark     one transaction: "this shard is deleted"; a start continues from here
//!   2 empty    one transaction: no replica, no volumes, and a log floor above all its records
//!   3 free     the chunks with their versions, in bounded steps between checkpoints
//!   4 tidy     the claim of ids, the marker files, and the file `shards`
//! ```
//!
//! The empty shard stays in memory, so that old readers remain valid. A later replica reuses it.

use std::collections::BTreeSet;
use std::sync::Arc;

use nbd_model::{FormatLevel, ShardId, Timeline};
use parking_lot::RwLock;

use super::reset::empty_metadata;
use super::{CheckpointError, Checkpointer, FormError, data_error};
use crate::chunk::Base;
use crate::chunk::database::{self, MetadataError};
use crate::chunk::gaps::Gap;
use crate::chunk::record::ShardRecord;
use crate::members::Members;
use crate::overlay::Overlay;
use crate::recovery::RecoveredShard;
use crate::shard::Shard;
use crate::shard::change_map::ChangeMap;
use crate::shard::pins::Pin;
use crate::shard::state::{Metadata, ShardState};
use crate::transfer::SourceIndexes;
use crate::{markers, shard_list};

/// Ends the checkpointer's waits for disk space from another thread.
#[derive(Debug)]
pub struct SpaceWaits(Arc<Base>);

impl SpaceWaits {
    /// Makes writes of metadata fail on a full disk, so that the node can stop.
    pub fn stop(&self) {
        self.0.database().stop_waiting_for_space();
    }
}

impl Checkpointer {
    /// A handle that also works in a store without shards.
    #[must_use]
    pub fn space_waits(&self) -> SpaceWaits {
        SpaceWaits(Arc::clone(&self.base))
    }

    /// Adds an unformed shard. Durable on return.
    ///
    /// # Errors
    /// [`FormError::Occupied`], [`FormError::Level`] or [`FormError::Store`].
    pub fn add_shard(&mut self, shard: ShardId) -> Result<RecoveredShard, FormError> {
        if self.find(shard).is_some() || self.deleting.contains(&shard) {
            return Err(FormError::Occupied);
        }
        self.prepare(FormatLevel::GROWTH)?;
        let record = self.empty_record();
        let metadata = self.attempt(|this| {
            this.changes_max()?;
            // The file may list too much, but must never lack a shard with data.
            this.record_shards(&[shard])?;
            let txn = this.base.database().write()?;
            database::put_shard(&txn, shard, &record)?;
            database::put_members(&txn, shard, &Members::default())?;
            database::deleted::unmark(&txn, shard)?;
            txn.commit().map_err(MetadataError::from)?;
            empty_metadata(shard, Members::default())
        })?;
        self.deleted.remove(&shard);
        self.records.insert(shard, record);
        let target = self.find(shard).unwrap_or_else(|| self.insert_shard(shard, metadata));
        Ok(self.without_entries(target))
    }

    /// Gives up a shard with all its data. Durable on return. [`Self::continue_deletion`] then
    /// frees its space.
    ///
    /// The shard's writer must be dropped, and no append for the shard may be in flight.
    ///
    /// # Errors
    /// [`FormError::UnknownShard`], [`FormError::Level`] or [`FormError::Store`].
    pub fn delete_shard(&mut self, shard: ShardId) -> Result<(), FormError> {
        self.find(shard).ok_or(FormError::UnknownShard)?;
        self.prepare(FormatLevel::GROWTH)?;
        // A full disk gives its spare file only to work that frees space.
        self.deleting.insert(shard);
        let marked = self.attempt_with_spare(|this| {
            this.changes_max()?;
            let txn = this.base.database().write()?;
            database::deleted::mark(&txn, shard)?;
            txn.commit().map_err(MetadataError::from)?;
            this.deleted.insert(shard);
            Ok(())
        });
        self.deleting.retain(|shard| self.deleted.contains(shard));
        self.report_reclaimable();
        Ok(marked?)
    }

    /// Whether [`Self::continue_deletion`] may have work.
    #[must_use]
    pub fn is_deleting(&self) -> bool {
        !self.deleting.is_empty()
    }

    /// Takes one bounded step for each deleted shard that has anything left.
    ///
    /// # Errors
    /// [`CheckpointError::NoSpace`] leaves the store usable. Other errors are fatal.
    pub fn continue_deletion(&mut self) -> Result<(), CheckpointError> {
        let mut targets = self.shards.clone();
        targets.retain(|shard| self.deleting.contains(&shard.id));
        let result =
            targets.iter().try_for_each(|it| self.attempt_with_spare(|this| this.delete_some(it)));
        self.report_reclaimable();
        result
    }

    fn delete_some(&mut self, target: &Shard) -> Result<(), CheckpointError> {
        let shard = target.id;
        if self.records[&shard].replica.is_some() {
            let metadata = empty_metadata(shard, Members::default())?;
            // Peers that still read must not take the missing chunks for trimmed ones.
            target.state.write().replica = None;
            self.try_install(target, self.empty_record(), metadata, &[])?;
            self.receiving.remove(&shard);
            self.segments.forget_shard(shard);
        }
        let first = self.base.database().read_histories(shard)?.next_in_shard(shard, None)?;
        if first.is_some() && self.remove_some_histories(shard, &[Gap::ALL])?.1 {
            return Ok(());
        }
        self.give_up_claim(shard)?;
        markers::remove(&*self.disk, |of| of == shard).map_err(data_error)?;
        self.record_shards(&[])?;
        self.deleting.remove(&shard);
        Ok(())
    }

    /// Brings the file `shards` up to date.
    pub(crate) fn record_shards(&self, added: &[ShardId]) -> Result<(), CheckpointError> {
        let hosted = self.records.keys().copied().filter(|shard| !self.deleted.contains(shard));
        let shards: BTreeSet<_> = hosted.chain(added.iter().copied()).collect();
        let has_checksum = self.base.database().is_prepared(FormatLevel::GROWTH)?;
        shard_list::write(&*self.disk, self.directory, &shards, has_checksum).map_err(data_error)
    }

    /// The record of a shard for which nothing in the present log counts.
    pub(super) fn empty_record(&self) -> ShardRecord {
        ShardRecord { log_floor: self.segments.next_position(), ..ShardRecord::empty() }
    }

    pub(super) fn insert_shard(&mut self, id: ShardId, metadata: Metadata) -> Arc<Shard> {
        self.members.insert(id, Arc::clone(&metadata.members));
        self.references.insert(id, metadata.known_references());
        let mut timeline = Timeline::default();
        timeline.end_at(metadata.applied, metadata.applied_term);
        let state = ShardState {
            shard: id,
            replica: self.records[&id].replica,
            timeline,
            sources: SourceIndexes::default(),
            partly_flushed: metadata.applied,
            changes: Arc::new(ChangeMap::new(metadata.applied)),
            metadata,
            active: Overlay::default(),
            frozen: None,
            outgoing: Vec::new(),
            pin: Pin::new(&self.gate),
            level_max: self.level_max,
        };
        let shard = Arc::new(Shard {
            id,
            state: RwLock::new(state),
            base: Arc::clone(&self.base),
            log: self.log.clone(),
            space: Arc::clone(&self.gauge.space),
            dirty: Arc::clone(&self.gauge.dirty),
        });
        self.shards.push(Arc::clone(&shard));
        shard
    }
}
