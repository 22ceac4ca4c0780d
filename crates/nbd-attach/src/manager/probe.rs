//! Reads from an idle device, so that the watchdog notices a frozen server. The machine of such a
//! server still answers keepalive probes, but nobody tells the cluster that the writer lives.

use std::io;
use std::sync::Arc;
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use tracing::warn;

use crate::device::Device;
use crate::driver::{Activity, Driver};

/// The thread of a read only waits, and its whole stack is locked in memory.
const STACK_BYTES: usize = 128 << 10;

#[derive(Debug)]
pub(super) struct Probe {
    interval: Duration,
    completed: u64,
    idle_since: Instant,
    /// A read can wait as long as an outage lasts, so it takes no thread from the runtime's pool.
    reading: Option<JoinHandle<io::Result<()>>>,
    is_failing: bool,
}

impl Probe {
    pub(super) fn new(interval: Duration) -> Self {
        let idle_since = Instant::now();
        Self { interval, completed: 0, idle_since, reading: None, is_failing: false }
    }

    /// Starts a read if the device has had no request for the interval.
    pub(super) fn observe(&mut self, driver: &Arc<dyn Driver>, device: Device, now: Activity) {
        if let Some(Ok(result)) = self.reading.take_if(|it| it.is_finished()).map(JoinHandle::join)
        {
            self.report(result);
        }
        if now != (Activity { completed: self.completed, in_flight: 0 }) {
            (self.completed, self.idle_since) = (now.completed, Instant::now());
        } else if self.reading.is_none() && self.idle_since.elapsed() >= self.interval {
            self.idle_since = Instant::now();
            let driver = Arc::clone(driver);
            let thread =
                thread::Builder::new().name("nbd-probe".to_owned()).stack_size(STACK_BYTES);
            match thread.spawn(move || driver.read_block(device)) {
                Ok(reading) => self.reading = Some(reading),
                Err(error) => self.report(Err(error)),
            }
        }
    }

    /// Logs only the first of a series of failures.
    fn report(&mut self, result: io::Result<()>) {
        if let (Err(error), false) = (&result, self.is_failing) {
            warn!(%error, "cannot read the idle device: a frozen server may go unnoticed");
        }
        self.is_failing = result.is_err();
    }
}
