//! The shards to which new clients can attach.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use nbd_model::ShardId;
use parking_lot::RwLock;

use crate::budget::{ByteBudget, ShardBudgets};
use crate::shard_client::ShardClient;

/// The shards that a front end serves, wherever their leaders are. Clones share state.
#[derive(Debug, Clone)]
pub struct ServedShards {
    budgets: ShardBudgets,
    /// Holds each budget, so that a shard without clients keeps its quotas.
    shards: Arc<RwLock<BTreeMap<ShardId, (ShardClient, ByteBudget)>>>,
}

impl ServedShards {
    pub(super) fn new(shards: HashMap<ShardId, ShardClient>, request_bytes_max: u64) -> Self {
        let budgets = ShardBudgets::for_clients(request_bytes_max);
        let shards = budgets.of_all(shards.keys().copied()).into_iter().zip(shards);
        let shards = shards.map(|(budget, (id, client))| (id, (client, budget))).collect();
        Self { budgets, shards: Arc::new(RwLock::new(shards)) }
    }

    /// Serves the shard of `client` from now on.
    pub fn insert(&self, client: ShardClient) {
        let budget = self.budget(client.id());
        self.shards.write().insert(client.id(), (client, budget));
    }

    /// Refuses new clients of `shard`. Attached clients stay.
    pub fn remove(&self, shard: ShardId) {
        self.shards.write().remove(&shard);
    }

    pub(crate) fn get(&self, shard: ShardId) -> Option<ShardClient> {
        self.shards.read().get(&shard).map(|(client, _)| client.clone())
    }

    pub(crate) fn all(&self) -> Vec<ShardClient> {
        self.shards.read().values().map(|(client, _)| client.clone()).collect()
    }

    /// The memory for the requests of `shard`, even if the shard was just removed.
    pub(crate) fn budget(&self, shard: ShardId) -> ByteBudget {
        self.budgets.of(shard)
    }
}
