//! Removes the chunks of ended branches in bounded steps.
//!
//! ```text
//!   1 begin     the checkpoint that covers a deletion or rollback removes one step of rows
//!   2 list      its last transaction lists the branch in the table `ended`, if rows remain
//!   3 reclaim   each step frees the branch's first rows, or makes them preserved versions
//!   4 finish    the transaction of the last row takes the branch off the list
//! ```
//!
//! A snapshot reads a row in `chunks` like a preserved version, so it notices no step. Other
//! replicas see the rows as step 4 will leave them; see [`BranchEnd`].
//!
//! **Invariant.** A listed branch never gets a new chunk. It is listed together with the applied
//! index of its end, so no lost log brings it back. A new replica begins with an empty list,
//! because another history may use the same ids.

use std::collections::BTreeMap;

use nbd_model::limits::CHUNKS_PER_VOLUME_MAX;
use nbd_model::{ChunkIndex, LogIndex, ShardId, VolumeId};
use nbd_planted::{Fault, is_planted};
use redb::WriteTransaction;

use super::work::WorkItem;
use super::{CheckpointError, Checkpointer};
use crate::chunk::database::ended::put_end;
use crate::chunk::database::snapshots::VersionTable;
use crate::chunk::database::{self, MetadataError};
use crate::chunk::history::BranchEnd;
use crate::chunk::meta::{ChunkKey, ChunkMeta, Slot};

/// Branches that a transaction lists, or takes off the list with `None`.
pub(super) type EndChanges = BTreeMap<VolumeId, Option<BranchEnd>>;

impl Checkpointer {
    /// Limits the rows of ended branches that one transaction removes. Simulations choose a few
    /// rows, so that their faults meet unfinished work.
    pub fn set_step_rows(&mut self, rows: usize) {
        self.step_rows = rows.max(1);
    }

    /// Step 2. `txn` must be the checkpoint's last transaction. The caller must commit it, and
    /// then call [`Self::ends_changed`].
    pub(super) fn list_ended(
        &self,
        txn: &WriteTransaction,
        postponed: &[WorkItem<'_>],
    ) -> Result<EndChanges, MetadataError> {
        let mut changes = EndChanges::new();
        for item in postponed {
            let WorkItem::Remove { volume, index, .. } = *item else { continue };
            let known = &self.references[&self.base.shard_of(volume)].references;
            let end =
                Some(BranchEnd { until: known.newest_before(volume, index).unwrap_or_default() });
            if !is_planted(Fault::EndNotStored) {
                put_end(txn, volume, end)?;
            }
            changes.insert(volume, end);
        }
        Ok(changes)
    }

    /// Takes the branches of a shard off the list, when the shard gets a new replica. The caller
    /// must commit `txn`, and then call [`Self::ends_changed`].
    pub(super) fn forget_ended(
        &self,
        txn: &WriteTransaction,
        shard: ShardId,
    ) -> Result<EndChanges, MetadataError> {
        let ids = self.base.ids_of(shard);
        let branches = self.ended.keys().filter(|branch| ids.contains(**branch));
        branches.map(|&branch| put_end(txn, branch, None).map(|()| (branch, None))).collect()
    }

    /// Updates the list in memory after a commit.
    pub(super) fn ends_changed(&mut self, changes: EndChanges) {
        for (branch, end) in changes {
            match end {
                Some(end) => self.ended.insert(branch, end),
                None => self.ended.remove(&branch),
            };
        }
        self.report_reclaimable();
    }

    pub(super) fn has_snapshots(&self, branch: VolumeId) -> bool {
        let known = self.references.get(&self.base.shard_of(branch));
        known.is_some_and(|known| known.references.newest(branch).is_some())
    }

    /// Steps 3 and 4 for one transaction. Returns the number of freed slots.
    pub(super) fn reclaim_ended(&mut self) -> Result<u64, CheckpointError> {
        // Preserving a chunk changes two tables.
        let mut left = (self.changes_max()? / 2).clamp(1, self.step_rows);
        // Branches without snapshots come first, because each of their rows frees a slot.
        let mut branches = Vec::from_iter(self.ended.clone());
        branches.sort_by_cached_key(|(branch, _)| self.has_snapshots(*branch));
        let txn = self.base.database().write()?;
        let (mut table, mut versions) = (database::chunk_table(&txn)?, VersionTable::new(&txn));
        let (mut changed, mut finished, mut freed) = (Vec::new(), EndChanges::new(), 0);
        for (branch, end) in branches {
            let (all, mut rows) = (ChunkIndex(0)..ChunkIndex(CHUNKS_PER_VOLUME_MAX), Vec::new());
            let collect = |chunk, stored| rows.push(((branch, chunk), stored));
            database::remove_chunks(&mut table, branch, &all, LogIndex(u64::MAX), left, collect)?;
            left = left.saturating_sub(rows.len().max(1));
            for (key, stored) in rows {
                if !self.preserve_ended(&mut versions, key, stored, end)? {
                    self.slots.retire(stored.slot);
                    freed += u64::from(stored.slot != Slot::NONE);
                }
                changed.push((key, None));
            }
            if table.first_within(branch, &all)?.is_none() {
                put_end(&txn, branch, None)?;
                finished.insert(branch, None);
            }
            if left == 0 {
                break;
            }
        }
        self.close(table);
        self.close_versions(versions);
        self.commit_chunks(txn, changed)?;
        self.ends_changed(finished);
        Ok(freed)
    }

    /// Stores a removed row as a preserved version. Returns `false` if no snapshot needs it.
    fn preserve_ended(
        &self,
        versions: &mut VersionTable<'_>,
        key: ChunkKey,
        stored: ChunkMeta,
        end: BranchEnd,
    ) -> Result<bool, MetadataError> {
        let known = self.references.get(&self.base.shard_of(key.0));
        let known = known.ok_or(MetadataError::Damaged { table: "ended" })?;
        // A needless lookup would create the table.
        let is_older = stored.last_index < end.until;
        let newest = if is_older { versions.next_version(key, end.until)? } else { None };
        let version = end.preserve(stored, newest.as_ref());
        let needed =
            version.filter(|it| known.needs(key.0, it) || is_planted(Fault::EndedChunksKept));
        needed.map_or(Ok(false), |version| versions.put(key, &version).map(|()| true))
    }
}
