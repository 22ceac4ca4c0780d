//! Records the metrics of the data path. The module `metrics` of `nbd-replica` describes them.

use std::collections::VecDeque;
use std::fmt;
use std::time::Duration;

use metrics::{Counter, Gauge, Histogram, counter, gauge, histogram};
use nbd_consensus::{Role, Timestamp};
use nbd_log::log::SegmentPool;
use nbd_model::{LogIndex, ShardId};
use nbd_store::{CheckpointReport, SpaceGauge};

use crate::group::handle::GroupStatus;

/// Maximum number of in-flight batches whose replication is timed. Only very small batches reach
/// this number before the limit on uncommitted bytes.
const REPLICATING_MAX: usize = 1024;

/// A stage of `request_stage_seconds`.
fn stage(name: &'static str) -> Histogram {
    histogram!("request_stage_seconds", "stage" => name)
}

pub(crate) struct LogMetrics {
    waited: Histogram,
    fsync: Histogram,
    append: Histogram,
    write: Histogram,
    bytes: Counter,
    jobs: Histogram,
}

impl LogMetrics {
    pub(crate) fn new() -> Self {
        Self {
            waited: stage("append"),
            fsync: stage("fsync"),
            append: histogram!("log_append_seconds"),
            write: histogram!("log_write_seconds"),
            bytes: counter!("log_write_bytes_total"),
            jobs: histogram!("log_write_jobs"),
        }
    }

    /// Records one durable write, which combined `jobs` log writes with `bytes` of entry data.
    pub(crate) fn write(&self, elapsed: Duration, bytes: usize, jobs: usize) {
        self.write.record(elapsed);
        self.fsync.record(elapsed);
        self.bytes.increment(bytes as u64);
        self.jobs.record(u32::try_from(jobs).unwrap_or(u32::MAX));
    }

    /// Records how long a log write waited in the queue.
    pub(crate) fn waited(&self, elapsed: Duration) {
        self.waited.record(elapsed);
    }

    /// Records the time from submitting a log write until it was durable.
    pub(crate) fn append(&self, elapsed: Duration) {
        self.append.record(elapsed);
    }
}

/// Measures the delivery of outcomes to sessions.
pub(crate) struct ReplyMetrics(Histogram);

impl fmt::Debug for ReplyMetrics {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ReplyMetrics")
    }
}

impl ReplyMetrics {
    pub(crate) fn new() -> Self {
        Self(stage("reply"))
    }

    /// Records how long the outcome of a mutation took to reach its session.
    pub(crate) fn delivered(&self, elapsed: Duration) {
        self.0.record(elapsed);
    }
}

/// Times batches of entries until enough followers have them.
#[derive(Debug, Default)]
pub(crate) struct ReplicationTimer {
    /// The last index and the send time of each batch, both ascending.
    in_flight: VecDeque<(LogIndex, Timestamp)>,
}

impl ReplicationTimer {
    pub(crate) fn clear(&mut self) {
        self.in_flight.clear();
    }

    /// Records that the entries up to `last` were sent.
    pub(crate) fn sent(&mut self, last: LogIndex, now: Timestamp) {
        if self.in_flight.len() < REPLICATING_MAX {
            self.in_flight.push_back((last, now));
        }
    }

    /// Removes the batches up to `replicated`, and yields the time that each took.
    pub(crate) fn took(
        &mut self,
        replicated: LogIndex,
        now: Timestamp,
    ) -> impl Iterator<Item = Duration> {
        let reached = move |(last, _): &mut (LogIndex, Timestamp)| *last <= replicated;
        std::iter::from_fn(move || self.in_flight.pop_front_if(reached))
            .map(move |(_, since)| Duration::from_nanos(now.0.saturating_sub(since.0)))
    }
}

pub(crate) struct GroupMetrics {
    queue: Histogram,
    replicate: Histogram,
    commit: Histogram,
    commit_stage: Histogram,
    apply: Histogram,
    role: Gauge,
    term: Gauge,
    committed: Gauge,
    applied: Gauge,
}

#[expect(clippy::cast_precision_loss, reason = "gauges are floats; 2^53 is far away")]
pub const fn float(number: u64) -> f64 {
    number as f64
}

impl GroupMetrics {
    pub(crate) fn new(shard: ShardId) -> Self {
        let shard = shard.to_string();
        Self {
            queue: stage("queue"),
            replicate: stage("replicate"),
            commit: histogram!("raft_commit_seconds", "shard" => shard.clone()),
            commit_stage: stage("commit"),
            apply: stage("apply"),
            role: gauge!("raft_role", "shard" => shard.clone()),
            term: gauge!("raft_term", "shard" => shard.clone()),
            committed: gauge!("raft_committed", "shard" => shard.clone()),
            applied: gauge!("raft_applied", "shard" => shard),
        }
    }

    /// Records how long a mutation waited for the group task.
    pub(crate) fn waited(&self, elapsed: Duration) {
        self.queue.record(elapsed);
    }

    /// Records how long a batch took to reach enough followers.
    pub(crate) fn replicated(&self, elapsed: Duration) {
        self.replicate.record(elapsed);
    }

    /// Records the time from packing an entry until it was committed.
    pub(crate) fn commit(&self, elapsed: Duration) {
        self.commit.record(elapsed);
        self.commit_stage.record(elapsed);
    }

    /// Records the time to apply a batch of committed entries.
    pub(crate) fn applied(&self, elapsed: Duration) {
        self.apply.record(elapsed);
    }

    /// Updates the Raft gauges.
    pub(crate) fn status(&self, status: &GroupStatus) {
        self.role.set(f64::from(u8::from(status.role == Role::Leader)));
        self.term.set(float(status.term.0));
        self.committed.set(float(status.committed.0));
        self.applied.set(float(status.applied.0));
    }
}

/// Metrics for checkpoints, log size and disk space.
pub(crate) struct CheckpointMetrics {
    seconds: Histogram,
    bytes: Counter,
    live: Gauge,
    max: Gauge,
    slots: Gauge,
    backlog: Gauge,
    available: Gauge,
    freeing: Gauge,
}

impl CheckpointMetrics {
    pub(crate) fn new() -> Self {
        Self {
            seconds: histogram!("checkpoint_seconds"),
            bytes: counter!("checkpoint_bytes_total"),
            live: gauge!("log_live_bytes"),
            max: gauge!("log_max_bytes"),
            slots: gauge!("log_slot_bytes"),
            backlog: gauge!("backlog_bytes"),
            available: gauge!("store_available_bytes"),
            freeing: gauge!("store_freeing_bytes"),
        }
    }

    /// Records a successful checkpoint.
    pub(crate) fn finished(&self, elapsed: Duration, report: &CheckpointReport) {
        self.seconds.record(elapsed);
        self.bytes.increment(report.bytes);
    }

    /// Updates the gauges for log size and free space.
    pub(crate) fn gauges(&self, segments: &SegmentPool, space: &SpaceGauge, lent_slots: u64) {
        self.slots.set(float(lent_slots * nbd_model::limits::CHUNK_BYTES));
        self.backlog.set(float(space.backlog_bytes()));
        self.live.set(float(segments.live_bytes()));
        self.max.set(float(segments.bytes_max()));
        self.available.set(float(space.available_bytes()));
        self.freeing.set(float(space.freeing_bytes()));
    }
}
