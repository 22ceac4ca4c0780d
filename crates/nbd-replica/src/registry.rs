//! The replicas that run on this node now.
//!
//! Only `app::shards` adds and removes replicas. Node-wide services look a replica up for each call
//! or round. A replica that has ended meanwhile acts as one whose group has stopped.

#[cfg(test)]
mod idle;

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use nbd_front::ByteBudget;
use nbd_model::{ShardId, VolumeId};
use nbd_store::ShardReader;
use parking_lot::RwLock;
use tokio::sync::watch;

use crate::group::handle::GroupHandle;
use crate::http::ShardProbe;
use crate::members::formation::Founders;
use crate::members::invitation::Invitation;
use crate::members::restart_turns::RestartTurns;
use crate::members::waker::ControllerWaker;
use crate::repair::resync::ResyncProgress;
use crate::sessions::hosted::HostedShard;

/// What the node's services need of one replica.
#[derive(Debug, Clone)]
pub(crate) struct HostedReplica {
    pub(crate) group: GroupHandle,
    pub(crate) hosted: HostedShard,
    /// `None` while no resync runs.
    pub(crate) resync: watch::Receiver<Option<ResyncProgress>>,
    /// From the configuration at the start. A reload cannot change those of an unformed shard.
    pub(crate) founders: Founders,
    pub(crate) invitation: Invitation,
    /// Wakes the membership controller after a change.
    pub(crate) controller: ControllerWaker,
    /// Decides which isolated node may exit.
    pub(crate) turns: RestartTurns,
    /// For relayed mutations. Each shard has its own, because mutations keep their share while a
    /// full disk blocks them.
    pub(crate) relay_budget: ByteBudget,
    pub(crate) probe: Arc<ShardProbe>,
}

/// The registry. Clones share state, behind a leaf lock.
#[derive(Clone, Default)]
pub(crate) struct Replicas(Arc<RwLock<BTreeMap<ShardId, Arc<HostedReplica>>>>);

/// Empties the registry when it is dropped. Replicas refer to the registry, so their store would
/// otherwise stay open.
#[derive(Debug)]
pub(crate) struct RegistryGuard(pub(crate) Replicas);

impl Replicas {
    pub(crate) fn get(&self, shard: ShardId) -> Option<Arc<HostedReplica>> {
        self.0.read().get(&shard).cloned()
    }

    pub(crate) fn reader(&self, shard: ShardId) -> Option<ShardReader> {
        Some(self.get(shard)?.group.reader().clone())
    }

    /// The replica that has the stored rows of `id`.
    pub(crate) fn owner_of(&self, id: VolumeId) -> Option<ShardReader> {
        let replicas = self.0.read();
        replicas
            .values()
            .map(|it| it.group.reader())
            .find(|reader| reader.owns_rows_of(id))
            .cloned()
    }

    /// All replicas, in the order of their shards.
    pub(crate) fn all(&self) -> Vec<Arc<HostedReplica>> {
        self.0.read().values().cloned().collect()
    }

    /// The groups of [`Self::all`].
    pub(crate) fn groups(&self) -> Vec<GroupHandle> {
        self.0.read().values().map(|replica| replica.group.clone()).collect()
    }

    pub(crate) fn len(&self) -> usize {
        self.0.read().len()
    }

    pub(crate) fn remove(&self, shard: ShardId) {
        self.0.write().remove(&shard);
    }

    pub(crate) fn insert(&self, replica: Arc<HostedReplica>) {
        self.0.write().insert(replica.group.shard(), replica);
    }
}

impl fmt::Debug for Replicas {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.0.read().keys()).finish()
    }
}

impl Drop for RegistryGuard {
    fn drop(&mut self) {
        let replicas = std::mem::take(&mut *self.0.0.write());
        drop(replicas);
    }
}
