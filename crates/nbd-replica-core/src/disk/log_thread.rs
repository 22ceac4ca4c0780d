//! The log thread, which is the only writer of the node's log.
//!
//! The thread combines the queued writes of all groups into one durable write (group commit), then
//! notifies each group and sends the acknowledgements of followers. If the writes do not fit into
//! one batch, the groups take turns.
//!
//! If the log fills faster than checkpoints free it, the thread pauses between writes. The pause
//! grows with the log, so that writers slow down gradually instead of stalling.

use std::sync::Arc;
use std::time::{Duration, Instant};

use nbd_log::log::{LogWriter, SegmentPool};
use nbd_model::{LogIndex, NodeName, ReplicaId, ShardId};
use nbd_service::trace::Span;
use nbd_service::workers::{Worker, before_write, pause};
use nbd_shard::log_write::{AppendFn, QueuedWrite, take_copies, take_urgent, write_prefix};
use nbd_shard::{LogTail, LogWrite, Persisted};
use tokio::sync::mpsc::error::TrySendError;
use tokio::sync::mpsc::{self, Receiver, Sender};
use tokio_util::sync::CancellationToken;
use tracing::debug;

use crate::disk::checkpoint_thread::CheckpointHandle;
use crate::disk::failure::Failure;
use crate::disk::write_times::WriteTimes;
use crate::fairness::{Admission, Turns};
use crate::group::trace;
use crate::limits::{LOG_BATCH_BYTES_MAX, LOG_QUEUE_MAX};
use crate::metrics::LogMetrics;
use crate::transport::TransportHandle;

/// Maximum pause between two log writes, so that writers always make progress.
const PAUSE_MAX: Duration = Duration::from_millis(50);

/// Fill level above which the thread pauses, as a fraction of the log space for ordinary writes.
/// Below this level, checkpoints keep up.
const PAUSE_FILL: f64 = 0.8;

/// Interval between retries while the log is full.
const FULL_POLL: Duration = Duration::from_millis(5);

/// One log write of a group, with the channel for its acknowledgement.
#[derive(Debug)]
pub(crate) struct LogJob {
    pub(crate) shard: ShardId,
    pub(crate) write: LogWrite,
    /// Sends [`LogWrite::acks`] in the name of `replica`.
    pub(crate) transport: TransportHandle,
    pub(crate) replica: ReplicaId,
    pub(crate) queued_at: Instant,
    pub(crate) persisted: Sender<Persisted>,
    /// The `append` span of each traced entry. The spans end when the write is durable.
    pub(crate) traced: Vec<Span>,
}

impl QueuedWrite for LogJob {
    fn shard(&self) -> ShardId {
        self.shard
    }

    fn write(&self) -> &LogWrite {
        &self.write
    }
}

/// Sends work to the log thread. The thread ends when all handles are dropped.
#[derive(Debug, Clone)]
pub struct LogHandle {
    jobs: Sender<LogJob>,
    admission: Admission,
    segments: Arc<SegmentPool>,
    checkpoints: CheckpointHandle,
    times: Arc<WriteTimes>,
}

impl LogHandle {
    /// Divides this log among volumes.
    pub fn admission(&self) -> Admission {
        self.admission.clone()
    }

    pub fn write_times(&self) -> Arc<WriteTimes> {
        Arc::clone(&self.times)
    }

    /// Queues a log write. When the thread has failed, the write is dropped: the node is stopping.
    ///
    /// # Panics
    /// Panics if the queue is full, which is a bug: every group limits its in-flight writes.
    pub(crate) fn submit(&self, job: LogJob) {
        if !job.write.acks.is_empty() {
            self.admission.note_follower(job.shard, job.write.data_bytes() as u64);
        }
        if let Err(TrySendError::Full(job)) = self.jobs.try_send(job) {
            panic!("the group of shard {} exceeded its limit on in-flight log writes", job.shard);
        }
    }

