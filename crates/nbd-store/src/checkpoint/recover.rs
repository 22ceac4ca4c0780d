//! Makes a replica the only voter of its shard. [`crate::forced`] describes the steps.
//! A restored copy changes its terms in the same way.

use std::collections::BTreeMap;
use std::sync::Arc;

use nbd_log::log::HardState;
use nbd_model::{ClusterMap, Formation, LogIndex, Membership, ShardId, Term, VolumeInfo};

use super::error::data_error;
use super::{CheckpointError, Checkpointer, FormError};
use crate::assigned_id::RestoredShard;
use crate::chunk::database::{self, MetadataError};
use crate::chunk::record::ShardRecord;
use crate::forced::is_unfinished;
use crate::limits::{REPLICA_IDS_SKIPPED, TERMS_SKIPPED_BY_COPY, VOLUME_IDS_SKIPPED};
use crate::members::Members;
use crate::recovery::RecoveredShard;
use crate::shard::state::Metadata;
use crate::superseded::SupersededMarkers;

impl Checkpointer {
    /// Adds a shard without volumes, as if a recovery in `term` had found none. Its new ids follow
    /// `volumes_created`. Durable on return. A crash before that leaves an unformed shard at most.
    ///
    /// # Errors
    /// As [`Self::add_shard`], or [`FormError::Overlaps`].
    pub fn form_anew(
        &mut self,
        shard: ShardId,
        formation: &Formation,
        term: Term,
        volumes_created: u32,
    ) -> Result<RecoveredShard, FormError> {
        let Formation { replica, lineage, level, .. } = formation;
        let members = Members::from_formation(formation).ok_or(FormError::Invalid)?;
        self.check_apart(shard, lineage.hashes(shard), &lineage.ids(shard))?;
        self.prepare(*level)?;
        self.add_shard(shard)?;
        let target = self.find(shard).ok_or(FormError::UnknownShard)?;
        // No log has the first entry, so further replicas start from a snapshot.
        let applied = LogIndex::ZERO.next();
        let record = ShardRecord {
            applied,
            applied_term: term,
            hard_state: HardState { term, vote: replica.get(), commit: applied },
            volumes_created,
            replica: Some(*replica),
            ..self.empty_record()
        };
        let mut metadata = Metadata::from_record(&record);
        metadata.members = Arc::new(Members { id_in_all_shards: shard == ShardId(0), ..members });
        let installed = self.claim(shard, lineage).and_then(|()| {
            Ok(self.attempt(|this| this.try_install(&target, record, metadata, &[]))?)
        });
        // No replica runs for the unformed shard, which would keep each later one out.
        installed.inspect_err(|_| _ = self.delete_shard(shard))?;
        target.state.write().replica = record.replica;
        Ok(self.without_entries(target))
    }

    /// Decides the recovery of `shards` in one transaction. Each must have applied its whole log.
    pub(crate) fn begin_recovery(
        &mut self,
        shards: &[ShardId],
        map: Option<&ClusterMap>,
    ) -> Result<(), CheckpointError> {
        let mut records = self.records.clone();
        for target in self.shards.iter().filter(|target| shards.contains(&target.id)) {
            let state = target.state.read();
            let (Some(replica), Some(record)) = (state.replica, records.get_mut(&target.id)) else {
                continue;
            };
            // If two survivors are recovered by mistake, one must supersede the other.
            let rank = state.metadata.members.membership.voters().range(..replica).count();
            // The replica may have missed a recovery, whose group is lost too.
            let known = map.map_or(0, |map| map.copies_of(target.id).recovery);
            let term = record.hard_state.term.max(Term::ZERO.after_recovery(known));
            let term = term.after_recovery(1 + rank as u64);
            let commit = state.metadata.applied;
            record.hard_state = HardState { term, vote: replica.get(), commit };
        }
        self.replace_records(records)
    }

    /// Raises the term of each restored replica so far that its next leader ends all sessions. The
    /// store must be opened again before Raft uses it.
    pub(crate) fn skip_terms(&mut self, shards: &[RestoredShard]) -> Result<(), CheckpointError> {
        let mut records = self.records.clone();
        for restored in shards {
            let record = records.get_mut(&restored.shard);
            let Some(record) = record.filter(|it| restored.is_untouched(it)) else { continue };
            let term = Term(record.hard_state.term.0 + TERMS_SKIPPED_BY_COPY);
            record.hard_state = HardState { term, vote: 0, ..record.hard_state };
        }
        self.replace_records(records)
    }

    fn replace_records(
        &mut self,
        records: BTreeMap<ShardId, ShardRecord>,
    ) -> Result<(), CheckpointError> {
        self.attempt(|this| -> Result<(), CheckpointError> {
            this.changes_max()?;
            let txn = this.base.database().write()?;
            for (shard, record) in &records {
                database::put_shard(&txn, *shard, record)?;
            }
            Ok(txn.commit().map_err(MetadataError::from)?)
        })?;
        self.records = records;
        Ok(())
    }

    /// The shards whose recovery is decided, but not finished.
    pub(crate) fn unfinished_recoveries(&self) -> Vec<ShardId> {
        let unfinished = self.records.iter().filter(|(_, record)| is_unfinished(record));
        unfinished.map(|(shard, _)| *shard).collect()
    }

    /// Finishes all decided recoveries. The store must be opened again before Raft uses it.
    pub(crate) fn finish_recoveries(&mut self) -> Result<(), CheckpointError> {
        self.run()?;
        for shard in self.unfinished_recoveries() {
            self.attempt(|this| this.leave_group(shard))?;
        }
        Ok(())
    }

    /// Replaces the checkpointed state as one further entry would, and gives up the shard's log.
    fn leave_group(&mut self, shard: ShardId) -> Result<(), CheckpointError> {
        let old = self.records[&shard];
        let (Some(target), Some(replica)) = (self.find(shard), old.replica) else { return Ok(()) };
        SupersededMarkers::new(self.disk.clone())
            .end_lost_split(shard, replica)
            .map_err(data_error)?;
        let term = old.hard_state.term;
        let mut contents = self.base.database().contents(Some(shard))?;
        let record = ShardRecord {
            applied: old.applied.next(),
            applied_term: term,
            volumes_created: old.volumes_created.saturating_add(VOLUME_IDS_SKIPPED),
            ..old
        };
        contents.shards = vec![(shard, record)];
        // A client must not continue on data that may lack its acknowledged writes.
        contents.sessions.clear();
        contents.volumes.iter_mut().for_each(VolumeInfo::forget_writers);
        // The lost replicas are not removed one by one, because their nodes must be able to join
        // again without an operator.
        for (_, members) in &mut contents.members {
            let step = term.recovery() - old.applied_term.recovery();
            members.next_replica = members.next_replica.saturating_add(step * REPLICA_IDS_SKIPPED);
            members.membership = Membership::of_voters([replica]);
            members.replicas.retain(|id, _| *id == replica);
            members.replacements.clear();
            members.running_move = None;
            // The shard must be able to get new members, whatever has become of the new shard.
            Arc::make_mut(&mut members.lineage).finish_split();
        }
        let metadata = Metadata::of_shard(shard, contents)?;
        // New replicas must start from a snapshot, because no entry has these changes.
        let log_floor = self.segments.next_position();
        let record = self.record_of(shard, &metadata, old.hard_state, log_floor);
        self.try_install(&target, record, metadata, &[])
    }
}
