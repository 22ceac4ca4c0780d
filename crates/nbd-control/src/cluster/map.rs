//! Reads this process's copy of the cluster map, which needs no leader.

use std::sync::Arc;
use std::time::Duration;

use nbd_model::{ClusterMap, ShardId};
use tokio::time::{sleep, timeout};

use super::{CallError, Cluster};
use crate::limits::HEDGE_DELAY;

/// Its leader changes the map, and runs the planner.
pub(crate) const MAP_SHARD: ShardId = ShardId(0);

impl Cluster {
    pub(crate) fn map(&self) -> Option<Arc<ClusterMap>> {
        self.inner.live.map()
    }

    /// The map, unless placement is manual.
    pub(crate) fn followed_map(&self) -> Option<Arc<ClusterMap>> {
        self.map().filter(|map| map.placement.follows_map())
    }

    /// Waits until the copy has a change, so that the caller's next request sees it.
    pub(crate) async fn await_map(
        &self,
        version: u64,
        time: Duration,
    ) -> Result<Arc<ClusterMap>, CallError> {
        // This process may be waiting for maps at a node that has just left shard 0.
        let ask_others = async {
            loop {
                sleep(HEDGE_DELAY).await;
                self.maps().ask_all().await;
            }
        };
        let arrived = tokio::select! {
            map = timeout(time, self.inner.live.map_after(version.saturating_sub(1))) => map,
            never = ask_others => never,
        };
        arrived.map_err(|_| CallError::Unavailable {
            shard: MAP_SHARD,
            reason: "the change is made, but the new map has not arrived".to_owned(),
        })
    }
}
