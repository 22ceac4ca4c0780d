//! What a resync must know about finished flattens. `nbd_shard::resync` has the rules.

use nbd_model::{EntryId, FormatLevel, LogIndex, ShardId, VolumeId};

use super::reader::ShardReader;
use super::snapshot;
use crate::transfer::ShardSnapshot;

impl ShardReader {
    /// The stored chunks show no later split, and the end of no later flatten. After a start, this
    /// is the index of the checkpoint, because the store does not record older flattens. A resync
    /// raises it to the snapshot of its source, so it can exceed the applied index.
    #[must_use]
    pub fn last_flatten(&self) -> LogIndex {
        let state = self.shard.state.read();
        let has_flattens = state.metadata.members.level >= FormatLevel::SNAPSHOTS;
        let own = if has_flattens { state.metadata.last_flatten } else { LogIndex::ZERO };
        own.max(state.sources.upto.index)
    }

    /// The last entry of the newest snapshot for which a resync has changed chunks here. It is
    /// committed, although the current leader may not know that.
    #[must_use]
    pub fn newest_source(&self) -> EntryId {
        self.shard.state.read().sources.upto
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
