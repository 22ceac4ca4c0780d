//! The leader's task that flattens volumes.
//!
//! The log records which volumes are being flattened, and how far. The task proposes each step,
//! so a new leader simply continues. A step carries no data: each replica copies the chunks in its
//! next checkpoint. Like a write, a step needs a space reservation on all voters.
//!
//! [`room`] checks whether the replicas have the space for a whole flatten.

mod room;

use std::collections::BTreeMap;
use std::time::Duration;

use nbd_front::RunError;
use nbd_model::command::{encode_copy_inherited, encode_flatten_volume};
use nbd_model::limits::CHUNK_BYTES;
use nbd_model::{Outcome, VolumeId, VolumeInfo};
use nbd_rpc::v1::FlattenWait;
use nbd_service::workers::run_blocking;
use nbd_store::{ReadError, ShardReader};
use tokio::time::{Instant, timeout};
use tracing::{debug, info, warn};

use nbd_replica_core::sessions::hosted::HostedShard;

pub(crate) use self::room::{Shortfall, check_room};

/// Interval at which an idle task looks for work that no command has announced.
const POLL: Duration = Duration::from_secs(5);

/// Delay after a step has failed or found no space. The next attempt may run a checkpoint.
const RETRY_PAUSE: Duration = Duration::from_secs(2);

/// Delay before the task counts again for an automatic flatten that did not fit.
const RECOUNT_PAUSE: Duration = Duration::from_secs(60);

/// The least such delay, as a multiple of the count's time. The count of terabytes takes minutes.
const RECOUNT_PAUSE_FACTOR: u32 = 100;

/// How long the count for a flatten's progress may delay its first step. The rest is estimated.
const COUNT_TIME_MAX: Duration = Duration::from_secs(5);

/// Slots (256 MiB) after which the task waits for a checkpoint. Steps add almost nothing to the
/// log, so its limit would not keep them from outrunning the disk.
const UNFLUSHED_SLOTS_MAX: u64 = 4096;

/// Interval of a follower's checkpoints during a flatten. They keep each burst of copies short.
const FOLLOWER_CHECKPOINT: Duration = Duration::from_secs(4);

/// Why a flatten has not advanced.
#[derive(Debug, thiserror::Error)]
enum StepError {
    #[error("the flatten must wait")]
    Waits(FlattenWait),
    #[error(transparent)]
    Read(#[from] ReadError),
    #[error(transparent)]
    Run(#[from] RunError),
}

/// The state of the task while this replica leads.
#[derive(Debug)]
struct Flattener<'a> {
    shard: &'a HostedShard,
    /// The volumes that the task skips until the given time.
    paused: BTreeMap<VolumeId, Instant>,
    /// The volumes that get no automatic flatten until the given time. A user's flatten still runs.
    too_large: BTreeMap<VolumeId, Instant>,
    /// The slots of the steps since the task last waited for a checkpoint.
    unflushed_slots: u64,
}

/// Flattens the shard's volumes whenever this node leads. Runs until the node stops.
pub(crate) async fn run(shard: HostedShard) {
    let (stopping, mut route) = (shard.stopping.child_token(), shard.group.route());
    let each_term = async {
        loop {
            match timeout(FOLLOWER_CHECKPOINT, route.wait_for(|route| route.serving)).await {
                Ok(Ok(_)) => {}
                Ok(Err(_)) => return,
                Err(_) if shard.group.reader().flattening().is_empty() => continue,
                Err(_) => {
                    shard.hosting.reservations.checkpoints.request();
                    continue;
                }
            }
            let (paused, too_large) = (BTreeMap::new(), BTreeMap::new());
            Flattener { shard: &shard, paused, too_large, unflushed_slots: 0 }.lead().await;
            shard.hosting.flattens.retain(shard.group.reader(), &[]);
        }
    };
    stopping.run_until_cancelled(each_term).await;
}

impl Flattener<'_> {
    fn reader(&self) -> &ShardReader {
        self.shard.group.reader()
    }

