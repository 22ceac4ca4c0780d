//! Creates the shards of applied splits, and keeps the rows of all shards on a node apart.
//!
//! A split moves no chunk. The old shard's overlay has the last changes to the moved volumes, so
//! the last transaction of its next checkpoint creates the new shard. Until then a crash replays
//! the split.
//!
//! A resync past the split removes the moved rows. Such a voter has promised nothing in the new
//! shard, so it keeps its id there, with an empty replica that votes and gets a resync of its own.

use std::sync::Arc;

use nbd_log::log::HardState;
use nbd_model::{
    FormatLevel, HashRange, IdRanges, Lineage, LogIndex, MembershipChange, ShardId, ShardOrigin,
    Term,
};
use nbd_planted::{Fault, is_planted};
use redb::WriteTransaction;

use super::error::data_error;
use super::reset::empty_metadata;
use super::{CheckpointError, Checkpointer, FormError, Freeze};
use crate::chunk::database::{self, MetadataError};
use crate::chunk::record::ShardRecord;
use crate::members::Members;
use crate::origin::OriginFiles;
use crate::recovery::RecoveredShard;
use crate::shard::Shard;
use crate::shard::split::Outgoing;
use crate::shard::state::Metadata;
use crate::superseded::{SupersededMarkers, Supersession};

/// A shard that the next transaction creates.
pub(super) struct NewShard {
    outgoing: Arc<Outgoing>,
    /// `None` if the node has a record of the shard already.
    record: Option<ShardRecord>,
}

impl Checkpointer {
    /// Like [`Self::add_shard`], for the shard of a split.
    ///
    /// # Errors
    /// [`FormError::Overlaps`] while a replica on this node may still create the shard itself.
    pub fn add_split_shard(&mut self, origin: ShardOrigin) -> Result<RecoveredShard, FormError> {
        self.check_apart(origin.shard, origin.into(), &IdRanges::default())?;
        self.add_shard(origin.shard)
    }

    /// The replicas that checkpoints have created since the last call. The caller starts them.
    pub fn take_new_shards(&mut self) -> Vec<RecoveredShard> {
        let new = std::mem::take(&mut self.new_shards).into_iter();
        new.filter_map(|shard| Some(self.without_entries(self.find(shard)?))).collect()
    }

    /// Gives a joining replica the ids that it has received, before it stores any row.
    pub(super) fn claim(&mut self, shard: ShardId, lineage: &Lineage) -> Result<(), FormError> {
        let ids = lineage.ids(shard);
        self.check_apart(shard, lineage.hashes(shard), &ids)?;
        if lineage.origin().is_none() {
            return Ok(());
        }
        Ok(self.attempt(|this| {
            this.changes_max()?;
            let (database, txn) = (this.base.database(), this.base.database().write()?);
            database.put_owners(&txn, database.owners().with_claim(shard, &ids))?;
            Ok::<_, CheckpointError>(txn.commit().map_err(MetadataError::from)?)
        })?)
    }

    /// Ends the claim of a deleted shard that has no row left.
    pub(super) fn give_up_claim(&self, shard: ShardId) -> Result<(), CheckpointError> {
        let (database, owners) = (self.base.database(), self.base.database().owners());
        if !owners.claims().contains_key(&shard) {
            return Ok(());
        }
        self.changes_max()?;
        let txn = database.write()?;
        database.put_owners(&txn, owners.without_claim(shard))?;
        Ok(txn.commit().map_err(MetadataError::from)?)
    }

    /// Only the stored state of the other replicas counts, because a crash returns to it.
    pub(super) fn check_apart(
        &self,
        shard: ShardId,
        hashes: HashRange,
        ids: &IdRanges,
    ) -> Result<(), FormError> {
        let overlaps = |other: &ShardId| {
            let lineage = &self.members[other].lineage;
            if self.deleted.contains(other) {
                return self.deleting.contains(other) && self.base.ids_of(*other).overlaps(ids);
            }
            self.records[other].replica.is_some()
                && (lineage.hashes(*other).overlaps(&hashes) || lineage.ids(*other).overlaps(ids))
        };
        let other = self.records.keys().copied().filter(|other| *other != shard).find(overlaps);
        let other = other.filter(|_| !is_planted(Fault::TwoOwners));
        other.map_or(Ok(()), |other| Err(FormError::Overlaps(other)))
    }

    /// Decides about the shards of the frozen splits, and writes the files that must precede them.
    pub(super) fn prepare_new_shards(
        &self,
        freeze: &Freeze,
    ) -> Result<Vec<NewShard>, CheckpointError> {
        let mut new = Vec::new();
        for (parent, frozen) in &freeze.shards {
            for outgoing in frozen.metadata.outgoing.iter().cloned() {
                new.push(NewShard { record: self.new_record(parent, &outgoing)?, outgoing });
            }
        }
        self.write_files(&new).map(|()| new)
    }

