//! Limits how often an event is logged that any client can cause.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// Admits a number of log lines in each period.
#[derive(Debug)]
pub(super) struct LogLimit {
    lines_max: u32,
    period: Duration,
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    period_start: Instant,
    /// Lines admitted since `period_start`.
    lines: u32,
    /// Lines omitted since the last admitted one.
    omitted: u64,
}

impl LogLimit {
    pub(super) fn new(lines_max: u32, period: Duration) -> Self {
        let state = State { period_start: Instant::now(), lines: 0, omitted: 0 };
        Self { lines_max, period, state: Mutex::new(state) }
    }

    /// If the line may be logged, returns how many lines were omitted before it.
    pub(super) fn admit(&self) -> Option<u64> {
        let mut state = self.state.lock();
        if state.lines == 0 || state.period_start.elapsed() >= self.period {
            (state.period_start, state.lines) = (Instant::now(), 0);
        }
        if state.lines == self.lines_max {
            state.omitted += 1;
            return None;
        }
        state.lines += 1;
        Some(std::mem::take(&mut state.omitted))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_next_period_reports_the_omitted_lines() {
        let mut limit = LogLimit::new(2, Duration::MAX);
        assert_eq!([(); 4].map(|()| limit.admit()), [Some(0), Some(0), None, None]);
        limit.period = Duration::ZERO;
        assert_eq!([(); 2].map(|()| limit.admit()), [Some(2), Some(0)]);
    }
}
