//! The Prometheus metrics of a replica, which are always on. The front end (`nbd-front`) has its
//! own. Durations are histograms in seconds.
//!
//! | name | labels | meaning |
//! | --- | --- | --- |
//! | `cluster_id_conflicts_total` | | contacts with processes of another cluster |
//! | `store_corrupt_reads_total` | | reads that found a block with a wrong checksum |
//! | `store_damaged` | | 1 while a node with a damaged store waits for other replicas |
//! | `store_discarded_timestamp_seconds` | | when this process discarded its damaged store |
//! | `replicas_added_total` | | replicas added while the node ran |
//! | `replicas_deleted_total` | `reason` | replicas deleted: `removed` or `never_joined` |
//! | `log_append_seconds` | | from submitting a log write until it is durable |
//! | `log_write_seconds` | | one durable write of the log, for all groups |
//! | `log_write_pending_seconds` | | how long the current write of the log has been running |
//! | `log_write_bytes_total` | | entry data written to the log |
//! | `log_write_jobs` | | log writes combined into one durable write |
//! | `log_live_bytes`, `log_max_bytes` | | size of the log segments in use, and its limit |
//! | `raft_commit_seconds` | `shard` | from packing an entry until it is committed |
//! | `raft_role` | `shard` | 1 on the leader, otherwise 0 |
//! | `raft_term`, `raft_committed`, `raft_applied` | `shard` | current term and indexes |
//! | `checkpoint_seconds` | | duration of a checkpoint |
//! | `log_slot_bytes` | | bytes of the data file that the log holds for direct writes |
//! | `checkpoint_bytes_total` | | bytes flushed from the log to the data file |
//! | `store_available_bytes` | | space for new data, excluding the reserve |
//! | `store_disk_bytes` | | size of the file system of the data directory |
//! | `shard_provisioned_bytes` | `shard` | total size of all volumes |
//! | `shard_allocated_bytes` | `shard` | space allocated to all volumes |
//! | `shard_snapshots` | `shard` | snapshots of all volumes |
//! | `shard_preserved_bytes` | `shard` | the part of the allocated space that only snapshots need |
//! | `snapshots_automatic_taken_total` | `shard` | snapshots that schedules took |
//! | `snapshots_automatic_deleted_total` | `shard`, `reason` | deleted for `retention` or `space` |
//! | `snapshots_automatic_failed_total` | `shard` | attempts that took no snapshot |
//! | `snapshots_automatic_overdue` | `shard` | volumes that lack their scheduled snapshot |
//! | `volume_copies_age_seconds` | `shard`, `kind` | highest age of a last `backup` or `mirror` |
//! | `volume_copies_overdue` | `shard`, `kind` | volumes whose last copy is too old |
//! | `raft_member_alive` | `shard`, `member` | 1 if it responded within an election timeout |
//! | `raft_member_lag_entries` | `shard`, `member` | committed entries that it may lack |
//! | `volume_limit_wait_seconds` | `shard` | waits of connections for the limits of volumes |
//! | `request_stage_seconds` | `stage` | write latency by stage, see below |
//!
//! Only leaders set the `raft_member` gauges. Former leaders report NaN.
//!
//! Every node records the first two stages, and only leaders record the others. `commit` includes
//! `append`, `fsync` and `replicate`.
//!
//! | stage | from | until | one sample per |
//! | --- | --- | --- | --- |
//! | `append` | a group submits entries | the log thread starts to write | log write |
//! | `fsync` | the durable write starts | the write ends | batch of log writes |
//! | `queue` | a mutation arrives | the group task receives it | mutation |
//! | `replicate` | entries are sent | enough followers have stored them | batch of entries |
//! | `commit` | an entry is packed | a majority has stored it | entry |
//! | `apply` | entries are committed | they are applied | batch of entries |
//! | `reply` | the outcome is known | the session receives it | mutation |

use std::collections::VecDeque;
use std::fmt;
use std::time::Duration;

use metrics::{Counter, Gauge, Histogram, Unit, counter, gauge, histogram};
use metrics::{describe_counter, describe_gauge, describe_histogram};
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

