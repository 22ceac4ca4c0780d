//! The checkpoint thread, which owns the data file and the metadata database.
//!
//! The thread flushes data from the log to the data file, and stores chunks from peers. It also
//! prefills a spare log segment, measures free space, frees the slots of deleted snapshots and
//! volumes, and returns unused space to the file system. It lends slots to the log for direct
//! writes.
//!
//! A checkpoint runs when enough log has accumulated, or when dirty data reaches its age limit.
//! A full log, a space reservation, a deletion and shutdown also request one. A damaged
//! block that was partly overwritten blocks the checkpoint (see `BlockedCheckpoint`). The thread
//! then retries until it succeeds.
//!
//! Jobs such as [`CheckpointHandle::write_chunks`] run in order between checkpoints. At most
//! `JOBS_PER_BATCH` jobs run before a checkpoint that is due.

mod jobs;

use std::collections::VecDeque;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use nbd_log::log::SegmentPool;
use nbd_model::limits::BLOCKS_PER_CHUNK;
use nbd_model::{NodeName, ShardId};
use nbd_service::workers::{Wakeup, Worker, pause};
use nbd_shard::Checkpointed;
use nbd_store::{
    CheckpointError, Checkpointer, ChunkKey, DamagedChunk, PartialDamagePolicy, RecoveredShard,
    SpaceGauge,
};
use parking_lot::Mutex;
use tokio::sync::{Semaphore, mpsc, watch};
use tracing::{debug, info, warn};

pub use self::jobs::EmptyShard;
use self::jobs::Job;
pub use self::jobs::JobError;
use super::blocked_checkpoint::BlockedCheckpoint;
use crate::disk::failure::Failure;
use crate::disk::pacer::Pacer;
use crate::disk::prefill::{Prefiller, STEP_INTERVAL};
use crate::disk::range_pace::RangePace;
use crate::disk::space::recall::{RecallSignals, SlotRecall};
use crate::disk::space::reclaim::ReclaimPace;
use crate::disk::space::returns::SpaceReturns;
use crate::metrics::CheckpointMetrics;
use crate::running::RunningReplicas;

/// Interval between checks of the log size and the free disk space.
const POLL: Duration = Duration::from_millis(200);

/// Delay before retrying a checkpoint that ran out of space.
const NO_SPACE_WAIT: Duration = Duration::from_secs(1);

/// Longest time that checkpoints wait for chunks to be restored from other replicas. Restoring
/// takes seconds if any replica has a good copy.
const RESTORE_MAX: Duration = Duration::from_secs(30);

/// Capacity of the job queue. A job holds one batch of a resync at most.
/// Callers wait while the queue is full.
const JOBS_MAX: usize = 8;

/// Jobs to run before the thread checks whether a checkpoint is due.
const JOBS_PER_BATCH: usize = 4;

/// Capacity of the repair queue. If the queue overflows, the scrub finds the dropped chunks later.
pub const REPAIR_QUEUE_MAX: usize = 1024;

#[derive(Default)]
struct PendingWork {
    /// Sequence number of the latest checkpoint request.
    requested: u64,
    stop: bool,
    /// At most [`JOBS_MAX`].
    jobs: VecDeque<Job>,
    /// The thread has exited.
    ended: bool,
}

struct Shared {
    pending: Mutex<PendingWork>,
    wake: Wakeup,
    /// The latest request that a finished attempt covers, even if the attempt failed.
    done: watch::Sender<u64>,
    /// A checkpoint waits until damaged chunks are restored: see [`BlockedCheckpoint`].
    is_blocked: AtomicBool,
    /// The node is stopping.
    is_stopping: AtomicBool,
    /// One permit for each free position in the job queue.
    job_permits: Arc<Semaphore>,
    recall: RecallSignals,
    ranges: RangePace,
}

/// Requests checkpoints and submits jobs.
#[derive(Clone)]
pub struct CheckpointHandle {
    shared: Arc<Shared>,
}

impl fmt::Debug for CheckpointHandle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CheckpointHandle").finish_non_exhaustive()
    }
}

impl Default for CheckpointHandle {
    fn default() -> Self {
        Self::new()
    }
}

impl CheckpointHandle {
    pub fn new() -> Self {
        let shared = Shared {
            pending: Mutex::default(),
            wake: Wakeup::default(),
            done: watch::Sender::new(0),
            is_blocked: AtomicBool::new(false),
            is_stopping: AtomicBool::new(false),
            job_permits: Arc::new(Semaphore::new(JOBS_MAX)),
            recall: RecallSignals::default(),
            ranges: RangePace::default(),
        };
        Self { shared: Arc::new(shared) }
    }

