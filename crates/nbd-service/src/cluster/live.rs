//! The configuration that is in effect, which a [reload](super::Reloader) can replace.

use std::sync::Arc;

use tokio::sync::watch;

use super::ClusterConfig;

/// Reads the current configuration of a process. Only the [`Reloader`](super::Reloader) changes it.
///
/// Each read takes a lock briefly, so keep reads off the path of I/O requests.
#[derive(Debug, Clone)]
pub struct LiveCluster(pub(super) watch::Receiver<State>);

#[derive(Debug)]
pub(super) struct State {
    pub(super) config: Arc<ClusterConfig>,
    pub(super) reload_error: Option<String>,
}

impl LiveCluster {
    /// A configuration that never changes.
    #[must_use]
    pub fn fixed(config: ClusterConfig) -> Self {
        Self(watch::channel(State { config: Arc::new(config), reload_error: None }).1)
    }

    #[must_use]
    pub fn current(&self) -> Arc<ClusterConfig> {
        Arc::clone(&self.0.borrow().config)
    }

    /// Why the last reload failed. `None` if it succeeded, or if there was none.
    #[must_use]
    pub fn reload_error(&self) -> Option<String> {
        self.0.borrow().reload_error.clone()
    }

    /// Waits for a configuration that this handle has not returned from here yet. Never returns if
    /// the configuration is fixed. Cancel safe.
    pub async fn changed(&mut self) -> Arc<ClusterConfig> {
        if self.0.changed().await.is_err() {
            std::future::pending::<()>().await;
        }
        self.current()
    }
}
