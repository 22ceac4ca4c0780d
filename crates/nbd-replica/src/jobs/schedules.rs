//! Takes and deletes automatic snapshots on the leader of a shard.
//!
//! - [`plan`]: decides which snapshots are due or expired.
//! - [`rotation`]: carries out the schedules of all volumes.
//! - [`shortage`]: deletes the oldest automatic snapshots while a disk is almost full.
//!
//! The log holds all state that matters, so a new leader simply continues. Deletions are never
//! forced, so the log rejects them for a snapshot that a client or a clone uses.

mod plan;
mod rotation;
mod shortage;

use std::time::Duration;

use metrics::{Counter, counter, gauge};
use nbd_front::RunError;
use nbd_model::{Outcome, SnapshotInfo, encode_delete_snapshot};
use nbd_replica_core::sessions::hosted::HostedShard;
use tracing::debug;

use self::rotation::Rotation;
use self::shortage::Relief;
use crate::config::SnapshotsWhenFull;
use crate::history::History;

/// Pause between two checks of the schedules, and of the free space.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// Runs until the node stops.
pub(crate) async fn run(shard: HostedShard, when_full: SnapshotsWhenFull, history: History) {
    let relief = async {
        if when_full == SnapshotsWhenFull::Delete {
            Relief::new(&shard, history).run().await;
        }
    };
    // A snapshot can wait for a checkpoint that lacks space. That must not delay the deletions.
    let all = async { tokio::join!(Rotation::new(&shard).run(), relief, count_overdue(&shard)) };
    shard.stopping.run_until_cancelled(all).await;
}

/// Runs beside the rotation, which may be stuck in the snapshot that is overdue.
async fn count_overdue(shard: &HostedShard) {
    let overdue = gauge!("snapshots_automatic_overdue", "shard" => shard.group.shard().to_string());
    loop {
        overdue.set(shard.due.overdue().values().map(|(_, count)| count).sum::<u32>());
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}

/// Whether this replica leads, and has applied the entries of earlier leaders.
fn is_serving(shard: &HostedShard) -> bool {
    shard.group.route().borrow().serving
}

fn deletion_counter(shard: &HostedShard, reason: &'static str) -> Counter {
    let shard = shard.group.shard().to_string();
    counter!("snapshots_automatic_deleted_total", "shard" => shard, "reason" => reason)
}

/// Deletes a snapshot, unless it is in use or kept. Returns whether it was deleted.
async fn delete_unused(shard: &HostedShard, snapshot: &SnapshotInfo) -> Result<bool, RunError> {
    // The log would reject the deletion too, but each attempt costs an entry.
    let reader = shard.group.reader();
    if reader.sessions_of(snapshot.id) > 0 || !reader.clones_of(snapshot.id).is_empty() {
        return Ok(false);
    }
    // The log does not look at labels, and a user may have kept the snapshot since it was chosen.
    let _labels = shard.snapshot_expiry.write().await;
    let current = shard.read_as_leader(|| reader.volume_snapshot(snapshot.id)).await?;
    if !current.is_some_and(|it| it.may_expire()) {
        return Ok(false);
    }
    let outcome = shard.group.run(encode_delete_snapshot(snapshot.id, false)).await?;
    debug!(volume = %snapshot.volume.0, name = %snapshot.name, ?outcome, "automatic deletion");
    Ok(matches!(outcome, Outcome::SnapshotDeleted { .. }))
}
