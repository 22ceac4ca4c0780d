//! Detects client reads that hang on this replica's disk.
//!
//! At every tick, the group task checks whether any pending read has finished. If none finishes for
//! long, the leader transfers leadership. See `stalled_disk.rs` in `nbd-shard`.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

/// Counts the reads of a shard. Both numbers only grow.
#[derive(Debug, Default)]
pub(crate) struct DiskReads {
    begun: AtomicU64,
    ended: AtomicU64,
    /// The result of the last check.
    were_stalled: AtomicBool,
}

/// Counts a read as pending until dropped.
#[derive(Debug)]
pub(crate) struct DiskRead(Arc<DiskReads>);

/// Detects that pending reads make no progress.
#[derive(Debug, Default)]
pub(crate) struct DiskReadWatch {
    /// Number of finished reads at the last check.
    ended: u64,
}

impl DiskReads {
    pub(crate) fn were_stalled(&self) -> bool {
        self.were_stalled.load(Ordering::Relaxed)
    }

    /// Registers a read that may wait for the disk.
    pub(crate) fn begin(self: &Arc<Self>) -> DiskRead {
        self.begun.fetch_add(1, Ordering::Relaxed);
        DiskRead(Arc::clone(self))
    }
}

impl Drop for DiskRead {
    fn drop(&mut self) {
        self.0.ended.fetch_add(1, Ordering::Relaxed);
    }
}

impl DiskReadWatch {
    /// Whether reads are pending, and none has finished since the last check.
    pub(crate) fn is_stalled(&mut self, reads: &DiskReads) -> bool {
        let ended = reads.ended.load(Ordering::Relaxed);
        let before = std::mem::replace(&mut self.ended, ended);
        let is_stalled = before == ended && reads.begun.load(Ordering::Relaxed) != ended;
        reads.were_stalled.store(is_stalled, Ordering::Relaxed);
        is_stalled
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_are_stalled_while_no_pending_read_finishes() {
        let (reads, mut watch) = (Arc::new(DiskReads::default()), DiskReadWatch::default());
        assert!(!watch.is_stalled(&reads), "there are none");
        let (first, second) = (reads.begin(), reads.begin());
        assert!(watch.is_stalled(&reads) && watch.is_stalled(&reads));
        drop(second);
        assert!(!watch.is_stalled(&reads), "one has ended");
        assert!(watch.is_stalled(&reads), "the other one still waits");
        drop(first);
        assert!(!watch.is_stalled(&reads) && !watch.is_stalled(&reads));
    }
}
