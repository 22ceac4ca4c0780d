//! Detects pauses of this process, caused by a stop signal or a suspended or overloaded machine.
//!
//! Clients do not wait for a paused process, and may continue through another one. The requests
//! left in their sockets are then stale.

use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::sync::{LazyLock, OnceLock};
use std::thread;
use std::time::Duration;

use nix::time::{ClockId, clock_gettime};

/// The shortest gap that counts as a pause. Few clients give up in less than 1 s.
pub const PAUSE_MIN: Duration = Duration::from_secs(1);

/// Interval at which the background thread reads the clock.
const INTERVAL: Duration = Duration::from_millis(200);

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

/// Milliseconds on a clock that keeps running during suspend. Uses the C library, whose clock a
/// simulation replaces.
pub(crate) fn now_ms() -> u64 {
    // Linux always has this clock. Without it, no pause is detected.
    let Ok(now) = clock_gettime(ClockId::CLOCK_BOOTTIME) else { return 0 };
    let ms = now.tv_sec().saturating_mul(1000).saturating_add(now.tv_nsec() / 1_000_000);
    u64::try_from(ms).unwrap_or(0)
}

pub(crate) fn is_pause(from_ms: u64, to_ms: u64) -> bool {
    u128::from(to_ms.saturating_sub(from_ms)) >= PAUSE_MIN.as_millis()
}

/// The pause detector of one process.
#[derive(Debug)]
pub struct Pauses {
    /// Time of the background thread's last tick.
    last_tick_ms: AtomicU64,
    /// The number of pauses that the thread has recorded.
    recorded: AtomicU32,
    /// When the last recorded pause ended, or 0.
    ended_ms: AtomicU64,
}

impl Pauses {
    #[must_use]
    pub const fn new(now_ms: u64) -> Self {
        let (last_tick_ms, ended_ms) = (AtomicU64::new(now_ms), AtomicU64::new(0));
        Self { last_tick_ms, recorded: AtomicU32::new(0), ended_ms }
    }

    /// Replaces the process's detector by `of_machine`, so that one process can simulate several
    /// machines.
    pub fn simulate(of_machine: fn() -> &'static Self) {
        // Only the first call in a process takes effect.
        let _ = SIMULATED.set(of_machine);
    }

    /// Records a tick, and a pause if the previous tick is at least [`PAUSE_MIN`] old.
    pub fn tick(&self, now_ms: u64) {
        if is_pause(self.last_tick_ms.load(Ordering::Acquire), now_ms) {
            self.ended_ms.store(now_ms, Ordering::Release);
            self.recorded.fetch_add(1, Ordering::AcqRel);
        }
        self.last_tick_ms.store(now_ms, Ordering::Release);
    }

    /// Whether a pause has ended that the background thread has not recorded yet.
    fn has_unrecorded(&self, now_ms: u64) -> bool {
        is_pause(self.last_tick_ms.load(Ordering::Acquire), now_ms)
    }

    fn count(&self, now_ms: u64) -> u32 {
        let recorded = self.recorded.load(Ordering::Acquire);
        recorded.wrapping_add(u32::from(self.has_unrecorded(now_ms)))
    }

    fn is_recent(&self, now_ms: u64) -> bool {
        let ended_ms = self.ended_ms.load(Ordering::Acquire);
        self.has_unrecorded(now_ms) || ended_ms > 0 && !is_pause(ended_ms, now_ms)
    }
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
}
