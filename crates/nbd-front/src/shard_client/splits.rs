//! Follows the answers of a shard that was split.
//!
//! Names and ids only move from a shard to its children, so every chain of such answers ends.

use std::future::Future;

use nbd_model::ShardOrigin;

use super::ShardClient;
use crate::local::Subject;
use crate::route::{GroupStopped, LeaderAddress, RunError};

impl ShardClient {
    /// Makes a child of this shard known to the process. Returns `false` if nobody can follow it.
    pub(super) fn learn(&self, child: ShardOrigin) -> bool {
        let served = self.served.as_ref().filter(|_| child.parent == self.shard);
        served.is_some_and(|served| {
            served.cluster().learn_split(child);
            served.cluster().current().shard_map().nodes_of(child.shard).is_some()
        })
    }

    /// The client of a child that [`Self::learn`] has accepted.
    pub(super) fn child(&self, child: ShardOrigin) -> Option<Self> {
        self.served.as_ref()?.reach(child.shard)
    }

    /// The client of this shard's local replica, if that has appeared after this client.
    pub(super) fn with_new_replica(&self) -> Option<Self> {
        let served = self.served.as_ref().filter(|_| self.replica.is_none())?;
        served.in_table(self.shard).filter(|client| client.replica.is_some())
    }

    /// `None` for a shard that no split has created.
    pub(crate) fn origin(&self) -> Option<ShardOrigin> {
        self.served.as_ref()?.cluster().current().shard_map().origins().get(&self.shard).copied()
    }

    /// Retries `call` at the shard that owns its subject. Also returns the client of that shard.
    pub(super) async fn at_owner<T, F, Fut>(&self, call: F) -> Result<(Self, T), GroupStopped>
    where
        F: Fn(Self, LeaderAddress) -> Fut,
        Fut: Future<Output = Result<T, RunError>>,
    {
        let mut shard = self.clone();
        loop {
            let answer = shard.at_leader(|leader| call(shard.clone(), leader)).await?;
            match answer {
                Ok(answer) => return Ok((shard, answer)),
                Err(child) => shard = shard.child(child).ok_or(GroupStopped)?,
            }
        }
    }

    /// Retries `call` at this shard, until the process knows all shards that were split from it.
    pub(super) async fn knowing_splits<T, F, Fut>(&self, call: F) -> Result<T, GroupStopped>
    where
        F: Fn(Subject, LeaderAddress) -> Fut,
        Fut: Future<Output = Result<T, RunError>>,
    {
        let count = || {
            let cluster = self.served.as_ref().map(|served| served.cluster().current());
            cluster.map_or(0, |cluster| cluster.shard_map().splits_of(self.shard))
        };
        let mut counted = count();
        let mut splits_known = counted;
        loop {
            let subject = Subject::Shard { splits_known };
            if let Ok(answer) = self.at_leader(|leader| call(subject, leader)).await? {
                return Ok(answer);
            }
            // If the named split was known, then the process has missed an earlier one.
            let before = std::mem::replace(&mut counted, count());
            splits_known = if counted > before { counted } else { splits_known.saturating_sub(1) };
        }
    }
}
