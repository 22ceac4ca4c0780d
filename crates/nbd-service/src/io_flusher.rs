//! Prevents a deadlock when a volume is mounted on the machine that serves it.
//!
//! Under memory pressure, an allocation may wait for the kernel to write back dirty pages. If the
//! allocating service handles those writes itself, it waits forever. In Linux's `IO_FLUSHER` state,
//! allocations neither start nor wait for writeback.

use rustix::io::Errno;
use rustix::process::configure_io_flusher_behavior;
use tracing::{debug, info, warn};

/// Puts the calling thread into the `IO_FLUSHER` state if the process has `CAP_SYS_RESOURCE`.
/// Threads and processes that this thread starts later inherit the state.
pub fn enable() {
    match configure_io_flusher_behavior(true) {
        Ok(()) => info!("IO_FLUSHER state set, for volumes mounted on this machine"),
        // The usual case: only machines that mount their own volumes need the capability.
        Err(Errno::PERM) => debug!("no IO_FLUSHER state: the process lacks CAP_SYS_RESOURCE"),
        // Linux older than 5.6.
        Err(Errno::INVAL) => debug!("no IO_FLUSHER state: this kernel does not have it"),
        Err(error) => warn!(%error, "cannot set the IO_FLUSHER state"),
    }
}

#[cfg(test)]
mod tests {
    use std::thread;

    use rustix::process::is_io_flusher;

    use super::*;

    /// The bit of `CAP_SYS_RESOURCE`.
    const SYS_RESOURCE: u64 = 1 << 24;

    #[test]
    fn later_threads_are_io_flushers_if_the_process_may_be_one() {
        let status = std::fs::read_to_string("/proc/self/status").unwrap();
        let effective = status.lines().find_map(|line| line.strip_prefix("CapEff:")).unwrap();
        let may = u64::from_str_radix(effective.trim(), 16).unwrap() & SYS_RESOURCE != 0;
        let later = thread::spawn(|| {
            enable();
            thread::spawn(is_io_flusher).join().unwrap()
        });
        match later.join().unwrap() {
            Ok(is) => assert_eq!(is, may),
            // Reading the state needs the capability, too.
            Err(error) => assert_eq!((error, may), (Errno::PERM, false)),
        }
    }
}
