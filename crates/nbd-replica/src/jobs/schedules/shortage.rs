//! Deletes the oldest automatic snapshots, one at a time, while a voter's disk is almost full.
//! Deletes none if even all of them together would not end the shortage.

use std::time::Duration;

use metrics::Counter;
use nbd_front::RunError;
use nbd_model::{EventKind, LogIndex, SnapshotInfo, VolumeId};
use nbd_replica_core::disk::space::shortage::Shortage;
use nbd_replica_core::sessions::hosted::HostedShard;
use nbd_rpc::v1::Event;
use nbd_service::workers::run_blocking;
use nbd_store::ShardReader;
use tokio::time::Instant;
use tracing::{info, warn};

use super::{CHECK_INTERVAL, delete_unused, deletion_counter, is_serving, plan};
use crate::history::History;
use crate::jobs::purge::can_free_space;

/// Snapshots to list under one lock of the shard.
const PAGE_SNAPSHOTS: usize = 512;

/// How long a shortage must last. One report can miss a deletion whose checkpoint has just begun.
const CONFIRMATION_DELAY: Duration = Duration::from_secs(1);

/// The pause after a futile search, as a multiple of its time. A shortage can last for days.
const SEARCH_PAUSE_FACTOR: u32 = 9;

/// Frees disk space for one shard.
pub(super) struct Relief<'a> {
    shard: &'a HostedShard,
    history: History,
    deleted: Counter,
}

impl<'a> Relief<'a> {
    pub(super) fn new(shard: &'a HostedShard, history: History) -> Self {
        Self { shard, history, deleted: deletion_counter(shard, "space") }
    }

    pub(super) async fn run(self) {
        let group = &self.shard.group;
        // The reports must cover this entry, so that they show the effect of earlier deletions.
        let mut awaited: Option<LogIndex> = None;
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            // Deleted volumes give way first.
            if !is_serving(self.shard) || can_free_space(group.reader()) {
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
                && self.delete_oldest(shortage).await != Ok(false)
            {
                awaited = Some(group.reader().applied());
            }
        }
    }

    /// Returns whether a snapshot was deleted.
    async fn delete_oldest(&self, shortage: Shortage) -> Result<bool, RunError> {
        let (reader, shard) = (self.shard.group.reader(), self.shard.group.shard());
        let Some(snapshot) = self.choose(shortage.missing_slots).await else { return Ok(false) };
        if !delete_unused(self.shard, &snapshot).await? {
            return Ok(false);
        }
        self.deleted.increment(1);
        let volume = reader.volume(snapshot.volume).map(|info| info.name);
        info!(
            target: "audit", who = "schedule", %shard, replica = %shortage.replica,
            volume = volume.as_deref(), snapshot = %snapshot.name,
            "deleted an automatic snapshot, because the disk of a replica is almost full"
        );
        let message = format!(
            "snapshot {} was deleted, because the disk of a replica is almost full",
            snapshot.name
        );
        let event = Event::of(EventKind::SnapshotDeleted, message).warning().of_shard(shard);
        self.history.record(event.of_volume(volume.as_deref().unwrap_or_default()));
        Ok(true)
    }

    /// Finds the oldest automatic snapshot whose deletion helps, if the shortage outlasts the
    /// search. The deletions must be able to free `slots` in total.
    async fn choose(&self, slots: u64) -> Option<SnapshotInfo> {
        let (group, started) = (&self.shard.group, Instant::now());
        let reader = group.reader().clone();
        let search = run_blocking(move || {
            let expendable = plan::expendable(all_snapshots(&reader));
            reader
                .stored()
                .oldest_freeable(&Vec::from_iter(expendable.iter().map(|it| it.id)), slots)
        });
        match search.await {
            Ok(Some(id)) => {
                return group.space().shortage().and_then(|_| group.reader().volume_snapshot(id));
            }
            Ok(None) => {}
            Err(error) => warn!(shard = %group.shard(), %error, "cannot find snapshots to delete"),
        }
        tokio::time::sleep(started.elapsed() * SEARCH_PAUSE_FACTOR).await;
        None
    }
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
