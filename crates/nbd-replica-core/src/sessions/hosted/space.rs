//! Reserves disk space on the leader and the other replicas before a mutation is proposed. This is
//! where a write is refused when a disk is full. The client gets `ENOSPC`.

use std::sync::Arc;
use std::time::Duration;

use nbd_model::limits::CHUNK_BYTES;
use nbd_model::{CommandHeader, CommandKind, VolumeId};
use nbd_relay::RequestFailure;
use nbd_service::workers::run_blocking;
use nbd_store::{
    ReadError, ReservationKind, ReservationResult, ShardReader, SpaceGauge, SpaceReservation,
};
use tokio::time::Instant;
use tracing::error;

use super::trim;
use crate::disk::checkpoint_thread::CheckpointHandle;
use crate::disk::range_pace::AdmittedRange;
use crate::disk::space::fence::Ticket;
use crate::disk::space::shard::ShardSpace;
use crate::limits::{RECLAIM_WAIT_MAX, SPACE_ATTEMPTS_MAX, SPACE_RECOUNTS_MAX};

/// Retry interval for a mutation that needs no new space but is blocked by a full disk. The
/// checkpoint that may unblock it is retried about once a second.
const BLOCKED_POLL: Duration = Duration::from_millis(200);

/// Reserves disk space for mutations.
#[derive(Debug, Clone)]
pub struct SpaceReservations {
    pub space: Arc<SpaceGauge>,
    pub checkpoints: CheckpointHandle,
}

/// A reservation that omits the chunks which already have a slot.
#[derive(Debug)]
pub(super) struct ExactReservation {
    _space: SpaceReservation,
    _range: AdmittedRange,
    /// Must be checked when the mutation is proposed.
    pub(super) ticket: Ticket,
    /// The disk has no space to zero the partly covered blocks of this trim.
    pub(super) keeps_edges: bool,
}

const fn reservation_kind(header: &CommandHeader) -> ReservationKind {
    match header.kind {
        CommandKind::Trim if trim::has_edges(header) => {
            ReservationKind::WriteZeroes { no_hole: false }
        }
        CommandKind::Trim => ReservationKind::Trim,
        CommandKind::WriteZeroes => ReservationKind::WriteZeroes { no_hole: header.no_hole },
        _ => ReservationKind::Write,
    }
}

fn failed(error: &ReadError) -> RequestFailure {
    match error {
        // Applying the mutation would give the same error.
        ReadError::PastEnd => RequestFailure::PastEnd,
        ReadError::UnknownVolume => RequestFailure::Gone,
        error => {
            error!(%error, "cannot reserve disk space");
            RequestFailure::Io
        }
    }
}

impl SpaceReservations {
    /// The fast path: reserves space if there is clearly enough. Never blocks. The
    /// reservation stays valid if a snapshot is taken.
    pub(super) fn try_reserve(
        &self,
        shard: &ShardSpace,
        header: &CommandHeader,
    ) -> Option<SpaceReservation> {
        let kind = reservation_kind(header);
        let mut reservation = self.space.try_reserve_shared(header.offset, header.length, kind)?;
        shard.try_count(&mut reservation, kind).then_some(reservation)
    }

    /// The slow path: counts the required space on the blocking pool, after a checkpoint if
    /// necessary.
    ///
    /// The first count may miss space that a trim is just freeing. So a mutation is refused only
    /// after a checkpoint that began after the mutation arrived. It also waits until the chunks of
    /// deleted or rolled back volumes are freed, and for some time for those of deleted snapshots.
    ///
    /// A mutation that needs no new space is never refused for lack of space. If checkpoints fail
    /// on full disks, it waits without a timeout.
    pub(super) async fn reserve(
        &self,
        shard: &ShardSpace,
        reader: &ShardReader,
        header: &CommandHeader,
        admitted: AdmittedRange,
    ) -> Result<ExactReservation, RequestFailure> {
        let (volume, range) = (header.volume, (header.offset, header.length));
        let ticket = shard.snapshots.ticket(volume).await;
        let reserve = |kind| self.reserve_range(shard, reader, volume, range, kind);
        let mut space = reserve(reservation_kind(header)).await;
        // Users trim to free space, so the edges must not make a trim fail.
        let keeps_edges = trim::has_edges(header) && matches!(space, Err(RequestFailure::NoSpace));
        if keeps_edges {
            space = reserve(ReservationKind::Trim).await;
        }
        Ok(ExactReservation { _space: space?, _range: admitted, ticket, keeps_edges })
    }

