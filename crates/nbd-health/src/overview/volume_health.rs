//! The part of a shard's status that answers about its volumes include.
//!
//! This status costs a call to the leader and one to each node, which is most of the work of such
//! an answer. Frequent requests therefore share it, so that they do not slow I/O.

use std::collections::BTreeMap;
use std::time::Duration;

use nbd_api::HealthStatus;
use nbd_model::ShardId;
use nbd_rpc::v1;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::Overview;
use crate::cluster::{Cluster, fan_out};
use crate::limits::{OWN_HEALTH_PER_SECOND, QUICK_NODE_DEADLINE, SHARED_HEALTH_AGE_MAX};

/// The fields are those of [`nbd_api::Shard`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VolumeHealth {
    pub health: HealthStatus,
    pub reason: Option<String>,
    pub writable: Option<u64>,
    pub leader: Option<String>,
}

/// Finds the [`VolumeHealth`] of shards. Its lock is a leaf lock, never held across I/O.
#[derive(Debug, Default)]
pub struct RecentHealth(Mutex<BTreeMap<ShardId, Recent>>);

/// The latest requests about one shard.
#[derive(Debug, Default)]
struct Recent {
    /// When the present second began, and its number of requests.
    second: Option<(Instant, u32)>,
    /// When the newest finished query began, and its result. `None` inside if it failed.
    newest: Option<(Instant, Option<VolumeHealth>)>,
}

impl RecentHealth {
    /// Leaves out the shards that do not answer within `time`. Has only the leaders' view if a node
    /// is slow to answer.
    pub async fn of(
        &self,
        cluster: &Cluster,
        shards: impl IntoIterator<Item = ShardId>,
        time: Duration,
    ) -> BTreeMap<ShardId, VolumeHealth> {
        let (began, mut found, mut missing) = (Instant::now(), BTreeMap::new(), Vec::new());
        for shard in shards {
            match self.0.lock().entry(shard).or_default().share(began) {
                Some(health) => _ = found.insert(shard, health),
                None => missing.push(shard),
            }
        }
        if missing.is_empty() {
            return found;
        }
        let overview = query(cluster, missing, time).await;
        for &shard in overview.shards.keys() {
            let health = overview.shard(shard).and_then(Result::ok).map(|status| {
                let nbd_api::Shard { health, reason, writable, leader, .. } = status;
                VolumeHealth { health, reason, writable, leader }
            });
            self.0.lock().entry(shard).or_default().record(began, health.clone());
            found.extend(health.map(|health| (shard, health)));
        }
        found
    }
}

async fn query(cluster: &Cluster, shards: Vec<ShardId>, time: Duration) -> Overview {
    let replies = fan_out(shards, |shard| {
        let request = v1::GetShardRequest { without_allocated: true, ..Default::default() };
        let cluster = cluster.clone();
        async move { (shard, cluster.shard_with(shard.into(), time, request).await) }
    });
    let mut overview = Overview::of_replies(cluster, replies.await);
    _ = tokio::time::timeout(QUICK_NODE_DEADLINE, overview.ask_nodes(cluster)).await;
    overview
}

impl Recent {
    /// Counts a request. Returns `None` if it needs a query of its own.
    fn share(&mut self, now: Instant) -> Option<VolumeHealth> {
        let present = self.second.filter(|(began, _)| now - *began < Duration::from_secs(1));
        let (began, earlier) = present.unwrap_or((now, 0));
        self.second = Some((began, earlier.saturating_add(1)));
        let (asked, health) = self.newest.as_ref()?;
        let may_share = earlier >= OWN_HEALTH_PER_SECOND && now - *asked <= SHARED_HEALTH_AGE_MAX;
        health.clone().filter(|_| may_share)
    }

    /// A slow query must not replace the result of one that began later.
    fn record(&mut self, began: Instant, health: Option<VolumeHealth>) {
        if self.newest.as_ref().is_none_or(|(asked, _)| *asked <= began) {
            self.newest = Some((began, health));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TICK: Duration = Duration::from_millis(1);

    fn status(health: HealthStatus) -> VolumeHealth {
        VolumeHealth { health, reason: None, writable: None, leader: None }
    }

    /// A shard whose requests have used up their own queries at `now`.
    fn busy(now: Instant) -> Recent {
        let mut recent = Recent::default();
        for _ in 0..OWN_HEALTH_PER_SECOND {
            assert_eq!(recent.share(now), None);
            recent.record(now, Some(status(HealthStatus::Ok)));
        }
        recent
    }

    #[test]
    fn only_frequent_requests_share_a_status_and_only_a_young_one() {
        let now = Instant::now();
        let mut recent = busy(now);
        assert_eq!(recent.share(now + SHARED_HEALTH_AGE_MAX), Some(status(HealthStatus::Ok)));
        assert_eq!(recent.share(now + SHARED_HEALTH_AGE_MAX + TICK), None);
        let next_second = now + Duration::from_secs(1);
        recent.record(next_second - TICK, Some(status(HealthStatus::Ok)));
        assert_eq!(recent.share(next_second), None);
    }

    #[test]
    fn a_slow_query_does_not_hide_a_later_failure() {
        let now = Instant::now();
        let mut recent = busy(now);
        recent.record(now + 2 * TICK, None);
        recent.record(now + TICK, Some(status(HealthStatus::Ok)));
        assert_eq!(recent.share(now + 3 * TICK), None);
    }
}