    /// Asks the log to keep the entries of `shard` above this index for followers.
    pub fn retain(&self, shard: ShardId, above: LogIndex) {
        self.segments.retain(shard, above);
    }

    /// Records whether a follower of `shard` may need the retained entries.
    pub fn set_lagging(&self, shard: ShardId, is_lagging: bool) {
        self.checkpoints.recall_signals().set_lagging(shard, is_lagging);
    }

    pub(crate) fn request_checkpoint(&self) {
        self.checkpoints.request();
    }

    /// Records where the unapplied tail of `shard` begins, so that older log space can be freed.
    pub(crate) fn tail_begins(&self, shard: ShardId, tail: LogTail) {
        self.segments.set_tail_start(shard, tail.applied, tail.from);
    }
}

/// Starts the thread. Its name includes the node name, for log lines.
pub fn spawn(
    node: &NodeName,
    writer: LogWriter,
    segments: Arc<SegmentPool>,
    checkpoints: CheckpointHandle,
    failure: Failure,
    abandon: CancellationToken,
) -> std::io::Result<(LogHandle, Worker)> {
    let (jobs, queue) = mpsc::channel(LOG_QUEUE_MAX);
    let (metrics, times) = (LogMetrics::new(), Arc::new(WriteTimes::new()));
    let handle = LogHandle {
        jobs,
        admission: Admission::default(),
        segments: Arc::clone(&segments),
        checkpoints: checkpoints.clone(),
        times: Arc::clone(&times),
    };
    let waiting = Turns::default();
    let worker =
        LogThread { writer, waiting, segments, checkpoints, failure, abandon, metrics, times };
    let thread = Worker::spawn(format!("{node}:log"), worker.run(queue))?;
    Ok((handle, thread))
}

struct LogThread {
    writer: LogWriter,
    /// The jobs that have left the queue, and are in no batch yet.
    waiting: Turns<ShardId, LogJob>,
    segments: Arc<SegmentPool>,
    checkpoints: CheckpointHandle,
    failure: Failure,
    /// Cancelled when shutdown stops waiting for pending writes.
    abandon: CancellationToken,
    metrics: LogMetrics,
    times: Arc<WriteTimes>,
}

impl LogThread {
    async fn run(mut self, mut queue: Receiver<LogJob>) {
        _ = self.serve(&mut queue).await;
    }

    /// Writes queued jobs. Returns `None` when all handles are dropped or the node stops.
    async fn serve(&mut self, queue: &mut Receiver<LogJob>) -> Option<()> {
        let mut batch = Vec::new();
        loop {
            self.receive(queue).await?;
            let mut bytes = 0;
            while bytes < LOG_BATCH_BYTES_MAX {
                let Some(job) = self.waiting.pop() else { break };
                bytes += job.write.data_bytes();
                batch.push(job);
            }
            let (started, count) = (Instant::now(), batch.len());
            for job in &batch {
                self.metrics.waited(started.saturating_duration_since(job.queued_at));
            }
            let mut began = started;
            loop {
                let wrote = self.write(&mut batch, LogWriter::append_ordinary, began).await?;
                if batch.is_empty() {
                    break;
                }
                if !wrote {
                    self.wait_for_space(&mut batch, queue).await?;
                }
                // The wait for space says nothing about the speed of the disk.
                began = Instant::now();
            }
            self.metrics.write(started.elapsed(), bytes, count);
            if let Some(delay) = self.pause_after(started.elapsed()) {
                pause(delay).await;
            }
        }
    }

    /// Empties the queue, waits until there is a job, and serves recalls of slots meanwhile.
    /// Returns `None` as [`Self::serve`].
    async fn receive(&mut self, queue: &mut Receiver<LogJob>) -> Option<()> {
        let first = loop {
            tokio::select! {
                biased;
                () = self.checkpoints.recall_signals().release.notified() => {}
                () = std::future::ready(()), if !self.waiting.is_empty() => break None,
                job = queue.recv() => break Some(job?),
            }
            if let Err(error) = self.writer.release_slots() {
                self.failure.set_error("cannot write the log", &error);
                return None;
            }
        };
        for job in first.into_iter().chain(std::iter::from_fn(|| queue.try_recv().ok())) {
            self.waiting.push(job.shard, job.write.data_bytes() as u64, job);
        }
        Some(())
    }