    /// Gives each flatten one step in turn, until this replica no longer leads.
    async fn lead(mut self) {
        let mut route = self.shard.group.route();
        while route.borrow_and_update().serving {
            self.paused.retain(|_, until| *until > Instant::now());
            self.begin_automatic().await;
            let mut volumes = self.reader().flattening();
            self.shard.hosting.flattens.retain(self.shard.group.reader(), &volumes);
            volumes.retain(|volume| !self.paused.contains_key(&volume.id));
            if volumes.is_empty() {
                let pause = if self.paused.is_empty() { POLL } else { RETRY_PAUSE };
                tokio::select! {
                    _ = timeout(pause, self.shard.group.volumes_changed()) => {}
                    Ok(()) = route.changed() => {}
                }
            }
            for volume in &volumes {
                if let Err(error) = self.step(volume).await {
                    self.report(volume, &error);
                    self.paused.insert(volume.id, Instant::now() + RETRY_PAUSE);
                }
            }
        }
    }

    /// Begins to flatten a volume that alone keeps one of its deleted snapshots alive.
    async fn begin_automatic(&mut self) {
        self.too_large.retain(|_, until| *until > Instant::now());
        for volume in self.reader().rolled_back_to_deleted() {
            if self.too_large.contains_key(&volume) {
                continue;
            }
            // The free space includes what a running flatten has yet to copy.
            if !self.reader().flattening().is_empty() {
                return;
            }
            let began = Instant::now();
            if !room::is_ample(self.shard, volume).await {
                let pause = RECOUNT_PAUSE.max(began.elapsed() * RECOUNT_PAUSE_FACTOR);
                self.too_large.insert(volume, Instant::now() + pause);
                continue;
            }
            match self.shard.group.run(encode_flatten_volume(volume)).await {
                Ok(_) => info!(volume = volume.0, "flattening a volume to free its deleted parent"),
                Err(error) => return debug!(%error, "automatic flatten left to the next leader"),
            }
        }
    }

    async fn step(&mut self, volume: &VolumeInfo) -> Result<(), StepError> {
        let HostedShard { group, hosting, .. } = self.shard;
        let (flattens, reader, id) = (&hosting.flattens, group.reader().clone(), volume.id);
        if !flattens.is_counted(volume) {
            let until = Instant::now() + COUNT_TIME_MAX;
            let total = room::inherited_bytes(&reader, id, |_| Instant::now() < until).await?;
            flattens.set_total(volume, total);
        }
        // The end of each flatten would restart the pass of the resync, which might then never end.
        // The copies would also lengthen the passes, which would throttle clients.
        if group.write_throttle().has_resync() {
            return Err(StepError::Waits(FlattenWait::Resync));
        }
        let slots_max = flattens.step_slots();
        let step = run_blocking(move || reader.stored().next_flatten_step(id, slots_max)).await?;
        let Some(step) = step else { return Ok(()) };
        let bytes = step.slots * CHUNK_BYTES;
        flattens.pace(bytes).await;
        let reservation = hosting.reservations.reserve_slots(group.space(), step.slots).await;
        let reservation = reservation.ok_or(StepError::Waits(FlattenWait::Space))?;
        let outcome = group.run(encode_copy_inherited(&step)).await?;
        drop(reservation);
        // After a rejection, the volume was deleted or rolled back, or an earlier step came late.
        let Outcome::VolumeChanged(after) = outcome else { return Ok(()) };
        flattens.advance(volume, bytes);
        self.unflushed_slots += step.slots;
        if self.unflushed_slots >= UNFLUSHED_SLOTS_MAX {
            hosting.reservations.checkpoints.complete().await;
            self.unflushed_slots = 0;
        }
        if after.flatten_next.is_none() {
            info!(volume = id.0, name = %after.name, "flattened a volume");
            hosting.reservations.checkpoints.request();
        }
        Ok(())
    }

    fn report(&self, volume: &VolumeInfo, error: &StepError) {
        let wait = match error {
            StepError::Waits(wait) => *wait,
            StepError::Read(_) => FlattenWait::Metadata,
            StepError::Run(_) => return debug!(%error, "flatten left to the next leader"),
        };
        if !self.shard.hosting.flattens.set_wait(volume, wait) {
            return;
        }
        let name = &volume.name;
        match wait {
            FlattenWait::Space => warn!(%name, "flatten waits: a replica lacks disk space"),
            FlattenWait::Resync => info!(%name, "flatten waits for a resync"),
            _ => warn!(%name, %error, "flatten waits: cannot read the parent's metadata"),
        }
    }
}
