//! Checks that splits leave each name, id and family with exactly one shard.

use anyhow::ensure;
use nbd_model::{HashRange, IdRanges, ShardId, VolumeId, VolumeInfo};
use nbd_store::ShardReader;

use super::Census;

impl Census {
    /// Checks the newest state of a shard, which has these `volumes`.
    pub(super) fn check_catalogue(
        &self,
        reader: &ShardReader,
        volumes: &[VolumeInfo],
    ) -> anyhow::Result<()> {
        let (shard, lineage) = (reader.shard(), reader.lineage());
        let (snapshots, _) = reader.snapshots_after(VolumeId(0), usize::MAX);
        let of_volumes = volumes.iter().map(|it| (&it.name, [it.id, it.id, it.branch], it.parent));
        let of_snapshots =
            snapshots.iter().map(|it| (&it.name, [it.id, it.volume, it.branch], it.parent));
        for (name, ids, parent) in of_volumes.chain(of_snapshots) {
            for id in ids.into_iter().chain(parent) {
                ensure!(lineage.owns_id(shard, id), "{name} is separated from its family at {id}");
            }
        }
        for (other, state) in self.shards.iter().filter(|(other, _)| **other != shard) {
            for VolumeInfo { name, .. } in volumes {
                ensure!(!state.names.contains(name), "shard {other} has a volume {name} too");
            }
        }
        Ok(())
    }

    /// Compares a replica with the others on its node.
    pub(super) fn check_apart(&self, node: usize, reader: &ShardReader) -> anyhow::Result<()> {
        let (shard, (hashes, ids)) = (reader.shard(), stored_property(reader));
        let others = self.readers[&node].iter().filter(|other| other.shard() != shard);
        for other in others.filter(|other| other.formation().is_some()) {
            let (other_hashes, other_ids) = stored_property(other);
            ensure!(
                !hashes.overlaps(&other_hashes) && !ids.overlaps(&other_ids),
                "the shards {shard} and {} overlap on node {node}",
                other.shard()
            );
        }
        for VolumeInfo { id, name, .. } in reader.volumes() {
            ensure!(
                reader.owns_rows_of(id),
                "shard {shard} lost the rows of {name} on node {node}"
            );
        }
        Ok(())
    }

    /// Checks that all splits have ended, and that the map has exactly their shards.
    pub(super) fn check_splits_ended(&self) -> anyhow::Result<()> {
        for (id, shard) in &self.shards {
            ensure!(shard.lineage.running_split().is_none(), "the split of shard {id} runs on");
        }
        let listed: Vec<ShardId> =
            self.map.iter().flat_map(|it| it.shards.keys()).copied().collect();
        ensure!(listed == self.shards(), "the map has the shards {listed:?}");
        Ok(())
    }
}

/// What a replica would own after a crash. That includes a split without its checkpoint.
fn stored_property(reader: &ShardReader) -> (HashRange, IdRanges) {
    let (shard, lineage) = (reader.shard(), reader.lineage());
    let (hashes, ids) = (lineage.hashes(shard), lineage.ids(shard));
    match lineage.splits().last().filter(|_| reader.has_unstored_split()) {
        // Each overlap with the new shard or its descendants shows in its first hash or its ids.
        Some(split) => {
            (HashRange { last: split.origin.first_hash, ..hashes }, ids.union(&split.ids))
        }
        None => (hashes, ids),
    }
}