    pub(crate) fn recall_signals(&self) -> &RecallSignals {
        &self.shared.recall
    }

    pub(crate) fn range_pace(&self) -> &RangePace {
        &self.shared.ranges
    }

    pub(super) fn is_idle(&self) -> bool {
        let pending = self.shared.pending.lock();
        pending.requested == *self.shared.done.borrow() && !pending.stop && pending.jobs.is_empty()
    }

    /// Whether a caller waits for the thread, or soon will.
    fn is_awaited(&self) -> bool {
        !self.is_idle() || self.shared.is_stopping.load(Ordering::Acquire)
    }

    /// Requests a checkpoint without waiting for it.
    pub fn request(&self) {
        let mut pending = self.shared.pending.lock();
        if pending.requested == *self.shared.done.borrow() {
            pending.requested += 1;
            self.shared.wake.notify();
        }
    }

    /// Requests a checkpoint that begins after this call. Returns the number of the request.
    pub(crate) fn request_another(&self) -> u64 {
        let mut pending = self.shared.pending.lock();
        pending.requested += 1;
        self.shared.wake.notify();
        pending.requested
    }

    /// Requests a checkpoint. Waits until an attempt that began after this call has finished, or
    /// the thread has exited. If space is short, also waits briefly for the slots of the log.
    pub async fn attempt(&self) {
        let mut done = self.shared.done.subscribe();
        let target = self.request_another();
        let _ = done.wait_for(|done| *done >= target).await;
        while self.shared.recall.will_free_space() {
            tokio::time::sleep(POLL).await;
        }
    }

    /// Like [`Self::attempt`], but retries while damaged chunks block the checkpoint, because such
    /// an attempt frees nothing. Takes at most slightly longer than `RESTORE_MAX`.
    pub async fn complete(&self) {
        self.attempt().await;
        while self.shared.is_blocked.load(Ordering::Acquire) {
            tokio::time::sleep(POLL).await;
            self.attempt().await;
        }
    }

    /// Announces shutdown. From now on, a checkpoint that runs out of space does not fail the node.
    pub fn begin_shutdown(&self) {
        self.shared.is_stopping.store(true, Ordering::Release);
    }

    /// Stops the thread after a final checkpoint.
    pub fn stop(&self) {
        self.shared.pending.lock().stop = true;
        self.shared.wake.notify();
    }
}

/// Releases all waiting callers when the thread exits, even by a panic.
struct ExitGuard(CheckpointHandle);

impl Drop for ExitGuard {
    fn drop(&mut self) {
        let shared = &self.0.shared;
        shared.job_permits.close();
        let jobs = {
            let mut pending = shared.pending.lock();
            pending.ended = true;
            std::mem::take(&mut pending.jobs)
        };
        drop(jobs);
        shared.is_blocked.store(false, Ordering::Release);
        shared.done.send_replace(u64::MAX);
    }
}

pub struct CheckpointThread {
    pub checkpointer: Checkpointer,
    pub segments: Arc<SegmentPool>,
    pub space: Arc<SpaceGauge>,
    pub replicas: RunningReplicas,
    pub handle: CheckpointHandle,
    /// The repair queue, for damaged chunks that a checkpoint finds.
    pub damaged: mpsc::Sender<ChunkKey>,
    /// Takes the replicas that splits create. A node has too few replicas to fill it.
    pub new_shards: mpsc::Sender<RecoveredShard>,
    pub failure: Failure,
}

/// The work for one iteration of the thread's loop.
struct WorkBatch {
    requested: u64,
    stop: bool,
    jobs: Vec<Job>,
}

enum CheckpointResult {
    Finished,
    NoSpace,
    /// These chunks have to be restored first.
    Damaged(Vec<DamagedChunk>),
}

impl CheckpointThread {
    /// Starts the thread. Its name includes the node name, for log lines.
    pub fn spawn(self, node: &NodeName) -> std::io::Result<Worker> {
        let name = format!("{node}:checkpoint");
        // Register on the caller's thread, which selects the service that owns the metrics.
        let metrics = CheckpointMetrics::new();
        Worker::spawn(name, self.run(metrics))
    }

