//! Tracks the amount of log that no checkpoint covers.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use nbd_log::log::LogPosition;

/// The log range from the last freeze to the newest applied entry. The shard writers advance its
/// end, and the checkpointer sets its start. Invariant: `frozen <= newest`.
#[derive(Debug, Default)]
pub(crate) struct DirtyLog {
    newest: AtomicU64,
    frozen: AtomicU64,
    /// A volume has so many layers in the active overlay that a checkpoint is due.
    has_many_layers: AtomicBool,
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

    /// Records whether a volume has so many layers that a checkpoint is due.
    pub(crate) fn set_many_layers(&self, has_many_layers: bool) {
        self.has_many_layers.store(has_many_layers, Ordering::Relaxed);
    }

    pub(crate) fn has_many_layers(&self) -> bool {
        self.has_many_layers.load(Ordering::Relaxed)
    }

    /// Bytes that the next checkpoint will cover.
    pub(crate) fn bytes(&self) -> u64 {
        let newest = self.newest.load(Ordering::Relaxed);
        newest.saturating_sub(self.frozen.load(Ordering::Relaxed))
    }
}
