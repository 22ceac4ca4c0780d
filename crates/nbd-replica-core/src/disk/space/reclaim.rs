//! Decides when the checkpoint thread frees the slots of deleted snapshots and volumes.
//!
//! A deletion needs a checkpoint first. Bounded steps between the checkpoints then free the slots.

use std::time::{Duration, Instant};

/// Time from a deletion until its checkpoint is due. Further deletions share that checkpoint.
const CHECKPOINT_DELAY: Duration = Duration::from_secs(2);

/// The pause after a step, as a multiple of its duration. Clients keep most of the disk's time.
const PAUSE_FACTOR: u32 = 4;

/// Paces the work that deletions cause.
#[derive(Debug)]
pub(crate) struct ReclaimPace {
    /// When the thread first saw a deletion that no checkpoint covers.
    deleted_at: Option<Instant>,
    next_step: Instant,
    /// The last step has succeeded and left work.
    expects_step: bool,
}

impl ReclaimPace {
    pub(crate) const fn new(now: Instant) -> Self {
        Self { deleted_at: None, next_step: now, expects_step: false }
    }

    /// Whether a checkpoint is due. `has_deletions` says whether a deletion waits for one.
    pub(crate) fn needs_checkpoint(&mut self, now: Instant, has_deletions: bool) -> bool {
        self.deleted_at = has_deletions.then(|| self.deleted_at.unwrap_or(now));
        self.deleted_at.is_some_and(|since| now.duration_since(since) >= CHECKPOINT_DELAY)
    }

    /// Records that a checkpoint has ended, whatever its result.
    pub(crate) const fn checkpoint_ended(&mut self) {
        self.deleted_at = None;
    }

    pub(crate) fn allows_step(&self, now: Instant) -> bool {
        now >= self.next_step
    }

    pub(crate) fn step_ended(&mut self, started: Instant, now: Instant) {
        self.next_step = now + now.duration_since(started) * PAUSE_FACTOR;
    }

    /// Records that the step from `started` has left work. A full disk allows no pause.
    pub(crate) const fn expect_step(&mut self, started: Instant, lacks_space: bool) {
        self.expects_step = true;
        if lacks_space {
            self.next_step = started;
        }
    }

    /// The time until an expected step. Answers only once, so that a thread with other work does
    /// not spin.
    pub(crate) fn take_pause(&mut self, now: Instant) -> Option<Duration> {
        let pause = self.next_step.saturating_duration_since(now);
        std::mem::take(&mut self.expects_step).then_some(pause)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deletions_share_a_checkpoint_and_slow_steps_cause_long_pauses() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let mut pace = ReclaimPace::new(start);
        let due = [(9, false), (10, true), (11, true), (12, true)]
            .map(|(seconds, has_deletions)| pace.needs_checkpoint(at(seconds), has_deletions));
        assert_eq!(due, [false, false, false, true]);
        pace.checkpoint_ended();
        assert!(!pace.needs_checkpoint(at(13), true) && pace.allows_step(at(13)));
        pace.step_ended(at(13), at(15));
        assert!(!pace.allows_step(at(22)) && pace.allows_step(at(23)));
        for (lacks_space, pause) in [(false, 8), (true, 0)] {
            pace.expect_step(at(13), lacks_space);
            assert_eq!(pace.take_pause(at(15)), Some(Duration::from_secs(pause)));
            assert_eq!(pace.take_pause(at(15)), None);
        }
    }
}
