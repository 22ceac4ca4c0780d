//! The leader's task that confirms or discards the snapshots of a cut whose coordinator has
//! stopped. [`protocol::settle`] decides. A shard without pending snapshots calls no other shard.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use metrics::counter;
use nbd_model::cut::protocol::{self, Failure, Settlement};
use nbd_model::cut::{CutSnapshot, PENDING_MAX};
use nbd_model::{ShardId, VolumeId};
use nbd_replica_core::sessions::hosted::HostedShard;
use tokio::time::{Instant, sleep};
use tracing::{debug, info};

use crate::cuts::{CutCalls, Leaders};

/// The pause between two rounds.
const ROUND_PAUSE: Duration = Duration::from_secs(1);

/// Runs until the shard stops.
pub(super) async fn run(shard: HostedShard, leaders: Leaders) {
    shard.stopping.run_until_cancelled(watch(&shard, &leaders)).await;
}

async fn watch(shard: &HostedShard, leaders: &Leaders) {
    // Followers measure too, so that a change of the leader does not restart the wait.
    let mut first_seen = BTreeMap::<VolumeId, Instant>::new();
    loop {
        sleep(ROUND_PAUSE).await;
        let (mut pending, now) = (shard.group.reader().pending_snapshots(), Instant::now());
        let since = |id| first_seen.get(&id).copied().unwrap_or(now);
        let updated = pending.iter().map(|it| (it.id, since(it.id))).collect();
        pending.retain(|it| now - since(it.id) >= PENDING_MAX);
        first_seen = updated;
        let leads = shard.group.route().borrow().serving;
        if leads {
            settle_all(shard.group.shard(), leaders, pending).await;
        }
    }
}

async fn settle_all(shard: ShardId, leaders: &Leaders, mut overdue: Vec<CutSnapshot>) {
    // A first snapshot needs no other shard, and the others wait for it.
    overdue.sort_by_key(|it| it.volume != it.cut.first);
    let (calls, mut silent) = (CutCalls::new(leaders), BTreeSet::new());
    for snapshot in overdue {
        if silent.contains(&snapshot.cut.first_shard) {
            continue;
        }
        let (group, volume) = (snapshot.cut.id, snapshot.volume.0);
        let result = match protocol::settle(&calls, shard, snapshot).await {
            Ok(Settlement::Confirmed) => "confirmed",
            Ok(Settlement::Discarded) => "discarded",
            Ok(Settlement::Undecided) => continue,
            Err(failure) => {
                debug!(%shard, %group, volume, ?failure, "cannot settle a pending snapshot");
                if let Failure::Call(other, _) = failure {
                    silent.insert(other);
                }
                continue;
            }
        };
        info!(%shard, %group, volume, result, "settled a snapshot of an unfinished group");
        counter!("snapshot_group_settled_total", "result" => result).increment(1);
    }
}
