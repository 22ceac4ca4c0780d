//! Decides when the checkpoint thread frees the slots of deleted snapshots.
//!
//! A deletion needs a checkpoint first. Bounded steps between the checkpoints then free the slots.

use std::time::{Duration, Instant};

/// Time from a deletion until its checkpoint is due. Further deletions share that checkpoint.
const CHECKPOINT_DELAY: Duration = Duration::from_secs(2);

/// The pause after a step, as a multiple of its duration. Clients keep most of the disk's time.
const PAUSE_FACTOR: u32 = 4;

/// Paces the work that the deletion of snapshots causes.
#[derive(Debug)]
pub(crate) struct ReclaimPace {
    /// When the thread first saw a deletion that no checkpoint covers.
    deleted_at: Option<Instant>,
    next_step: Instant,
}

impl ReclaimPace {
    pub(crate) const fn new(now: Instant) -> Self {
        Self { deleted_at: None, next_step: now }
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
    }
}
