//! Ends a simulation whose only thread is blocked. Simulated deadlines cannot expire in that state.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use std::{io, process, thread};

/// Real time that one step may take. The limit applies to steps instead of worlds, so that an
/// overloaded computer cannot reach it.
const STALL_MAX: Duration = Duration::from_secs(600);

static HAS_ADVANCED: AtomicBool = AtomicBool::new(true);

/// Starts a thread that ends the process if calls of [`record_step`] stop.
pub(crate) fn start(seed: u64) -> io::Result<()> {
    let watch = move || {
        while HAS_ADVANCED.swap(false, Ordering::Relaxed) {
            // The kernel times this sleep, so the simulated clock has no effect on it.
            thread::sleep(STALL_MAX);
        }
        println!("seed {seed} fails: a task has blocked the thread for {STALL_MAX:?} of real time");
        process::exit(1);
    };
    thread::Builder::new().name("watchdog".into()).spawn(watch).map(drop)
}

pub(crate) fn record_step() {
    HAS_ADVANCED.store(true, Ordering::Relaxed);
}