    /// Like [`Self::prepare_new_shards`], for the splits that `parent` passes when a resync gives
    /// it the members `next`.
    pub(super) fn prepare_passed_splits(
        &self,
        parent: &Shard,
        next: &Members,
    ) -> Result<Vec<NewShard>, CheckpointError> {
        // A split has no learners, so a member from before it that still votes has voted then.
        let voter = parent.state.read().replica.filter(|id| next.membership.is_voter(*id));
        let (stored, mut new) = (&self.members[&parent.id], Vec::new());
        let Some((voter, roots)) = voter.zip(next.lineage.roots()) else { return Ok(new) };
        for split in next.lineage.splits().iter().skip(stored.lineage.splits().len()) {
            let origin = split.origin;
            // Both shards assign the same ids after the split, so only the earlier members count.
            let lineage = Lineage::of_new_shard(origin, split.ids.clone(), roots);
            let mut members = Members { level: next.level, ..stored.of_new_shard(lineage) };
            members.cluster_id = next.cluster_id;
            // A replica that was only registered then may have become a voter.
            members.replicas = stored.replicas.clone();
            members.change(MembershipChange::AddVoter(voter));
            let metadata = empty_metadata(origin.shard, members)?;
            let outgoing = Arc::new(Outgoing { origin, metadata, was_lost: false });
            let record = self.new_record(parent, &outgoing)?.filter(|it| it.replica.is_some());
            new.extend(record.map(|_| NewShard { outgoing, record }));
        }
        self.write_files(&new).map(|()| new)
    }

    fn write_files(&self, new: &[NewShard]) -> Result<(), CheckpointError> {
        let mut shards = Vec::new();
        for NewShard { outgoing, record } in new {
            let Some(replica) = record.and_then(|it| it.replica) else { continue };
            let ShardOrigin { shard, parent, .. } = outgoing.origin;
            shards.push(shard);
            OriginFiles::new(self.disk.clone()).inherit(parent, shard).map_err(data_error)?;
            if outgoing.was_lost {
                SupersededMarkers::new(self.disk.clone())
                    .record(shard, replica, Supersession::LostSplit)
                    .map_err(data_error)?;
            }
        }
        if shards.is_empty() { Ok(()) } else { self.record_shards(&shards) }
    }

    /// Adds the shards to a transaction, after the changes of their parents. The caller must commit
    /// it, and then call [`Self::adopt_new_shards`].
    pub(super) fn put_new_shards(
        &self,
        txn: &WriteTransaction,
        new: &[NewShard],
    ) -> Result<(), CheckpointError> {
        let database = self.base.database();
        for NewShard { outgoing, record } in new {
            let (shard, members) = (outgoing.origin.shard, &outgoing.metadata.members);
            let moved = members.lineage.ids(shard).without(&IdRanges::created_by(shard));
            database.put_owners(txn, database.owners().with_claim(shard, &moved))?;
            match record.filter(|record| record.replica.is_some()) {
                Some(record) if record.applied > LogIndex::ZERO => {
                    self.replace_state(txn, shard, &record, &outgoing.metadata)?;
                }
                Some(record) => {
                    let empty = empty_metadata(shard, Members::clone(members))?;
                    self.replace_state(txn, shard, &record, &empty)?;
                }
                None => {
                    let empty = empty_metadata(shard, Members::default())?;
                    let record = record.unwrap_or_else(|| self.records[&shard]);
                    self.replace_state(txn, shard, &record, &empty)?;
                    if !self.records.contains_key(&shard) {
                        database::deleted::mark(txn, shard)?;
                    }
                }
            }
        }
        Ok(())
    }

    /// Adds the committed shards in memory.
    pub(super) fn adopt_new_shards(&mut self, new: Vec<NewShard>) -> Result<(), CheckpointError> {
        for NewShard { outgoing, record } in new {
            let ShardOrigin { shard, parent, .. } = outgoing.origin;
            let ids = self.base.ids_of(shard);
            self.receiving.values_mut().for_each(|resync| resync.forget(&ids));
            if let Some(record) = record {
                let contents = self.base.database().contents(Some(shard))?;
                self.records.insert(shard, record);
                self.insert_shard(shard, Metadata::of_shard(shard, contents)?);
                if record.replica.is_some() {
                    self.new_shards.push(shard);
                } else {
                    self.deleted.insert(shard);
                }
            }
            self.deleting.extend(self.deleted.get(&shard));
            if let Some(parent) = self.shards.iter().find(|it| it.id == parent) {
                parent.state.write().outgoing.retain(|it| it.origin.shard != shard);
            }
        }
        Ok(())
    }

    /// The first record of a new shard. It has no replica if the node must join the shard.
    fn new_record(
        &self,
        parent: &Shard,
        outgoing: &Outgoing,
    ) -> Result<Option<ShardRecord>, CheckpointError> {
        if self.records.contains_key(&outgoing.origin.shard) {
            return Ok(None);
        }
        let (replica, copied) = {
            let state = parent.state.read();
            (state.replica, state.sources.upto.index)
        };
        let Metadata { applied, applied_term, ref members, .. } = outgoing.metadata;
        if copied >= applied {
            // An earlier release would let the empty replica campaign. The original of a copied
            // directory may have voted in the new shard.
            let keeps_vote = members.level >= FormatLevel::HEALING
                && !outgoing.was_lost
                && !OriginFiles::new(self.disk.clone()).is_copy(parent.id).map_err(data_error)?
                && !is_planted(Fault::SplitLosesVote);
            let replica = replica.filter(|id| keeps_vote && members.membership.is_voter(*id));
            return Ok(Some(ShardRecord { replica, ..self.empty_record() }));
        }
        // The term of a recovery would make the real replicas of a lost split stop.
        let term = if outgoing.was_lost { Term(1) } else { applied_term };
        let hard_state = HardState { term, vote: 0, commit: applied };
        Ok(Some(ShardRecord {
            applied,
            applied_term: term,
            hard_state,
            replica,
            ..self.empty_record()
        }))
    }
}
