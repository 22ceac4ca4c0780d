//! The configuration that is in effect, which a [reload](super::Reloader) can replace.

use std::fmt;
use std::sync::{Arc, OnceLock};

use nbd_model::{ClusterId, ClusterMap};
use tokio::sync::watch;

use super::ClusterConfig;

/// Reads the current configuration of a process. Only the [`Reloader`](super::Reloader) changes it.
///
/// Each read takes a lock briefly, so keep reads off the path of I/O requests.
#[derive(Debug, Clone)]
pub struct LiveCluster(pub(super) watch::Receiver<State>);

/// Returns the cluster ID that the process uses, once it knows one.
pub type IdSource = Box<dyn Fn() -> Option<ClusterId> + Send + Sync>;

pub(super) struct State {
    pub(super) config: Arc<ClusterConfig>,
    pub(super) reload_error: Option<String>,
    map: Option<Arc<ClusterMap>>,
    id_source: OnceLock<IdSource>,
}

impl State {
    pub(super) fn new(config: ClusterConfig) -> Self {
        Self { config: Arc::new(config), reload_error: None, map: None, id_source: OnceLock::new() }
    }

    pub(super) fn known_id(&self) -> Option<ClusterId> {
        self.id_source.get()?()
    }
}

impl fmt::Debug for State {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("State").field("config", &self.config).finish_non_exhaustive()
    }
}

impl LiveCluster {
    /// A configuration that never changes.
    #[must_use]
    pub fn fixed(config: ClusterConfig) -> Self {
        Self(watch::channel(State::new(config)).1)
    }

    /// Makes reloads refuse a `cluster_id` other than that of `source`. Only the first call counts.
    pub fn set_id_source(&self, source: IdSource) {
        let _ = self.0.borrow().id_source.set(source);
    }

    #[must_use]
    pub fn current(&self) -> Arc<ClusterConfig> {
        Arc::clone(&self.0.borrow().config)
    }

    /// The newest cluster map that this process has seen.
    #[must_use]
    pub fn map(&self) -> Option<Arc<ClusterMap>> {
        self.0.borrow().map.clone()
    }

    /// Whether the map, and not the file, says where the replicas are.
    #[must_use]
    pub fn follows_map(&self) -> bool {
        self.map().is_some_and(|map| map.placement.follows_map())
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
