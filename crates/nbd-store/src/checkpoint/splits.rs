//! Creates the shards of applied splits, and keeps the rows of all shards on a node apart.
//!
//! A split moves no chunk. The old shard's overlay has the last changes to the moved volumes, so
//! the last transaction of its next checkpoint creates the new shard. Until then a crash replays
//! the split. A resync past the split removes the moved rows, so it leaves nothing to create the
//! new shard from. The node then deletes their rest, and joins the new shard like any other node.

use nbd_log::log::HardState;
use nbd_model::{HashRange, IdRanges, Lineage, ShardId, ShardOrigin, Term};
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

/// A new shard in the open transaction.
pub(super) struct NewShard {
    shard: ShardId,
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

    /// Writes the files that must exist before the shards of the frozen splits do.
    pub(super) fn prepare_new_shards(&self, freeze: &Freeze) -> Result<(), CheckpointError> {
        let mut new = Vec::new();
        for (parent, outgoing) in freeze.outgoing() {
            let Some(replica) = self.new_record(parent, outgoing).and_then(|it| it.replica) else {
                continue;
            };
            new.push(outgoing.origin.shard);
            OriginFiles::new(self.disk.clone())
                .inherit(parent.id, outgoing.origin.shard)
                .map_err(data_error)?;
            if outgoing.was_lost {
                SupersededMarkers::new(self.disk.clone())
                    .record(outgoing.origin.shard, replica, Supersession::LostSplit)
                    .map_err(data_error)?;
            }
        }
        if new.is_empty() { Ok(()) } else { self.record_shards(&new) }
    }

    /// Adds the shards of the frozen splits to a checkpoint's last transaction, after the changes
    /// of their parents. The caller must commit it, and then call [`Self::adopt_new_shards`].
    pub(super) fn put_new_shards(
        &self,
        txn: &WriteTransaction,
        freeze: &Freeze,
    ) -> Result<Vec<NewShard>, CheckpointError> {
        let (database, mut new) = (self.base.database(), Vec::new());
        for (parent, outgoing) in freeze.outgoing() {
            let (shard, record) = (outgoing.origin.shard, self.new_record(parent, outgoing));
            let ids = outgoing.metadata.members.lineage.ids(shard);
            let moved = ids.without(&IdRanges::created_by(shard));
            database.put_owners(txn, database.owners().with_claim(shard, &moved))?;
            if let Some(record) = record.filter(|record| record.replica.is_some()) {
                self.replace_state(txn, shard, &record, &outgoing.metadata)?;
            } else {
                let empty = empty_metadata(shard, Members::default())?;
                let record = record.unwrap_or_else(|| self.records[&shard]);
                self.replace_state(txn, shard, &record, &empty)?;
                if !self.records.contains_key(&shard) {
                    database::deleted::mark(txn, shard)?;
                }
            }
            new.push(NewShard { shard, record });
        }
        Ok(new)
    }

    /// Adds the committed shards in memory.
    pub(super) fn adopt_new_shards(
        &mut self,
        freeze: &Freeze,
        new: Vec<NewShard>,
    ) -> Result<(), CheckpointError> {
        for NewShard { shard, record } in new {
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
        }
        for (shard, frozen) in &freeze.shards {
            shard.state.write().outgoing.drain(..frozen.metadata.outgoing.len());
        }
        Ok(())
    }

    /// The first record of a new shard. It has no replica if the node lacks the shard's data.
    fn new_record(&self, parent: &Shard, outgoing: &Outgoing) -> Option<ShardRecord> {
        if self.records.contains_key(&outgoing.origin.shard) {
            return None;
        }
        let (state, metadata) = (parent.state.read(), &outgoing.metadata);
        if state.sources.upto.index >= metadata.applied {
            return Some(self.empty_record());
        }
        // The term of a recovery would make the real replicas of a lost split stop.
        let term = if outgoing.was_lost { Term(1) } else { metadata.applied_term };
        Some(ShardRecord {
            applied: metadata.applied,
            applied_term: term,
            hard_state: HardState { term, vote: 0, commit: metadata.applied },
            replica: state.replica,
            ..self.empty_record()
        })
    }
}

impl Freeze {
    fn outgoing(&self) -> impl Iterator<Item = (&Shard, &Outgoing)> {
        self.shards.iter().flat_map(|(shard, frozen)| {
            frozen.metadata.outgoing.iter().map(|outgoing| (&**shard, &**outgoing))
        })
    }
}
