//! The replicas that run on this node now, as the data path sees them.
//!
//! Node-wide services look a replica up for each call or round. A replica that has ended meanwhile
//! acts as one whose group has stopped.

use std::any::Any;
use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use nbd_front::ByteBudget;
use nbd_model::{ShardId, VolumeId};
use nbd_store::ShardReader;
use parking_lot::RwLock;

use crate::group::handle::GroupHandle;
use crate::sessions::hosted::HostedShard;

/// What the data path needs of one replica.
#[derive(Debug)]
pub struct RunningReplica {
    pub group: GroupHandle,
    pub hosted: HostedShard,
    /// For relayed mutations. Each shard has its own, because mutations keep their share while a
    /// full disk blocks them.
    pub relay_budget: ByteBudget,
    /// What management keeps about the replica. It shares the entry, so that a replica appears and
    /// ends for all at one instant.
    pub managed: Arc<dyn Any + Send + Sync>,
}

/// The registry. Clones share state, behind a leaf lock.
#[derive(Clone, Default)]
pub struct RunningReplicas(Arc<RwLock<BTreeMap<ShardId, Arc<RunningReplica>>>>);

impl RunningReplicas {
    pub fn get(&self, shard: ShardId) -> Option<Arc<RunningReplica>> {
        self.0.read().get(&shard).cloned()
    }

    /// The replica that has the stored rows of `id`.
    pub fn owner_of(&self, id: VolumeId) -> Option<ShardReader> {
        let replicas = self.0.read();
        replicas
            .values()
            .map(|it| it.group.reader())
            .find(|reader| reader.owns_rows_of(id))
            .cloned()
    }

    /// All replicas, in the order of their shards.
    pub fn all(&self) -> Vec<Arc<RunningReplica>> {
        self.0.read().values().cloned().collect()
    }

    /// The groups of [`Self::all`].
    pub fn groups(&self) -> Vec<GroupHandle> {
        self.0.read().values().map(|replica| replica.group.clone()).collect()
    }

    pub fn count(&self) -> usize {
        self.0.read().len()
    }

    pub fn remove(&self, shard: ShardId) {
        self.0.write().remove(&shard);
    }

    pub fn insert(&self, replica: RunningReplica) {
        self.0.write().insert(replica.group.shard(), Arc::new(replica));
    }

    pub fn clear(&self) {
        let replicas = std::mem::take(&mut *self.0.write());
        drop(replicas);
    }
}

impl fmt::Debug for RunningReplicas {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.0.read().keys()).finish()
    }
}
