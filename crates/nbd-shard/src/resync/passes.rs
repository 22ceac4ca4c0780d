//! Decides whether a resync needs another pass.
//!
//! Clients keep writing during a pass, and the next pass copies their changes. After the last pass,
//! the replica catches up from the log. The source must still have all entries after the last
//! snapshot.

use std::time::Duration;

use nbd_model::LogIndex;

/// A pass that takes longer than this is repeated if it copied less than all earlier passes.
const PASS_SHORT: Duration = Duration::from_secs(5);

/// Maximum consecutive large passes that do not shrink. At this point clients write faster than the
/// replica copies, despite throttling. The replica can then only try to catch up from the log.
pub(super) const STAGNANT_PASSES_MAX: u32 = 8;

/// Whether a pass of `bytes` is clearly smaller than an earlier one. A small difference is noise.
const fn is_shorter(bytes: u64, before: u64) -> bool {
    bytes < before / 4 * 3
}

/// One pass of a resync.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Pass {
    /// The pass covers the changes after this entry.
    pub since: LogIndex,
    /// The last entry that the pass covers.
    pub upto: LogIndex,
    /// Total size of the changed chunks.
    pub bytes: u64,
}

impl Pass {
    /// Whether this pass overlaps the previous pass.
    #[must_use]
    pub fn is_restart_of(self, previous: Self) -> bool {
        self.since < previous.upto
    }

    /// Whether this pass exceeds `bytes_max` and has not shrunk, so that writes must slow down. A
    /// restart skips stored chunks, so its size says nothing about progress.
    #[must_use]
    pub fn stagnates_after(self, previous: Self, bytes_max: u64) -> bool {
        !self.is_restart_of(previous)
            && self.bytes > bytes_max
            && !is_shorter(self.bytes, previous.bytes)
    }
}

/// Tracks whether the passes of one resync converge.
#[derive(Debug, Clone, Copy)]
pub(super) struct PassTracker {
    /// A pass that copies more bytes than this is followed by another pass.
    bytes_max: u64,
    /// When the current pass began.
    began: Duration,
    /// The size of the current pass.
    bytes: u64,
    /// The size of the smallest pass so far.
    shortest: u64,
    /// The number of passes since the smallest one.
    stagnant_passes: u32,
}

impl PassTracker {
    pub(super) const fn new(bytes_max: u64) -> Self {
        Self { bytes_max, began: Duration::ZERO, bytes: 0, shortest: u64::MAX, stagnant_passes: 0 }
    }

    pub(super) const fn bytes_max(&self) -> u64 {
        self.bytes_max
    }

    /// Records the start of a pass that copies `bytes`.
    pub(super) const fn begin(&mut self, now: Duration, bytes: u64) {
        (self.began, self.bytes) = (now, bytes);
        if is_shorter(bytes, self.shortest) {
            (self.shortest, self.stagnant_passes) = (bytes, 0);
        } else {
            self.stagnant_passes += 1;
        }
    }

    /// Whether the pass that ends now needs a successor.
    pub(super) fn need_another(&self, now: Duration) -> bool {
        if self.bytes > self.bytes_max {
            return self.stagnant_passes < STAGNANT_PASSES_MAX;
        }
        // Even a small pass can be slow, because scanning the chunks of a large shard takes time.
        now.saturating_sub(self.began) > PASS_SHORT && self.stagnant_passes == 0
    }
}
