//! The replicas that run on this node now, as management sees them.
//!
//! Only `app::shards` adds and removes replicas.

#[cfg(test)]
mod idle;

use std::sync::Arc;

use nbd_front::ByteBudget;
use nbd_model::{ShardId, Term, VolumeId};
use nbd_replica_core::group::handle::GroupHandle;
use nbd_replica_core::running::{RunningReplica, RunningReplicas};
use nbd_replica_core::sessions::hosted::HostedShard;
use nbd_store::ShardReader;
use tokio::sync::watch;

use crate::http::ShardProbe;
use crate::members::formation::Founders;
use crate::members::invitation::Invitation;
use crate::members::restart_turns::RestartTurns;
use crate::members::waker::ControllerWaker;
use crate::repair::resync::ResyncProgress;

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
    pub(crate) relay_budget: ByteBudget,
    pub(crate) probe: Arc<ShardProbe>,
}

/// The registry of the data path, with a [`HostedReplica`] in each entry. Clones share state.
#[derive(Debug, Clone, Default)]
pub(crate) struct Replicas(RunningReplicas);

/// Empties the registry when it is dropped. Replicas refer to the registry, so their store would
/// otherwise stay open.
#[derive(Debug)]
pub(crate) struct RegistryGuard(pub(crate) Replicas);

/// Shows the replicas of a node to a simulation. It is empty after the node's end.
#[derive(Debug)]
pub struct ReplicaView(Replicas);

impl ReplicaView {
    /// The state of each replica.
    #[must_use]
    pub fn readers(&self) -> Vec<ShardReader> {
        self.0.groups().iter().map(|group| group.reader().clone()).collect()
    }

    /// The shards that the node serves as their leader, with its terms.
    #[must_use]
    pub fn led_shards(&self) -> Vec<(ShardId, Term)> {
        let groups = self.0.groups();
        let led = groups.iter().filter(|group| group.route().borrow().serving);
        led.map(|group| (group.shard(), group.status().term)).collect()
    }
}

impl Replicas {
    pub(crate) fn view(&self) -> ReplicaView {
        ReplicaView(self.clone())
    }

    /// The same replicas, for the data path.
    pub(crate) fn running(&self) -> RunningReplicas {
        self.0.clone()
    }

    pub(crate) fn get(&self, shard: ShardId) -> Option<Arc<HostedReplica>> {
        self.0.get(shard).map(|replica| managed(&replica))
    }

    pub(crate) fn reader(&self, shard: ShardId) -> Option<ShardReader> {
        Some(self.0.get(shard)?.group.reader().clone())
    }

    /// The replica that has the stored rows of `id`.
    pub(crate) fn owner_of(&self, id: VolumeId) -> Option<ShardReader> {
        self.0.owner_of(id)
    }

    /// All replicas, in the order of their shards.
    pub(crate) fn all(&self) -> Vec<Arc<HostedReplica>> {
        self.0.all().iter().map(|replica| managed(replica)).collect()
    }

    /// The groups of [`Self::all`].
    pub(crate) fn groups(&self) -> Vec<GroupHandle> {
        self.0.groups()
    }

    pub(crate) fn len(&self) -> usize {
        self.0.count()
    }

    pub(crate) fn remove(&self, shard: ShardId) {
        self.0.remove(shard);
    }

    pub(crate) fn insert(&self, replica: Arc<HostedReplica>) {
        self.0.insert(RunningReplica {
            group: replica.group.clone(),
            hosted: replica.hosted.clone(),
            relay_budget: replica.relay_budget.clone(),
            managed: replica,
        });
    }
}

impl Drop for RegistryGuard {
    fn drop(&mut self) {
        self.0.0.clear();
    }
}

fn managed(replica: &RunningReplica) -> Arc<HostedReplica> {
    Arc::clone(&replica.managed).downcast().expect("only `Replicas::insert` adds entries")
}
