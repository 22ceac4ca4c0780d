//! Decides whether a flatten should begin. Each step reserves its own space, so a wrong decision
//! only makes the flatten wait later.

use std::time::Duration;

use nbd_model::limits::CHUNK_BYTES;
use nbd_model::{FlattenStep, VolumeId};
use nbd_replica_core::sessions::hosted::HostedShard;
use nbd_service::workers::run_blocking;
use nbd_store::{ReadError, ShardReader};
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
    if parent_size(shard.group.reader(), volume) <= free_bytes(shard) {
        return Ok(());
    }
    let count = inherited_bytes(shard.group.reader(), volume, |_| true);
    let Ok(Ok(needed)) = timeout(COUNT_TIMEOUT, count).await else { return Ok(()) };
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
    let (reader, fits) = (shard.group.reader(), |bytes| bytes <= free_bytes(shard) / 2);
    fits(parent_size(reader, volume)) || inherited_bytes(reader, volume, fits).await.is_ok_and(fits)
}

/// Counts the bytes that a flatten has yet to copy, page by page. Once `goes_on` rejects the count
/// so far, the rest of the parent is assumed to be like the counted part.
pub(super) async fn inherited_bytes(
    reader: &ShardReader,
    volume: VolumeId,
    goes_on: impl Fn(u64) -> bool,
) -> Result<u64, ReadError> {
    let (mut next, mut counted, mut slots) = (None, 0, 0);
    loop {
        let local = reader.clone();
        let page = run_blocking(move || local.stored().inherited_page(volume, next)).await?;
        let Some(FlattenStep { first, end, slots: found, .. }) = page else { break };
        (next, counted, slots) = (Some(end), counted + end.0 - first.0, slots + found);
        if !goes_on(slots * CHUNK_BYTES) {
            let rest = parent_size(reader, volume).div_ceil(CHUNK_BYTES).saturating_sub(end.0);
            slots += (slots * rest).checked_div(counted).unwrap_or(0);
            break;
        }
    }
    Ok(slots * CHUNK_BYTES)
}

fn parent_size(reader: &ShardReader, volume: VolumeId) -> u64 {
    reader.parent_of(volume).map_or(0, |parent| parent.size)
}

fn free_bytes(shard: &HostedShard) -> u64 {
    shard.hosting.reservations.space.available_bytes().min(shard.group.space().available_bytes())
}
