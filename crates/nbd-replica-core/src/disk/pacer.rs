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

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::sync::Arc;

    use nbd_store::NodeStore;

    use super::*;
    use crate::disk::test_store::{ENTRIES_PER_SEGMENT, append, store_with};

    const HALF_DONE: Progress = Progress { done: 1, total: 2, is_urgent: false };

    /// The time since this instant saturates at zero, however slowly a test runs.
    fn far_future() -> Instant {
        Instant::now() + Duration::from_secs(1 << 24)
    }

    /// Runs `test` with stopped clocks, and a plan that ends after about 12 more entries.
    fn with_pacer(
        must_hurry: &dyn Fn() -> bool,
        test: impl FnOnce(&mut Pacer<'_>, &mut NodeStore),
    ) {
        let mut store = store_with(ENTRIES_PER_SEGMENT + 1);
        let segments = Arc::clone(&store.segments);
        let mut prefiller = Prefiller::new(Arc::clone(&segments));
        let (plan, measure) = (store.checkpointer.pace_plan(), || ());
        let mut pacer = Pacer::new(plan, must_hurry, &measure, &segments, &mut prefiller);
        pacer.started = far_future();
        pacer.log_end.1 = far_future();
        test(&mut pacer, &mut store);
    }

    #[test]
    fn a_checkpoint_ahead_of_its_plan_waits_for_the_log() {
        with_pacer(&|| false, |pacer, store| {
            assert_eq!(pacer.speed(), Speed::Gentle);
            append(store, 5);
            assert_eq!(pacer.choose(HALF_DONE), None);
            append(store, 2);
            assert_eq!(pacer.choose(HALF_DONE), Some(Speed::Gentle));
        });
    }

    #[test]
    fn a_requested_checkpoint_starts_at_full_speed() {
        with_pacer(&|| true, |pacer, _| assert_eq!(pacer.speed(), Speed::Full));
    }

    #[test]
    fn a_waiting_caller_gives_full_speed_and_completes_the_spare() {
        let is_awaited = Cell::new(false);
        with_pacer(&|| is_awaited.get(), |pacer, store| {
            assert_eq!(pacer.choose(HALF_DONE), None);
            is_awaited.set(true);
            pacer.stepped(HALF_DONE);
            assert_eq!(pacer.speed(), Speed::Full);
            assert_eq!(store.segments.release(), 1);
        });
    }

    #[test]
    fn an_idle_log_gives_full_speed_until_it_grows_again() {
        with_pacer(&|| false, |pacer, store| {
            pacer.log_end.1 = Instant::now().checked_sub(IDLE_AFTER).unwrap();
            assert_eq!(pacer.choose(HALF_DONE), Some(Speed::Full));
            append(store, 1);
            assert_eq!(pacer.choose(HALF_DONE), None);
        });
    }
}