    /// Like `Self::reserve`, for any change of `len` bytes at `offset`. The caller must hold back
    /// the volume's snapshots until it has proposed the change; see [`crate::disk::space::fence`].
    pub async fn reserve_range(
        &self,
        shard: &ShardSpace,
        reader: &ShardReader,
        volume: VolumeId,
        (offset, len): (u64, u64),
        kind: ReservationKind,
    ) -> Result<SpaceReservation, RequestFailure> {
        let (mut recounts, arrived) = (0, Instant::now());
        loop {
            let mut reservation =
                self.reserve_locally(reader, volume, (offset, len), kind, arrived).await?;
            if shard.try_count(&mut reservation, kind) {
                return Ok(reservation);
            }
            // The reservation may include slots for chunks that already have one.
            let reader = reader.clone();
            let count = move || {
                let stored = reader.stored();
                Ok((stored.slots_needed(volume, offset, len, kind)?, stored.has_ended_branches()?))
            };
            let (slots, is_freeing) = run_blocking(count).await.map_err(|error| failed(&error))?;
            reservation.shrink_to(slots);
            if shard.count(&mut reservation, kind).await {
                return Ok(reservation);
            }
            // Release the reservation first, or the recount would treat it as used space.
            drop(reservation);
            // The other replicas free the same branches, and hurry if they lack space.
            let is_freeing = is_freeing && !self.space.checkpoint_lacks_space();
            if slots == 0 || is_freeing || self.awaits_reclaim(arrived) {
                tokio::time::sleep(BLOCKED_POLL).await;
            } else if recounts == SPACE_RECOUNTS_MAX {
                return Err(RequestFailure::NoSpace);
            } else {
                recounts += 1;
            }
            shard.recount().await;
        }
    }

    /// Reserves `slots` new slots on all voters. Returns `None` if they do not fit, even after a
    /// checkpoint and a recount.
    pub async fn reserve_slots(&self, shard: &ShardSpace, slots: u64) -> Option<SpaceReservation> {
        let reserve = || {
            let kind = ReservationKind::Write;
            let mut reservation = self.space.try_reserve(0, slots * CHUNK_BYTES, kind)?;
            shard.try_count(&mut reservation, kind).then_some(reservation)
        };
        if let Some(reservation) = reserve() {
            return Some(reservation);
        }
        self.checkpoints.complete().await;
        shard.recount().await;
        reserve()
    }

    /// Whether a mutation should wait, because deleted snapshots may still free space.
    fn awaits_reclaim(&self, arrived: Instant) -> bool {
        self.space.is_reclaimable()
            && !self.space.checkpoint_lacks_space()
            && arrived.elapsed() < RECLAIM_WAIT_MAX
    }

    /// Reserves space on this node's disk.
    async fn reserve_locally(
        &self,
        reader: &ShardReader,
        volume: VolumeId,
        (offset, len): (u64, u64),
        kind: ReservationKind,
        arrived: Instant,
    ) -> Result<SpaceReservation, RequestFailure> {
        let mut attempts = 0;
        loop {
            // Read this first, because the last step of reclaim may free the space meanwhile.
            let awaits_reclaim = self.awaits_reclaim(arrived);
            let reader = reader.clone();
            let reserve = move || reader.stored().reserve(volume, offset, len, kind);
            match run_blocking(reserve).await.map_err(|error| failed(&error))? {
                ReservationResult::Reserved(reservation) => return Ok(reservation),
                ReservationResult::RetryLater => tokio::time::sleep(BLOCKED_POLL).await,
                ReservationResult::NeedCheckpoint
                    if attempts == SPACE_ATTEMPTS_MAX && awaits_reclaim =>
                {
                    tokio::time::sleep(BLOCKED_POLL).await;
                }
                ReservationResult::NoSpace if attempts > 0 => return Err(RequestFailure::NoSpace),
                ReservationResult::NeedCheckpoint if attempts == SPACE_ATTEMPTS_MAX => {
                    return Err(RequestFailure::NoSpace);
                }
                ReservationResult::NoSpace | ReservationResult::NeedCheckpoint => attempts += 1,
            }
            // A checkpoint that waits for repairs frees nothing, so the disk may only seem full.
            self.checkpoints.complete().await;
        }
    }
}
