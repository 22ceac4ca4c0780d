//! Frees deleted volumes when their time has ended, and earlier if the shard needs their room.

use std::time::Duration;

use nbd_front::{RunError, unix_time_ms};
use nbd_model::command::GuardedDelete;
use nbd_model::limits::CHUNK_BYTES;
use nbd_model::{EventKind, LogIndex, Outcome, VolumeInfo};
use nbd_replica_core::sessions::hosted::HostedShard;
use nbd_rpc::v1::Event;
use nbd_store::{ShardReader, VolumeOrder};
use tokio::time::sleep;
use tracing::info;

use crate::history::History;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The most volumes that one check frees.
const PURGES_MAX: usize = 256;

/// The most shards that take turns. The shards of a node all see the shortage of its disk.
const TURNS: u32 = 8;

/// What the leader knows about a shortage of space.
#[derive(Default)]
struct Watch {
    /// The reports must cover this entry, so that they show the effect of earlier purges.
    awaited: Option<LogIndex>,
    /// The number of checks in a row that have seen the shortage.
    checks: u32,
}

/// Runs until the node stops.
pub(crate) async fn run(shard: HostedShard, history: History) {
    let work = async {
        let mut watch = Watch::default();
        loop {
            sleep(CHECK_INTERVAL).await;
            let is_serving = shard.group.route().borrow().serving;
            // A command may take effect although it fails.
            if !is_serving || check(&shard, &history, watch.missing_bytes(&shard)).await != Ok(0) {
                watch = Watch::default();
            }
        }
    };
    shard.stopping.run_until_cancelled(work).await;
}

impl Watch {
    /// The bytes that a replica lacks. 0 until the shortage has lasted for some checks.
    fn missing_bytes(&mut self, HostedShard { group, .. }: &HostedShard) -> u64 {
        let index = *self.awaited.get_or_insert_with(|| group.reader().applied());
        let shortage = group.space().shortage().filter(|it| it.reclaimed >= Some(index));
        self.checks = shortage.map_or(0, |_| self.checks.saturating_add(1));
        let has_lasted = self.checks >= 2 * (1 + group.shard().0 % TURNS);
        shortage.filter(|_| has_lasted).map_or(0, |it| it.missing_slots * CHUNK_BYTES)
    }
}

/// Returns about how many bytes it has freed.
async fn check(shard: &HostedShard, history: &History, missing: u64) -> Result<u64, RunError> {
    let (reader, mut freed) = (shard.group.reader(), 0);
    // An undelete that waits for its redirect has asked in time.
    for volume in reader.deleted_volumes(PURGES_MAX).iter().filter(|it| it.wanted.is_none()) {
        let is_due = volume.kept_until_ms <= unix_time_ms();
        let is_in_the_way = reader.crowds_shard(volume.id);
        let may_go = is_due || is_in_the_way || missing > freed;
        let bytes = if may_go { used_bytes(reader, volume) } else { 0 };
        let early = match (is_due, is_in_the_way, bytes) {
            (true, ..) => None,
            (_, true, _) => Some("its shard has too many volumes or snapshots"),
            (.., 1..) => Some("the disk of a replica is almost full"),
            _ => continue,
        };
        purge(shard, history, volume, early).await?;
        freed += bytes;
    }
    Ok(freed)
}

fn used_bytes(reader: &ShardReader, volume: &VolumeInfo) -> u64 {
    reader.sort_value(VolumeOrder::Allocated, volume) + reader.preserved_bytes(volume.id)
}

/// Whether a deleted volume can still give way when space is short.
pub(crate) fn can_free_space(reader: &ShardReader) -> bool {
    reader.deleted_volumes(PURGES_MAX).iter().any(|volume| used_bytes(reader, volume) > 0)
}

/// `early` says why the volume cannot wait until its time has ended.
async fn purge(
    shard: &HostedShard,
    history: &History,
    volume: &VolumeInfo,
    early: Option<&str>,
) -> Result<(), RunError> {
    let outcome = shard.group.run(GuardedDelete::purge(volume.id, volume.name_id).encode()).await?;
    if let Outcome::VolumeDeleted { .. } = outcome {
        let why = early.unwrap_or("its time has ended");
        info!(volume = volume.id.0, name = %volume.name, why, "freed a deleted volume");
        let message = format!("the deleted volume is gone for good, because {why}");
        let event =
            Event { is_warning: early.is_some(), ..Event::of(EventKind::VolumePurged, message) };
        history.record(event.of_volume(&volume.name).of_shard(shard.group.shard()));
    }
    Ok(())
}
