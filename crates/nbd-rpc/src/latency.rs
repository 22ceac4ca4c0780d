//! The latency histogram of the call `Activity`.
//!
//! Percentiles cannot be added, but histograms can. Leaders and the control API therefore share the
//! buckets and the calculation.

use crate::v1;

/// The number of buckets. Bucket `i` counts latencies below 2^i microseconds that fit no earlier
/// bucket. The last bucket ends at 8.4 s, and also counts all longer latencies.
pub const BUCKETS: usize = 24;

/// The bucket for a latency in nanoseconds.
#[inline]
#[must_use]
pub const fn bucket(latency_ns: u64) -> usize {
    let bits = (u64::BITS - (latency_ns / 1000).leading_zeros()) as usize;
    if bits < BUCKETS { bits } else { BUCKETS - 1 }
}

/// The number of requests in each bucket.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Histogram(pub [u64; BUCKETS]);

impl Histogram {
    /// Adds the counts of another histogram. Ignores counts beyond the last bucket.
    pub fn add(&mut self, counts: &[u64]) {
        for (sum, count) in self.0.iter_mut().zip(counts) {
            *sum = sum.saturating_add(*count);
        }
    }

    /// The number of requests.
    #[must_use]
    pub fn count(&self) -> u64 {
        self.0.iter().fold(0, |sum, count| sum.saturating_add(*count))
    }

    /// Estimates the latency that `percent` of the requests do not exceed, in microseconds. The
    /// estimate assumes an even spread within a bucket, so it is off by less than a factor of 2.
    /// Returns `None` if there are no requests.
    #[must_use]
    pub fn percentile_us(&self, percent: u8) -> Option<u64> {
        let mut rank = (u128::from(self.count()) * u128::from(percent)).div_ceil(100).max(1);
        for (index, count) in self.0.into_iter().map(u128::from).enumerate() {
            if rank <= count {
                let upper = 1_u128 << index;
                let lower = upper / 2;
                // Each request stands in the middle of its share of the bucket.
                let within = ((upper - lower) * (2 * rank - 1)).div_ceil(2 * count);
                return u64::try_from(lower + within).ok();
            }
            rank -= count;
        }
        None
    }

    /// The message for these requests, without the buckets.
    #[must_use]
    pub fn summary(&self, bytes: u64) -> v1::RecentRequests {
        v1::RecentRequests {
            count: self.count(),
            bytes,
            p50_us: self.percentile_us(50).unwrap_or(0),
            p99_us: self.percentile_us(99).unwrap_or(0),
            buckets: Vec::new(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of(latencies_us: impl IntoIterator<Item = u64>) -> Histogram {
        let mut histogram = Histogram::default();
        latencies_us.into_iter().for_each(|us| histogram.0[bucket(us * 1000)] += 1);
        histogram
    }

    #[test]
    fn bounds_double_from_one_microsecond() {
        let latencies = [0, 999, 1000, 1999, 2000, 1_023_999, 1_024_000, 8_000_000_000, u64::MAX];
        assert_eq!(latencies.map(bucket), [0, 0, 1, 1, 2, 10, 11, 23, 23]);
    }

    #[test]
    fn an_even_spread_is_estimated_exactly() {
        let histogram = of(0..4096);
        assert_eq!([50, 99].map(|p| histogram.percentile_us(p)), [Some(2048), Some(4056)]);
        assert_eq!(Histogram::default().percentile_us(50), None);
    }

    #[test]
    fn estimates_are_within_a_factor_of_two() {
        for us in [1, 3, 100, 1023, 1024, 70_000, 8_000_000] {
            for (requests, percent) in [(1, 50), (1, 99), (1000, 50), (1000, 99)] {
                let estimate = of(vec![us; requests]).percentile_us(percent).unwrap();
                assert!((us / 2..=us * 2).contains(&estimate), "{us}: {estimate}");
            }
        }
    }

    #[test]
    fn a_sum_weighs_each_request_equally() {
        let mut sum = of(vec![100; 980]);
        sum.add(&of(vec![50_000; 20]).0);
        assert!(sum.percentile_us(50).unwrap() < 128);
        assert!(sum.percentile_us(99).unwrap() > 32_768);
    }

    #[test]
    fn no_counts_of_a_peer_cause_an_overflow() {
        let mut sum = of([5]);
        sum.add(&[u64::MAX; BUCKETS + 1]);
        assert_eq!((sum.count(), sum.percentile_us(99)), (u64::MAX, Some(1)));
    }
}
