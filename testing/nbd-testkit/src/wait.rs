//! Waiting for a condition, with a deadline.

use std::thread;
use std::time::{Duration, Instant};

/// A generous deadline for anything that should happen within seconds.
pub const DEADLINE: Duration = Duration::from_secs(60);

const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Waits until `holds` returns true. Panics after [`DEADLINE`].
#[track_caller]
pub fn wait_until(what: &str, holds: impl FnMut() -> bool) {
    wait_within(DEADLINE, what, holds);
}

/// Waits until `holds` returns true. Panics after `deadline`.
#[track_caller]
pub fn wait_within(deadline: Duration, what: &str, mut holds: impl FnMut() -> bool) {
    let result = poll(deadline, POLL_INTERVAL, || holds().then_some(()).ok_or(()));
    assert!(result.is_ok(), "waited {deadline:?} for {what}");
}

/// Repeats `attempt` until it succeeds, and sleeps for `interval` after each failure.
///
/// # Errors
/// The first error after `deadline`.
pub fn poll<T, E>(
    deadline: Duration,
    interval: Duration,
    mut attempt: impl FnMut() -> Result<T, E>,
) -> Result<T, E> {
    let started = Instant::now();
    loop {
        match attempt() {
            Err(_) if started.elapsed() < deadline => thread::sleep(interval),
            result => return result,
        }
    }
}
