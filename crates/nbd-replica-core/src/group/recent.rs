//! The latencies and bytes of the last 10 to 20 seconds.
//!
//! Time is divided into periods of 10 s. Two windows of counters alternate: one holds the current
//! period, the other the previous one. The first request of a period clears its window, so no timer
//! is needed. A request costs one atomic load and two atomic additions, and reads no clock.

use std::ops::RangeInclusive;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};

use nbd_consensus::Timestamp;
use nbd_rpc::latency::{BUCKETS, Histogram, bucket};

/// Long enough for a p99 at 10 requests per second, and short enough to follow a change.
pub const PERIOD_NS: u64 = 10_000_000_000;

/// The number of the period that contains `now`.
pub const fn period(now: Timestamp) -> u64 {
    now.0 / PERIOD_NS
}

/// The time that a [`RecentTotals`] of `now` covers, in milliseconds.
pub const fn span_ms(now: Timestamp) -> u64 {
    (PERIOD_NS + now.0 % PERIOD_NS) / 1_000_000
}

/// The counters of an attachment, in 448 bytes.
#[derive(Debug, Default)]
pub(crate) struct RecentCounters {
    pub(crate) reads: Windows,
    pub(crate) writes: Windows,
}

/// A sum of `RecentCounters` at one time.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct RecentTotals {
    pub reads: Requests,
    pub writes: Requests,
}

/// Recent reads, or recent writes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Requests {
    pub latencies: Histogram,
    pub bytes: u64,
}

/// The windows for even and for odd periods.
#[derive(Debug, Default)]
pub(crate) struct Windows([Window; 2]);

#[derive(Debug, Default)]
struct Window {
    /// The period to which the counters belong. It only increases.
    period: AtomicU64,
    bytes: AtomicU64,
    /// 32 bits suffice for 400 million requests per second.
    buckets: [AtomicU32; BUCKETS],
}

impl RecentCounters {
    /// Adds the counters of an attachment that has ended.
    pub(crate) fn absorb(&self, other: &Self) {
        for (mine, theirs) in self.windows().zip(other.windows()) {
            if mine.enter(theirs.period.load(Ordering::Relaxed)) {
                mine.bytes.fetch_add(theirs.bytes.load(Ordering::Relaxed), Ordering::Relaxed);
                for (sum, count) in mine.buckets.iter().zip(&theirs.buckets) {
                    sum.fetch_add(count.load(Ordering::Relaxed), Ordering::Relaxed);
                }
            }
        }
    }

    /// The period of the latest request.
    pub(crate) fn latest_period(&self) -> u64 {
        self.windows().map(|window| window.period.load(Ordering::Relaxed)).max().unwrap_or(0)
    }

    /// Whether any request belongs to `period` or to the period before.
    pub(crate) fn is_recent(&self, period: u64) -> bool {
        self.windows().any(|window| window.is_recent(period))
    }

    fn windows(&self) -> impl Iterator<Item = &Window> {
        self.reads.0.iter().chain(&self.writes.0)
    }
}

impl RecentTotals {
    pub(crate) fn add(&mut self, counters: &RecentCounters, now: Timestamp) {
        self.add_periods(counters, &(period(now).saturating_sub(1)..=u64::MAX));
    }

    pub(crate) fn add_periods(&mut self, counters: &RecentCounters, periods: &RangeInclusive<u64>) {
        self.reads.add(&counters.reads, periods);
        self.writes.add(&counters.writes, periods);
    }

    pub fn count(&self) -> u64 {
        self.reads.latencies.count() + self.writes.latencies.count()
    }
}

impl Requests {
    fn add(&mut self, windows: &Windows, periods: &RangeInclusive<u64>) {
        let is_wanted = |window: &&Window| periods.contains(&window.period.load(Ordering::Relaxed));
        for window in windows.0.iter().filter(is_wanted) {
            self.bytes += window.bytes.load(Ordering::Relaxed);
            let counts = window.buckets.each_ref().map(|count| count.load(Ordering::Relaxed));
            self.latencies.add(&counts.map(u64::from));
        }
    }
}

impl Windows {
    /// Counts a request that was answered at `now`.
    pub(crate) fn record(&self, bytes: u64, elapsed_ns: u64, now: Timestamp) {
        self.record_many(1, bytes, elapsed_ns, now);
    }

    /// Counts requests that have `bytes` in all, and took `elapsed_ns` each.
    pub(crate) fn record_many(&self, count: u32, bytes: u64, elapsed_ns: u64, now: Timestamp) {
        let period = period(now);
        let window = &self.0[usize::from(period % 2 == 1)];
        if window.enter(period) {
            window.bytes.fetch_add(bytes, Ordering::Relaxed);
            window.buckets[bucket(elapsed_ns)].fetch_add(count, Ordering::Relaxed);
        }
    }
}

impl Window {
    /// Clears the counters if they are older than `period`. Returns `false` if they are newer.
    ///
    /// A request that another thread counts during the clearing can be lost. Estimates tolerate
    /// this, and a lock would slow every request.
    fn enter(&self, period: u64) -> bool {
        let mut held = self.period.load(Ordering::Relaxed);
        if held < period {
            held = self.period.fetch_max(period, Ordering::Relaxed);
        }
        if held < period {
            self.bytes.store(0, Ordering::Relaxed);
            self.buckets.iter().for_each(|count| count.store(0, Ordering::Relaxed));
        }
        held <= period
    }

    fn is_recent(&self, period: u64) -> bool {
        self.period.load(Ordering::Relaxed) + 1 >= period
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn second(second: u64) -> Timestamp {
        Timestamp(second * 1_000_000_000)
    }

    /// The number and the bytes of the recent writes.
    fn writes(counters: &RecentCounters, at: u64) -> (u64, u64) {
        let mut totals = RecentTotals::default();
        totals.add(counters, second(at));
        assert_eq!(totals.reads, Requests::default());
        (totals.writes.latencies.count(), totals.writes.bytes)
    }

    #[test]
    fn a_request_counts_for_its_period_and_the_next() {
        let counters = RecentCounters::default();
        counters.writes.record(1, 5000, second(109));
        counters.writes.record(2, 5000, second(110));
        assert_eq!(
            [110, 119, 120, 129, 130].map(|at| writes(&counters, at)),
            [(2, 3), (2, 3), (1, 2), (1, 2), (0, 0)]
        );
        assert_eq!([110, 119].map(|at| span_ms(second(at))), [10_000, 19_000]);
    }

    #[test]
    fn a_new_period_clears_its_window() {
        let counters = RecentCounters::default();
        counters.writes.record(1, 5000, second(100));
        counters.writes.record(2, 5000, second(120));
        counters.writes.record(4, 5000, second(100));
        assert_eq!(writes(&counters, 120), (1, 2), "a very late request is ignored");
    }

    #[test]
    fn absorbed_requests_keep_their_age() {
        let sum = RecentCounters::default();
        for (bytes, at) in [(1, 100), (2, 110), (4, 120), (8, 125), (16, 100)] {
            let ended = RecentCounters::default();
            ended.writes.record(bytes, 5000, second(at));
            sum.absorb(&ended);
        }
        assert_eq!([125, 130, 140].map(|at| writes(&sum, at)), [(3, 14), (2, 12), (0, 0)]);
    }
}
