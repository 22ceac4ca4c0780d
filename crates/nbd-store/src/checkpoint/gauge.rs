//! Tells other threads when a checkpoint is due.

use std::sync::Arc;

use crate::dirty::DirtyLog;
use crate::space::SpaceGauge;

/// Shows the checkpoint backlog to the threads that schedule checkpoints. Cheap to clone.
#[derive(Debug, Clone)]
pub struct CheckpointGauge {
    pub(super) dirty: Arc<DirtyLog>,
    pub(super) space: Arc<SpaceGauge>,
    pub(super) log_bytes: u64,
}

impl CheckpointGauge {
    /// Bytes of log that the next checkpoint would cover.
    #[must_use]
    pub fn dirty_log_bytes(&self) -> u64 {
        self.dirty.bytes()
    }

    /// Whether a checkpoint is due, because of the size of the log, the number of changed chunks,
    /// long trims, or many new snapshots. Each changed chunk takes a few hundred bytes of memory.
    #[must_use]
    pub fn should_run(&self) -> bool {
        self.dirty_log_bytes() >= self.log_bytes
            || self.space.pending() >= self.log_bytes / 512
            || self.dirty.is_due()
            || self.is_awaited()
    }

    /// Whether a replica has requested a checkpoint since the last one began.
    #[must_use]
    pub fn is_awaited(&self) -> bool {
        self.dirty.is_awaited()
    }
}
