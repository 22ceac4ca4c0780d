//! Remembers where each branch has changed, so that nobody must scan all its rows to find out.
//!
//! The map describes the entries of the log, and not the stored rows. If no entry between two
//! snapshots has changed a region, their bytes are equal there. Checkpoints add what they flush.
//! Newer changes are in the overlays.
//!
//! Nothing is stored, so no earlier release can leave a stale map. After a start or a resync, the
//! map knows only later entries, and a comparison with an older snapshot reads all rows.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use nbd_model::{ChunkIndex, IdRanges, LogIndex, VolumeId};
use parking_lot::Mutex;
use rangemap::RangeMap;

use crate::chunk::Target;
use crate::chunk::history::References;
use crate::limits::REGION_CHUNKS_MAX;
use crate::overlay::{Overlay, VolumeOverlay};

const NOWHERE: Range<u64> = u64::MAX..u64::MAX;

/// The flushed changes of one shard.
#[derive(Debug)]
pub(crate) struct ChangeMap {
    /// The map has only the changes after this entry.
    floor: LogIndex,
    /// The map has all changes through this entry.
    through: AtomicU64,
    /// Long work holds only the lock of a branch, so this lock may be taken under the shard's.
    branches: Mutex<BTreeMap<VolumeId, Arc<Mutex<Branch>>>>,
}

#[derive(Debug, Default)]
struct Branch {
    /// For runs of whole regions, an entry that is at least as new as their last change.
    newest: RangeMap<u64, LogIndex>,
    /// The last entry that has changed rows but no bytes: a step of a flatten, or the end.
    rewritten: LogIndex,
    has_ended: bool,
}

/// Finds the regions in which two states may differ, in ascending order.
pub(crate) struct ChangedRegions {
    /// Both states descend from the same content at this entry.
    since: LogIndex,
    /// The branches between the states, each with the last run that was found in it. They stay here
    /// even if the map forgets them.
    runs: Vec<(Arc<Mutex<Branch>>, Range<u64>)>,
}

impl ChangeMap {
    /// Begins after the entry `floor`.
    pub(crate) fn new(floor: LogIndex) -> Self {
        Self { floor, through: AtomicU64::new(floor.0), branches: Mutex::default() }
    }

    /// Adds the changes of a checkpoint. Call this before readers lose sight of `frozen`.
    pub(crate) fn record(&self, frozen: &Overlay, applied: LogIndex) {
        for (id, layer) in frozen.volumes() {
            let branch = Arc::clone(self.branches.lock().entry(id).or_default());
            branch.lock().record(layer);
        }
        self.through.store(applied.0, Ordering::Release);
    }

    /// Forgets the ended branches without snapshots, and those that a split has taken from `own`.
    /// Call this after readers have lost sight of the frozen overlay, which may name parents.
    pub(crate) fn forget_unneeded(&self, references: &References, own: &IdRanges) {
        let known = self.branches.lock().clone();
        for (id, branch) in known {
            if !own.contains(id) || (references.newest(id).is_none() && branch.lock().has_ended) {
                self.branches.lock().remove(&id);
            }
        }
    }

    /// Each chain has a snapshot, followed by its ancestors. Returns `None` if the snapshots are
    /// unrelated, or if the map lacks entries between them. The caller must still hold the lock
    /// under which it has found the chains and their unflushed changes.
    pub(crate) fn between(&self, [one, other]: &[Vec<Target>; 2]) -> Option<ChangedRegions> {
        let (depth, other_depth) = one.iter().enumerate().find_map(|(depth, target)| {
            Some((depth, other.iter().position(|it| it.branch == target.branch)?))
        })?;
        let since = one[depth].index?.min(other[other_depth].index?);
        let (targets, branches) =
            (one[..=depth].iter().chain(&other[..other_depth]), self.branches.lock());
        let runs = targets.filter_map(|it| Some((Arc::clone(branches.get(&it.branch)?), 0..0)));
        (since > self.floor).then(|| ChangedRegions { since, runs: runs.collect() })
    }

    /// Where the entries after `since` and through `applied` have changed the rows of `branch`.
    /// Returns `None` if that may be anywhere. A forgotten branch seems unchanged, so the caller
    /// must check afterwards that it is still needed.
    pub(crate) fn rows_of(
        &self,
        branch: VolumeId,
        (since, applied): (LogIndex, LogIndex),
    ) -> Option<ChangedRegions> {
        if since < self.floor || self.through.load(Ordering::Acquire) < applied.0 {
            return None;
        }
        let found = self.branches.lock().get(&branch).cloned();
        let is_known = found.as_ref().is_none_or(|it| it.lock().rewritten <= since);
        is_known.then(|| ChangedRegions { since, runs: Vec::from_iter(found.map(|it| (it, 0..0))) })
    }
}

impl Branch {
    /// No snapshot lies between two changes of one layer, so its newest entry stands for all.
    fn record(&mut self, layer: &VolumeOverlay) {
        if layer.is_retired() {
            // No snapshot follows the end of a branch.
            let ends = layer.cleared().map(|(_, it)| it.last_index);
            (self.rewritten, self.has_ended) = (ends.fold(self.rewritten, Ord::max), true);
            return;
        }
        self.rewritten = layer.copies().iter().map(|it| it.index).fold(self.rewritten, Ord::max);
        let written = || layer.chunks().map(|(at, it)| (at..at.next(), it.last_index()));
        let cleared = || layer.cleared().map(|(start, it)| (start..it.end, it.last_index));
        let changes = || written().chain(cleared());
        let Some(newest) = changes().map(|(_, index)| index).max() else { return };
        let mut previous = NOWHERE;
        for (chunks, _) in changes() {
            let regions = region_of(chunks.start.0).start..region_of(chunks.end.0 - 1).end;
            if std::mem::replace(&mut previous, regions.clone()) != regions {
                self.newest.insert(regions, newest);
            }
        }
    }
}

impl ChangedRegions {
    /// The first chunk from `from` on that a flushed entry between the states may have changed.
    pub(crate) fn next_from(&mut self, from: ChunkIndex) -> ChunkIndex {
        for (branch, run) in self.runs.iter_mut().filter(|(_, run)| run.end <= from.0) {
            let newest = &branch.lock().newest;
            let changed = newest.overlapping(from.0..u64::MAX).find(|(_, it)| **it > self.since);
            *run = changed.map_or(NOWHERE, |(run, _)| run.clone());
        }
        let next = self.runs.iter().map(|(_, run)| run.start).min();
        from.max(ChunkIndex(next.unwrap_or(u64::MAX)))
    }
}

/// The chunks that share their record with `chunk`. Regions are shorter near the start of a volume,
/// so that even a tiny one has several.
fn region_of(chunk: u64) -> Range<u64> {
    let len = (1 << (chunk / 4).checked_ilog2().unwrap_or(0)).min(REGION_CHUNKS_MAX);
    let start = chunk / len * len;
    start..start + len
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn regions_do_not_overlap_and_stop_growing() {
        let mut next = 0;
        while next < 10 * REGION_CHUNKS_MAX {
            let region = region_of(next);
            assert_eq!(region.start, next);
            assert!(region.clone().all(|chunk| region_of(chunk) == region));
            next = region.end;
        }
        assert_eq!((region_of(7), region_of(8)), (7..8, 8..10));
        assert_eq!(region_of(1 << 29), 1 << 29..(1 << 29) + REGION_CHUNKS_MAX);
    }
}