    async fn run(mut self, metrics: CheckpointMetrics) {
        let _exit_guard = ExitGuard(self.handle.clone());
        metrics.gauges(&self.segments, &self.space, self.checkpointer.lent_slots());
        let mut dirty_since = None;
        let mut blocked: Option<BlockedCheckpoint> = None;
        let mut returns = SpaceReturns::new(Instant::now());
        let mut reclaim = ReclaimPace::new(Instant::now());
        let mut deletions = ReclaimPace::new(Instant::now());
        let mut recall = SlotRecall::new(Instant::now());
        let mut prefiller = Prefiller::new(Arc::clone(&self.segments));
        loop {
            let poll = reclaim.take_pause(Instant::now()).map_or(POLL, |pause| pause.min(POLL));
            let WorkBatch { requested, stop, jobs } = self.wait(&mut prefiller, poll).await;
            if self.failure.is_set() {
                return;
            }
            if jobs.is_empty() && !stop {
                prefiller.step();
            } else {
                prefiller.finish();
            }
            for job in jobs {
                if let (Some(restored), Some(blocked)) = (self.run_job(job), &mut blocked) {
                    blocked.note_restored(restored);
                }
            }
            self.continue_deletion(&mut deletions);
            if let Err(error) = self.checkpointer.keep_spare_file() {
                self.fail_if_fatal(&error, "allocating the spare file");
            }
            if let Err(error) = self.space.reserve_log_and_refresh() {
                warn!(%error, "cannot measure free disk space, or reserve it for the log");
            }
            let asked = requested > *self.handle.shared.done.borrow();
            if self.checkpointer.dirty_log_bytes() == 0 {
                dirty_since = None;
            } else {
                dirty_since.get_or_insert_with(Instant::now);
            }
            let age_max = self.checkpointer.dirty_age_max();
            let aged = dirty_since.is_some_and(|since: Instant| since.elapsed() >= age_max);
            let deleted = self.replicas.all().iter().any(|it| it.group.reader().has_deletions());
            let aged = reclaim.needs_checkpoint(Instant::now(), deleted) || aged;
            let aged = self.exchange_slots(&mut recall) || aged;
            // A blocked checkpoint is always due, because no log is freed until it succeeds.
            let is_due =
                asked || stop || aged || blocked.is_some() || self.checkpointer.should_run();
            let may_run = stop
                || blocked.as_ref().is_none_or(BlockedCheckpoint::should_retry)
                || self.log_needs_space();
            if is_due && may_run {
                dirty_since = None;
                let since = blocked.as_ref().map(|blocked| blocked.since);
                let ended = self.checkpoint(&metrics, since, &mut prefiller);
                reclaim.checkpoint_ended();
                // Finish returning the space that a previous run left pending. Writers may need
                // exactly this space, and the thread is never idle while they wait.
                if !stop {
                    self.return_space(0);
                    // The checkpoint may have made space short. Its callers then wait for a recall.
                    self.exchange_slots(&mut recall);
                }
                // Set the flag before waking the callers, because they read it next.
                let is_blocked = matches!(ended, CheckpointResult::Damaged(_));
                self.handle.shared.is_blocked.store(is_blocked, Ordering::Release);
                self.handle.shared.done.send_replace(requested);
                if matches!(ended, CheckpointResult::NoSpace) && !stop {
                    pause(NO_SPACE_WAIT).await;
                }
                blocked = match ended {
                    CheckpointResult::Damaged(chunks) => {
                        Some(self.block_on_repairs(&chunks, since))
                    }
                    CheckpointResult::Finished | CheckpointResult::NoSpace => None,
                };
            } else if asked {
                // The caller either asks again or continues without a checkpoint.
                self.handle.shared.done.send_replace(requested);
            } else if !is_due {
                self.reclaim(&mut reclaim);
                let due = returns.due(Instant::now(), || self.checkpointer.unused_slots());
                returns.returned(self.return_space(due));
            }
            metrics.gauges(&self.segments, &self.space, self.checkpointer.lent_slots());
            if stop {
                return;
            }
        }
    }

