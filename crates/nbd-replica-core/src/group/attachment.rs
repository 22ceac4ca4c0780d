//! The state of one attachment that its own task shares with the group task.
//!
//! Both tasks update the counters without a lock. The registry of all attachments is
//! [`Attachments`](crate::sessions::hosted::Attachments).

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};

use nbd_consensus::Timestamp;
use nbd_front::{AttachRequest, AttachmentEvent, unix_time_ms};
use nbd_model::{Epoch, SessionId, VolumeId, VolumeLimits};
use nbd_relay::{Caller, ReadReport};
use parking_lot::Mutex;
use tokio::sync::mpsc;

use super::recent::RecentCounters;

/// Cumulative I/O statistics.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct IoTotals {
    /// Reads that were answered.
    pub reads: u64,
    pub read_bytes: u64,
    /// Applied writes, trims and write-zeroes. Only writes add to `write_bytes`.
    pub writes: u64,
    pub write_bytes: u64,
    /// Total time from arrival to reply, in nanoseconds.
    pub read_ns: u64,
    pub write_ns: u64,
}

impl IoTotals {
    /// Bytes in both directions.
    pub const fn bytes(&self) -> u64 {
        self.read_bytes.saturating_add(self.write_bytes)
    }

    pub(crate) const fn add(&mut self, other: &Self) {
        self.reads += other.reads;
        self.read_bytes += other.read_bytes;
        self.writes += other.writes;
        self.write_bytes += other.write_bytes;
        self.read_ns += other.read_ns;
        self.write_ns += other.write_ns;
    }
}

/// The atomic counters behind [`IoTotals`].
#[derive(Debug, Default)]
struct IoCounters {
    reads: AtomicU64,
    read_bytes: AtomicU64,
    writes: AtomicU64,
    write_bytes: AtomicU64,
    read_ns: AtomicU64,
    write_ns: AtomicU64,
}

impl IoCounters {
    fn read(&self, count: u64, bytes: u64, elapsed_ns: u64) {
        self.reads.fetch_add(count, Ordering::Relaxed);
        self.read_bytes.fetch_add(bytes, Ordering::Relaxed);
        self.read_ns.fetch_add(elapsed_ns, Ordering::Relaxed);
    }

    fn written(&self, bytes: u64, elapsed_ns: u64) {
        self.writes.fetch_add(1, Ordering::Relaxed);
        self.write_bytes.fetch_add(bytes, Ordering::Relaxed);
        self.write_ns.fetch_add(elapsed_ns, Ordering::Relaxed);
    }

    fn load(&self) -> IoTotals {
        let of = |count: &AtomicU64| count.load(Ordering::Relaxed);
        IoTotals {
            reads: of(&self.reads),
            read_bytes: of(&self.read_bytes),
            writes: of(&self.writes),
            write_bytes: of(&self.write_bytes),
            read_ns: of(&self.read_ns),
            write_ns: of(&self.write_ns),
        }
    }
}

/// A session at this leader.
#[derive(Debug)]
pub struct Attachment {
    pub(crate) session: SessionId,
    pub(crate) epoch: Epoch,
    pub(crate) volume: VolumeId,
    /// The client and its front end.
    pub caller: Caller,
    /// Milliseconds since 1970.
    pub attached_ms: u64,
    counts: IoCounters,
    /// The reads among `counts` that a follower has answered.
    local_reads: AtomicU64,
    pub(crate) recent: RecentCounters,
    /// The limits under which the front end got its credit. `None` after a revocation. The lock
    /// orders grants and revocations.
    pub(crate) credited_under: Mutex<Option<VolumeLimits>>,
    /// Number of in-flight requests.
    pending: AtomicU32,
    /// Whether the front end was notified that the session has ended.
    is_ended: AtomicBool,
    /// Number of requests to trace. The front end resets it when it receives the notification.
    wanted: Arc<AtomicU32>,
    answers: mpsc::Sender<AttachmentEvent>,
}

