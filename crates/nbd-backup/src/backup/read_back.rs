//! Chooses the inherited packs that a backup downloads, to find damage while the cluster can still
//! repair it.
//!
//! The random IDs spread the packs evenly over a circle. Each backup reads the next arc of it.

use jiff::Timestamp;

use crate::limits::{READ_BACK_BYTES_MIN, READ_BACK_DAYS};
use crate::{Backup, Id};

const CIRCLE: u64 = 1 << 32;

/// An arc of the circle. The default is empty.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Share {
    start: u32,
    length: u64,
}

impl Share {
    /// The share that is due `now` by the store's clock, after the backup `previous`. `before` is
    /// the sequence number of the backup before that one, or 0.
    pub(super) fn after(previous: &Backup, before: u64, now: Timestamp) -> Self {
        let period = READ_BACK_DAYS * 86_400_000;
        // A sequence number is the store's time in milliseconds.
        let now = u64::try_from(now.as_millisecond()).unwrap_or(0);
        // A resumed backup has the number of its last attempt, but the share of its first. Only its
        // snapshot tells that time. `before` limits the cost of a cluster's clock that is behind.
        let begun = u64::try_from(previous.snapshot.created.as_millisecond()).unwrap_or(0);
        let since = begun.max(before).min(previous.sequence);
        let by_time = now.saturating_sub(since).min(period) * CIRCLE / period;
        let cheap = READ_BACK_BYTES_MIN * CIRCLE / previous.stored_bytes.max(1);
        let length = by_time.max(cheap.min(CIRCLE.div_ceil(READ_BACK_DAYS)));
        Self { start: previous.read_back, length }
    }

    /// The part of this share that the interrupted backup `partial` has begun. Its finished
    /// sections would never see the rest.
    pub(super) fn begun_by(self, partial: &Backup) -> Self {
        match partial.read_back.wrapping_sub(self.start) {
            // The whole circle ends where it starts, and is still due.
            0 => self,
            length => Self { length: self.length.min(length.into()), ..self },
        }
    }

    pub(super) fn contains(self, Id([a, b, c, d, ..]): Id) -> bool {
        u64::from(u32::from_be_bytes([a, b, c, d]).wrapping_sub(self.start)) < self.length
    }

    /// Where the next share starts.
    pub(super) fn end(self) -> u32 {
        self.start.wrapping_add(u32::try_from(self.length).unwrap_or(0))
    }
}
