//! Decides when the space of free slots returns to the file system. Only slots that stay unused for
//! a while are returned. A reserve remains, so that new data does not wait for an allocation.

use std::time::{Duration, Instant};

use nbd_model::limits::CHUNK_BYTES;
use tracing::info;

/// Free slots to keep (64 MiB), so that new data rarely waits for an allocation. Equals one growth
/// step of the data file.
const KEPT_SLOTS: u64 = 1024;

/// Minimum number of surplus slots (16 MiB) that justifies a transaction.
const RETURNED_MIN: u64 = 256;

/// How long slots must stay free. Longer than most checkpoints, because consecutive checkpoints
/// reuse the same slots.
const UNUSED_FOR: Duration = Duration::from_secs(20);

/// Decides how many slots to return to the file system.
#[derive(Debug)]
pub(crate) struct SpaceReturns {
    checked_at: Instant,
    /// Unused slots that are still to be returned.
    due: u64,
}

impl SpaceReturns {
    pub(crate) const fn new(now: Instant) -> Self {
        Self { checked_at: now, due: 0 }
    }

    /// Calculates how many slots to return now. `unused` yields the minimum number of free slots
    /// since its last call.
    pub(crate) fn due(&mut self, now: Instant, unused: impl FnOnce() -> u64) -> u64 {
        if now.duration_since(self.checked_at) >= UNUSED_FOR {
            self.checked_at = now;
            let spare = unused().saturating_sub(KEPT_SLOTS);
            self.due = if spare < RETURNED_MIN { 0 } else { spare };
            if self.due > 0 {
                info!(bytes = self.due * CHUNK_BYTES, "returning unused disk space");
            }
        }
        self.due
    }

    /// Records that `slots` were returned. Zero means no progress, and cancels the slots still due.
    pub(crate) const fn returned(&mut self, slots: u64) {
        self.due = if slots == 0 { 0 } else { self.due.saturating_sub(slots) };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unused_slots_beyond_the_reserve_are_returned() {
        let start = Instant::now();
        let mut returns = SpaceReturns::new(start);
        let never = || unreachable!("it is too early to ask");
        assert_eq!(returns.due(start + UNUSED_FOR / 2, never), 0);
        let first = start + UNUSED_FOR;
        assert_eq!(returns.due(first, || KEPT_SLOTS + 5000), 5000);
        returns.returned(4096);
        assert_eq!(returns.due(first, never), 904);
        returns.returned(0);
        assert_eq!(returns.due(first + UNUSED_FOR / 2, never), 0);
        assert_eq!(returns.due(first + UNUSED_FOR, || KEPT_SLOTS + RETURNED_MIN - 1), 0);
        assert_eq!(returns.due(first + 2 * UNUSED_FOR, || 3), 0);
    }
}
