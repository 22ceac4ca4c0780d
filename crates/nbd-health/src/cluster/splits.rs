//! Finds volumes and lists all shards, although shards split at any time.
//!
//! A shard that has given something away names the new shard. A call about one volume goes on to
//! that shard. A request about all shards starts over, so that no item is missing or listed twice.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use nbd_model::{Redirect, ShardId, ShardOrigin, VolumeId};
use nbd_rpc::v1;
use nbd_service::ClusterConfig;
use tokio::time::Instant;

use super::{CallError, Cluster, fan_out};
use crate::limits::LIST_DEADLINE;

/// The shards that were known at one moment.
#[derive(Debug, Clone)]
pub struct AllShards(Arc<ClusterConfig>);

/// Where a call goes. A call to a plain [`ShardId`] follows its name or id to other shards.
#[derive(Debug, Clone)]
pub struct Route {
    pub shard: ShardId,
    /// The volume to follow, if the call does not name its id.
    pub(super) volume: Option<VolumeId>,
    /// If set, the call follows nothing, and a split fails it with [`CallError::Split`].
    among: Option<AllShards>,
    pub(super) splits_known: Option<u32>,
}

/// A shard that a split has created.
#[derive(Debug, Clone, Copy)]
pub struct NewShard {
    pub parent: ShardId,
    /// For how long this process has known the shard.
    pub age: Duration,
    /// An earlier map of this process lacked the shard, so `age` is about that of the split.
    pub(crate) is_witnessed: bool,
}

/// When this process learned of each [`NewShard`], and whether it had a map before.
#[derive(Debug, Default)]
pub(super) struct Sightings {
    first: HashMap<ShardId, (Instant, bool)>,
    has_map: bool,
}

impl From<ShardId> for Route {
    fn from(shard: ShardId) -> Self {
        Self { shard, volume: None, among: None, splits_known: None }
    }
}

impl From<&Redirect> for Route {
    fn from(redirect: &Redirect) -> Self {
        Self::from(redirect.shard).following(redirect.volume)
    }
}

impl Route {
    pub fn following(self, volume: VolumeId) -> Self {
        Self { volume: Some(volume), ..self }
    }

    /// The next route, after the shard has named `origin`. `None` if the caller must start over.
    pub(super) fn after(&self, origin: ShardOrigin) -> Option<Self> {
        let Some(all) = &self.among else {
            return Some(Self { shard: origin.shard, ..self.clone() });
        };
        // This process may know a later split, and lack an earlier one. The shard then names the
        // known one, until it is asked for earlier ones.
        let earlier = self.splits_known?.checked_sub(1).filter(|_| all.contains(origin.shard))?;
        Some(Self { splits_known: Some(earlier), ..self.clone() })
    }
}

impl AllShards {
    /// Ordered by number. The numbers can have gaps.
    pub fn ids(&self) -> Vec<ShardId> {
        self.0.shard_map().shards().map(|(shard, _)| shard).collect()
    }

    pub fn contains(&self, shard: ShardId) -> bool {
        self.0.shard_map().nodes_of(shard).is_some()
    }

    /// Whether `shard` is `ancestor`, or comes from its splits.
    pub fn descends_from(&self, shard: ShardId, ancestor: ShardId) -> bool {
        let parent = |shard: &ShardId| Some(self.0.shard_map().origins().get(shard)?.parent);
        std::iter::successors(Some(shard), parent).any(|shard| shard == ancestor)
    }

    /// The first shard from whose splits `shard` comes.
    pub fn root_of(&self, shard: ShardId) -> ShardId {
        self.0.shard_map().origins().get(&shard).map_or(shard, |origin| origin.root)
    }

    /// The route of a call that is right only if `shard` has no further split.
    pub fn route(&self, shard: ShardId) -> Route {
        let splits_known = Some(self.0.shard_map().splits_of(shard));
        Route { among: Some(self.clone()), splits_known, ..shard.into() }
    }
}

impl Cluster {
    pub fn shards(&self) -> AllShards {
        AllShards(self.config())
    }

    /// Makes the new shard known before the map lists it.
    pub fn learn_split(&self, origin: ShardOrigin) {
        self.inner.live.learn_split(origin);
    }

    /// Runs `round` again whenever one of its [routes](AllShards::route) reveals a split.
    pub async fn with_all_shards<T, F: Future<Output = Result<T, CallError>>>(
        &self,
        round: impl Fn(AllShards) -> F,
    ) -> Result<T, CallError> {
        // A round may wait for a silent shard, which must not use up the time for the next.
        let give_up_at = Instant::now() + self.deadline() + LIST_DEADLINE;
        loop {
            match round(self.shards()).await {
                Err(CallError::Split { .. }) if Instant::now() < give_up_at => {}
                Err(CallError::Split { shard, .. }) => return Err(keeps_splitting(shard)),
                result => return result,
            }
        }
    }

    /// Sends `call` to every shard.
    pub async fn ask_all<T, F>(
        &self,
        call: impl Fn(Self, Route) -> F,
    ) -> Vec<(ShardId, Result<T, CallError>)>
    where
        T: Send + 'static,
        F: Future<Output = Result<T, CallError>> + Send + 'static,
    {
        let call = &call;
        let replies = self.with_all_shards(|all| async move {
            let replies = fan_out(all.ids(), |shard| call(self.clone(), all.route(shard))).await;
            let mut errors = replies.iter().filter_map(|reply| reply.as_ref().err());
            if let Some(split) = errors.find(|error| matches!(error, CallError::Split { .. })) {
                return Err(split.clone());
            }
            Ok(all.ids().into_iter().zip(replies).collect())
        });
        replies.await.unwrap_or_else(|error| {
            self.shards().ids().into_iter().map(|shard| (shard, Err(error.clone()))).collect()
        })
    }

    /// Must precede a call to a shard that an id or a redirect names. The map may lack that shard.
    ///
    /// # Errors
    /// [`CallError::NotFound`] only if no shard knows of it.
    pub async fn discover(&self, shard: ShardId, time: Duration) -> Result<(), CallError> {
        if self.shards().contains(shard) {
            return Ok(());
        }
        let replies = self.ask_all(|cluster, route| async move {
            cluster.get_shard(route, time, v1::GetShardRequest::default()).await
        });
        let silent = replies.await.into_iter().find_map(|(_, reply)| reply.err());
        if self.shards().contains(shard) {
            return Ok(());
        }
        let message = format!("there is no shard {shard}");
        Err(silent.unwrap_or(CallError::NotFound { message, repeated: false }))
    }

    /// The shards that splits have created.
    pub(crate) fn new_shards(&self) -> BTreeMap<ShardId, NewShard> {
        let (has_map, config) = (self.map().is_some(), self.config());
        let mut sightings = self.inner.sightings.lock();
        let had_map = std::mem::replace(&mut sightings.has_map, has_map);
        let describe = |&ShardOrigin { shard, parent, .. }| {
            let (since, is_witnessed) =
                *sightings.first.entry(shard).or_insert_with(|| (Instant::now(), had_map));
            (shard, NewShard { parent, age: since.elapsed(), is_witnessed })
        };
        config.shard_map().origins().values().map(describe).collect()
    }
}

fn keeps_splitting(shard: ShardId) -> CallError {
    CallError::Unavailable { shard, reason: "it keeps reporting new splits: try again".to_owned() }
}
