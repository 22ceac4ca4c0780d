//! A node that cannot go on: its disk failed, or a part of it panicked.
//!
//! A failed write or sync is never retried. The first failure is kept, every part of the node can
//! see it, and the process ends with it, so that nothing is served from a disk in doubt.
//!
//! Where the node is a process of its own, a panic ends that at once ([`nbd_service::panics`]).
//! Where several services share a process, a panic of this one becomes its failure.

use std::sync::Arc;

use nbd_service::panics::PanicWatch;
use tokio::sync::watch;
use tracing::error;

/// Set once, by the first part that fails; seen by all.
#[derive(Debug, Clone)]
pub struct Failure {
    reason: Arc<watch::Sender<Option<String>>>,
}

impl Default for Failure {
    fn default() -> Self {
        Self { reason: Arc::new(watch::Sender::new(None)) }
    }
}

impl Failure {
    /// Records `reason` unless an earlier one is there.
    pub(crate) fn set(&self, reason: String) {
        self.reason.send_if_modified(|current| {
            if current.is_some() {
                return false;
            }
            error!(%reason, "this node stops serving");
            *current = Some(reason);
            true
        });
    }

    /// Has a panic of any thread or task of the service count as a failure, if the service shares
    /// its process with others.
    pub(crate) fn include_panics(&self) {
        if let Some(panics) = PanicWatch::current() {
            let failure = self.clone();
            tokio::spawn(async move { failure.set(panics.wait().await) });
        }
    }

    /// Whether the node has failed.
    #[must_use]
    pub fn is_set(&self) -> bool {
        self.reason.borrow().is_some()
    }

    /// The reason, once there is one.
    #[must_use]
    pub fn reason(&self) -> Option<String> {
        self.reason.borrow().clone()
    }

    /// Waits until the node has failed and gives the reason.
    pub async fn wait(&self) -> String {
        let mut reason = self.reason.subscribe();
        match reason.wait_for(Option::is_some).await {
            Ok(reason) => reason.clone().unwrap_or_default(),
            Err(_) => unreachable!("the sender is held by self"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_reason_stays() {
        let failure = Failure::default();
        assert!(!failure.is_set());
        failure.set("the disk failed".to_owned());
        failure.set("later".to_owned());
        assert_eq!(failure.reason().as_deref(), Some("the disk failed"));
    }
}
