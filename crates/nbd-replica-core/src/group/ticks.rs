//! The Raft ticks of one group. They fall together with those of the node's other groups, because
//! waking a thread costs more than a tick does.

use std::pin::Pin;
use std::time::Duration;

use tokio::time::{Instant, Sleep, sleep_until};

/// A timer may be this late without delaying the next tick.
const TOLERANCE: Duration = Duration::from_millis(5);

/// A group that is out of step lengthens each tick by at most this part.
const SLEW_DIVISOR: u32 = 100;

#[derive(Debug)]
pub(super) struct Ticks {
    period: Duration,
    /// The same for all groups of the node.
    epoch: Instant,
    timer: Pin<Box<Sleep>>,
}

impl Ticks {
    /// The first tick is due at once.
    pub(super) fn new(period: Duration, epoch: Instant) -> Self {
        Self { period, epoch, timer: Box::pin(sleep_until(Instant::now())) }
    }

    /// Waits for the next tick, and returns when it was due. Cancel safe.
    pub(super) async fn next(&mut self) -> Instant {
        self.timer.as_mut().await;
        let due = self.timer.deadline();
        let next = following(self.period, due - self.epoch, due.elapsed());
        self.timer.as_mut().reset(self.epoch + next);
        due
    }
}

/// When the next tick is due, counted from the epoch like `due`.
///
/// Ticks never catch up. A follower counts them to know when its leader's lease has ended.
fn following(period: Duration, due: Duration, late: Duration) -> Duration {
    let earliest = due + period + if late > TOLERANCE { late } else { Duration::ZERO };
    let common = Duration::from_nanos_u128(earliest.as_nanos().next_multiple_of(period.as_nanos()));
    common.min(earliest + period / SLEW_DIVISOR)
}

#[cfg(test)]
mod tests {
    use super::*;

    const PERIOD: Duration = Duration::from_millis(25);

    #[test]
    fn a_pause_causes_no_burst_of_ticks() {
        for late in [6, 24, 25, 49, 60_000].map(Duration::from_millis) {
            assert!(following(PERIOD, PERIOD, late) >= PERIOD + late + PERIOD, "{late:?}");
        }
    }

    #[test]
    fn groups_fall_into_step_without_a_short_tick() {
        for mut due in [1, 250, 12_345, 25_000].map(Duration::from_micros) {
            for _ in 0..200 {
                let next = following(PERIOD, due, Duration::from_millis(1));
                assert!((PERIOD..=PERIOD * 101 / 100).contains(&(next - due)), "{due:?}");
                due = next;
            }
            assert_eq!(due, PERIOD * 201);
        }
    }
}
