//! When the disk space of free slots goes back to the file system: once nobody has needed them for
//! a while. New data then goes to the slots that are kept, without waiting for space.

use std::time::{Duration, Instant};

use nbd_store::limits::CHUNK_BYTES;
use tracing::info;

/// Slots that stay free (64 MiB), so that new data rarely has to wait for space to be allocated. As
/// many as the data file grows by at a time.
const KEPT_SLOTS: u64 = 1024;

/// Fewest slots beyond those (16 MiB) that are worth a transaction.
const RETURNED_MIN: u64 = 256;

/// Time for which slots must have been free. Longer than most checkpoints take: those that follow
/// each other need the same slots again.
const UNUSED_FOR: Duration = Duration::from_secs(20);

/// Decides how many slots lose their space.
#[derive(Debug)]
pub(crate) struct SpaceReturns {
    looked: Instant,
    /// Slots that nobody has needed, and that still have their space.
    due: u64,
}

impl SpaceReturns {
    pub(crate) const fn new(now: Instant) -> Self {
        Self { looked: now, due: 0 }
    }

    /// How many slots are due. `unused` tells the fewest that were free since it was last asked.
    pub(crate) fn due(&mut self, now: Instant, unused: impl FnOnce() -> u64) -> u64 {
        if now.duration_since(self.looked) >= UNUSED_FOR {
            self.looked = now;
            let spare = unused().saturating_sub(KEPT_SLOTS);
            self.due = if spare < RETURNED_MIN { 0 } else { spare };
            if self.due > 0 {
                info!(bytes = self.due * CHUNK_BYTES, "giving disk space of deleted data back");
            }
        }
        self.due
    }

    /// Notes how many of them have lost their space. If none has, the others are no longer due.
    pub(crate) const fn returned(&mut self, slots: u64) {
        self.due = if slots == 0 { 0 } else { self.due.saturating_sub(slots) };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_nobody_needs_for_a_while_is_due_but_for_a_reserve() {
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
