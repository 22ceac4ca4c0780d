//! Detects a connection that is open but answers nothing, as that of a frozen server.

use std::time::{Duration, Instant};

use crate::driver::Activity;
use crate::limits::STALL_TIMEOUT_MAX;

/// Judges samples of the requests of a device, or of a client of the local socket.
#[derive(Debug)]
pub struct Watchdog {
    first_timeout: Duration,
    /// Doubles with each stall, until a request completes.
    timeout: Duration,
    completed: u64,
    /// Since when requests are in flight and none has completed.
    waiting_since: Option<Instant>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    /// The device is idle, or has completed a request since the last sample.
    Working,
    Waiting,
    /// The connection must be replaced.
    Stalled,
}

impl Watchdog {
    pub const fn new(timeout: Duration) -> Self {
        Self { first_timeout: timeout, timeout, completed: 0, waiting_since: None }
    }

    pub const fn timeout(&self) -> Duration {
        self.timeout
    }

    /// Gives a new connection its full time.
    pub const fn restart(&mut self) {
        self.waiting_since = None;
    }

    pub fn observe(&mut self, now: Instant, activity: Activity) -> Verdict {
        if activity.completed != self.completed {
            *self = Self { completed: activity.completed, ..Self::new(self.first_timeout) };
            return Verdict::Working;
        }
        if activity.in_flight == 0 {
            self.waiting_since = None;
            return Verdict::Working;
        }
        if now.duration_since(*self.waiting_since.get_or_insert(now)) < self.timeout {
            return Verdict::Waiting;
        }
        self.waiting_since = None;
        self.timeout = self.timeout.saturating_mul(2).min(STALL_TIMEOUT_MAX).max(self.timeout);
        Verdict::Stalled
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The seconds at which a stall is reported, with one sample in each second.
    fn stalls(seconds: u64, activity: impl Fn(u64) -> (u64, u64)) -> Vec<u64> {
        let (start, mut watchdog) = (Instant::now(), Watchdog::new(Duration::from_secs(10)));
        let is_stall = |second: &u64| {
            let (completed, in_flight) = activity(*second);
            let now = start + Duration::from_secs(*second);
            watchdog.observe(now, Activity { completed, in_flight }) == Verdict::Stalled
        };
        (0..seconds).filter(is_stall).collect()
    }

    #[test]
    fn idle_and_slow_devices_do_not_stall() {
        assert!(stalls(100, |_| (7, 0)).is_empty());
        assert!(stalls(100, |second| (second / 9, 128)).is_empty());
        assert_eq!(stalls(70, |second| (0, u64::from(second >= 50))), [60]);
    }

    #[test]
    fn a_slow_request_gets_more_time_after_each_stall() {
        assert_eq!(stalls(1000, |_| (0, 1)), [10, 31, 72, 153, 314, 635, 956]);
        assert_eq!(stalls(60, |second| (u64::from(second >= 40), 1)), [10, 31, 51]);
    }
}
