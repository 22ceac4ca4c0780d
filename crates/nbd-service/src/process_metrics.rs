//! The resource usage of the process, under the standard Prometheus metric names.
//!
//! | name | meaning |
//! | --- | --- |
//! | `process_open_fds`, `process_max_fds` | open file descriptors, and their limit |
//! | `process_resident_memory_bytes` | memory in use |
//! | `process_log_lines_dropped_total` | log lines that standard error did not accept |
//! | `process_clock_seconds` | the time of the scrape by this machine's clock, since 1970 |

use std::fs;
use std::time::UNIX_EPOCH;

use metrics::{Unit, counter, describe_counter, describe_gauge, gauge};
use rustix::process::{Resource, getrlimit};

/// Updates the metrics in this thread's recorder, skipping unavailable values. This runs at each
/// scrape and never waits for a disk, because the kernel generates `/proc` in memory.
#[expect(clippy::cast_precision_loss, reason = "gauges are floats; 2^53 is far away")]
pub(crate) fn observe() {
    describe_gauge!("process_open_fds", "Files and sockets that the process has open.");
    describe_gauge!("process_max_fds", "Limit on open files and sockets.");
    describe_gauge!("process_resident_memory_bytes", Unit::Bytes, "Resident memory size.");
    describe_counter!("process_log_lines_dropped_total", "Log lines that could not be written.");
    counter!("process_log_lines_dropped_total").absolute(crate::stderr::dropped_lines());
    describe_gauge!("process_clock_seconds", "Time of the scrape by this machine's clock.");
    gauge!("process_clock_seconds").set(UNIX_EPOCH.elapsed().unwrap_or_default().as_secs_f64());
    if let Ok(open) = fs::read_dir("/proc/self/fd") {
        // Exclude the descriptor that reads this directory.
        gauge!("process_open_fds").set(open.count().saturating_sub(1) as f64);
    }
    if let Some(max) = getrlimit(Resource::Nofile).current {
        gauge!("process_max_fds").set(max as f64);
    }
    if let Some(bytes) =
        resident_bytes(&fs::read_to_string("/proc/self/status").unwrap_or_default())
    {
        gauge!("process_resident_memory_bytes").set(bytes as f64);
    }
}

/// Parses the resident set size from the text of `/proc/self/status`.
fn resident_bytes(status: &str) -> Option<u64> {
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"))?;
    let kibibytes: u64 = line.trim().strip_suffix(" kB")?.parse().ok()?;
    Some(kibibytes * 1024)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn resident_memory_is_parsed_from_proc_status() {
        let status = "Name:\tnbd-lb\nVmHWM:\t  999 kB\nVmRSS:\t   12345 kB\nThreads:\t4\n";
        assert_eq!(resident_bytes(status), Some(12345 * 1024));
        assert_eq!(resident_bytes("Name:\tnbd-lb\n"), None);
        let own = fs::read_to_string("/proc/self/status").unwrap();
        assert!(resident_bytes(&own).unwrap() > 100_000);
    }
}
