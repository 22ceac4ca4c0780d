//! Notices a replica that replays its backlog too slowly to catch up.

use std::time::{Duration, Instant};

use super::LIMIT_MIN;

/// The time over which rates are compared. It spans several checkpoints of a busy replica.
const WINDOW: Duration = Duration::from_secs(10);

/// The state of a replay at one moment.
#[derive(Debug, Clone, Copy)]
pub(super) struct ReplaySample {
    pub(super) at: Instant,
    /// The bytes that clients have ever written.
    pub(super) written: u64,
    /// The bytes of the backlog that the replica lacks.
    pub(super) remaining: u64,
}

/// The replay of one peer, as the leader sees it.
#[derive(Debug)]
pub(super) struct PeerReplay {
    /// The start of the current window.
    start: ReplaySample,
    /// When the peer last answered and advanced.
    pub(super) last_active: Instant,
    /// The bytes per second that clients may write.
    pub(super) limit: Option<u64>,
    /// The peer has waited for a checkpoint of trims in the current window.
    pub(super) is_excused: bool,
}

impl PeerReplay {
    pub(super) const fn new(start: ReplaySample) -> Self {
        Self { start, last_active: start.at, limit: None, is_excused: false }
    }

    /// Limits writes to 3/4 of the replay's rate, once the replay is less than 1/8 faster.
    pub(super) fn measure(&mut self, now: ReplaySample) {
        let elapsed = now.at.duration_since(self.start.at);
        if elapsed < WINDOW {
            return;
        }
        let start = std::mem::replace(&mut self.start, now);
        if std::mem::take(&mut self.is_excused) {
            self.limit = None;
            return;
        }
        let written = now.written - start.written;
        let replayed = (start.remaining + written).saturating_sub(now.remaining);
        if now.remaining > 0 && (self.limit.is_some() || replayed < written + written / 8) {
            // A pause of the replica must not stop the clients.
            let allowed = (replayed / 4 * 3).max(written / 2);
            self.limit = Some((allowed / elapsed.as_secs()).max(LIMIT_MIN));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The limit after windows with these rates of the clients and of the replay, all in MiB/s.
    fn limit_after(windows: &[(u64, u64)]) -> Option<u64> {
        let bytes = |rate: u64| (rate << 20) * WINDOW.as_secs();
        let mut sample = ReplaySample { at: Instant::now(), written: 0, remaining: 1 << 40 };
        let mut replay = PeerReplay::new(sample);
        for &(written, replayed) in windows {
            sample.at += WINDOW;
            sample.written += bytes(written);
            sample.remaining = sample.remaining + bytes(written) - bytes(replayed);
            replay.measure(sample);
        }
        replay.limit.map(|limit| limit >> 20)
    }

    #[test]
    fn a_wait_for_a_checkpoint_limits_no_writes() {
        let start = ReplaySample { at: Instant::now(), written: 0, remaining: 1 << 40 };
        let mut replay = PeerReplay::new(start);
        for (window, is_excused) in [(1, true), (2, false), (3, true)] {
            let (at, written) = (start.at + window * WINDOW, u64::from(window) << 30);
            replay.is_excused |= is_excused;
            replay.measure(ReplaySample { at, written, remaining: start.remaining + written });
            assert_eq!(replay.limit.is_none(), is_excused);
        }
    }

    #[test]
    fn only_a_replay_that_gains_too_little_limits_writes() {
        assert_eq!(limit_after(&[(100, 120), (0, 0), (0, 50)]), None);
        assert_eq!(limit_after(&[(100, 100)]), Some(75));
        assert_eq!(limit_after(&[(100, 100), (75, 120)]), Some(90));
        assert_eq!(limit_after(&[(100, 0)]), Some(50));
        assert_eq!(limit_after(&[(100, 20), (50, 20), (25, 20)]), Some(15));
    }
}
