//! Decides when a checkpoint begins that nobody has requested. Uses no clock and no I/O.
//!
//! A long interval pays for small writes: the checkpoint copies a block once, however often it was
//! written, and joins adjacent blocks. Everything else only gains a longer replay from it. The
//! rules for age, idleness, large writes and free space therefore start a checkpoint earlier.

use std::time::{Duration, Instant};

use nbd_log::log::LogPosition;

/// A backlog up to this size is flushed within a second or two, and replayed even faster.
pub(crate) const SMALL_BACKLOG_BYTES: u64 = 256 << 20;

/// Age at which a small backlog is flushed. Limits what a node forgets if its log is lost.
const SMALL_BACKLOG_AGE_MAX: Duration = Duration::from_secs(30);

/// Age at which any backlog is flushed.
const BACKLOG_AGE_MAX: Duration = Duration::from_secs(300);

/// Smallest backlog that is flushed as soon as the node is idle.
const IDLE_BACKLOG_BYTES_MIN: u64 = 128 << 20;

/// The node is idle if its log has grown by less than [`BUSY_BYTES`] for this long.
const IDLE_AFTER: Duration = Duration::from_secs(2);

/// More than health checks and elections write within [`IDLE_AFTER`].
const BUSY_BYTES: u64 = 256 << 10;

/// The number of replicas that take turns. A paced checkpoint lasts this share of the interval.
pub(crate) const TURNS: u64 = 3;

/// Tells whether clients are writing, from the growth of the log.
#[derive(Debug)]
pub(crate) struct Activity {
    mark: LogPosition,
    busy_at: Option<Instant>,
}

impl Activity {
    pub(crate) const fn new(end: LogPosition) -> Self {
        Self { mark: end, busy_at: None }
    }

    /// Records the `end` of the log, and returns whether clients are writing.
    pub(crate) fn is_busy(&mut self, now: Instant, end: LogPosition) -> bool {
        if end >= self.mark.plus(BUSY_BYTES) {
            (self.mark, self.busy_at) = (end, Some(now));
        }
        self.busy_at.is_some_and(|at| now.duration_since(at) < IDLE_AFTER)
    }
}

/// What the next checkpoint would cover.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Backlog {
    pub(crate) bytes: u64,
    /// The part of `bytes` from writes of a chunk or more.
    pub(crate) large_write_bytes: u64,
    /// The changed chunks claim much of the free space. Reservations are slow beyond all of it.
    pub(crate) claims_much_space: bool,
}

impl Backlog {
    pub(crate) const fn has_mostly_small_writes(self) -> bool {
        self.large_write_bytes <= self.bytes / 2
    }
}

/// When the checkpoints of a node begin, apart from the store's own limits.
#[derive(Debug)]
pub(crate) struct Schedule {
    interval_bytes: u64,
    /// The node's turn among the replicas. `None` if the operator has set the interval.
    rank: Option<u64>,
    /// The last checkpoint began because of the log's size, so the replicas already take turns.
    is_staggered: bool,
    dirty_since: Option<Instant>,
}

impl Schedule {
    pub(crate) const fn new(interval_bytes: u64, rank: Option<u64>) -> Self {
        Self { interval_bytes, rank, is_staggered: false, dirty_since: None }
    }

    /// Whether a checkpoint should begin. Call this regularly, because it also tracks the age.
    pub(crate) fn is_due(&mut self, now: Instant, backlog: Backlog, is_busy: bool) -> bool {
        if backlog.bytes == 0 {
            self.dirty_since = None;
            return false;
        }
        let is_small = backlog.bytes < SMALL_BACKLOG_BYTES;
        let age_max = if is_small { SMALL_BACKLOG_AGE_MAX } else { BACKLOG_AGE_MAX };
        now.duration_since(*self.dirty_since.get_or_insert(now)) >= age_max
            || backlog.bytes >= self.next_interval()
            || (!is_busy && backlog.bytes >= IDLE_BACKLOG_BYTES_MIN)
            || (!is_small && backlog.claims_much_space)
            || (self.rank.is_some() && backlog.large_write_bytes >= SMALL_BACKLOG_BYTES)
    }

    /// Records that a checkpoint of `backlog` begins, for whatever reason.
    pub(crate) fn begin(&mut self, backlog: Backlog) {
        self.is_staggered = backlog.bytes >= self.next_interval();
        self.dirty_since = None;
    }

    /// All logs of a shard grow alike. One interval that is shortened by the node's rank therefore
    /// keeps the checkpoints apart, until they begin for another reason.
    fn next_interval(&self) -> u64 {
        let rank = self.rank.filter(|_| !self.is_staggered).unwrap_or(0);
        self.interval_bytes - self.interval_bytes / TURNS * (rank % TURNS)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;
    const SECOND: Duration = Duration::from_secs(1);

    fn small_writes(mib: u64) -> Backlog {
        Backlog { bytes: mib * MIB, ..Backlog::default() }
    }

    /// The MiB of log at which the next checkpoint begins, under constant small writes.
    fn next_start(schedule: &mut Schedule) -> u64 {
        let now = Instant::now();
        let mib = (1..).find(|mib| schedule.is_due(now, small_writes(*mib), true)).unwrap();
        schedule.begin(small_writes(mib));
        mib
    }

    #[test]
    fn replicas_take_turns_and_do_so_again_after_an_early_checkpoint() {
        for (rank, first) in [(Some(0), 1536), (Some(1), 1024), (Some(5), 512), (None, 1536)] {
            let mut schedule = Schedule::new(1536 * MIB, rank);
            for _ in 0..2 {
                assert_eq!([(); 3].map(|()| next_start(&mut schedule)), [first, 1536, 1536]);
                schedule.begin(small_writes(200));
            }
        }
    }

    #[test]
    fn a_checkpoint_begins_early_where_a_long_log_gains_nothing() {
        let start = Instant::now();
        let is_due = |rank, backlog, seconds: u32, is_busy| {
            let mut schedule = Schedule::new(1536 * MIB, rank);
            schedule.is_due(start, backlog, true);
            schedule.is_due(start + seconds * SECOND, backlog, is_busy)
        };
        let large = Backlog { large_write_bytes: 256 * MIB, ..small_writes(257) };
        let claiming = |mib| Backlog { claims_much_space: true, ..small_writes(mib) };
        for (backlog, seconds, is_busy, expected) in [
            (small_writes(0), 1000, false, false),
            (small_writes(1), 29, false, false),
            (small_writes(1), 30, true, true),
            (small_writes(300), 299, true, false),
            (small_writes(300), 300, true, true),
            (small_writes(128), 0, false, true),
            (large, 0, true, true),
            (claiming(255), 0, true, false),
            (claiming(256), 0, true, true),
        ] {
            assert_eq!(is_due(Some(0), backlog, seconds, is_busy), expected, "{backlog:?}");
        }
        assert!(!is_due(None, large, 0, true), "the operator's interval holds for large writes");
    }

    #[test]
    fn health_checks_leave_a_node_idle() {
        let (start, mut activity) = (Instant::now(), Activity::new(LogPosition(MIB)));
        assert!(!activity.is_busy(start, LogPosition(MIB + 8192)));
        assert!(activity.is_busy(start, LogPosition(2 * MIB)));
        assert!(activity.is_busy(start + SECOND, LogPosition(2 * MIB + 8192)));
        assert!(!activity.is_busy(start + IDLE_AFTER, LogPosition(2 * MIB + 16_384)));
    }
}
