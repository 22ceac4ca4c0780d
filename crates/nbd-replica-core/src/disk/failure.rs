//! Fatal failures of a node: disk errors and panics.
//!
//! A failed write or sync is never retried. The node records the first failure and exits with it,
//! so that no data is served from an unreliable disk.
//!
//! If the node has its own process, a panic ends the process at once ([`nbd_service::panics`]). If
//! several services share a process, a panic becomes the failure of its service.

use std::error::Error;
use std::sync::Arc;

use nbd_service::panics::PanicWatch;
use nbd_service::tasks;
use tokio::sync::watch;
use tracing::error;

/// The first fatal failure of a node. Clones share state.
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
    /// Records `reason`, unless the node has already failed.
    pub fn set(&self, reason: String) {
        self.reason.send_if_modified(|current| {
            if current.is_some() {
                return false;
            }
            error!(%reason, "this node stops serving");
            *current = Some(reason);
            true
        });
    }

    /// Like [`Self::set`], for `error` with all its causes. `what` says what has failed.
    pub fn set_error(&self, what: &str, error: &(dyn Error + 'static)) {
        self.set(format!("{what}: {}", nbd_rpc::reason(error)));
    }

    /// Treats a panic in any thread or task of this service as a failure. Applies only if several
    /// services share the process.
    pub fn include_panics(&self) {
        if let Some(panics) = PanicWatch::current() {
            let failure = self.clone();
            tasks::spawn(async move { failure.set(panics.wait().await) });
        }
    }

    /// Whether the node has failed.
    #[must_use]
    pub fn is_set(&self) -> bool {
        self.reason.borrow().is_some()
    }

    #[must_use]
    pub fn reason(&self) -> Option<String> {
        self.reason.borrow().clone()
    }

    /// Waits until the node fails, and returns the reason.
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

    // Bug: a node exited with "I/O on the data file failed", and nothing else.
    #[test]
    fn an_error_names_its_cause() {
        let (failure, source) = (Failure::default(), std::io::Error::other("bad cable"));
        failure.set_error("checkpoint failed", &nbd_store::CheckpointError::Data { source });
        let expected = "checkpoint failed: I/O on the data file failed: bad cable";
        assert_eq!(failure.reason().as_deref(), Some(expected));
    }

    #[test]
    fn the_first_reason_stays() {
        let failure = Failure::default();
        assert!(!failure.is_set());
        failure.set("the disk failed".to_owned());
        failure.set("later".to_owned());
        assert_eq!(failure.reason().as_deref(), Some("the disk failed"));
    }
}
