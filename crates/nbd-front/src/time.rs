//! Retry delays and the wall clock.

use std::time::{Duration, SystemTime};

use tokio::time::Instant;

/// Exponential backoff: each delay is twice the previous one, from `min` up to `max`.
#[derive(Debug)]
pub(crate) struct Backoff {
    min: Duration,
    max: Duration,
    next: Duration,
}

impl Backoff {
    pub(crate) const fn new(min: Duration, max: Duration) -> Self {
        Self { min, max, next: min }
    }

    pub(crate) const fn reset(&mut self) {
        self.next = self.min;
    }

    /// The time of the next attempt, without jitter.
    pub(crate) fn next_deadline(&mut self) -> Instant {
        Instant::now() + self.next_delay()
    }

    /// The next delay, shortened by up to half. `random` is between 0 and 1.
    pub(crate) fn next_jittered(&mut self, random: f64) -> Duration {
        self.next_delay().mul_f64(1.0 - random / 2.0)
    }

    fn next_delay(&mut self) -> Duration {
        let delay = self.next;
        self.next = (delay * 2).min(self.max);
        delay
    }
}

/// Milliseconds since 1970, or 0 if the clock is set to an earlier time.
#[must_use]
pub fn unix_time_ms() -> u64 {
    let elapsed = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    u64::try_from(elapsed.as_millis()).unwrap_or(u64::MAX)
}
