//! Tells the caller how a copy advances, and lets the caller cancel it.

use std::fmt::Debug;
use std::future::pending;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use futures_util::future::BoxFuture;
use tokio::sync::{RwLock, watch};

use super::failure::Failure;
use super::failure::FailureKind::Cancelled;
use crate::human;

/// A running call. It needs a tokio runtime, and ends early after [`Progress::cancel`].
pub type Call<'a, T> = BoxFuture<'a, Result<T, Failure>>;

/// Receives the messages of a copy. They can hold any character of a name or a path.
pub trait Reporter: Debug + Send + Sync {
    /// [`Progress::bytes`] starts again, so earlier values say nothing about the rate.
    fn begin_phase(&self) {}

    /// The following phases belong to `subject`, which is usually the name of a volume.
    fn set_subject(&self, _subject: &str) {}

    /// A line about the normal course of the copy.
    fn info(&self, text: &str);

    /// A line that a person must see.
    fn warn(&self, text: &str);

    /// One of several volumes has failed, and the call continues with the others.
    fn volume_failed(&self, name: &str, failure: &Failure);
}

/// The state that a caller shares with its copies, which run one at a time.
#[derive(Debug)]
pub struct Progress {
    pub(super) reporter: Arc<dyn Reporter>,
    total: AtomicU64,
    done: AtomicU64,
    transferred: AtomicU64,
    is_cancelled: watch::Sender<bool>,
    /// Work that must clean up after a cancellation holds this for reading.
    deferrals: RwLock<()>,
}

impl Progress {
    pub fn new(reporter: Arc<dyn Reporter>) -> Arc<Self> {
        let (total, done, transferred, is_cancelled, deferrals) = Default::default();
        Arc::new(Self { reporter, total, done, transferred, is_cancelled, deferrals })
    }

    /// The completed and the total bytes of the present phase. Both include zeroes and the work of
    /// earlier runs. The total is 0 if it is unknown.
    pub fn bytes(&self) -> (u64, u64) {
        (self.done.load(Ordering::Relaxed), self.total.load(Ordering::Relaxed))
    }

    /// Bytes of data that the present copy has transferred, without zeroes.
    pub fn transferred(&self) -> u64 {
        self.transferred.load(Ordering::Relaxed)
    }

    /// Resets the counters for the next of several copies.
    pub fn next_copy(&self) {
        self.transferred.store(0, Ordering::Relaxed);
        self.begin(0, 0);
    }

    /// Names what the following phases work on, in a call that handles several volumes.
    pub fn set_subject(&self, subject: &str) {
        self.reporter.set_subject(subject);
    }

    pub fn info(&self, text: &str) {
        self.reporter.info(text);
    }

    pub fn warn(&self, text: &str) {
        self.reporter.warn(text);
    }

    /// The line about a successful copy of `size` bytes, which has begun at the offset `from`.
    pub fn summary(&self, done: &str, size: u64, from: u64, started_at: Instant) -> String {
        let (transferred, passed) = (self.transferred(), started_at.elapsed());
        let millis = u64::try_from(passed.as_millis()).unwrap_or(u64::MAX).max(1);
        let rate = transferred.saturating_mul(1000) / millis;
        let resumed = match from {
            0 => String::new(),
            from => format!(" (resumed at {})", human::amount(from)),
        };
        format!(
            "{done}: {}, {} of data transferred{resumed} in {}, {}/s",
            human::amount(size),
            human::amount(transferred),
            human::time(passed.as_secs()),
            human::amount(rate)
        )
    }

    /// Ends the running call and all later ones. The call first releases its repository locks, and
    /// a backup to a directory deletes its snapshot. Claims and other snapshots stay for a repeated
    /// call, which needs a new `Progress`.
    pub fn cancel(&self) {
        self.is_cancelled.send_replace(true);
    }

    pub fn is_cancelled(&self) -> bool {
        *self.is_cancelled.borrow()
    }

    /// Runs `work` until it ends, or has cleaned up after [`cancel`](Self::cancel).
    pub async fn cancellable<T, E: From<Failure>>(
        &self,
        work: impl Future<Output = Result<T, E>>,
    ) -> Result<T, E> {
        let cleaned_up = async {
            self.cancelled().await;
            drop(self.deferrals.write().await);
        };
        tokio::select! {
            biased;
            () = cleaned_up => Err(Failure::new(Cancelled, "cancelled").into()),
            result = work => result,
        }
    }

    /// Like [`cancellable`](Self::cancellable), for a public call.
    pub(super) fn call<'a, T>(
        &'a self,
        work: impl Future<Output = Result<T, Failure>> + Send + 'a,
    ) -> Call<'a, T>
    where
        T: Send + 'a,
    {
        Box::pin(self.cancellable(work))
    }

    /// Waits for a cancellation.
    pub(super) async fn cancelled(&self) {
        // The channel stays open, because `self` has its sender.
        let _ = self.is_cancelled.subscribe().wait_for(|is_cancelled| *is_cancelled).await;
    }

    /// Lets `work` end before a cancelled call does. Never returns then, so no new work starts.
    pub(super) async fn defer<T>(&self, work: impl Future<Output = T>) -> T {
        let deferral = self.deferrals.read().await;
        let result = work.await;
        drop(deferral);
        if self.is_cancelled() { pending().await } else { result }
    }

    /// Starts a phase in which `done` of `total` bytes are already complete.
    pub(super) fn begin(&self, total: u64, done: u64) {
        self.set(total, done);
        self.reporter.begin_phase();
    }

    /// Replaces the counters within a phase.
    pub(super) fn set(&self, total: u64, done: u64) {
        self.total.store(total, Ordering::Relaxed);
        self.done.store(done, Ordering::Relaxed);
    }

    pub(super) fn advance(&self, bytes: u64) {
        self.done.fetch_add(bytes, Ordering::Relaxed);
    }

    pub(super) fn add_transferred(&self, bytes: u64) {
        self.transferred.fetch_add(bytes, Ordering::Relaxed);
    }
}