    /// Lends slots to the log, or recalls them. Returns whether the recall needs a checkpoint.
    fn exchange_slots(&mut self, recall: &mut SlotRecall) -> bool {
        if let Err(error) = self.checkpointer.lend_slots() {
            self.fail_if_fatal(&error, "allocating slots for the log");
        }
        let signals = self.handle.recall_signals();
        if !recall.is_due(Instant::now(), &self.checkpointer, signals) {
            return false;
        }
        if self.checkpointer.recall_slots() {
            self.announce();
        }
        let holds_slots = |shard| self.segments.slots_need_relocation(shard);
        if self.replicas.groups().iter().any(|group| holds_slots(group.shard()))
            && recall.try_relocation(Instant::now())
        {
            self.announce_with(holds_slots);
            // Entries that were applied after the last checkpoint are not relocated.
            self.handle.request_another();
        }
        if self.segments.slots_need_writer() {
            signals.release.notify_one();
        }
        self.segments.slots_need_checkpoint()
    }

    /// Frees some slots of deleted snapshots and volumes, if the pace allows it.
    fn reclaim(&mut self, pace: &mut ReclaimPace) {
        let started = Instant::now();
        if !self.checkpointer.has_reclaimable() || !pace.allows_step(started) {
            return;
        }
        let result = self.checkpointer.reclaim();
        pace.step_ended(started, Instant::now());
        match result {
            Ok(slots) => {
                debug!(slots, "freed slots of deleted data");
                if self.checkpointer.has_reclaimable() {
                    pace.expect_step(started, self.checkpointer.is_short_of_space());
                }
            }
            Err(error) => self.fail_if_fatal(&error, "freeing the space of deleted data"),
        }
    }

    /// Frees some slots of deleted shards. A due checkpoint may need them, so this comes first.
    fn continue_deletion(&mut self, pace: &mut ReclaimPace) {
        let started = Instant::now();
        let is_stopping = || self.handle.shared.is_stopping.load(Ordering::Acquire);
        if !self.checkpointer.is_deleting() || !pace.allows_step(started) || is_stopping() {
            return;
        }
        if let Err(error) = self.checkpointer.continue_deletion() {
            self.fail_if_fatal(&error, "freeing the space of a deleted shard");
        }
        pace.step_ended(started, Instant::now());
    }

    /// Returns the space of at most `max` free slots to the file system, and counts those slots.
    fn return_space(&mut self, max: u64) -> u64 {
        match self.checkpointer.return_space(max) {
            Ok(slots) => slots,
            Err(error) => {
                self.fail_if_fatal(&error, "returning disk space");
                0
            }
        }
    }

    /// Sleeps until there may be something to do. Continues to prefill a segment meanwhile.
    async fn wait(&self, prefiller: &mut Prefiller, poll: Duration) -> WorkBatch {
        let started = Instant::now();
        while prefiller.is_unfinished() && self.handle.is_idle() && started.elapsed() < poll {
            self.handle.shared.wake.wait(STEP_INTERVAL).await;
            prefiller.step();
        }
        if self.handle.is_idle() {
            self.handle.shared.wake.wait(poll.saturating_sub(started.elapsed())).await;
        }
        let mut pending = self.handle.shared.pending.lock();
        let count = pending.jobs.len().min(JOBS_PER_BATCH);
        let jobs = pending.jobs.drain(..count).collect();
        WorkBatch { requested: pending.requested, stop: pending.stop, jobs }
    }

    fn fail_if_fatal(&self, error: &CheckpointError, action: &'static str) {
        if error.is_fatal() {
            self.failure.set_error(&format!("{action} failed"), error);
        }
    }

    /// Whether the log is so full that a checkpoint must not wait for damaged chunks any longer.
    /// A paced checkpoint finds damage late, so the level must exceed the one that ends pacing.
    fn log_needs_space(&self) -> bool {
        self.segments.live_bytes() > self.segments.ordinary_bytes_max() / 4 * 3
    }

    /// Whether a paced checkpoint would delay work that frees space.
    fn should_free_space(&self) -> bool {
        self.checkpointer.is_short_of_space()
            || self.checkpointer.has_reclaimable()
            || self.checkpointer.is_deleting()
            || self.replicas.all().iter().any(|it| it.group.reader().has_deletions())
    }

