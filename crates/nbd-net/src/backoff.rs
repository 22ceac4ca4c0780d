//! The delays between attempts.

use std::time::Duration;

use tokio::time::Instant;

/// Exponential backoff: each delay is twice the previous one, from `min` up to `max`.
#[derive(Debug)]
pub struct Backoff {
    min: Duration,
    max: Duration,
    next: Duration,
}

impl Backoff {
    #[must_use]
    pub const fn new(min: Duration, max: Duration) -> Self {
        Self { min, max, next: min }
    }

    pub const fn reset(&mut self) {
        self.next = self.min;
    }

    /// The time of the next attempt, without jitter.
    pub fn next_deadline(&mut self) -> Instant {
        Instant::now() + self.next_delay()
    }

    /// The next delay, shortened by up to half. `random` is between 0 and 1.
    pub fn next_jittered(&mut self, random: f64) -> Duration {
        self.next_delay().mul_f64(1.0 - random / 2.0)
    }

    /// The next delay, without jitter.
    pub fn next_delay(&mut self) -> Duration {
        let delay = self.next;
        self.next = (delay * 2).min(self.max);
        delay
    }
}
