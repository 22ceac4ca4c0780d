//! What a resync must know about finished flattens. `nbd_shard::resync` has the rules.

use nbd_model::{FormatLevel, LogIndex, ShardId, VolumeId};

use super::reader::ShardReader;
use super::snapshot;
use crate::transfer::ShardSnapshot;

impl ShardReader {
    /// No later entry has ended a flatten. After a start or a resync, this is the index of the
    /// checkpoint, because the store does not record older flattens.
    #[must_use]
    pub fn last_flatten(&self) -> LogIndex {
        let metadata = &self.shard.state.read().metadata;
        let has_flattens = metadata.members.level >= FormatLevel::SNAPSHOTS;
        if has_flattens { metadata.last_flatten } else { LogIndex::ZERO }
    }
}

impl ShardSnapshot {
    /// The branches in use that may have been flattened, in any order and with duplicates. Empty if
    /// the snapshot is malformed, which its installation reports.
    #[must_use]
    pub fn flattened_branches(&self, shard: ShardId) -> Vec<VolumeId> {
        let has_flattens = snapshot::level_of(self) >= Some(FormatLevel::SNAPSHOTS);
        let Some(metadata) = has_flattens.then(|| snapshot::decode(shard, self)).flatten() else {
            return Vec::new();
        };
        let live = metadata.volumes.iter().filter(|it| it.has_inherited && it.parent.is_none());
        // A branch without a volume does not show whether it began with a parent.
        let ended = metadata.snapshots.records().map(|record| &record.info);
        let ended =
            ended.filter(|it| it.parent.is_none() && !metadata.volumes.has_branch(it.branch));
        live.map(|volume| volume.branch).chain(ended.map(|snapshot| snapshot.branch)).collect()
    }
}