    /// Runs one checkpoint. `since` is when damaged chunks first blocked it, if they did.
    fn checkpoint(
        &mut self,
        metrics: &CheckpointMetrics,
        since: Option<Instant>,
        prefiller: &mut Prefiller,
    ) -> CheckpointResult {
        let started = Instant::now();
        // If no replica has an intact copy, the block is lost. Waiting would only fill the log.
        let is_late =
            since.is_some_and(|since| since.elapsed() >= RESTORE_MAX) || self.log_needs_space();
        let policy =
            if is_late { PartialDamagePolicy::Accept } else { PartialDamagePolicy::Refuse };
        let is_splitting = self.replicas.groups().iter().any(|it| it.reader().has_unstored_split());
        let is_urgent = since.is_some() || is_splitting || self.should_free_space();
        // Until the checkpoint ends, each new block of the log can claim a whole chunk.
        let claims = self.checkpointer.dirty_log_bytes() * BLOCKS_PER_CHUNK as u64;
        let gauge = self.checkpointer.gauge();
        let is_awaited = || self.handle.is_awaited() || gauge.is_awaited();
        let must_hurry = || is_urgent || is_awaited() || self.space.available_bytes() <= claims;
        let lent_slots = self.checkpointer.lent_slots();
        let measure = || {
            // The thread's loop reports a failure after the checkpoint.
            _ = self.space.reserve_log_and_refresh();
            metrics.gauges(&self.segments, &self.space, lent_slots);
        };
        let plan = self.checkpointer.pace_plan();
        let mut pace = Pacer::new(plan, &must_hurry, &measure, &self.segments, prefiller);
        let lacked_space = self.space.checkpoint_lacks_space();
        self.handle.range_pace().checkpoint_begins();
        match self.checkpointer.run_with_policy(policy, &mut pace) {
            Ok(report) => {
                self.start_new_shards();
                metrics.finished(started.elapsed(), &report);
                debug!(?report, elapsed = ?started.elapsed(), "checkpoint finished");
                self.announce();
                self.queue_repairs(&report.damaged);
                CheckpointResult::Finished
            }
            Err(CheckpointError::NoSpace) => {
                if !lacked_space {
                    warn!(
                        "checkpoint out of space: refusing writes that need new space until files \
                         or volumes are deleted"
                    );
                }
                CheckpointResult::NoSpace
            }
            Err(CheckpointError::Damaged { chunks }) => CheckpointResult::Damaged(chunks),
            // A stopping node does not wait for space. All data is safe in the log.
            Err(CheckpointError::Metadata(error))
                if error.is_out_of_space()
                    && self.handle.shared.is_stopping.load(Ordering::Acquire) =>
            {
                warn!("final checkpoint out of space: the next start replays the log");
                CheckpointResult::NoSpace
            }
            Err(error) => {
                self.failure.set_error("checkpoint failed", &error);
                CheckpointResult::Finished
            }
        }
    }

    fn start_new_shards(&mut self) {
        for shard in self.checkpointer.take_new_shards() {
            // If the node is stopping, its next start finds the replica.
            let _ = self.new_shards.try_send(shard);
        }
    }

    /// Requests the repair of the chunks that block a checkpoint.
    fn block_on_repairs(
        &self,
        chunks: &[DamagedChunk],
        since: Option<Instant>,
    ) -> BlockedCheckpoint {
        info!(chunks = chunks.len(), "a checkpoint waits for damaged chunks to be restored");
        self.queue_repairs(chunks);
        BlockedCheckpoint::new(chunks, since)
    }

    fn queue_repairs(&self, damaged: &[DamagedChunk]) {
        for found in damaged {
            if self.damaged.try_send((found.volume, found.chunk)).is_err() {
                debug!(?found, "repair queue full: damaged chunk left to the scrub");
            }
        }
    }

    /// Tells the groups what the last checkpoint covers, and which entries the log still has.
    fn announce(&self) {
        self.announce_with(|_| false);
    }

    /// Like [`Self::announce`]. Also requests a relocation in the selected shards.
    fn announce_with(&self, must_relocate: impl Fn(ShardId) -> bool) {
        for group in self.replicas.groups() {
            let shard = group.shard();
            let Some(at) = self.checkpointer.checkpointed(shard) else { continue };
            group.checkpointed(Checkpointed {
                applied: at.index,
                term: at.term,
                first_kept: self.segments.first_kept(shard).unwrap_or_else(|| at.index.next()),
                blocks_log: self.segments.is_blocked_by(shard) || must_relocate(shard),
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn callers_stop_waiting_for_repairs_when_the_thread_exits() {
        let handle = CheckpointHandle::new();
        handle.shared.is_blocked.store(true, Ordering::Release);
        drop(ExitGuard(handle.clone()));
        tokio::time::timeout(Duration::from_secs(10), handle.complete()).await.unwrap();
    }
}
