//! Reports resync progress in log lines, metrics and `/health`.

use std::time::{Duration, Instant};

use metrics::{Counter, Gauge, counter, gauge};
use nbd_model::ShardId;
use nbd_shard::resync::SpaceObstacle;
use parking_lot::Mutex;
use tokio::sync::watch;
use tracing::{info, warn};

/// Time between log lines.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ResyncProgress {
    /// Bytes of chunks that were fetched or were already present.
    pub(crate) bytes_done: u64,
    /// Bytes of all chunks known so far. `bytes_done <= bytes_total`.
    pub(crate) bytes_total: u64,
    /// Estimated remaining time. `None` without progress, while the pass waits, or past its size.
    pub(crate) eta: Option<Duration>,
    /// Why the resync waits for disk space, if it does.
    pub(crate) obstacle: Option<SpaceObstacle>,
}

/// Measures the progress of a shard's current resync.
#[derive(Debug)]
pub(crate) struct ProgressMeter {
    shard: ShardId,
    count: Mutex<ResyncCounters>,
    published: watch::Sender<Option<ResyncProgress>>,
    metrics: ResyncMetrics,
}

/// The counters of one resync. Each chunk counts once, although a resync may make several passes
/// and repeat failed steps.
#[derive(Debug)]
struct ResyncCounters {
    began: Instant,
    logged: Instant,
    /// Bytes received in all steps, including repeated ones.
    received: u64,
    /// Size of the largest pass.
    total: u64,
    pass: Pass,
    obstacle: Option<SpaceObstacle>,
}

/// A pass over the chunks that changed since the previous pass. All numbers are bytes.
#[derive(Debug)]
struct Pass {
    began: Instant,
    total: u64,
    /// Progress of the finished steps.
    done: u64,
    /// Progress of the current step.
    step: u64,
    /// The pass has exceeded its announced size, so its end is unknown.
    is_underestimated: bool,
}

/// The totals of a finished resync.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ResyncTotals {
    /// Bytes of chunks that were fetched or were already present.
    pub(crate) bytes: u64,
    /// Bytes fetched, including repeated fetches.
    pub(crate) received: u64,
    pub(crate) elapsed: Duration,
}

/// | name | labels | meaning |
/// | --- | --- | --- |
/// | `resync_received_bytes_total` | | chunk data received from peers |
/// | `resync_chunks_total` | | chunks received from peers |
/// | `resync_done_bytes`, `resync_size_bytes` | `shard` | progress of the running resync, or 0 |
/// | `resync_eta_seconds` | `shard` | estimated remaining time, or 0 |
struct ResyncMetrics {
    received: Counter,
    chunks: Counter,
    done: Gauge,
    total: Gauge,
    eta: Gauge,
}

impl std::fmt::Debug for ResyncMetrics {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ResyncMetrics").finish_non_exhaustive()
    }
}

impl Pass {
    const fn new(began: Instant, total: u64) -> Self {
        Self { began, total, done: 0, step: 0, is_underestimated: false }
    }
}

impl ResyncCounters {
    const fn new(now: Instant) -> Self {
        let pass = Pass::new(now, 0);
        Self { began: now, logged: now, received: 0, total: 0, pass, obstacle: None }
    }

    fn progress(&self, now: Instant) -> ResyncProgress {
        let Pass { began, total, done, step, is_underestimated } = self.pass;
        let done = (done + step).min(total);
        let left = total - done;
        let eta = now.duration_since(began).as_millis() * u128::from(left);
        let eta = eta.checked_div(u128::from(done));
        let eta = eta.map(|ms| Duration::from_millis(u64::try_from(ms).unwrap_or(u64::MAX)));
        let obstacle = self.obstacle;
        let eta = eta.filter(|_| obstacle.is_none() && !is_underestimated);
        ResyncProgress { bytes_done: self.total - left, bytes_total: self.total, eta, obstacle }
    }
}

impl ProgressMeter {
    pub(crate) fn new(shard: ShardId) -> Self {
        let label = shard.to_string();
        let metrics = ResyncMetrics {
            received: counter!("resync_received_bytes_total"),
            chunks: counter!("resync_chunks_total"),
            done: gauge!("resync_done_bytes", "shard" => label.clone()),
            total: gauge!("resync_size_bytes", "shard" => label.clone()),
            eta: gauge!("resync_eta_seconds", "shard" => label),
        };
        let now = Instant::now();
        let count = ResyncCounters::new(now);
        Self { shard, count: Mutex::new(count), published: watch::Sender::new(None), metrics }
    }

    /// Watches the progress. The value is `None` while no resync runs.
    pub(crate) fn subscribe(&self) -> watch::Receiver<Option<ResyncProgress>> {
        self.published.subscribe()
    }

    /// Resets the counters for a new resync.
    pub(crate) fn begin(&self) {
        let now = Instant::now();
        *self.count.lock() = ResyncCounters::new(now);
        self.publish();
    }

    /// Begins a pass over `bytes`. Chunks that the pass copies again count as not done.
    pub(crate) fn begin_pass(&self, bytes: u64) {
        {
            let mut count = self.count.lock();
            count.total = count.total.max(bytes);
            count.pass = Pass::new(Instant::now(), bytes);
        }
        self.publish();
    }

    /// Begins a step of the pass, or repeats one that failed. A repeated step counts from zero,
    /// because it finds the chunks that it has stored before.
    pub(crate) fn begin_step(&self) {
        self.count.lock().pass.step = 0;
    }

    /// Finishes a step that covered `bytes` of the pass.
    pub(crate) fn finish_step(&self, bytes: u64) {
        {
            let mut count = self.count.lock();
            count.pass.done += bytes;
            count.pass.step = 0;
            // The announced size of a large pass is an estimate.
            count.pass.is_underestimated |= count.pass.done > count.pass.total;
            count.pass.total = count.pass.total.max(count.pass.done);
            count.total = count.total.max(count.pass.total);
        }
        self.publish();
    }

