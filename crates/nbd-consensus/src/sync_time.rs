//! Measures how long this replica's disk needs for an append.
//!
//! A leader whose own disk is slow expects the same of the others. It gives them more time to
//! answer, and to take over. A leader with a fast disk waits no longer for a slow one.

use crate::limits::{PATIENCE_SYNCS, PATIENCE_TICKS_MAX};

/// All times are in ticks.
#[derive(Debug, Default)]
pub(crate) struct SyncTime {
    /// Since when the oldest pending append has had the disk.
    since: Option<u64>,
    /// The duration of the last append.
    last: u64,
    /// When it ended.
    ended: u64,
}

impl SyncTime {
    /// Records that an append is pending.
    pub(crate) fn pending(&mut self, now: u64) {
        self.since.get_or_insert(now);
    }

    /// Records that an append is durable. One sync can end several, so the first in a tick counts.
    pub(crate) fn persisted(&mut self, now: u64) {
        if let Some(since) = self.since.take().filter(|_| now > self.ended) {
            (self.last, self.ended) = (now - since, now);
        }
    }

    /// What to add to a timeout that waits for another disk. Even a fast append can span a tick.
    pub(crate) fn patience(&self) -> u64 {
        (PATIENCE_SYNCS * self.last.saturating_sub(1)).min(PATIENCE_TICKS_MAX)
    }
}