/// Registers the help texts of all replica metrics, including those of other modules.
pub(crate) fn describe() {
    nbd_rpc::KnownCluster::describe_metrics();
    nbd_rpc::Security::describe_metrics();
    for (name, help) in [
        ("log_append_seconds", "Time from submitting a log write until it is durable."),
        ("log_write_seconds", "Time of one durable write of the log."),
        ("raft_commit_seconds", "Time from packing an entry until it is committed."),
        ("checkpoint_seconds", "Duration of a checkpoint."),
        ("volume_limit_wait_seconds", "Waits of connections for the limits of volumes."),
        ("request_stage_seconds", "Write latency at the leader, by stage."),
    ] {
        describe_histogram!(name, Unit::Seconds, help);
    }
    describe_histogram!("log_write_jobs", "Log writes combined into one durable write.");
    for (name, help) in [
        ("store_corrupt_reads_total", "Reads that found a block with a wrong checksum."),
        ("log_write_bytes_total", "Entry data written to the log."),
        ("checkpoint_bytes_total", "Bytes flushed from the log to the data file."),
        ("resync_received_bytes_total", "Bytes of chunks received to catch up."),
        ("resync_chunks_total", "Chunks received to catch up."),
        ("integrity_repaired_blocks_total", "Blocks repaired from another replica's copy."),
        ("integrity_unrepairable_total", "Blocks without an intact copy on any replica."),
        ("replicas_added_total", "Replicas added while the node ran."),
        ("replicas_deleted_total", "Replicas deleted because their shard does not need them."),
        ("scrub_bytes_total", "Bytes verified by the scrub."),
        ("scrub_passes_total", "Completed scrub passes."),
        ("scrub_mismatches_total", "Chunks found damaged or different from another replica."),
        ("shard_sessions_expired_total", "Sessions closed because no front end resumed them."),
        ("snapshots_automatic_taken_total", "Snapshots that schedules took."),
        ("snapshots_automatic_deleted_total", "Automatic snapshots that the leader deleted."),
        ("snapshots_automatic_failed_total", "Failed attempts to take an automatic snapshot."),
        ("raft_dropped_messages_total", "Messages dropped because a queue was full."),
        ("raft_sent_messages_total", "Raft messages sent to a peer."),
        ("raft_sent_bytes_total", "Bytes of Raft messages sent to a peer."),
        ("raft_ignored_messages_total", "Received messages that were not for this node."),
    ] {
        describe_counter!(name, help);
    }
    for (name, help) in [
        ("log_live_bytes", "Size of the log's segments in use."),
        ("log_slot_bytes", "Bytes of the data file that the log holds for direct writes."),
        ("log_max_bytes", "Limit of the log's size."),
        ("log_write_pending_seconds", "How long the current write of the log has been running."),
        ("raft_role", "1 if this replica leads the shard, else 0."),
        ("raft_term", "Current Raft term of this replica."),
        ("raft_committed", "Highest index known to be committed."),
        ("raft_applied", "Highest index applied."),
        ("raft_connected", "1 while there is a connection to the peer, else 0."),
        ("raft_member_alive", "On leaders: 1 if the member responded recently, else 0."),
        ("raft_member_lag_entries", "On leaders: committed entries that the member may lack."),
        ("store_available_bytes", "Disk space available for new data."),
        ("store_damaged", "1 while a node with a damaged store waits for other replicas."),
        ("store_discarded_timestamp_seconds", "When this process discarded its damaged store."),
        ("store_disk_bytes", "Size of the file system of the data directory."),
        ("shard_provisioned_bytes", "Total size of the shard's volumes."),
        ("shard_allocated_bytes", "Disk space allocated to the shard's volumes."),
        ("shard_snapshots", "Snapshots of the shard's volumes."),
        ("snapshots_automatic_overdue", "Volumes that lack their scheduled snapshot."),
        ("volume_copies_age_seconds", "On leaders: the highest age of a volume's last copy."),
        ("volume_copies_overdue", "On leaders: volumes whose backup or standby is too old."),
        ("shard_preserved_bytes", "Disk space that only the shard's snapshots occupy."),
        ("shard_sessions", "Sessions that are open in the shard."),
        ("resync_done_bytes", "Bytes that the running resync has completed."),
        ("resync_size_bytes", "Total bytes of the running resync."),
        ("resync_eta_seconds", "Estimated remaining time of the running resync."),
    ] {
        describe_gauge!(name, help);
    }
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
pub(crate) const fn float(number: u64) -> f64 {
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
    available: Gauge,
}

impl CheckpointMetrics {
    pub(crate) fn new() -> Self {
        Self {
            seconds: histogram!("checkpoint_seconds"),
            bytes: counter!("checkpoint_bytes_total"),
            live: gauge!("log_live_bytes"),
            max: gauge!("log_max_bytes"),
            slots: gauge!("log_slot_bytes"),
            available: gauge!("store_available_bytes"),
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
        self.live.set(float(segments.live_bytes()));
        self.max.set(float(segments.bytes_max()));
        self.available.set(float(space.available_bytes()));
    }
}
