//! Lets a copy clean up after a signal.

use std::future::pending;

use tokio::sync::{RwLock, watch};

/// Whether a signal has arrived, and whether the process may exit yet.
#[derive(Debug, Default)]
pub(super) struct Interrupt {
    is_raised: watch::Sender<bool>,
    deferrals: RwLock<()>,
}

impl Interrupt {
    /// Announces the signal, and waits for all deferring work.
    pub(super) async fn raise(&self) {
        self.is_raised.send_replace(true);
        drop(self.deferrals.write().await);
    }

    /// Waits for the signal.
    pub(super) async fn raised(&self) {
        // The channel stays open, because `self` has its sender.
        let _ = self.is_raised.subscribe().wait_for(|is_raised| *is_raised).await;
    }

    /// Delays the exit until `work` ends. Never returns after a signal, so no new work starts.
    pub(super) async fn defer<T>(&self, work: impl Future<Output = T>) -> T {
        let deferral = self.deferrals.read().await;
        let result = work.await;
        drop(deferral);
        let is_raised = *self.is_raised.borrow();
        if is_raised { pending().await } else { result }
    }
}
