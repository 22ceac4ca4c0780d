//! Estimates how many bytes a shard can have in flight without a long queue.
//!
//! No fixed number fits: 32 MiB keep a fast disk busy, but occupy a slow link for seconds. A write
//! of another volume cannot overtake them, because they are in the log already.

use std::time::Duration;

use crate::limits::{SHARE_ACTIVE, SHARE_BASE_MIN, SHARE_NARROW_BYTES, SHARE_QUEUE_PERCENT};

/// What the finished mutations of one shard have shown. All times count from the same start.
#[derive(Debug, Default)]
pub(super) struct Capacity {
    /// The latency of a mutation that meets no queue.
    base: Duration,
    /// What the shard finishes in [`SHARE_QUEUE_PERCENT`] of `base`.
    bytes: u64,
    /// After a pause, the followers or the network may be slower ones.
    valid_until: Duration,
}

impl Capacity {
    /// Records a finished mutation of `bytes`, which was admitted behind `ahead` bytes.
    pub(super) fn record(&mut self, bytes: u64, ahead: u64, latency: Duration, now: Duration) {
        // Only a mutation without a queue can show that the shard has become slower. A single stall
        // must not allow a long queue, so the base at most doubles.
        let ceiling = if ahead < SHARE_NARROW_BYTES { 2 * self.base } else { self.base };
        self.base = latency.min(ceiling).max(SHARE_BASE_MIN);
        let queue = self.base * SHARE_QUEUE_PERCENT / 100;
        let fit = u128::from(ahead + bytes) * queue.as_micros() / latency.as_micros().max(1);
        self.bytes = u64::try_from(fit).unwrap_or(u64::MAX);
        self.valid_until = now + SHARE_ACTIVE;
    }

    /// A further mutation fits while fewer bytes are in flight.
    pub(super) fn window(&self, now: Duration) -> u64 {
        let bytes = if now < self.valid_until { self.bytes } else { 0 };
        // That mutation may have the largest size.
        bytes.saturating_sub(SHARE_NARROW_BYTES).max(SHARE_NARROW_BYTES)
    }
}
