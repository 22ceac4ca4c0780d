//! Records the recovery number of a shard that is given up, before its new group exists.
//!
//! A node can fail right after it has formed that group. A second attempt must get a higher number,
//! or the first group would stop the one in use when it returns.
//! A concurrent attempt must fail, because the first group may be in use when it arrives.

use std::time::Duration;

use nbd_model::{ClusterMap, ShardCopies, ShardId, Term};
use nbd_rpc::v1;
use nbd_rpc::v1::map_client::MapClient;
use tokio::time::{sleep, timeout};
use tonic::Status;

use super::{MapEditor, no_map};
use crate::members::cluster_id::FIRST_SHARD;

/// A node that hears of a newer map has fetched it within this time.
const SPREAD_TIME: Duration = Duration::from_secs(2);

impl MapEditor {
    /// Returns a number that no other attempt gets. It stops all earlier replicas of `shard`.
    pub(crate) async fn reserve_recovery(
        &self,
        shard: ShardId,
        at_least: u64,
    ) -> Result<u64, Status> {
        if shard == FIRST_SHARD {
            return self.announce_recovery(at_least).await;
        }
        let call = |channel, to| async move {
            let request =
                v1::ReserveRecoveryRequest { to: Some(to), shard: shard.0, recovery: at_least };
            MapClient::new(channel).reserve_recovery(request).await
        };
        let version = self.call_leader(call).await?.into_inner().version;
        _ = timeout(SPREAD_TIME, self.live.map_after(version.saturating_sub(1))).await;
        Ok(at_least)
    }

    /// The part of the leader of shard 0. Returns the version of the map.
    pub(super) async fn commit_recovery(
        &self,
        shard: ShardId,
        recovery: u64,
    ) -> Result<u64, Status> {
        let change = |map: &mut ClusterMap| {
            if shard == FIRST_SHARD || !map.shards.contains_key(&shard) || !self.records_copies(map)
            {
                let text = format!("the map cannot record a recovery of shard {shard}");
                return Err(Status::failed_precondition(text));
            }
            raise(map, shard, recovery, 0).map(drop)
        };
        self.update(change).await
    }

    /// Shard 0 has no leader, so this node spreads the map that its own group will continue.
    async fn announce_recovery(&self, at_least: u64) -> Result<u64, Status> {
        self.follower.ask_all().await;
        let mut map = ClusterMap::clone(&*self.live.map().ok_or_else(no_map)?);
        // Two nodes that do this at once must get different numbers.
        let rank = map.nodes.keys().filter(|node| **node < self.identity.node).count() as u64;
        let recovery = raise(&mut map, FIRST_SHARD, at_least, rank)?;
        map.version = ClusterMap::first_version_in(Term::ZERO.after_recovery(recovery)) - 1;
        self.follower.accept(map.into());
        tokio::join!(self.follower.ask_all(), sleep(SPREAD_TIME));
        Ok(recovery)
    }
}

fn raise(map: &mut ClusterMap, shard: ShardId, at_least: u64, extra: u64) -> Result<u64, Status> {
    let (copies, recovery) = (map.copies_of(shard), at_least + extra);
    if copies.recovery >= at_least {
        return Err(Status::failed_precondition(format!(
            "another request has just given up shard {shard}: try again only if it stays down"
        )));
    }
    map.set_copies(shard, ShardCopies { recovery, is_refilling: true, ..copies });
    Ok(recovery)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_attempt_that_has_seen_the_last_one_gets_a_number() {
        let mut map = ClusterMap::default();
        let attempts = [(8, 5), (8, 9), (13 + 8, 0)];
        let numbers =
            attempts.map(|(at_least, rank)| raise(&mut map, FIRST_SHARD, at_least, rank).ok());
        assert_eq!(numbers, [Some(13), None, Some(21)]);
    }
}
