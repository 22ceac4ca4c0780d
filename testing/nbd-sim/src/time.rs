//! Simulated time, and the drifting clocks of the nodes.

use std::fmt;
use std::time::Duration;

/// True time in nanoseconds since the start of the run. Nodes can read only their own clocks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct SimTime(pub u64);

/// A span of simulated time, in nanoseconds.
pub type Nanos = u64;

pub const MILLISECOND: Nanos = 1_000_000;

pub const SECOND: Nanos = 1_000 * MILLISECOND;

/// Maximum clock drift, in parts per million. The rates of two clocks then differ by less than 10
/// %, which leases are designed to tolerate.
pub const DRIFT_PPM_MAX: i64 = 47_500;

const MILLION: u128 = 1_000_000;

impl SimTime {
    /// The moment `span` later.
    #[must_use]
    pub const fn plus(self, span: Nanos) -> Self {
        Self(self.0 + span)
    }
}

impl fmt::Display for SimTime {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{:06}", self.0 / SECOND, self.0 % SECOND / 1_000)
    }
}

/// A node's monotonic clock, with its own offset and rate. It keeps running while the node is
/// paused, unless it is [stopped](Self::stop).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NodeClock {
    offset: Nanos,
    rate_ppm: i64,
    /// The true time that the clock has missed before its last stop.
    missed: Nanos,
    /// The start and the length of the last stop.
    stop: (SimTime, Nanos),
}

impl NodeClock {
    /// Creates a clock that starts at `offset` and gains `rate_ppm` parts per million. A negative
    /// rate makes it slow.
    ///
    /// # Panics
    /// If the drift exceeds [`DRIFT_PPM_MAX`].
    #[must_use]
    pub fn new(offset: Nanos, rate_ppm: i64) -> Self {
        assert!(rate_ppm.abs() <= DRIFT_PPM_MAX, "a drift of {rate_ppm} ppm is out of bounds");
        Self { offset, rate_ppm, missed: 0, stop: (SimTime(0), 0) }
    }

    /// Stops the clock from `now` to `until`, like that of a paused virtual machine.
    pub fn stop(&mut self, now: SimTime, until: SimTime) {
        self.missed = self.missed_at(now);
        self.stop = (now, until.0 - now.0);
    }

    fn missed_at(self, now: SimTime) -> Nanos {
        let (start, length) = self.stop;
        self.missed + now.0.saturating_sub(start.0).min(length)
    }

    const fn rate(self) -> u128 {
        (1_000_000 + self.rate_ppm).unsigned_abs() as u128
    }

    /// The clock's reading at the true time `now`.
    #[must_use]
    pub fn read(self, now: SimTime) -> Nanos {
        self.offset + to_nanos(u128::from(now.0 - self.missed_at(now)) * self.rate() / MILLION)
    }

    /// The true time that this clock needs to advance by `span`.
    #[must_use]
    pub fn true_span(self, span: Duration) -> Nanos {
        to_nanos(span.as_nanos() * MILLION / self.rate())
    }
}

fn to_nanos(value: u128) -> Nanos {
    Nanos::try_from(value).expect("a run does not last for centuries")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_fast_clock_shows_more_and_its_ticks_are_shorter() {
        let fast = NodeClock::new(7, 40_000);
        assert_eq!(fast.read(SimTime(0)), 7);
        assert_eq!(fast.read(SimTime(SECOND)), 7 + 1_040 * MILLISECOND);
        let tick = fast.true_span(Duration::from_millis(26));
        assert_eq!(tick, 25 * MILLISECOND);
    }

    #[test]
    fn any_two_clocks_are_less_than_a_tenth_apart() {
        let slow = NodeClock::new(0, -DRIFT_PPM_MAX).read(SimTime(SECOND));
        let fast = NodeClock::new(0, DRIFT_PPM_MAX).read(SimTime(SECOND));
        assert!(fast * 10 <= slow * 11, "{fast} and {slow}");
    }
}
