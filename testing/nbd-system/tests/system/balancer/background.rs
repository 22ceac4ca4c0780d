//! Background activity during a test.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;

/// Repeats an action on a separate thread until stopped.
pub(crate) struct BackgroundLoop {
    stop: Arc<AtomicBool>,
    rounds: Arc<AtomicU64>,
    thread: Option<thread::JoinHandle<()>>,
}

impl BackgroundLoop {
    pub(crate) fn start(mut act: impl FnMut() + Send + 'static) -> Self {
        let (stop, rounds) = <(Arc<AtomicBool>, Arc<AtomicU64>)>::default();
        let shared = (stop.clone(), rounds.clone());
        let thread = thread::spawn(move || {
            while !shared.0.load(Ordering::Relaxed) {
                act();
                shared.1.fetch_add(1, Ordering::Relaxed);
            }
        });
        Self { stop, rounds, thread: Some(thread) }
    }

    pub(crate) fn rounds(&self) -> u64 {
        self.rounds.load(Ordering::Relaxed)
    }

    /// Stops the loop and returns the number of rounds. Panics if any round panicked.
    pub(crate) fn stop(mut self) -> u64 {
        self.stop.store(true, Ordering::Relaxed);
        self.thread.take().unwrap().join().unwrap();
        self.rounds.load(Ordering::Relaxed)
    }
}
