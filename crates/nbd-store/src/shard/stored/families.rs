//! Families: a volume with its snapshots and all their clones. They share chunks, so a family must
//! fit on one node.

use std::collections::BTreeMap;
use std::sync::Arc;

use nbd_model::VolumeId;

use super::StoredShard;
use crate::shard::plan::ReadError;

impl StoredShard<'_> {
    /// The name of the oldest volume in the largest family, and the bytes of that family.
    ///
    /// # Errors
    /// A failure of the database.
    pub fn largest_family(&self) -> Result<Option<(Arc<str>, u64)>, ReadError> {
        let mut families = BTreeMap::new();
        for volume in self.reader.volumes() {
            let bytes = self.allocated_bytes(volume.id)? + self.snapshot_space(volume.id)?.bytes;
            let origin = self.origin_of(volume.parent).unwrap_or(volume.id);
            families.entry(origin).or_insert((volume.name, 0)).1 += bytes;
        }
        Ok(families.into_values().max_by_key(|(_, bytes)| *bytes))
    }

    /// The volume from which the snapshot `parent` descends. It may be deleted.
    fn origin_of(&self, parent: Option<VolumeId>) -> Option<VolumeId> {
        self.shard.state.read().metadata.chain(parent).last().map(|snapshot| snapshot.volume)
    }
}
