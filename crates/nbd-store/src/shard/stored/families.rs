//! The sizes of families. A family must fit on one node, and a split divides a shard between them.

use std::sync::Arc;

use nbd_model::limits::CHUNK_BYTES;

use super::StoredShard;
use crate::shard::families::Family;
use crate::shard::plan::ReadError;

impl StoredShard<'_> {
    /// The name of the oldest volume in the largest family, and the bytes of that family.
    ///
    /// # Errors
    /// A failure of the database.
    pub fn largest_family(&self) -> Result<Option<(Arc<str>, u64)>, ReadError> {
        let mut sizes = Vec::new();
        for Family { name, volumes, .. } in self.families() {
            let mut bytes = 0;
            for volume in volumes {
                bytes += self.allocated_bytes(volume)? + self.snapshot_space(volume)?.bytes;
            }
            sizes.push((name, bytes));
        }
        Ok(sizes.into_iter().max_by_key(|(_, bytes)| *bytes))
    }

    /// The first hash of the split that divides the checkpointed bytes most evenly. `None` if no
    /// split leaves a family on each side. Takes a while with many volumes.
    #[must_use]
    pub fn split_point(&self) -> Option<u64> {
        self.best_split().map(|(hash, _)| hash)
    }

    /// The checkpointed bytes on the smaller side of [`Self::split_point`].
    #[must_use]
    pub fn smaller_part_bytes(&self) -> Option<u64> {
        self.best_split().map(|(_, chunks)| chunks * CHUNK_BYTES)
    }

    /// The split point, and the chunks on its smaller side.
    fn best_split(&self) -> Option<(u64, u64)> {
        let (base, range) = (&self.shard.base, self.reader.lineage().hashes(self.shard.id));
        let weigh = |family: Family| {
            let rows = |id: &_| base.counts().of(*id) + base.preserved_counts().of(*id);
            // Empty volumes count a little, so that they are divided too.
            (family.hash_in(range), 1 + family.ids.iter().map(rows).sum::<u64>())
        };
        let mut families: Vec<_> = self.families().into_iter().map(weigh).collect();
        families.sort_unstable();
        let (total, mut below) = (families.iter().map(|(_, weight)| weight).sum::<u64>(), 0);
        let gaps = families.array_windows().filter_map(|&[(lower, weight), (upper, _)]| {
            below += weight;
            // The middle of the gap shares the future names between both sides.
            (lower < upper).then(|| (below.abs_diff(total - below), lower.midpoint(upper) + 1))
        });
        let (_, hash) = gaps.min()?;
        let (lower, upper) = families.split_at(families.partition_point(|it| it.0 < hash));
        let chunks = |side: &[(u64, u64)]| side.iter().map(|(_, weight)| weight - 1).sum::<u64>();
        Some((hash, chunks(lower).min(chunks(upper))))
    }

    fn families(&self) -> Vec<Family> {
        let kinship = self.shard.state.read().metadata.kinship();
        kinship.families()
    }
}
