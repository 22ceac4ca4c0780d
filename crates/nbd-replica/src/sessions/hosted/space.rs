//! Reserves disk space on the leader and the other replicas before a mutation is proposed. This is
//! where a write is refused when a disk is full.

use std::sync::Arc;
use std::time::Duration;

use nbd_relay::Failed;
use nbd_service::workers::run_blocking;
use nbd_store::{
    CommandHeader, CommandKind, ReadError, ReservationKind, ReservationResult, ShardReader,
    SpaceGauge, SpaceReservation, VolumeId,
};
use tracing::error;

use crate::disk::checkpoint_thread::CheckpointHandle;
use crate::disk::space::shard::ShardSpace;
use crate::limits::{SPACE_ATTEMPTS_MAX, SPACE_LOOKS_MAX};

/// Retry interval for a mutation that needs no new space but is blocked by a full disk. The
/// checkpoint that may unblock it is retried about once a second.
const HELD_UP_POLL: Duration = Duration::from_millis(200);

/// Reserves disk space for mutations.
#[derive(Debug, Clone)]
pub(crate) struct Room {
    pub(crate) space: Arc<SpaceGauge>,
    pub(crate) checkpoints: CheckpointHandle,
}

const fn admission_kind(header: &CommandHeader) -> ReservationKind {
    match header.kind {
        CommandKind::Trim => ReservationKind::Trim,
        CommandKind::WriteZeroes => ReservationKind::WriteZeroes { no_hole: header.no_hole },
        _ => ReservationKind::Write,
    }
}

fn failed(error: &ReadError) -> Failed {
    match error {
        // Applying the mutation would give the same error.
        ReadError::PastEnd => Failed::PastEnd,
        ReadError::UnknownVolume => Failed::Gone,
        error => {
            error!(%error, "cannot look for room");
            Failed::Io
        }
    }
}

impl Room {
    /// The fast path: reserves space if there is clearly enough. Never blocks.
    pub(super) fn admit_fast(
        &self,
        shard: &ShardSpace,
        header: &CommandHeader,
    ) -> Option<SpaceReservation> {
        let kind = admission_kind(header);
        let mut grant = self.space.admit_fast(header.offset, header.length, kind)?;
        shard.admit(&mut grant, kind).then_some(grant)
    }

    /// The slow path: counts the required space on the blocking pool, after a checkpoint if
    /// necessary.
    ///
    /// The first count may miss space that a trim is just freeing. So a mutation is refused only
    /// after a checkpoint that began after the mutation arrived.
    ///
    /// A mutation that needs no new space is never refused for lack of space. If checkpoints fail
    /// on full disks, it waits without a timeout.
    pub(super) async fn look(
        &self,
        shard: &ShardSpace,
        reader: &ShardReader,
        header: &CommandHeader,
    ) -> Result<SpaceReservation, Failed> {
        let (volume, offset, len) = (header.volume, header.offset, header.length);
        self.look_for(shard, reader, volume, (offset, len), admission_kind(header)).await
    }

    /// Like [`Self::reserve`], for any change of `len` bytes at `offset`.
    pub(crate) async fn look_for(
        &self,
        shard: &ShardSpace,
        reader: &ShardReader,
        volume: VolumeId,
        (offset, len): (u64, u64),
        kind: ReservationKind,
    ) -> Result<SpaceReservation, Failed> {
        let mut looks = 0;
        loop {
            let mut grant = self.look_here(reader, volume, (offset, len), kind).await?;
            if shard.admit(&mut grant, kind) {
                return Ok(grant);
            }
            // The reservation may include slots for chunks that already have one.
            let reader = reader.clone();
            let needed = move || reader.slots_needed(volume, offset, len, kind);
            let slots = run_blocking(needed).await.map_err(|error| failed(&error))?;
            grant.shrink_to(slots);
            if shard.admit(&mut grant, kind) {
                return Ok(grant);
            }
            // Release the reservation first, or the recount would treat it as used space.
            drop(grant);
            if slots == 0 {
                tokio::time::sleep(HELD_UP_POLL).await;
            } else if looks == SPACE_LOOKS_MAX {
                return Err(Failed::NoSpace);
            } else {
                looks += 1;
            }
            shard.look_again().await;
        }
    }

    /// Reserves space on this node's disk.
    async fn look_here(
        &self,
        reader: &ShardReader,
        volume: VolumeId,
        (offset, len): (u64, u64),
        kind: ReservationKind,
    ) -> Result<SpaceReservation, Failed> {
        let mut attempts = 0;
        loop {
            let reader = reader.clone();
            let look = move || reader.admit(volume, offset, len, kind);
            match run_blocking(look).await.map_err(|error| failed(&error))? {
                ReservationResult::Reserved(grant) => return Ok(grant),
                ReservationResult::Later => tokio::time::sleep(HELD_UP_POLL).await,
                ReservationResult::NoSpace if attempts > 0 => return Err(Failed::NoSpace),
                ReservationResult::NeedCheckpoint if attempts == SPACE_ATTEMPTS_MAX => {
                    return Err(Failed::NoSpace);
                }
                ReservationResult::NoSpace | ReservationResult::NeedCheckpoint => attempts += 1,
            }
            // A checkpoint that waits for repairs frees nothing, so the disk may only seem full.
            self.checkpoints.complete().await;
        }
    }
}
