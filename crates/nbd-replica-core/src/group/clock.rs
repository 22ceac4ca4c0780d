//! The clock for leader leases.

use nbd_consensus::Timestamp;
use nix::time::{ClockId, clock_gettime};

/// Returns the time since boot, including suspended time (CLOCK_BOOTTIME). A lease must also expire
/// while its leader is suspended. A call costs about 30 ns.
///
/// A hypervisor can stop this clock while it pauses the machine. No clock of the machine shows such
/// a pause reliably, so the manual recommends the read mode `quorum` there.
pub fn now() -> Timestamp {
    let time = clock_gettime(ClockId::CLOCK_BOOTTIME).expect("Linux has this clock");
    let (seconds, nanos) = (time.tv_sec().cast_unsigned(), time.tv_nsec().cast_unsigned());
    Timestamp(seconds * 1_000_000_000 + nanos)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_clock_advances() {
        let before = now();
        std::thread::sleep(std::time::Duration::from_millis(2));
        assert!(now().0 - before.0 >= 2_000_000);
    }
}
