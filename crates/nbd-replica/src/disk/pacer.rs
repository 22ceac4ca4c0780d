//! Sets the speed of a running checkpoint, and sleeps between its steps.
//!
//! A checkpoint follows its [`PacePlan`] only while clients write and nobody waits for the
//! checkpoint thread. A resync, a repair, a full disk and a stop all get full speed.

use std::time::{Duration, Instant};

use nbd_log::log::{LogPosition, SegmentPool};
use nbd_service::workers::pause_blocking;
use nbd_store::{Pace, PacePlan, Progress, Speed};

use crate::disk::prefill::Prefiller;

/// One sleep of a checkpoint that is ahead of its plan: about two writes of the log.
const SLEEP: Duration = Duration::from_millis(2);

/// Sleeps after which the next step runs anyway, so that a small checkpoint ends soon.
const SLEEPS_MAX: usize = 4;

/// Clients count as idle if the log has not grown for this long.
const IDLE_AFTER: Duration = Duration::from_millis(200);

/// Interval between the calls of [`Pacer::measure`].
const MEASURE_INTERVAL: Duration = Duration::from_millis(200);

/// The pace of one checkpoint.
pub(crate) struct Pacer<'a> {
    plan: PacePlan,
    must_hurry: &'a dyn Fn() -> bool,
    /// Updates the free space and the gauges, because a paced checkpoint lasts many seconds.
    measure: &'a dyn Fn(),
    measured: Instant,
    segments: &'a SegmentPool,
    prefiller: &'a mut Prefiller,
    started: Instant,
    /// The end of the log, and when it was first seen there.
    log_end: (LogPosition, Instant),
    speed: Speed,
}

impl<'a> Pacer<'a> {
    pub(crate) fn new(
        plan: PacePlan,
        must_hurry: &'a dyn Fn() -> bool,
        measure: &'a dyn Fn(),
        segments: &'a SegmentPool,
        prefiller: &'a mut Prefiller,
    ) -> Self {
        let started = Instant::now();
        let log_end = (segments.next_position(), started);
        let speed = if must_hurry() { Speed::Full } else { Speed::Gentle };
        Self {
            plan,
            must_hurry,
            measure,
            measured: started,
            segments,
            prefiller,
            started,
            log_end,
            speed,
        }
    }

    /// The speed of the next step, or `None` if the step should wait.
    fn choose(&mut self, progress: Progress) -> Option<Speed> {
        let (end, now) = (self.segments.next_position(), Instant::now());
        if end != self.log_end.0 {
            self.log_end = (end, now);
        }
        if (self.must_hurry)() || now - self.log_end.1 >= IDLE_AFTER {
            return Some(Speed::Full);
        }
        self.plan.speed(progress, now - self.started)
    }
}

impl Pace for Pacer<'_> {
    fn speed(&self) -> Speed {
        self.speed
    }

    fn stepped(&mut self, progress: Progress) {
        if self.speed != Speed::Full && self.measured.elapsed() >= MEASURE_INTERVAL {
            self.measured = Instant::now();
            (self.measure)();
        }
        for _ in 0..SLEEPS_MAX {
            let chosen = self.choose(progress);
            self.speed = chosen.unwrap_or(Speed::Gentle);
            // The log keeps growing during the checkpoint, and must not wait for a segment.
            if self.speed == Speed::Full {
                self.prefiller.finish();
            } else {
                self.prefiller.step();
            }
            if chosen.is_some() {
                return;
            }
            pause_blocking(SLEEP);
        }
    }
}