    /// Counts chunks that were already present.
    pub(crate) fn found(&self, bytes: u64) {
        self.count.lock().pass.step += bytes;
        self.publish();
    }

    /// Counts fetched chunks.
    pub(crate) fn stored(&self, chunks: usize, bytes: u64) {
        self.metrics.received.increment(bytes);
        self.metrics.chunks.increment(chunks as u64);
        {
            let mut count = self.count.lock();
            count.pass.step += bytes;
            count.received += bytes;
        }
        self.publish();
    }

    /// Records whether the resync waits for disk space, and logs the start of a wait.
    pub(crate) fn set_obstacle(&self, obstacle: Option<SpaceObstacle>) {
        let before = std::mem::replace(&mut self.count.lock().obstacle, obstacle);
        if before == obstacle {
            return;
        }
        let shard = self.shard;
        match obstacle {
            Some(SpaceObstacle::DiskFull) => warn!(
                %shard,
                "the resync waits for disk space: `nbdctl health` says how to make room"
            ),
            Some(SpaceObstacle::FormerParents) => warn!(
                %shard,
                "a flattened volume does not fit beside the old data: a voter joins under a new id \
                 once the others are a majority"
            ),
            None => info!(%shard, "the resync continues"),
        }
        self.publish();
    }

    /// Clears the published progress, and returns the totals. Also used for abandoned resyncs.
    pub(crate) fn end(&self) -> ResyncTotals {
        self.published.send_replace(None);
        for gauge in [&self.metrics.done, &self.metrics.total, &self.metrics.eta] {
            gauge.set(0.0);
        }
        let count = self.count.lock();
        let bytes = count.progress(Instant::now()).bytes_done;
        ResyncTotals { bytes, received: count.received, elapsed: count.began.elapsed() }
    }

    fn publish(&self) {
        let mut count = self.count.lock();
        let now = count.progress(Instant::now());
        self.metrics.done.set(float(now.bytes_done));
        self.metrics.total.set(float(now.bytes_total));
        self.metrics.eta.set(now.eta.unwrap_or_default().as_secs_f64());
        self.published.send_replace(Some(now));
        if count.logged.elapsed() >= LOG_INTERVAL && now.obstacle.is_none() {
            count.logged = Instant::now();
            let ResyncProgress { bytes_done, bytes_total, eta, .. } = now;
            let eta = eta.map(tracing::field::debug);
            info!(shard = %self.shard, bytes_done, bytes_total, eta, "resync in progress");
        }
    }
}

#[expect(clippy::cast_precision_loss, reason = "gauges are floats; 2^53 is far away")]
const fn float(number: u64) -> f64 {
    number as f64
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_estimate_follows_the_rate_of_the_pass() {
        let (start, second) = (Instant::now(), Duration::from_secs(1));
        let mut count = ResyncCounters::new(start);
        count.total = 1000;
        count.pass = Pass::new(start + second, 400);
        assert_eq!(count.progress(start + 2 * second).eta, None);
        count.pass.step = 100;
        let quarter = count.progress(start + 2 * second);
        assert_eq!((quarter.bytes_done, quarter.eta), (700, Some(3 * second)));
        count.pass.done = 500;
        let more_than_thought = count.progress(start + 2 * second);
        assert_eq!(more_than_thought.eta, Some(Duration::ZERO));
        assert_eq!(more_than_thought.bytes_done, 1000);
    }

    #[test]
    fn progress_is_published_only_during_a_resync() {
        let meter = ProgressMeter::new(ShardId(0));
        let published = meter.subscribe();
        assert_eq!(*published.borrow(), None);
        meter.begin();
        meter.begin_pass(1000);
        meter.begin_step();
        meter.found(300);
        meter.stored(1, 200);
        let now = published.borrow().unwrap();
        assert_eq!((now.bytes_done, now.bytes_total), (500, 1000));
        let total = meter.end();
        assert_eq!((total.bytes, total.received), (500, 200));
        assert_eq!(*published.borrow(), None);
    }

    #[test]
    fn a_pass_can_outgrow_its_announced_size() {
        let meter = ProgressMeter::new(ShardId(0));
        meter.begin_pass(0);
        meter.finish_step(500);
        assert_eq!(meter.subscribe().borrow().unwrap().eta, None);
        assert_eq!(meter.end().bytes, 500);
    }

    #[test]
    fn each_chunk_counts_once() {
        let meter = ProgressMeter::new(ShardId(0));
        let published = meter.subscribe();
        let now = || published.borrow().map(|now| (now.bytes_done, now.bytes_total)).unwrap();
        meter.begin();
        meter.begin_pass(1000);
        meter.begin_step();
        meter.stored(1, 300);
        // The step fails, and is repeated.
        meter.begin_step();
        meter.found(300);
        assert_eq!(now(), (300, 1000));
        meter.stored(1, 100);
        // The source no longer has one requested chunk of 100 bytes.
        meter.finish_step(500);
        assert_eq!(now(), (500, 1000));
        // The resync starts over.
        meter.begin_pass(1100);
        assert_eq!(now(), (0, 1100));
        meter.begin_step();
        meter.found(400);
        meter.stored(3, 700);
        meter.finish_step(1100);
        assert_eq!(now(), (1100, 1100));
        // Clients have overwritten some chunks.
        meter.begin_pass(200);
        assert_eq!(now(), (900, 1100));
        meter.stored(1, 200);
        meter.finish_step(200);
        let total = meter.end();
        assert_eq!((total.bytes, total.received), (1100, 1300));
    }
}
