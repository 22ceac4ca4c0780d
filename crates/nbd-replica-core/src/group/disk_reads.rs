//! Limits the threads of client reads, and detects reads that hang on this replica's disk.
//!
//! At every tick, the group task checks whether any pending read has finished. If none finishes for
//! long, the leader transfers leadership. See `stalled_disk.rs` in `nbd-shard`.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::limits::{FOLLOWER_READ_THREADS_MAX, READ_THREADS_MAX};

/// The part of the blocking pool that the reads of all shards share.
#[derive(Debug)]
pub(crate) struct ReadThreads {
    all: Arc<Semaphore>,
    of_followers: Arc<Semaphore>,
}

/// The right to read on the blocking pool. It must move to the thread, which no caller can stop.
#[derive(Debug)]
pub(crate) struct ReadThread {
    _pending: DiskRead,
    _permits: [Option<OwnedSemaphorePermit>; 2],
}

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
struct DiskRead(Arc<DiskReads>);

/// Detects that pending reads make no progress.
#[derive(Debug, Default)]
pub(crate) struct DiskReadWatch {
    /// Number of finished reads at the last check.
    ended: u64,
}

impl ReadThreads {
    pub(crate) fn new() -> Self {
        let permits = |count| Arc::new(Semaphore::new(count));
        Self { all: permits(READ_THREADS_MAX), of_followers: permits(FOLLOWER_READ_THREADS_MAX) }
    }

    /// Waits for a thread. The read is pending meanwhile, so a leader also notices a hung disk if
    /// the reads of other shards hold all threads.
    pub(crate) async fn take(&self, reads: &Arc<DiskReads>, follows: bool) -> ReadThread {
        let pending = reads.begin();
        // Nothing closes the semaphores.
        let acquire = |permits: &Arc<Semaphore>| Arc::clone(permits).acquire_owned();
        let of_followers = if follows { acquire(&self.of_followers).await.ok() } else { None };
        ReadThread { _pending: pending, _permits: [of_followers, acquire(&self.all).await.ok()] }
    }

    /// Like [`Self::take`], if that needs no wait.
    pub(crate) fn try_take(&self, reads: &Arc<DiskReads>, follows: bool) -> Option<ReadThread> {
        let acquire = |permits: &Arc<Semaphore>| Arc::clone(permits).try_acquire_owned().ok();
        let of_followers = if follows { Some(acquire(&self.of_followers)?) } else { None };
        let permits = [of_followers, Some(acquire(&self.all)?)];
        Some(ReadThread { _pending: reads.begin(), _permits: permits })
    }
}

impl DiskReads {
    pub(crate) fn were_stalled(&self) -> bool {
        self.were_stalled.load(Ordering::Relaxed)
    }

    /// Registers a read that may wait for the disk.
    fn begin(self: &Arc<Self>) -> DiskRead {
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

    #[tokio::test]
    async fn reads_take_a_part_of_the_pool_and_are_pending_while_they_wait() {
        let (threads, hung) = (ReadThreads::new(), Arc::default());
        let take_all =
            |follows| Vec::from_iter(std::iter::from_fn(|| threads.try_take(&hung, follows)));
        let (of_followers, of_leaders) = (take_all(true), take_all(false));
        assert_eq!(of_followers.len(), FOLLOWER_READ_THREADS_MAX);
        assert_eq!(of_leaders.len(), READ_THREADS_MAX - FOLLOWER_READ_THREADS_MAX);
        let other_shard = Arc::default();
        tokio::join!(biased; threads.take(&other_shard, false), async {
            assert!(DiskReadWatch::default().is_stalled(&other_shard));
            drop(of_leaders);
        });
    }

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
