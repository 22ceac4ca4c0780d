//! The link between a long operation and its caller.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use tokio::sync::SetOnce;

use crate::{Error, Result};

tokio::task_local! {
    /// Concurrent backups share a repository, and a watchdog must tell their downloads apart.
    static DOWNLOADS: Downloads;
}

/// Counts downloads. They show that an operation works while its [`Progress`] stands still: it
/// loads maps, reads back packs, or reads the indexes for a prune.
#[derive(Debug, Clone, Default)]
pub struct Downloads(Arc<AtomicU64>);

impl Downloads {
    /// Runs `work`, and counts its downloads, except those of tasks that it spawns.
    pub fn observe<F: Future>(&self, work: F) -> impl Future<Output = F::Output> + use<F> {
        DOWNLOADS.scope(self.clone(), work)
    }

    /// The downloads that have ended. The renewal of a lock makes none.
    #[must_use]
    pub fn count(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }

    pub(crate) fn add_one() {
        let _ = DOWNLOADS.try_with(|it| it.0.fetch_add(1, Ordering::Relaxed));
    }
}

/// Shows how far a backup, check or prune is, and stops it.
#[derive(Debug, Default)]
pub struct Progress {
    done: AtomicU64,
    total: AtomicU64,
    stop: SetOnce<()>,
}

impl Progress {
    /// The bytes that were read or deleted, and their total. The total grows as work is found.
    #[must_use]
    pub fn bytes(&self) -> (u64, u64) {
        (self.done.load(Ordering::Relaxed), self.total.load(Ordering::Relaxed))
    }

    /// Makes the operation save its work, unlock, and return [`Error::Stopped`]. Dropping its
    /// future instead leaves the lock until it expires.
    pub fn stop(&self) {
        let _ = self.stop.set(());
    }

    pub(crate) fn add_work(&self, bytes: u64) {
        self.total.fetch_add(bytes, Ordering::Relaxed);
    }

    pub(crate) fn advance(&self, bytes: u64) {
        self.done.fetch_add(bytes, Ordering::Relaxed);
    }

    pub(crate) async fn stopped(&self) {
        self.stop.wait().await;
    }

    pub(crate) async fn unless_stopped<T>(
        &self,
        work: impl Future<Output = Result<T>>,
    ) -> Result<T> {
        tokio::select! {
            biased;
            () = self.stopped() => Err(Error::Stopped),
            result = work => result,
        }
    }
}
