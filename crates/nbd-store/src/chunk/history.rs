//! The history of a chunk: its current version, and the versions that snapshots still need. This
//! module has the rules for reading, preserving and freeing versions, and does no I/O.
//!
//! ```text
//!   log index     3        5      6        8        9       11      12
//!   entry       write   snap A  snap B    trim    snap C   write  snap D
//!               ├── preserved ───┤                 hole     ├── current ──▶
//!          last_index = 3    until = 6                  last_index = 11
//! ```
//!
//! A version is a whole chunk in a slot of its own. It is the content of the chunk at each snapshot
//! index from its `last_index` through `until`. The current version has no upper limit. Where no
//! version covers a snapshot index, the chunk was a hole, or was inherited from a parent.
//!
//! # Why whole chunks
//!
//! A version occupies a whole slot, even if it differs in one block. Keeping all its blocks thus
//! costs no space, and makes versions independent of each other:
//!
//! - A checkpoint preserves a version by handing over the slot. Nothing is overwritten, so one
//!   transaction stores both rows.
//! - A read finds the whole chunk in one row, however many snapshots follow.
//! - Reclaim only removes rows. It copies nothing, and therefore works on a full disk.
//!
//! The price is that the first change of a chunk after a snapshot copies the unchanged blocks.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use std::sync::Arc;

use nbd_model::{LogIndex, VolumeId};
use nbd_planted::{Fault, is_planted};

use super::meta::ChunkMeta;

/// A preserved version of a chunk. Only a repair changes it. Invariant: `meta.last_index < until`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Version {
    /// The index of the newest snapshot that had this content. That snapshot may be deleted.
    pub(crate) until: LogIndex,
    pub(crate) meta: ChunkMeta,
}

/// The end of a branch whose current versions are yet to be removed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct BranchEnd {
    /// The newest referenced index of the branch when it ended, or 0.
    pub(crate) until: LogIndex,
}

/// The referenced indexes: for each branch, the log indexes whose content must stay readable.
/// Clones share the set until one of them changes.
#[derive(Debug, Clone, Default)]
pub(crate) struct References(Arc<BTreeSet<(VolumeId, LogIndex)>>);

/// The references of a shard as of one entry. Reclaim needs an entry that every restart replays.
#[derive(Debug, Clone, Default)]
pub(crate) struct KnownReferences {
    pub(crate) references: References,
    /// Later entries may add references, but only to later indexes.
    pub(crate) as_of: LogIndex,
}

impl Version {
    /// The indexes of the snapshots that have this content.
    pub(crate) const fn span(&self) -> RangeInclusive<LogIndex> {
        self.meta.last_index..=self.until
    }
}

impl BranchEnd {
    /// The preserved version that a current one turns into, if any. `newest` is the chunk's newest
    /// preserved version, which an interrupted checkpoint may have made from the same content.
    pub(crate) fn preserve(self, current: ChunkMeta, newest: Option<&Version>) -> Option<Version> {
        let Self { until } = self;
        let is_preserved = newest.is_some_and(|newest| newest.until >= until);
        (current.last_index < until && !is_preserved).then_some(Version { until, meta: current })
    }
}

impl References {
    pub(crate) fn insert(&mut self, branch: VolumeId, index: LogIndex) {
        Arc::make_mut(&mut self.0).insert((branch, index));
    }

    pub(crate) fn extend(&mut self, other: &Self) {
        Arc::make_mut(&mut self.0).extend(other.0.iter());
    }

    pub(crate) fn remove(&mut self, branch: VolumeId, index: LogIndex) {
        Arc::make_mut(&mut self.0).remove(&(branch, index));
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn contains(&self, branch: VolumeId, index: LogIndex) -> bool {
        self.0.contains(&(branch, index))
    }

    /// The referenced indexes of `branch` through `last`, oldest first.
    pub(crate) fn through(
        &self,
        branch: VolumeId,
        last: LogIndex,
    ) -> impl Iterator<Item = LogIndex> {
        self.0.range((branch, LogIndex::ZERO)..=(branch, last)).map(|(_, index)| *index)
    }

    /// The newest referenced index of `branch`.
    pub(crate) fn newest(&self, branch: VolumeId) -> Option<LogIndex> {
        self.newest_before(branch, LogIndex(u64::MAX))
    }

    /// The newest referenced index of `branch` that is lower than `end`.
    pub(crate) fn newest_before(&self, branch: VolumeId, end: LogIndex) -> Option<LogIndex> {
        let found = self.0.range((branch, LogIndex::ZERO)..(branch, end)).next_back();
        found.map(|(_, index)| *index)
    }

    /// Whether a referenced index of `branch` reads `version`.
    pub(crate) fn covers(&self, branch: VolumeId, version: &Version) -> bool {
        let newest = self.newest_before(branch, version.until.next());
        newest.is_some_and(|index| version.span().contains(&index))
    }

    /// The version that must be preserved before entry `change` replaces `current`. Returns `None`
    /// if no snapshot has this content, so that the slot may be overwritten or freed.
    pub(crate) fn preserve(
        &self,
        branch: VolumeId,
        current: &ChunkMeta,
        change: LogIndex,
    ) -> Option<Version> {
        let until = self.newest_before(branch, change)?;
        (current.last_index < until).then_some(Version { until, meta: *current })
    }
}

impl KnownReferences {
    /// Whether reclaim must keep `version`.
    ///
    /// An interrupted checkpoint or a resync leaves versions of snapshots that only the log knows
    /// so far. Such versions stay until the references include their index.
    pub(crate) fn needs(&self, branch: VolumeId, version: &Version) -> bool {
        if version.until > self.as_of && !is_planted(Fault::EarlyReclaim) {
            return true;
        }
        if is_planted(Fault::SharedFreed) {
            return self.references.contains(branch, version.until);
        }
        self.references.covers(branch, version)
    }
}

/// The stored content of a chunk for the snapshot at `index`, or `None` for a hole. `next` is the
/// oldest preserved version with `until >= index`.
///
/// The result lacks the changes that are not flushed yet. Readers apply these on top.
pub(crate) fn state_at(
    index: LogIndex,
    next: Option<Version>,
    current: Option<ChunkMeta>,
) -> Option<ChunkMeta> {
    next.map(|version| version.meta).or(current).filter(|meta| meta.last_index < index)
}

/// Whether the history already contains the changes through entry `change`, so that a checkpoint
/// must skip them. `next` is the oldest preserved version with `until >= change`.
///
/// A trim removes the current version with its `last_index`. A replayed older write would then
/// create a chunk that lacks the blocks which only the preserved version has.
pub(crate) fn contains_change(
    change: LogIndex,
    next: Option<Version>,
    current: Option<&ChunkMeta>,
) -> bool {
    next.is_some() || current.is_some_and(|current| current.last_index >= change)
}

#[cfg(test)]
mod tests;
