//! Tracks the amount of log that no checkpoint covers.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use nbd_log::log::LogPosition;

/// The log range from the last freeze to the newest applied entry. The shard writers advance its
/// end, and the checkpointer sets its start. Invariant: `frozen <= newest`.
#[derive(Debug, Default)]
pub(crate) struct DirtyLog {
    newest: AtomicU64,
    frozen: AtomicU64,
    /// A checkpoint is due, however short the log is.
    is_due: AtomicBool,
    /// A replica's further trims wait for a checkpoint.
    is_awaited: AtomicBool,
}

impl DirtyLog {
    /// Records that the log is applied up to `position`.
    pub(crate) fn advance(&self, position: LogPosition) {
        self.newest.fetch_max(position.0, Ordering::Relaxed);
    }

    /// Sets the position from which no checkpoint covers the log.
    pub(crate) fn start(&self, position: LogPosition) {
        self.frozen.store(position.0, Ordering::Relaxed);
        self.advance(position);
    }

    /// The position up to which checkpoints cover the log.
    pub(crate) fn covered(&self) -> LogPosition {
        LogPosition(self.frozen.load(Ordering::Relaxed))
    }

    /// The end of the newest applied entry.
    pub(crate) fn newest(&self) -> LogPosition {
        LogPosition(self.newest.load(Ordering::Relaxed))
    }

    /// Records whether many snapshots, long trims or a split make a checkpoint due.
    pub(crate) fn set_due(&self, is_due: bool) {
        self.is_due.store(is_due, Ordering::Relaxed);
    }

    pub(crate) fn is_due(&self) -> bool {
        self.is_due.load(Ordering::Relaxed)
    }

    pub(crate) fn set_awaited(&self, is_awaited: bool) {
        self.is_awaited.store(is_awaited, Ordering::Relaxed);
    }

    pub(crate) fn is_awaited(&self) -> bool {
        self.is_awaited.load(Ordering::Relaxed)
    }

    /// Bytes that the next checkpoint will cover.
    pub(crate) fn bytes(&self) -> u64 {
        let newest = self.newest.load(Ordering::Relaxed);
        newest.saturating_sub(self.frozen.load(Ordering::Relaxed))
    }
}
