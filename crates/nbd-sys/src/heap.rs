//! Returns freed heap memory to the operating system while the process is idle.
//!
//! glibc keeps freed memory for later allocations. After a burst of clients, a process would keep
//! its peak size for good. Trimming locks the heap and causes page faults later, so a busy process
//! never trims: it reuses the memory anyway.

use std::time::Duration;
use std::{io, thread};

use rustix::time::{ClockId, clock_gettime};

/// The interval between idle checks.
const INTERVAL: Duration = Duration::from_secs(2);

/// Maximum CPU time per interval for the process to count as idle. Heartbeats need far less.
const IDLE_CPU_MAX: Duration = Duration::from_millis(200);

/// Minimum CPU time between two trims. A process that did less work has freed little memory.
const WORK_MIN: Duration = Duration::from_millis(50);

/// Starts the thread that trims the heap. Call this once per process.
///
/// # Errors
/// The system refuses to start a thread.
pub fn trim_when_idle() -> io::Result<()> {
    let run = || {
        let mut schedule = Schedule::default();
        loop {
            thread::sleep(INTERVAL);
            if schedule.is_due(cpu_time()) {
                trim();
            }
        }
    };
    thread::Builder::new().name("heap-trim".into()).spawn(run).map(drop)
}

/// Decides when to trim. Both fields are readings of the process's CPU time.
#[derive(Default)]
struct Schedule {
    last_check: Duration,
    last_trim: Duration,
}

impl Schedule {
    fn is_due(&mut self, cpu_time: Duration) -> bool {
        let is_idle = cpu_time <= self.last_check + IDLE_CPU_MAX;
        let is_due = is_idle && cpu_time >= self.last_trim + WORK_MIN;
        self.last_check = cpu_time;
        if is_due {
            self.last_trim = cpu_time;
        }
        is_due
    }
}

fn cpu_time() -> Duration {
    clock_gettime(ClockId::ProcessCPUTime).try_into().unwrap_or_default()
}

/// Does nothing with musl, which returns freed memory by itself.
fn trim() {
    #[cfg(target_env = "gnu")]
    // SAFETY: `malloc_trim` is thread-safe, and releases only memory that is already free.
    unsafe {
        libc::malloc_trim(0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_heap_is_trimmed_once_after_a_busy_period() {
        let mut schedule = Schedule::default();
        let cpu_millis = [5, 1_000, 2_000, 2_010, 2_020, 2_030];
        let due = cpu_millis.map(|millis| schedule.is_due(Duration::from_millis(millis)));
        assert_eq!(due, [false, false, false, true, false, false]);
    }
}
