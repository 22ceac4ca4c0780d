//! Detects pauses of this process, caused by a stop signal or a suspended or overloaded machine.
//!
//! Clients do not wait for a paused process, and may continue through another one. The requests
//! left in their sockets are then stale.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{LazyLock, OnceLock};
use std::thread;
use std::time::Duration;

use nix::time::{ClockId, clock_gettime};

/// The shortest gap that counts as a pause. Few clients give up in less than 1 s.
pub const PAUSE_MIN: Duration = Duration::from_secs(1);

/// Interval at which the background thread reads the clock.
const INTERVAL: Duration = Duration::from_millis(200);

/// Bits for the time of a tick, which suffice for 557 years.
const TICK_BITS: u32 = 44;

const TICK_MS_MAX: u64 = (1 << TICK_BITS) - 1;

/// Counts the pauses of this process, which are the same for all services in it.
static PAUSES: LazyLock<Pauses> = LazyLock::new(|| {
    // Without the thread, every call would see one endless pause, so disable detection.
    let started = thread::Builder::new().name("pauses".to_owned()).spawn(watch);
    Pauses::new(if started.is_ok() { now_ms() } else { u64::MAX })
});

/// Returns the detector of the current simulated machine ([`Pauses::simulate`]).
static SIMULATED: OnceLock<fn() -> &'static Pauses> = OnceLock::new();

fn of_process() -> &'static Pauses {
    SIMULATED.get().map_or_else(|| &*PAUSES, |of_machine| of_machine())
}

/// The number of pauses of at least [`PAUSE_MIN`] since the first call. A pause counts as soon as
/// it is over.
#[must_use]
pub fn pauses() -> u32 {
    of_process().count(now_ms())
}

/// Whether a pause ended less than [`PAUSE_MIN`] ago.
#[must_use]
pub fn has_just_paused() -> bool {
    of_process().is_recent(now_ms())
}

fn watch() {
    loop {
        thread::sleep(INTERVAL);
        PAUSES.tick(now_ms());
    }
}

/// Reads a clock that keeps running during suspend. Uses the C library, whose clock a simulation
/// replaces.
#[must_use]
pub fn since_boot() -> Duration {
    clock_gettime(ClockId::CLOCK_BOOTTIME).expect("Linux has this clock").into()
}

pub(crate) fn now_ms() -> u64 {
    u64::try_from(since_boot().as_millis()).unwrap_or(0)
}

pub(crate) fn is_pause(from_ms: u64, to_ms: u64) -> bool {
    u128::from(to_ms.saturating_sub(from_ms)) >= PAUSE_MIN.as_millis()
}

/// The pause detector of one process.
#[derive(Debug)]
pub struct Pauses {
    /// The number of recorded pauses, above the time of the background thread's last tick. With two
    /// atomics, a reader could miss a pause or count it twice during a tick.
    state: AtomicU64,
    /// When the last recorded pause ended, or 0.
    ended_ms: AtomicU64,
}

impl Pauses {
    #[must_use]
    pub const fn new(now_ms: u64) -> Self {
        Self { state: AtomicU64::new(pack(0, now_ms)), ended_ms: AtomicU64::new(0) }
    }

    /// Replaces the process's detector by `of_machine`, so that one process can simulate several
    /// machines.
    pub fn simulate(of_machine: fn() -> &'static Self) {
        // Only the first call in a process takes effect.
        let _ = SIMULATED.set(of_machine);
    }

    /// Records a tick, and a pause if the previous tick is at least [`PAUSE_MIN`] old.
    ///
    /// Only one thread may tick.
    pub fn tick(&self, now_ms: u64) {
        if self.has_unrecorded(now_ms) {
            self.ended_ms.store(now_ms, Ordering::Release);
        }
        self.state.store(pack(self.count(now_ms), now_ms), Ordering::Release);
    }

    /// Whether a pause has ended that the background thread has not recorded yet.
    fn has_unrecorded(&self, now_ms: u64) -> bool {
        is_pause(self.state.load(Ordering::Acquire) & TICK_MS_MAX, now_ms)
    }

    fn count(&self, now_ms: u64) -> u32 {
        let state = self.state.load(Ordering::Acquire);
        let recorded = u32::try_from(state >> TICK_BITS).unwrap_or_default();
        recorded + u32::from(is_pause(state & TICK_MS_MAX, now_ms))
    }

    fn is_recent(&self, now_ms: u64) -> bool {
        // This load comes first, because a tick stores `ended_ms` before it records the pause.
        let has_unrecorded = self.has_unrecorded(now_ms);
        let ended_ms = self.ended_ms.load(Ordering::Acquire);
        has_unrecorded || ended_ms > 0 && !is_pause(ended_ms, now_ms)
    }
}

/// Builds the state of [`Pauses`]. The count wraps around, and the time saturates.
const fn pack(recorded: u32, tick_ms: u64) -> u64 {
    let tick_ms = if tick_ms < TICK_MS_MAX { tick_ms } else { TICK_MS_MAX };
    ((recorded as u64) << TICK_BITS) | tick_ms
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pause_counts_once_whoever_notices_it_first() {
        let pauses = Pauses::new(10_000);
        pauses.tick(10_200);
        assert_eq!((pauses.count(11_100), pauses.is_recent(11_100)), (0, false), "just late");
        assert_eq!((pauses.count(11_200), pauses.is_recent(11_200)), (1, true));
        pauses.tick(11_201);
        assert_eq!((pauses.count(11_202), pauses.is_recent(11_202)), (1, true));
        (12..20).for_each(|tenths| pauses.tick(10_000 + tenths * 100));
        pauses.tick(12_500);
        assert_eq!((pauses.count(12_600), pauses.is_recent(12_600)), (1, false));
    }

    // Bug: a reader missed a pause, or counted it twice, while the thread recorded it.
    #[test]
    fn a_pause_counts_once_while_it_is_recorded() {
        let (pauses, seconds) = (Pauses::new(0), AtomicU64::new(1));
        thread::scope(|scope| {
            let recording = scope.spawn(|| {
                for second in 1..1_000_000 {
                    seconds.store(second, Ordering::SeqCst);
                    pauses.tick(second * 1000);
                }
            });
            while !recording.is_finished() {
                let before = seconds.load(Ordering::SeqCst);
                let count = u64::from(pauses.count(before * 1000));
                let after = seconds.load(Ordering::SeqCst);
                assert!((before..=after).contains(&count), "{count} of {before}..={after}");
                assert!(pauses.is_recent(after * 1000));
            }
        });
    }
}
