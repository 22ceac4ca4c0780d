//! Finds the snapshots whose deletion helps against a lack of space.

use std::collections::BTreeMap;

use nbd_model::{ChunkIndex, LogIndex, SessionId, VolumeId};

use super::StoredShard;
use crate::chunk::history::References;
use crate::chunk::meta::Slot;
use crate::limits::RECLAIM_VERSIONS_MAX;
use crate::shard::plan::ReadError;

/// The ids of some snapshots of one branch, by their indexes.
type ByIndex = BTreeMap<LogIndex, VolumeId>;

impl StoredShard<'_> {
    /// The oldest of `candidates` that has a slot which only candidates need, as of the last
    /// checkpoint. The slot is free once all candidates that share it are deleted. Parents and
    /// snapshots with sessions do not count as candidates. Returns `None` if deleting all
    /// candidates would free fewer than `slots_min` slots.
    ///
    /// **Blocks**, and may scan all preserved versions of the candidates' branches.
    ///
    /// # Errors
    /// A failure of the database.
    pub fn oldest_freeable(
        &self,
        candidates: &[VolumeId],
        slots_min: u64,
    ) -> Result<Option<VolumeId>, ReadError> {
        let mut kept = self.shard.state.read().metadata.snapshots.references().clone();
        let mut branches = BTreeMap::<VolumeId, ByIndex>::new();
        for &id in candidates {
            if let Some((branch, index)) = self.place_if_unused(id) {
                kept.remove(branch, index);
                branches.entry(branch).or_default().insert(index, id);
            }
        }
        let mut found = Freeable { oldest: None, missing_slots: slots_min };
        for (branch, unused) in branches {
            self.search_branch(branch, &unused, &kept, &mut found)?;
        }
        Ok(found.oldest.filter(|_| found.missing_slots == 0))
    }

    /// The branch and the index of a snapshot, unless a session or a dependant needs it.
    fn place_if_unused(&self, id: VolumeId) -> Option<(VolumeId, LogIndex)> {
        let metadata = &self.shard.state.read().metadata;
        let snapshot = metadata.snapshots.get(id)?;
        let has_sessions = metadata.sessions.of_volume(id, SessionId::NONE).next().is_some();
        let is_used = has_sessions || metadata.dependants(id).next().is_some();
        (!is_used).then_some((snapshot.branch, snapshot.index))
    }

    /// Adds the slots to `found` that one of `unused` reads, and no index in `kept`.
    fn search_branch(
        &self,
        branch: VolumeId,
        unused: &ByIndex,
        kept: &References,
        found: &mut Freeable,
    ) -> Result<(), ReadError> {
        let mut next = Some((ChunkIndex(0), LogIndex::ZERO));
        while let Some(first) = next.take().filter(|_| found.may_change(unused)) {
            // A long transaction would keep the database from reusing pages on a full disk.
            let reader = self.shard.base.database().read_histories(self.shard.id)?;
            let rows = reader.versions((branch, first.0), (branch, ChunkIndex(u64::MAX)))?;
            for (seen, row) in rows.enumerate() {
                let ((_, chunk), version) = row?;
                if seen == RECLAIM_VERSIONS_MAX {
                    next = Some((chunk, version.until));
                    break;
                }
                if let Some((_, &id)) = unused.range(version.span()).next()
                    && (chunk, version.until) >= first
                    && version.meta.slot != Slot::NONE
                    && !kept.covers(branch, &version)
                {
                    found.oldest = Some(found.oldest.map_or(id, |oldest| oldest.min(id)));
                    found.missing_slots = found.missing_slots.saturating_sub(1);
                }
            }
        }
        Ok(())
    }
}

/// The result of a search so far.
struct Freeable {
    oldest: Option<VolumeId>,
    /// The slots that the search has yet to find.
    missing_slots: u64,
}

impl Freeable {
    /// Whether further versions of these snapshots matter.
    fn may_change(&self, unused: &ByIndex) -> bool {
        let is_older = |id: &VolumeId| self.oldest.is_none_or(|oldest| *id < oldest);
        self.missing_slots > 0 || unused.values().next().is_some_and(is_older)
    }
}
