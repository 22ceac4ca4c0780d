//! Empties one shard while the other shards of the node keep running.

use std::sync::Arc;

use nbd_log::log::HardState;
use nbd_model::{Formation, LogIndex, ReplicaId, ShardId};

use super::{CheckpointError, Checkpointer, FormError};
use crate::chunk::database::DatabaseContents;
use crate::chunk::gaps::Gap;
use crate::chunk::record::ShardRecord;
use crate::members::Members;
use crate::recovery::{RaftRecovered, RecoveredShard};
use crate::shard::reader::ShardReader;
use crate::shard::state::Metadata;
use crate::shard::{Shard, ShardWriter};

impl Checkpointer {
    /// Empties a formed shard and turns it into a new replica with a higher id. The old replica's
    /// votes, entries and acknowledgements do not count for the new one. Durable on return, and
    /// idempotent until an entry is applied.
    ///
    /// The old [`ShardWriter`] must be dropped, and no append for the shard may be in flight.
    /// A resync of the old replica must not continue. Readers see the empty shard at once.
    ///
    /// A crash may leave chunks of the old replica behind. They hold committed data, like the
    /// chunks of an abandoned resync; see `receive.rs`.
    ///
    /// # Errors
    /// [`FormError::AlreadyFormed`] if the id is lower than the current one, or is the current one
    /// and entries were applied. [`FormError::Store`] if the disk is full or fails.
    pub fn reset(
        &mut self,
        shard: ShardId,
        formation: &Formation,
    ) -> Result<RecoveredShard, FormError> {
        loop {
            if let Some(emptied) = self.reset_step(shard, formation)? {
                return Ok(emptied);
            }
        }
    }

    /// A bounded part of [`Self::reset`]. Returns `None` while chunks remain.
    ///
    /// # Errors
    /// As [`Self::reset`].
    pub fn reset_step(
        &mut self,
        shard: ShardId,
        formation: &Formation,
    ) -> Result<Option<RecoveredShard>, FormError> {
        let target = self.find(shard).ok_or(FormError::UnknownShard)?;
        let members = Members::from_formation(formation).ok_or(FormError::Invalid)?;
        let (old, applied) = {
            let state = target.state.read();
            (state.replica, state.metadata.applied)
        };
        if old != Some(formation.replica) {
            if old > Some(formation.replica) {
                return Err(FormError::AlreadyFormed);
            }
            self.prepare(formation.level)?;
            self.claim(shard, &formation.lineage)?;
            self.install_empty_state(&target, formation.replica, members)?;
        } else if applied != LogIndex::ZERO {
            return Err(FormError::AlreadyFormed);
        }
        let (_, more) = self.attempt(|this| this.remove_some(shard, &[Gap::ALL]))?;
        Ok((!more).then(|| self.without_entries(target)))
    }

    /// Describes a shard whose log has no entry after its checkpoint.
    pub(super) fn without_entries(&self, target: Arc<Shard>) -> RecoveredShard {
        let (shard, reader) = (target.id, ShardReader::new(Arc::clone(&target)));
        let ShardRecord { hard_state, applied, applied_term, .. } = self.records[&shard];
        let raft = RaftRecovered {
            hard_state,
            membership: reader.membership(),
            applied,
            compacted: (applied, applied_term),
            terms: Vec::new(),
            kept: Vec::new(),
            tail: Vec::new(),
        };
        RecoveredShard {
            shard,
            formation: reader.formation(),
            writer: ShardWriter::new(target),
            reader,
            raft,
        }
    }

    /// Replaces the shard's state with that of a replica that has applied nothing.
    fn install_empty_state(
        &mut self,
        target: &Shard,
        replica: ReplicaId,
        members: Members,
    ) -> Result<(), FormError> {
        let shard = target.id;
        let log_floor = self.segments.next_position();
        self.attempt(|this| {
            let metadata = empty_metadata(shard, members)?;
            let record = this.record_of(shard, &metadata, HardState::default(), log_floor);
            let record = ShardRecord { replica: Some(replica), ..record };
            this.try_install(target, record, metadata, &[])
        })?;
        target.state.write().replica = Some(replica);
        self.receiving.remove(&shard);
        self.segments.discard_shard(shard);
        Ok(())
    }
}

/// The state of a replica that has applied nothing.
pub(super) fn empty_metadata(
    shard: ShardId,
    members: Members,
) -> Result<Metadata, CheckpointError> {
    let contents = DatabaseContents {
        shards: vec![(shard, ShardRecord::empty())],
        members: vec![(shard, members)],
        ..DatabaseContents::default()
    };
    Ok(Metadata::of_shard(shard, contents)?)
}
