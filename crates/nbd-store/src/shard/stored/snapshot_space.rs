//! Assigns the space of all snapshots to volumes, so that a list of volumes adds up to the total.
//!
//! The hidden snapshots of a deleted volume count for exactly one of the volumes that need them.

use std::collections::BTreeSet;

use nbd_model::VolumeId;
use nbd_model::limits::CHUNK_BYTES;

use super::StoredShard;
use crate::shard::plan::ReadError;
use crate::shard::state::Metadata;

/// What the snapshots of a volume cost.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct SnapshotSpace {
    /// The bytes in the data file that only snapshots occupy.
    pub bytes: u64,
    /// The part of `bytes` that belongs to deleted volumes.
    pub inherited_bytes: u64,
    /// The number of the volume's own hidden snapshots.
    pub hidden: usize,
}

impl StoredShard<'_> {
    /// The space of the snapshots of `volume`, and of the deleted volumes that count for it.
    ///
    /// # Errors
    /// A failure of the database.
    pub fn snapshot_space(&self, volume: VolumeId) -> Result<SnapshotSpace, ReadError> {
        let (deleted, hidden) = {
            let metadata = &self.shard.state.read().metadata;
            (metadata.deleted_sources(volume), metadata.snapshots.hidden_of(volume).count())
        };
        let inherited = deleted.into_iter().map(|source| self.snapshot_bytes(source));
        let inherited_bytes = inherited.sum::<Result<u64, _>>()?;
        let bytes = self.snapshot_bytes(volume)? + inherited_bytes;
        Ok(SnapshotSpace { bytes, inherited_bytes, hidden })
    }

    /// A rollback or a deletion ends a branch, but only the next checkpoint marks its chunks as
    /// preserved. They count at once here.
    fn snapshot_bytes(&self, volume: VolumeId) -> Result<u64, ReadError> {
        let ended: BTreeSet<VolumeId> = {
            let Metadata { volumes, snapshots, .. } = &self.shard.state.read().metadata;
            let current = volumes.get(volume).map(|it| it.branch);
            let all = snapshots.of_volume(volume).chain(snapshots.hidden_of(volume));
            all.map(|it| it.branch).filter(|branch| Some(*branch) != current).collect()
        };
        let mut slots = 0;
        for branch in ended {
            slots += self.unallocated_in_overlays(Some(branch))?;
            slots += self.shard.base.counts().of(branch);
        }
        Ok(slots * CHUNK_BYTES + self.reader.preserved_bytes(volume))
    }
}

impl Metadata {
    /// The deleted volumes whose snapshots count for `volume`.
    fn deleted_sources(&self, volume: VolumeId) -> BTreeSet<VolumeId> {
        let snapshots = self.snapshots.of_volume(volume).chain(self.snapshots.hidden_of(volume));
        let own = self.volumes.get(volume).map(|it| it.parent);
        let parents: BTreeSet<_> = snapshots.map(|it| it.parent).chain(own).collect();
        let sources = parents.into_iter().flat_map(|it| self.chain(it)).map(|it| it.volume);
        let deleted = sources.filter(|source| self.volumes.get(*source).is_none());
        deleted.filter(|source| self.first_user(*source) == Some(volume)).collect()
    }

    /// Follows the first dependants of a deleted volume's snapshots, up to an existing volume.
    fn first_user(&self, deleted: VolumeId) -> Option<VolumeId> {
        let mut id = self.snapshots.hidden_of(deleted).next()?.id;
        loop {
            id = self.dependants(id).next()?;
            let volume = self.parent(Some(id)).map_or(id, |snapshot| snapshot.volume);
            if self.volumes.get(volume).is_some() {
                return Some(volume);
            }
        }
    }
}
