//! Deletes the oldest automatic snapshots, one at a time, while a voter's disk is almost full.

use std::time::Duration;

use metrics::Counter;
use nbd_front::RunError;
use nbd_model::{LogIndex, ReplicaId, SnapshotInfo, VolumeId};
use nbd_store::ShardReader;
use tracing::info;

use super::{CHECK_INTERVAL, delete_unused, deletion_counter, is_serving, plan};
use crate::sessions::hosted::HostedShard;

/// Snapshots to list under one lock of the shard.
const PAGE_SNAPSHOTS: usize = 512;

/// How long a shortage must last. One report can miss a deletion whose checkpoint has just begun.
const CONFIRMATION_DELAY: Duration = Duration::from_secs(1);

/// Frees disk space for one shard.
pub(super) struct Relief<'a> {
    shard: &'a HostedShard,
    deleted: Counter,
}

impl<'a> Relief<'a> {
    pub(super) fn new(shard: &'a HostedShard) -> Self {
        Self { shard, deleted: deletion_counter(shard, "space") }
    }

    pub(super) async fn run(self) {
        let group = &self.shard.group;
        // The reports must cover this entry, so that they show the effect of earlier deletions.
        let mut awaited: Option<LogIndex> = None;
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            if !is_serving(self.shard) {
                awaited = None;
                continue;
            }
            let index = *awaited.get_or_insert_with(|| group.reader().applied());
            let current = || group.space().shortage().filter(|it| it.reclaimed >= Some(index));
            if current().is_none() {
                continue;
            }
            tokio::time::sleep(CONFIRMATION_DELAY).await;
            let Some(shortage) = current() else { continue };
            // An interrupted deletion may still take effect.
            if group.reader().preserved_total() > 0
                && self.delete_oldest(shortage.replica).await != Ok(false)
            {
                awaited = Some(group.reader().applied());
            }
        }
    }

    /// Returns whether a snapshot was deleted. `full` is the replica that lacks space.
    async fn delete_oldest(&self, full: ReplicaId) -> Result<bool, RunError> {
        let (reader, shard) = (self.shard.group.reader(), self.shard.group.shard());
        for snapshot in plan::expendable(all_snapshots(reader)) {
            // The snapshots of a volume without preserved data occupy no space.
            if reader.preserved_bytes(snapshot.volume) > 0
                && !is_own_parent(reader, &snapshot)
                && delete_unused(self.shard, &snapshot).await?
            {
                self.deleted.increment(1);
                let volume = reader.volume(snapshot.volume).map(|info| info.name);
                info!(
                    target: "audit", who = "schedule", %shard, replica = %full,
                    volume = volume.as_deref(), snapshot = %snapshot.name,
                    "deleted an automatic snapshot, because the disk of a replica is almost full"
                );
                return Ok(true);
            }
        }
        Ok(false)
    }
}

/// Whether its volume, or a snapshot of that volume, inherits from `snapshot` after a rollback. A
/// deletion would then only hide the snapshot, and free nothing.
fn is_own_parent(reader: &ShardReader, snapshot: &SnapshotInfo) -> bool {
    let parent = Some(snapshot.id);
    reader.volume(snapshot.volume).is_some_and(|volume| volume.parent == parent)
        || reader.snapshots_of(snapshot.volume).iter().any(|other| other.parent == parent)
}

/// The snapshots of all volumes, oldest first.
fn all_snapshots(reader: &ShardReader) -> Vec<SnapshotInfo> {
    let mut all: Vec<SnapshotInfo> = Vec::new();
    loop {
        let after = all.last().map_or(VolumeId(0), |last| last.id);
        let (page, more) = reader.snapshots_after(after, PAGE_SNAPSHOTS);
        all.extend(page);
        if !more {
            return all;
        }
    }
}
