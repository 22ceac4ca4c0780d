//! The number of rows that each volume has in a table, kept in memory.

use std::collections::BTreeMap;

use nbd_model::{IdRanges, VolumeId};
use parking_lot::RwLock;

use super::database::CountChanges;

/// Counts as of the newest durable transaction. A volume without rows has no count.
#[derive(Debug)]
pub(crate) struct Counts(RwLock<BTreeMap<VolumeId, u64>>);

impl Counts {
    pub(crate) const fn new(counts: BTreeMap<VolumeId, u64>) -> Self {
        Self(RwLock::new(counts))
    }

    /// The number of rows of `volume`.
    pub(crate) fn of(&self, volume: VolumeId) -> u64 {
        self.0.read().get(&volume).copied().unwrap_or(0)
    }

    /// The number of rows of all these volumes.
    pub(crate) fn total(&self, ids: &IdRanges) -> u64 {
        let counts = self.0.read();
        ids.ranges().iter().flat_map(|ids| counts.range(ids.clone())).map(|(_, count)| count).sum()
    }

    /// Those of the volumes that have rows.
    pub(crate) fn volumes_in(&self, ids: &IdRanges) -> Vec<VolumeId> {
        let counts = self.0.read();
        ids.ranges().iter().flat_map(|ids| counts.range(ids.clone())).map(|(id, _)| *id).collect()
    }

    /// The counts that result from `changes`.
    pub(crate) fn after<'a>(
        &'a self,
        changes: &'a CountChanges,
    ) -> impl Iterator<Item = (VolumeId, u64)> + 'a {
        changes.iter().map(|(volume, change)| {
            let after = self.of(*volume).checked_add_signed(*change);
            (*volume, after.expect("every removed row was counted"))
        })
    }

    /// Applies the changes of a durable transaction.
    pub(crate) fn apply(&self, changes: &CountChanges) {
        let after: Vec<_> = self.after(changes).collect();
        let mut counts = self.0.write();
        for (volume, count) in after {
            if count == 0 {
                counts.remove(&volume);
            } else {
                counts.insert(volume, count);
            }
        }
    }
}