    /// Waits briefly for a checkpoint to free a segment. Urgent jobs are written meanwhile, and
    /// other new jobs are appended to `batch`. Returns `None` if the node stops.
    async fn wait_for_space(
        &mut self,
        batch: &mut Vec<LogJob>,
        queue: &mut Receiver<LogJob>,
    ) -> Option<()> {
        debug!("waiting for a segment");
        self.checkpoints.request();
        if self.failure.is_set() || self.abandon.is_cancelled() {
            return None;
        }
        batch.extend(self.waiting.drain());
        batch.extend(std::iter::from_fn(|| queue.try_recv().ok()).take(LOG_QUEUE_MAX));
        let mut urgent = take_urgent(batch, &self.segments);
        let wrote = self.write(&mut urgent, LogWriter::append, Instant::now()).await?;
        batch.splice(..0, urgent);
        if !wrote {
            let copies = take_copies(&mut self.writer, batch)
                .inspect_err(|error| self.failure.set_error("cannot write the log", error));
            for job in copies.ok()? {
                let _ = job.persisted.send(Persisted::relocation_dropped()).await;
            }
            pause(FULL_POLL).await;
        }
        Some(())
    }

    /// Writes as many leading jobs as fit, and notifies their groups. Returns whether any job fit.
    /// After a disk error, fails the node and returns `None`.
    async fn write(
        &mut self,
        jobs: &mut Vec<LogJob>,
        append: AppendFn,
        began: Instant,
    ) -> Option<bool> {
        let started = jobs.iter().any(|job| !job.traced.is_empty()).then(Instant::now);
        self.times.begin(began);
        before_write("log write").await;
        let written = match write_prefix(&mut self.writer, append, jobs) {
            Ok(written) => written,
            Err(error) => {
                self.failure.set_error("cannot write the log", &error);
                return None;
            }
        };
        let (now, wrote) = (Instant::now(), !written.is_empty());
        let bytes = || written.iter().map(|(job, _)| job.write.data_bytes()).sum();
        self.times.end(began, now, &bytes);
        let batch = started.map(|started| (started, bytes(), written.len()));
        let mut acks = Vec::with_capacity(written.len());
        for (job, persisted) in written {
            self.metrics.append(now.saturating_duration_since(job.queued_at));
            // A stopped group needs no reply. A running group never waits for this thread, so this
            // cannot deadlock.
            let _ = job.persisted.send(persisted).await;
            if let Some((started, bytes, jobs)) = batch
                && !job.traced.is_empty()
            {
                trace::written(job.traced, (started, now), bytes, jobs);
            }
            acks.push((job.transport, job.shard, job.replica, job.write.acks));
        }
        // The acknowledgements leave last, so that each group has its result before the leader's
        // next message arrives. They share one write to each leader's socket.
        nbd_rpc::run_inline(&mut || {
            for (transport, shard, replica, messages) in acks.drain(..) {
                transport.send(shard, replica, messages);
            }
        });
        Some(wrote)
    }

    /// Returns the pause that slows writers down. Above [`PAUSE_FILL`], the pause is a multiple of
    /// `write_time` that grows as the log fills.
    fn pause_after(&self, write_time: Duration) -> Option<Duration> {
        let fill = float(self.segments.live_bytes()) / float(self.segments.ordinary_bytes_max());
        if fill <= PAUSE_FILL {
            return None;
        }
        self.checkpoints.request();
        let factor = (fill - PAUSE_FILL) / (1.0 - fill).max(0.01);
        Some(write_time.mul_f64(factor).min(PAUSE_MAX))
    }
}

#[expect(clippy::cast_precision_loss, reason = "an approximate ratio is enough")]
const fn float(bytes: u64) -> f64 {
    bytes as f64
}
