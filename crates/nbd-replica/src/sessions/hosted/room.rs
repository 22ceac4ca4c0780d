//! Room for a mutation, on the leader's disk and on those of the other replicas, looked for before
//! the mutation is proposed.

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
use crate::disk::space::ShardSpace;
use crate::limits::{SPACE_ATTEMPTS_MAX, SPACE_LOOKS_MAX};

/// Time between two looks at a mutation that needs no new space, but is held up by a full disk. The
/// checkpoint that may let it through comes about once a second.
const HELD_UP_POLL: Duration = Duration::from_millis(200);

/// Admits mutations on this node.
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
        // The log would say the same.
        ReadError::PastEnd => Failed::PastEnd,
        ReadError::UnknownVolume => Failed::Gone,
        error => {
            error!(%error, "cannot look for room");
            Failed::Io
        }
    }
}

impl Room {
    /// Room for a mutation, if it is plain that there is enough. Never blocks.
    pub(super) fn admit_fast(
        &self,
        shard: &ShardSpace,
        header: &CommandHeader,
    ) -> Option<SpaceReservation> {
        let kind = admission_kind(header);
        let mut grant = self.space.admit_fast(header.offset, header.length, kind)?;
        shard.admit(&mut grant, kind).then_some(grant)
    }

    /// Looks for room when it is not plain that there is enough: on the blocking pool, and behind a
    /// checkpoint when it takes one to know.
    ///
    /// The first look may come at a moment when what a trim gave back is on its way between two
    /// counts, so a refusal stands only behind a checkpoint that began after the mutation came.
    ///
    /// Mutations that need no new space are never refused for want of it. While disks are so full
    /// that no checkpoint succeeds, such mutations wait for as long as that takes.
    pub(super) async fn look(
        &self,
        shard: &ShardSpace,
        reader: &ShardReader,
        header: &CommandHeader,
    ) -> Result<SpaceReservation, Failed> {
        let (volume, offset, len) = (header.volume, header.offset, header.length);
        self.look_for(shard, reader, volume, (offset, len), admission_kind(header)).await
    }

    /// The same for a change of `len` bytes at `offset`, however it is brought about.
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
            // The grant may hold slots for chunks that have one already.
            let reader = reader.clone();
            let needed = move || reader.slots_needed(volume, offset, len, kind);
            let slots = run_blocking(needed).await.map_err(|error| failed(&error))?;
            grant.shrink_to(slots);
            if shard.admit(&mut grant, kind) {
                return Ok(grant);
            }
            // Without a grant in hand, which would count as space that this node lacks.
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

    /// Looks for room on this node's disk.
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
            // While a checkpoint waits for repairs, nothing is freed: a disk that looks full may
            // have room.
            self.checkpoints.complete().await;
        }
    }
}
