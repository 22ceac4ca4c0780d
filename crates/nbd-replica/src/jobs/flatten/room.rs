//! Decides whether a flatten should begin. Each step reserves its own space, so a wrong decision
//! only makes the flatten wait later.

use std::time::Duration;

use nbd_model::VolumeId;
use nbd_replica_core::sessions::hosted::HostedShard;
use nbd_service::workers::run_blocking;
use tokio::time::timeout;

/// Time for each of two counts. Both must fit into one attempt of a control call.
const COUNT_TIMEOUT: Duration = Duration::from_millis(500);

/// A flatten needs more bytes than the fullest voter has free.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Shortfall {
    pub(crate) needed: u64,
    pub(crate) free: u64,
}

/// Fails if the inherited data of `volume` clearly does not fit. Accepts a volume whose data takes
/// too long to count.
pub(crate) async fn check_room(shard: &HostedShard, volume: VolumeId) -> Result<(), Shortfall> {
    let size = shard.group.reader().parent_of(volume).map_or(0, |parent| parent.size);
    if size <= free_bytes(shard) {
        return Ok(());
    }
    let Ok(Some(needed)) = timeout(COUNT_TIMEOUT, inherited_bytes(shard, volume)).await else {
        return Ok(());
    };
    if needed > free_bytes(shard) {
        // The regular reports assume that each unflushed overwrite needs space.
        let recount = async {
            shard.hosting.reservations.checkpoints.attempt().await;
            shard.group.space().recount().await;
        };
        let _ = timeout(COUNT_TIMEOUT, recount).await;
    }
    let free = free_bytes(shard);
    if needed <= free { Ok(()) } else { Err(Shortfall { needed, free }) }
}

/// Whether a flatten of `volume` leaves at least half of the free space to clients.
pub(super) async fn is_ample(shard: &HostedShard, volume: VolumeId) -> bool {
    inherited_bytes(shard, volume).await.is_some_and(|needed| needed <= free_bytes(shard) / 2)
}

async fn inherited_bytes(shard: &HostedShard, volume: VolumeId) -> Option<u64> {
    let reader = shard.group.reader().clone();
    run_blocking(move || reader.stored().inherited_bytes(volume)).await.ok()
}

fn free_bytes(shard: &HostedShard) -> u64 {
    shard.hosting.reservations.space.available_bytes().min(shard.group.space().available_bytes())
}
