//! Prefills log segments, so that the log thread rarely has to.
//!
//! A flush of the log waits for the zeroes that were written before it. While clients write, a
//! segment is therefore filled in small steps, somewhat faster than the active segment fills.

use std::sync::Arc;
use std::time::{Duration, Instant};

use nbd_log::log::{Prefilled, SegmentPool};
use tracing::{debug, warn};

/// Bytes of one step.
const STEP_BYTES: u64 = 256 << 10;

/// Time between two steps, unless the log grows faster. This gives about 64 MB/s.
const STEP_INTERVAL: Duration = Duration::from_millis(4);

/// Time between two steps while the log grows faster.
const CATCH_UP_INTERVAL: Duration = Duration::from_micros(500);

/// Delay before a step that failed is repeated.
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// Creates the spare segments of a log.
#[derive(Debug)]
pub(crate) struct Prefiller {
    segments: Arc<SegmentPool>,
    /// Bytes that the unfinished segment has, if there is one.
    filled: Option<u64>,
    next_step: Instant,
    /// The size to which the log's files grow while the node is idle.
    idle_file_bytes: u64,
}

impl Prefiller {
    pub(crate) fn new(segments: Arc<SegmentPool>) -> Self {
        Self { segments, filled: None, next_step: Instant::now(), idle_file_bytes: 0 }
    }

    /// Prepares for another burst of small writes, after one that filled `burst_bytes` of log.
    ///
    /// Small writes make the log grow to half of its limit. A node that has never seen such a burst
    /// takes no space in advance.
    pub(crate) fn expect_burst(&mut self, burst_bytes: u64) {
        self.idle_file_bytes = (2 * burst_bytes).min(self.segments.bytes_max() / 2);
    }

    /// Whether the log's files should grow while the node is idle.
    pub(crate) fn has_idle_work(&self) -> bool {
        let segment_bytes = self.segments.segment_bytes();
        self.filled.is_some() || self.segments.file_bytes() + segment_bytes <= self.idle_file_bytes
    }

    /// The time until the next step of an unfinished segment.
    pub(crate) fn next_step_in(&self) -> Option<Duration> {
        self.filled.map(|_| self.next_step.saturating_duration_since(Instant::now()))
    }

    /// Makes sure that one spare exists, without any pause.
    pub(crate) fn finish(&mut self) {
        self.write(0, u64::MAX);
    }

    /// Takes one step, if a segment is needed and the step is due.
    pub(crate) fn step(&mut self, is_busy: bool) {
        if Instant::now() < self.next_step {
            return;
        }
        let segment_bytes = self.segments.segment_bytes();
        let used = self.segments.next_position().0 % segment_bytes;
        let wanted = if is_busy { used + used / 2 } else { 0 };
        let lag = wanted.saturating_sub(self.filled.unwrap_or(0));
        // In the second half of the active segment, small steps may no longer catch up.
        let bytes = if used > segment_bytes / 2 { lag.max(STEP_BYTES) } else { STEP_BYTES };
        let is_done = self.write(if is_busy { 0 } else { self.idle_file_bytes }, bytes);
        let interval = if lag > bytes { CATCH_UP_INTERVAL } else { STEP_INTERVAL };
        self.next_step = Instant::now() + if is_done { interval } else { RETRY_DELAY };
    }

    /// Returns `false` after an error.
    fn write(&mut self, file_bytes: u64, bytes: u64) -> bool {
        self.filled = None;
        match self.segments.prefill(file_bytes, bytes) {
            Ok(Prefilled::Nothing) => {}
            Ok(Prefilled::Partly(filled)) => self.filled = Some(filled),
            Ok(Prefilled::Spare) => debug!("prefilled a log segment"),
            // Not fatal: the log thread gets the same error if it ever needs the segment.
            Err(error) => {
                warn!(%error, "cannot prepare a log segment");
                self.idle_file_bytes = 0;
                return false;
            }
        }
        true
    }
}
