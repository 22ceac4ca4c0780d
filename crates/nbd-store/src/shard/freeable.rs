//! Finds the snapshots whose deletion helps against a lack of space.

use std::collections::{BTreeMap, BTreeSet};

use nbd_model::{ChunkIndex, LogIndex, SessionId, VolumeId};

use super::plan::ReadError;
use super::reader::ShardReader;
use crate::chunk::history::References;
use crate::chunk::meta::Slot;
use crate::limits::RECLAIM_VERSIONS_MAX;

/// The ids of some snapshots of one branch, by their indexes.
type ByIndex = BTreeMap<LogIndex, VolumeId>;

impl ShardReader {
    /// The oldest of `candidates` that has a slot which only candidates need, as of the last
    /// checkpoint. The slot is free once all candidates that share it are deleted. Parents and
    /// snapshots with sessions do not count as candidates.
    ///
    /// **Blocks**, and may scan all preserved versions of the candidates' branches.
    ///
    /// # Errors
    /// A failure of the database.
    pub fn oldest_freeable(&self, candidates: &[VolumeId]) -> Result<Option<VolumeId>, ReadError> {
        let mut kept = self.shard.state.read().metadata.snapshots.references().clone();
        let mut branches = BTreeMap::<VolumeId, ByIndex>::new();
        for &id in candidates {
            if let Some((branch, index)) = self.place_if_unused(id) {
                kept.remove(branch, index);
                branches.entry(branch).or_default().insert(index, id);
            }
        }
        let mut found = BTreeSet::new();
        for (branch, mut unused) in branches {
            unused.retain(|_, id| found.first().is_none_or(|oldest| *id < *oldest));
            found.extend(self.oldest_in_branch(branch, unused, &kept)?);
        }
        Ok(found.pop_first())
    }

    /// The branch and the index of a snapshot, unless a session or a dependant needs it.
    fn place_if_unused(&self, id: VolumeId) -> Option<(VolumeId, LogIndex)> {
        let metadata = &self.shard.state.read().metadata;
        let snapshot = metadata.snapshots.get(id)?;
        let has_sessions = metadata.sessions.of_volume(id, SessionId::NONE).next().is_some();
        let is_used = has_sessions || metadata.dependants(id).next().is_some();
        (!is_used).then_some((snapshot.branch, snapshot.index))
    }

    /// The oldest of `unused` that reads a slot which no index in `kept` reads.
    fn oldest_in_branch(
        &self,
        branch: VolumeId,
        mut unused: ByIndex,
        kept: &References,
    ) -> Result<Option<VolumeId>, ReadError> {
        let (mut next, mut oldest) = (Some(ChunkIndex(0)), None);
        while let Some(first) = next.take().filter(|_| !unused.is_empty()) {
            // A long transaction would keep the database from reusing pages on a full disk.
            let reader = self.shard.base.database().read_histories(self.shard.id)?;
            let rows = reader.versions((branch, first), (branch, ChunkIndex(u64::MAX)))?;
            for (seen, row) in rows.enumerate() {
                let ((_, chunk), version) = row?;
                if seen == RECLAIM_VERSIONS_MAX {
                    next = Some(chunk);
                    break;
                }
                if let Some((&index, &id)) = unused.range(version.span()).next()
                    && version.meta.slot != Slot::NONE
                    && !kept.covers(branch, &version)
                {
                    oldest = Some(id);
                    unused.retain(|other, _| *other < index);
                }
            }
        }
        Ok(oldest)
    }
}
