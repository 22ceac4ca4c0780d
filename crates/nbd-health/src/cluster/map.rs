//! Reads this process's copy of the cluster map, which needs no leader.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use nbd_ca::AccessRecord;
use nbd_map::Answer;
use nbd_model::{ClusterMap, ShardId};
use tokio::time::{Instant, sleep, timeout};
use tracing::error;

use super::{CallError, Cluster};
use crate::limits::{FIRST_MAP_WAIT_MAX, HEDGE_DELAY};

/// Its leader changes the map, and runs the planner.
pub const MAP_SHARD: ShardId = ShardId(0);

impl Cluster {
    pub fn map(&self) -> Option<Arc<ClusterMap>> {
        self.inner.live.map()
    }

    /// The map, unless placement is manual.
    pub fn followed_map(&self) -> Option<Arc<ClusterMap>> {
        self.map().filter(|map| map.placement.follows_map())
    }

    /// `None` if the map has no record, or one of a later release.
    pub fn access_record(&self) -> Option<Arc<AccessRecord>> {
        let access = self.map()?.access.clone()?;
        let mut parsed = self.inner.access.lock();
        if parsed.0 != access.revision {
            let record = AccessRecord::parse(&access.record).inspect_err(|error| {
                error!(%error, "cannot read the cluster's tokens: upgrade this control API");
            });
            *parsed = (access.revision, record.ok().map(Arc::new));
        }
        parsed.1.clone()
    }

    /// Waits until this process knows who has access. Its saved map and its files can be old.
    ///
    /// Once it has had a current map, it asks nobody. Until then, the nodes must give the answer
    /// `needed`.
    pub async fn await_access(&self, needed: Answer) -> Result<(), CallError> {
        let end = Instant::now() + self.deadline().min(FIRST_MAP_WAIT_MAX);
        let uses_files = || self.map().is_some_and(|map| map.access.is_none());
        while !self.inner.had_current_map.load(Ordering::Acquire) && !uses_files() {
            let answer = self.maps().refresh_access().await;
            let has_record = self.map().is_some_and(|map| map.access.is_some());
            if answer >= needed || (answer == Answer::Stored && !has_record) {
                break;
            }
            if Instant::now() >= end {
                let reason = "this control API has had no current cluster map since its start, so \
                              it cannot check the caller: start the nodes, and try again";
                return Err(CallError::Unavailable { shard: MAP_SHARD, reason: reason.to_owned() });
            }
            sleep(HEDGE_DELAY).await;
        }
        Ok(())
    }

    /// Waits until the copy has a change, so that the caller's next request sees it.
    pub async fn await_map(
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
