//! A rate limit in bytes per second.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// Unused rate accumulates for at most this long, which limits bursts.
const BURST: Duration = Duration::from_millis(250);

/// A token bucket in bytes. All its users share one limit.
#[derive(Debug)]
pub struct Throttle {
    bucket: Mutex<Bucket>,
    taken: AtomicU64,
}

#[derive(Debug)]
struct Bucket {
    bytes_per_second: u64,
    /// The earliest start of the next transfer, given the bytes taken so far.
    paid_until: Option<Instant>,
}

impl Throttle {
    /// A rate of 0 means unlimited.
    pub const fn new(bytes_per_second: u64) -> Self {
        let bucket = Bucket { bytes_per_second, paid_until: None };
        Self { bucket: Mutex::new(bucket), taken: AtomicU64::new(0) }
    }

    /// The bytes of all calls so far.
    pub fn taken(&self) -> u64 {
        self.taken.load(Ordering::Relaxed)
    }

    pub fn set_rate(&self, bytes_per_second: u64) {
        self.bucket.lock().bytes_per_second = bytes_per_second;
    }

    /// Waits until the bytes of earlier calls fit the rate, then takes `bytes`. A large amount thus
    /// delays the next caller, not this one.
    pub async fn take(&self, bytes: u64) {
        self.taken.fetch_add(bytes, Ordering::Relaxed);
        let now = Instant::now();
        let from = self.bucket.lock().take(now, bytes);
        if from > now {
            tokio::time::sleep_until(from.into()).await;
        }
    }
}

impl Bucket {
    /// Returns the time at which `bytes` may be transferred.
    fn take(&mut self, now: Instant, bytes: u64) -> Instant {
        if self.bytes_per_second == 0 {
            return now;
        }
        let earliest = now.checked_sub(BURST).unwrap_or(now);
        let from = self.paid_until.map_or(earliest, |paid| paid.max(earliest));
        let nanos = u128::from(bytes) * 1_000_000_000 / u128::from(self.bytes_per_second);
        let cost = Duration::from_nanos(u64::try_from(nanos).unwrap_or(u64::MAX));
        // No realistic transfer overflows the clock.
        self.paid_until = Some(from.checked_add(cost).unwrap_or(from));
        from.max(now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_rate_is_kept_over_time_and_a_pause_buys_a_short_burst() {
        let start = Instant::now();
        let mut bucket = Bucket { bytes_per_second: 1000, paid_until: None };
        let mut now = start;
        for _ in 0..40 {
            now = bucket.take(now, 100);
        }
        let elapsed = now - start;
        assert!((3600..=3900).contains(&elapsed.as_millis()), "{elapsed:?}");
        let later = now + Duration::from_secs(60);
        let burst = (0..40).filter(|_| bucket.take(later, 100) == later).count();
        assert_eq!(burst, 3, "250 ms at 1000 bytes a second");
    }

    #[test]
    fn a_rate_of_zero_never_waits() {
        let now = Instant::now();
        let mut bucket = Bucket { bytes_per_second: 0, paid_until: None };
        assert_eq!([bucket.take(now, u64::MAX), bucket.take(now, u64::MAX)], [now, now]);
    }
}
