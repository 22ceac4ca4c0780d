//! Spreads the work of a checkpoint over the time in which clients write.
//!
//! A flush of the log waits for everything that the disk has accepted before. A checkpoint at full
//! speed thus slows each log write down. A paced checkpoint works in small steps instead, and its
//! progress follows the growth of the log. This module uses no clock, and never sleeps.
//!
//! # Invariant
//!
//! A paced checkpoint ends before the log is full. Near the level at which the log slows writers
//! down, pacing ends, whatever the plan was.

use std::sync::Arc;
use std::time::Duration;

use nbd_log::log::{LogPosition, SegmentPool};
use nbd_planted::{Fault, is_planted};

use super::{CheckpointError, Checkpointer};
use crate::limits::{
    BRISK_BATCH_BYTES, CHECKPOINT_BATCH_BYTES, DIRTY_AGE_MAX, GENTLE_BATCH_BYTES, PACED_TIME_MAX,
    TIMED_LOG_BYTES,
};

/// The whole of a checkpoint's work, or of the time for it.
const WHOLE: u64 = 1024;

/// How far the work may fall behind the plan before its steps grow.
const LAG_MAX: u64 = WHOLE / 8;

/// How hard the next step of a checkpoint may use the disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Speed {
    /// A small batch. Without AIO, one write at a time.
    Gentle,
    /// A medium batch, several writes at a time.
    Brisk,
    /// The largest batch, several writes at a time.
    Full,
}

impl Speed {
    pub(super) const fn batch_bytes(self) -> u64 {
        match self {
            Self::Gentle => GENTLE_BATCH_BYTES,
            Self::Brisk => BRISK_BATCH_BYTES,
            Self::Full => CHECKPOINT_BATCH_BYTES,
        }
    }
}

/// The work of a checkpoint: its chunks, and the ranges of the log that it reads ahead.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Progress {
    /// The work so far.
    pub done: u64,
    /// An estimate of all work, which `done` can exceed.
    pub total: u64,
    /// The checkpoint must now end as soon as possible.
    pub is_urgent: bool,
}

/// Controls a running checkpoint.
pub trait Pace {
    /// The speed of the next step.
    fn speed(&self) -> Speed;

    /// Called after each step. May sleep.
    fn stepped(&mut self, progress: Progress);
}

/// A function runs the checkpoint at full speed, and is called after each step.
impl<F: FnMut(Progress)> Pace for F {
    fn speed(&self) -> Speed {
        Speed::Full
    }

    fn stepped(&mut self, progress: Progress) {
        self(progress);
    }
}

/// The plan of one paced checkpoint; see [`Checkpointer::pace_plan`].
#[derive(Debug)]
pub struct PacePlan {
    segments: Arc<SegmentPool>,
    /// The end of the log when the checkpoint began.
    start: LogPosition,
    /// The checkpoint should end when the log has grown by this many bytes.
    growth_bytes: u64,
    /// The checkpoint should end after this time, even if the log has grown less.
    time_max: Duration,
}

/// The pace of a running checkpoint, and its work so far.
pub(super) struct Steps<'a> {
    pace: &'a mut dyn Pace,
    progress: Progress,
    /// The size of the steps since the last refill of the log's slots.
    bytes_since_refill: u64,
}

impl<'a> Steps<'a> {
    pub(super) fn new(pace: &'a mut dyn Pace, total: u64) -> Self {
        Self {
            pace,
            progress: Progress { done: 0, total, is_urgent: false },
            bytes_since_refill: 0,
        }
    }

    pub(super) fn speed(&self) -> Speed {
        self.pace.speed()
    }

    /// Ends the pacing of this checkpoint.
    pub(super) const fn hurry(&mut self) {
        self.progress.is_urgent = true;
    }
}

impl Checkpointer {
    /// Plans a checkpoint that starts now. It should end shortly before the next one is due, so
    /// that the load on the disk is even.
    #[must_use]
    pub fn pace_plan(&self) -> PacePlan {
        let (segments, start) = (Arc::clone(&self.segments), self.segments.next_position());
        let covered = self.dirty_log_bytes();
        let time_max = scaled_to_log(PACED_TIME_MAX, covered);
        PacePlan { segments, start, growth_bytes: planned_growth(covered), time_max }
    }

    /// The age of unflushed changes at which a checkpoint is due. The limit rises with the amount
    /// of unflushed log, so that a busy node reaches a long checkpoint interval.
    #[must_use]
    pub fn dirty_age_max(&self) -> Duration {
        scaled_to_log(DIRTY_AGE_MAX, self.dirty_log_bytes())
    }

    /// Ends a step of at most `bytes`, which has done this much `work`.
    pub(super) fn end_step(
        &mut self,
        steps: &mut Steps<'_>,
        work: u64,
        bytes: u64,
    ) -> Result<(), CheckpointError> {
        steps.bytes_since_refill += bytes;
        // A refill after each small step would see little demand, and keep the reserve too small.
        if steps.bytes_since_refill >= CHECKPOINT_BATCH_BYTES {
            steps.bytes_since_refill = 0;
            self.refill_reserve()?;
        }
        steps.progress.done += work;
        steps.pace.stepped(steps.progress);
        Ok(())
    }
}

impl PacePlan {
    /// The speed that keeps the checkpoint on its plan, `elapsed` after its start. `None` means
    /// that the checkpoint is ahead, and should wait.
    #[must_use]
    pub fn speed(&self, progress: Progress, elapsed: Duration) -> Option<Speed> {
        // From 3/4 of this space on, checkpoints no longer wait for repairs. From 4/5 on, the log
        // slows writers down.
        let is_filling = self.segments.live_bytes() > self.segments.ordinary_bytes_max() / 3 * 2;
        if progress.is_urgent || is_filling && !is_planted(Fault::PaceIgnoresFill) {
            return Some(Speed::Full);
        }
        let grown = self.segments.next_position().0.saturating_sub(self.start.0);
        let millis = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
        let by_time = share(millis(elapsed), millis(self.time_max));
        let due = share(grown, self.growth_bytes).max(by_time);
        match due.checked_sub(share(progress.done, progress.total)) {
            _ if due == WHOLE => Some(Speed::Full),
            None => None,
            Some(0..=LAG_MAX) => Some(Speed::Gentle),
            Some(_) => Some(Speed::Brisk),
        }
    }
}

/// The growth of the log during a paced checkpoint that covers `covered_bytes` of log.
pub(super) const fn planned_growth(covered_bytes: u64) -> u64 {
    covered_bytes / 4 * 3
}

/// `time` for each [`TIMED_LOG_BYTES`] in `log_bytes`, and at least `time`.
fn scaled_to_log(time: Duration, log_bytes: u64) -> Duration {
    time.max(Duration::from_secs(time.as_secs().saturating_mul(log_bytes) / TIMED_LOG_BYTES))
}

/// `part` as a share of [`WHOLE`], and at most that.
fn share(part: u64, of: u64) -> u64 {
    part.saturating_mul(WHOLE).checked_div(of).map_or(WHOLE, |share| share.min(WHOLE))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_grow_only_with_more_log_than_the_default_interval() {
        let seconds = |mib: u64| scaled_to_log(PACED_TIME_MAX, mib << 20).as_secs();
        assert_eq!([0, 100, 256, 512, 1536].map(seconds), [15, 15, 15, 30, 90]);
    }
}
