//! Lets the gRPC services wake a membership controller without depending on it.

use std::sync::Arc;

use tokio::sync::Notify;

/// Wakes the membership controller of a shard. Clones share state.
#[derive(Debug, Clone, Default)]
pub(crate) struct ControllerWaker(Arc<Notify>);

impl ControllerWaker {
    pub(crate) fn wake(&self) {
        self.0.notify_one();
    }

    /// Waits for [`Self::wake`]. Returns at once if a wake-up is pending.
    pub(super) async fn woken(&self) {
        self.0.notified().await;
    }
}
