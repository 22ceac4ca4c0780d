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

use crate::fault::Faults;
use crate::limits::{
    BRISK_BATCH_BYTES, CHANGES_PER_TRANSACTION_MAX, CHECKPOINT_BATCH_BYTES, GENTLE_BATCH_BYTES,
    PACED_CHANGES_MAX, PACED_TIME_MAX,
};

/// The whole of a checkpoint's work, or of the time for it.
const WHOLE: u64 = 1024;

/// How far the work may fall behind the plan before its steps grow.
const LAG_MAX: u64 = WHOLE / 8;

/// How hard the next step of a checkpoint may use the disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Speed {
    /// A small batch, one write at a time.
    Gentle,
    /// A medium batch, several writes at a time.
    Brisk,
    /// The largest batch, several writes at a time.
    Full,
    /// The checkpoint must end with [`super::CheckpointError::Interrupted`].
    Halt,
}

impl Speed {
    pub(super) const fn batch_bytes(self) -> u64 {
        match self {
            Self::Gentle => GENTLE_BATCH_BYTES,
            Self::Brisk => BRISK_BATCH_BYTES,
            Self::Full | Self::Halt => CHECKPOINT_BATCH_BYTES,
        }
    }

    /// The number of chunks after which a transaction ends.
    pub(super) const fn changes_max(self) -> usize {
        match self {
            Self::Gentle | Self::Brisk => PACED_CHANGES_MAX,
            Self::Full | Self::Halt => CHANGES_PER_TRANSACTION_MAX,
        }
    }
}

/// The work of a checkpoint, in blocks. `total` is an estimate, and `done` can exceed it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Progress {
    /// The work so far.
    pub done: u64,
    /// All work.
    pub total: u64,
}

/// Controls a running checkpoint.
pub trait Pace {
    /// The speed of the next step.
    fn speed(&self) -> Speed;

    /// Called after each step. May sleep.
    fn stepped(&mut self, progress: Progress);
}

/// Runs a checkpoint at full speed, and calls the function after each step.
#[derive(Debug)]
pub struct Unpaced<F: FnMut(Progress)>(pub F);

impl<F: FnMut(Progress)> Pace for Unpaced<F> {
    fn speed(&self) -> Speed {
        Speed::Full
    }

    fn stepped(&mut self, progress: Progress) {
        self.0(progress);
    }
}

/// The plan of one paced checkpoint; see [`super::Checkpointer::pace_plan`].
#[derive(Debug)]
pub struct PacePlan {
    pub(super) segments: Arc<SegmentPool>,
    /// The end of the log when the checkpoint began.
    pub(super) start: LogPosition,
    /// The checkpoint should end when the log has grown by this many bytes.
    pub(super) growth_bytes: u64,
    pub(super) faults: Faults,
}

impl PacePlan {
    /// The speed that keeps the checkpoint on its plan, `elapsed` after its start. `None` means
    /// that the checkpoint is ahead, and should wait.
    #[must_use]
    pub fn speed(&self, progress: Progress, elapsed: Duration) -> Option<Speed> {
        // The log slows writers down from 4/5 of this space on.
        let is_filling = self.segments.live_bytes() > self.segments.ordinary_bytes_max() / 4 * 3;
        if is_filling && !self.faults.pace_ignores_fill() {
            return Some(Speed::Full);
        }
        let grown = self.segments.next_position().0.saturating_sub(self.start.0);
        let millis = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
        let by_time = share(millis(elapsed), millis(PACED_TIME_MAX));
        let due = share(grown, self.growth_bytes).max(by_time);
        match due.checked_sub(share(progress.done, progress.total)) {
            _ if due == WHOLE => Some(Speed::Full),
            None => None,
            Some(0..=LAG_MAX) => Some(Speed::Gentle),
            Some(_) => Some(Speed::Brisk),
        }
    }
}

/// `part` as a share of [`WHOLE`], and at most that.
fn share(part: u64, of: u64) -> u64 {
    part.saturating_mul(WHOLE).checked_div(of).map_or(WHOLE, |share| share.min(WHOLE))
}
