//! Keeps one spare log segment prefilled, so that the log thread rarely has to.
//!
//! A flush of the log waits for the zeroes that were written before it. The spare is therefore
//! filled in small steps, faster than the active segment fills.

use std::sync::Arc;
use std::time::{Duration, Instant};

use nbd_log::log::{Prefilled, SegmentPool};
use tracing::{debug, warn};

/// Bytes of one step, unless the log grows faster.
const STEP_BYTES: u64 = 256 << 10;

/// Time between two steps. Steps of [`STEP_BYTES`] then write about 64 MB/s.
pub(crate) const STEP_INTERVAL: Duration = Duration::from_millis(4);

/// Delay before a step that failed is repeated.
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// Creates the spare segments of a log.
#[derive(Debug)]
pub(crate) struct Prefiller {
    segments: Arc<SegmentPool>,
    /// Bytes that the unfinished segment has, if there is one.
    filled: Option<u64>,
    next_step: Instant,
    has_failed: bool,
}

impl Prefiller {
    pub(crate) fn new(segments: Arc<SegmentPool>) -> Self {
        Self { segments, filled: None, next_step: Instant::now(), has_failed: false }
    }

    pub(crate) const fn is_unfinished(&self) -> bool {
        self.filled.is_some()
    }

    /// Takes one step, if a segment is needed and the step is due.
    pub(crate) fn step(&mut self) {
        if Instant::now() < self.next_step {
            return;
        }
        let size = self.segments.segment_bytes();
        if self.segments.file_bytes() <= size {
            // A new node has no clients yet.
            return self.finish();
        }
        // From a quarter of the active segment on, the steps grow so that they end before it does.
        let due = (self.segments.next_position().0 % size).saturating_sub(size / 4) * 3 / 2;
        self.write(due.saturating_sub(self.filled.unwrap_or(0)).max(STEP_BYTES));
    }

    /// Completes the spare without pauses, for callers that cannot take the next step soon.
    pub(crate) fn finish(&mut self) {
        if !self.has_failed || Instant::now() >= self.next_step {
            self.write(u64::MAX);
        }
    }

    fn write(&mut self, bytes: u64) {
        (self.filled, self.has_failed) = (None, false);
        match self.segments.prefill(bytes) {
            Ok(Prefilled::Nothing) => {}
            Ok(Prefilled::Partly(filled)) => self.filled = Some(filled),
            Ok(Prefilled::Spare) => debug!("prefilled a log segment"),
            // Not fatal: the log thread gets the same error if it ever needs the segment.
            Err(error) => {
                warn!(%error, "cannot prepare a log segment");
                self.has_failed = true;
            }
        }
        let delay = if self.has_failed { RETRY_DELAY } else { STEP_INTERVAL };
        self.next_step = Instant::now() + delay;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::test_store::{ENTRIES_PER_SEGMENT, append, store_with};

    fn step_now(prefiller: &mut Prefiller) {
        prefiller.next_step = Instant::now();
        prefiller.step();
    }

    #[test]
    fn a_new_node_gets_its_spare_in_one_step() {
        let store = store_with(1);
        step_now(&mut Prefiller::new(Arc::clone(&store.segments)));
        assert_eq!(store.segments.release(), 1);
    }

    #[test]
    fn steps_grow_so_that_the_spare_is_ready_before_the_active_segment_ends() {
        let mut store = store_with(ENTRIES_PER_SEGMENT);
        let mut prefiller = Prefiller::new(Arc::clone(&store.segments));
        let mut filled = Vec::new();
        // Steps of the smallest size would fill less than half of the spare.
        for _ in 0..ENTRIES_PER_SEGMENT {
            append(&mut store, 1);
            step_now(&mut prefiller);
            filled.extend(prefiller.filled);
        }
        assert_eq!(filled[..3], [STEP_BYTES, 2 * STEP_BYTES, 3 * STEP_BYTES]);
        assert!(filled.windows(2).any(|pair| pair[1] > pair[0] + STEP_BYTES), "{filled:?}");
        let active = store.segments.next_position().0 / store.segments.segment_bytes();
        assert_eq!(active, 2, "the log has not needed the spare yet");
        assert_eq!(store.segments.release(), 1);
        assert!(!prefiller.is_unfinished());
    }
}
