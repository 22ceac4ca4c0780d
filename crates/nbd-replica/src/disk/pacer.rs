//! Sets the speed of a running checkpoint, and sleeps between its steps.
//!
//! A checkpoint follows its [`PacePlan`] only while clients write and nobody waits for the
//! checkpoint thread. A resync, a repair, a full disk and a stop all get full speed.

use std::time::{Duration, Instant};

use nbd_log::log::SegmentPool;
use nbd_store::{Pace, PacePlan, Progress, Speed};

use crate::disk::checkpoint_thread::CheckpointHandle;
use crate::disk::prefill::Prefiller;
use crate::disk::schedule::Activity;

/// One sleep of a checkpoint that is ahead of its plan: about one write of the log.
const SLEEP: Duration = Duration::from_millis(1);

/// Sleeps after which the next step runs anyway, so that a small checkpoint ends soon.
const SLEEPS_MAX: usize = 4;

/// How long a stop waits for a running checkpoint that it may interrupt.
const STOP_WAIT: Duration = Duration::from_secs(2);

/// Interval between the calls of [`Pacer::measure`].
const MEASURE_INTERVAL: Duration = Duration::from_millis(200);

/// The pace of one checkpoint.
pub(crate) struct Pacer<'a> {
    /// `None` runs the checkpoint at full speed.
    pub(crate) plan: Option<PacePlan>,
    pub(crate) is_interruptible: bool,
    pub(crate) handle: &'a CheckpointHandle,
    pub(crate) segments: &'a SegmentPool,
    pub(crate) activity: &'a mut Activity,
    pub(crate) prefiller: &'a mut Prefiller,
    /// Updates the free space and the gauges, because a paced checkpoint can last a minute.
    pub(crate) measure: &'a dyn Fn(),
    pub(crate) state: PacerState,
}

/// The part of a [`Pacer`] that changes.
pub(crate) struct PacerState {
    started: Instant,
    measured: Instant,
    stopping_since: Option<Instant>,
    /// The speed that the plan has chosen.
    planned: Speed,
}

impl PacerState {
    pub(crate) const fn new(started: Instant) -> Self {
        Self { started, measured: started, stopping_since: None, planned: Speed::Gentle }
    }
}

impl Pacer<'_> {
    /// Ends pacing for good if somebody waits, and pauses it while no client writes.
    pub(crate) fn update(&mut self) {
        if self.handle.is_stopping() {
            self.state.stopping_since.get_or_insert_with(Instant::now);
        }
        if self.state.stopping_since.is_some() || !self.handle.is_idle() {
            self.plan = None;
        }
        let is_busy = self.activity.is_busy(Instant::now(), self.segments.next_position());
        self.state.planned =
            if is_busy && self.plan.is_some() { Speed::Gentle } else { Speed::Full };
    }
}

impl Pace for Pacer<'_> {
    fn speed(&self) -> Speed {
        let is_late = self.state.stopping_since.is_some_and(|since| since.elapsed() >= STOP_WAIT);
        if is_late && self.is_interruptible { Speed::Halt } else { self.state.planned }
    }

    fn stepped(&mut self, progress: Progress) {
        self.update();
        // The log keeps growing during the checkpoint, and must not wait for a segment.
        let Some(plan) = self.plan.as_ref().filter(|_| self.state.planned != Speed::Full) else {
            return self.prefiller.finish();
        };
        if self.state.measured.elapsed() >= MEASURE_INTERVAL {
            self.state.measured = Instant::now();
            (self.measure)();
        }
        for _ in 0..SLEEPS_MAX {
            self.prefiller.step(true);
            match plan.speed(progress, self.state.started.elapsed()) {
                Some(speed) => {
                    self.state.planned = speed;
                    return;
                }
                None => std::thread::sleep(SLEEP),
            }
        }
    }
}