impl Attachment {
    /// Notifications for the front end go to `answers`.
    pub(crate) fn new(attaching: AttachRequest, answers: mpsc::Sender<AttachmentEvent>) -> Self {
        let AttachRequest { session, epoch, volume, caller } = attaching;
        let attached_ms = unix_time_ms();
        Self {
            session,
            epoch,
            volume,
            caller,
            attached_ms,
            counts: IoCounters::default(),
            local_reads: AtomicU64::new(0),
            recent: RecentCounters::default(),
            credited_under: Mutex::new(Some(VolumeLimits::NONE)),
            pending: AtomicU32::new(0),
            is_ended: AtomicBool::new(false),
            wanted: Arc::default(),
            answers,
        }
    }

    pub fn totals(&self) -> IoTotals {
        self.counts.load()
    }

    /// Returns the number of in-flight requests.
    pub fn pending(&self) -> u32 {
        self.pending.load(Ordering::Relaxed)
    }

    /// Counts a completed read.
    pub(crate) fn read(&self, bytes: u64, arrived: Timestamp, now: Timestamp) {
        let elapsed_ns = now.0.saturating_sub(arrived.0);
        self.counts.read(1, bytes, elapsed_ns);
        self.recent.reads.record(bytes, elapsed_ns, now);
    }

    pub fn local_reads(&self) -> u64 {
        self.local_reads.load(Ordering::Relaxed)
    }

    /// Counts reads that a follower has answered. The histogram gets the slowest one, and the mean
    /// of the others.
    pub(crate) fn read_locally(&self, report: ReadReport, now: Timestamp) {
        let ReadReport { reads, bytes, total_ns, longest_ns } = report;
        let Ok(count @ 1..) = u32::try_from(reads) else { return };
        self.counts.read(reads, bytes, total_ns);
        self.local_reads.fetch_add(reads, Ordering::Relaxed);
        self.recent.reads.record(bytes, longest_ns, now);
        if let Some(mean_ns) = total_ns.saturating_sub(longest_ns).checked_div(reads - 1) {
            self.recent.reads.record_many(count - 1, 0, mean_ns, now);
        }
    }

    /// Sends an event that [`nbd_front::limits::NOTIFICATIONS_MAX`] counts, so there is room.
    pub(crate) fn notify(&self, event: AttachmentEvent) {
        let _ = self.answers.try_send(event);
    }

    /// Asks the front end to trace its next `requests` requests.
    pub(crate) fn sample(&self, requests: u32) {
        if self.wanted.fetch_max(requests, Ordering::Relaxed) == 0 {
            // The channel has capacity for one such message, and at most one is ever queued.
            self.notify(AttachmentEvent::Sample(Arc::clone(&self.wanted)));
        }
    }

    /// Notifies the front end that the session has ended, or has moved to another shard. Returns
    /// `false` if it was notified before.
    pub(crate) fn end(&self, has_moved: bool) -> bool {
        let is_first = !self.is_ended.swap(true, Ordering::Relaxed);
        if is_first {
            self.notify(if has_moved { AttachmentEvent::Lost } else { AttachmentEvent::Ended });
        }
        is_first
    }
}

/// Counts a request as in flight until dropped.
#[derive(Debug)]
pub(crate) struct InFlightRequest {
    attachment: Arc<Attachment>,
    arrived: Timestamp,
}

impl InFlightRequest {
    pub(crate) fn begin(attachment: &Arc<Attachment>, arrived: Timestamp) -> Self {
        attachment.pending.fetch_add(1, Ordering::Relaxed);
        Self { attachment: Arc::clone(attachment), arrived }
    }

    pub(crate) const fn arrived(&self) -> Timestamp {
        self.arrived
    }

    /// Counts the request as a completed read.
    pub(crate) fn read(&self, bytes: u64, now: Timestamp) {
        self.attachment.read(bytes, self.arrived, now);
    }

    /// Counts the request as an applied mutation with `bytes` of payload.
    pub(crate) fn written(&self, bytes: u64, now: Timestamp) {
        let elapsed_ns = now.0.saturating_sub(self.arrived.0);
        self.attachment.counts.written(bytes, elapsed_ns);
        self.attachment.recent.writes.record(bytes, elapsed_ns, now);
    }
}

impl Drop for InFlightRequest {
    fn drop(&mut self) {
        self.attachment.pending.fetch_sub(1, Ordering::Relaxed);
    }
}
