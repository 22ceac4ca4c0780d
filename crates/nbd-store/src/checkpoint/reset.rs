//! Emptying one shard of a directory whose other shards go on.

use std::sync::Arc;

use nbd_log::log::HardState;
use nbd_model::{Formation, LogIndex, ReplicaId, ShardId, Term};

use super::{Checkpointer, FormError};
use crate::chunk::database::Contents;
use crate::chunk::record::ShardRecord;
use crate::members::Members;
use crate::recovery::{RaftRecovered, RecoveredShard};
use crate::shard::reader::ShardReader;
use crate::shard::state::Metadata;
use crate::shard::{Shard, ShardWriter};

impl Checkpointer {
    /// Empties a shard that was formed here before, and makes it another replica of the group,
    /// under a higher id: nothing that the old replica has voted for, stored or acknowledged counts
    /// for the new one. Durable on return. Doing the same again does nothing, until something was
    /// applied.
    ///
    /// The old replica's [`ShardWriter`] must be gone, and nothing of the shard may be on its way
    /// to the log. Readers see the empty shard at once.
    ///
    /// A crash may leave chunks of the old replica. They are versions that the group has committed,
    /// as after a transfer that was given up: see `receive.rs`.
    ///
    /// # Errors
    /// [`FormError::AlreadyFormed`] if the replica's id is not higher than the old one's, or it has
    /// applied something; or the store has no room or failed.
    pub fn reset(
        &mut self,
        shard: ShardId,
        formation: &Formation,
    ) -> Result<RecoveredShard, FormError> {
        let target = self.find(shard).ok_or(FormError::UnknownShard)?;
        let members = Members::of_formation(formation).ok_or(FormError::Invalid)?;
        let (old, applied) = {
            let state = target.state.read();
            (state.replica, state.metadata.applied)
        };
        if old != Some(formation.replica) {
            if old > Some(formation.replica) {
                return Err(FormError::AlreadyFormed);
            }
            self.begin_anew(&target, formation.replica, members)?;
        } else if applied != LogIndex::ZERO {
            return Err(FormError::AlreadyFormed);
        }
        while self.attempt(|this| this.remove_some(shard, (None, None), |_| true))?.1 {}
        let raft = RaftRecovered {
            hard_state: self.records[&shard].hard_state,
            membership: formation.membership.clone(),
            applied: LogIndex::ZERO,
            compacted: (LogIndex::ZERO, Term::ZERO),
            terms: Vec::new(),
            kept: Vec::new(),
            tail: Vec::new(),
        };
        Ok(RecoveredShard {
            shard,
            formation: Some(formation.clone()),
            writer: ShardWriter::new(Arc::clone(&target)),
            reader: ShardReader::new(target),
            raft,
        })
    }

    /// Puts an empty state in the place of the shard's, of a replica that has applied nothing.
    fn begin_anew(
        &mut self,
        target: &Shard,
        replica: ReplicaId,
        members: Members,
    ) -> Result<(), FormError> {
        let shard = target.id;
        let empty = ShardRecord { replica: Some(replica), ..ShardRecord::empty() };
        let contents = Contents {
            shards: vec![(shard, empty)],
            members: vec![(shard, members)],
            ..Contents::default()
        };
        let log_floor = self.segments.next_position();
        self.attempt(|this| {
            let metadata = Metadata::sort(contents)?.remove(&shard).expect("it was put there");
            let record = this.record_of(shard, &metadata, HardState::default(), log_floor);
            let record = ShardRecord { replica: Some(replica), ..record };
            this.try_install(target, record, metadata, &[])
        })?;
        target.state.write().replica = Some(replica);
        self.receiving.remove(&shard);
        self.segments.forget(shard);
        Ok(())
    }
}
