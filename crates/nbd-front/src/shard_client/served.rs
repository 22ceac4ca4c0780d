//! The shards of a front end. Splits and moves change them while it runs.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::future::Future;
use std::sync::{Arc, OnceLock};

use nbd_model::{NodeName, ShardId};
use nbd_service::tasks::{self, TaskSet};
use nbd_service::{ClusterConfig, LiveCluster};
use parking_lot::RwLock;
use tokio_util::sync::CancellationToken;

use super::spare_relays::prepare_failovers;
use super::{ClusterAccess, ShardClient};
use crate::budget::{ByteBudget, ShardBudgets};
use crate::finder::{Finder, TemporaryRoutes};

/// The shards that a front end serves, wherever their leaders are. Clones share state.
#[derive(Debug, Clone)]
pub struct ServedShards(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    live: LiveCluster,
    budgets: ShardBudgets,
    /// Holds each budget, so that a shard without clients keeps its quotas. These clients do not
    /// refer back to this table, because that would be a cycle.
    shards: RwLock<BTreeMap<ShardId, (ShardClient, ByteBudget)>>,
    others: OnceLock<(Discovery, Arc<ClusterAccess>)>,
}

/// How a process reaches a shard that is not in its table.
#[derive(Debug)]
enum Discovery {
    Balancer(Finder),
    Node(NodeName, TemporaryRoutes),
}

impl ServedShards {
    pub(crate) fn new(
        live: LiveCluster,
        shards: HashMap<ShardId, ShardClient>,
        request_bytes_max: u64,
    ) -> Self {
        let budgets = ShardBudgets::for_clients(request_bytes_max);
        let shared = Shared { live, budgets, shards: RwLock::default(), others: OnceLock::new() };
        let served = Self(Arc::new(shared));
        served.add(&mut served.0.shards.write(), shards.into_values().collect());
        served
    }

    /// For a load balancer: serves all shards of `finder`, also those of later splits.
    pub fn serve_all(&self, finder: Finder, access: Arc<ClusterAccess>) {
        let cluster = self.cluster().current();
        let shards = cluster.shard_map().shards();
        let clients = shards.filter_map(|(shard, _)| found_client(&finder, shard, &access));
        self.add(&mut self.0.shards.write(), clients.collect());
        let _ = self.0.others.set((Discovery::Balancer(finder), access));
    }

    /// For a node: lets clients follow a split to a shard that has no replica here, or none yet.
    /// `stop` ends their wait for its leader.
    pub fn follow_splits(
        &self,
        node: NodeName,
        access: Arc<ClusterAccess>,
        stop: CancellationToken,
    ) {
        let routes = TemporaryRoutes::new(self.cluster().clone(), access.cluster.clone(), stop);
        let _ = self.0.others.set((Discovery::Node(node, routes), access));
    }

    /// Serves the shard of `client` from now on.
    pub fn insert(&self, client: ShardClient) {
        let shard = client.id();
        self.add(&mut self.0.shards.write(), vec![client]);
        if let Some((Discovery::Node(_, routes), _)) = self.0.others.get() {
            // Sessions that came before the replica now change to it.
            routes.wake(shard);
        }
    }

    /// Refuses new clients of `shard`. Attached clients stay.
    pub fn remove(&self, shard: ShardId) {
        self.0.shards.write().remove(&shard);
    }

    fn add(
        &self,
        table: &mut BTreeMap<ShardId, (ShardClient, ByteBudget)>,
        clients: Vec<ShardClient>,
    ) {
        let budgets = self.0.budgets.of_all(clients.iter().map(ShardClient::id));
        table.extend(clients.into_iter().zip(budgets).map(|entry| (entry.0.id(), entry)));
    }

    pub(super) fn cluster(&self) -> &LiveCluster {
        &self.0.live
    }

    /// A node knows only of itself.
    pub(super) fn nodes_on_this_machine(&self) -> BTreeSet<NodeName> {
        let mut nodes = BTreeSet::new();
        match self.0.others.get() {
            Some((Discovery::Balancer(finder), _)) => {
                for status in finder.statuses() {
                    nodes.extend(status.borrow().on_this_machine.iter().map(|it| it.node.clone()));
                }
            }
            Some((Discovery::Node(node, _), _)) => nodes.extend([node.clone()]),
            None => {}
        }
        nodes
    }

    /// The client of a shard to which new clients may attach.
    pub(crate) fn get(&self, shard: ShardId) -> Option<ShardClient> {
        self.serves(&self.cluster().current(), shard).then(|| self.reach(shard))?
    }

    /// The client of any known shard, for those who follow a split.
    pub(super) fn reach(&self, shard: ShardId) -> Option<ShardClient> {
        if let Some(client) = self.in_table(shard) {
            return Some(client);
        }
        let client = match self.0.others.get()? {
            (Discovery::Node(_, routes), access) => {
                ShardClient::new(shard, routes.route(shard), None, Arc::clone(access))
            }
            (Discovery::Balancer(finder), access) => {
                let mut table = self.0.shards.write();
                if !table.contains_key(&shard) {
                    self.add(&mut table, vec![found_client(finder, shard, access)?]);
                }
                table[&shard].0.clone()
            }
        };
        Some(ShardClient { served: Some(self.clone()), ..client })
    }

    pub(super) fn in_table(&self, shard: ShardId) -> Option<ShardClient> {
        let client = self.0.shards.read().get(&shard)?.0.clone();
        Some(ShardClient { served: Some(self.clone()), ..client })
    }

    /// A node also serves the new shard of a split whose replica it is about to create.
    fn serves(&self, cluster: &ClusterConfig, shard: ShardId) -> bool {
        let map = cluster.shard_map();
        self.0.shards.read().contains_key(&shard)
            || self.0.others.get().is_some_and(|(discovery, _)| match discovery {
                Discovery::Balancer(_) => map.nodes_of(shard).is_some(),
                Discovery::Node(node, _) => {
                    map.origins().contains_key(&shard) && cluster.replicas(shard).contains(node)
                }
            })
    }

    /// Whether new clients may attach to every known shard.
    pub(crate) fn is_complete(&self) -> bool {
        let cluster = self.cluster().current();
        cluster.shard_map().shards().all(|(shard, _)| self.serves(&cluster, shard))
    }

    /// Asks all served shards at once, also those that become known meanwhile.
    pub(crate) fn ask_all<T, F, Fut>(&self, ask: F) -> Answers<'_, T, F>
    where
        T: Send + 'static,
        F: Fn(ShardClient) -> Fut,
        Fut: Future<Output = T> + Send + 'static,
    {
        Answers { served: self, ask, asked: BTreeSet::new(), requests: TaskSet::new(), seen: None }
    }

    /// The memory for the requests of `shard`, even if the shard was just removed.
    pub(crate) fn budget(&self, shard: ShardId) -> ByteBudget {
        self.0.budgets.of(shard)
    }
}

fn found_client(
    finder: &Finder,
    shard: ShardId,
    access: &Arc<ClusterAccess>,
) -> Option<ShardClient> {
    let (route, status) = (finder.route(shard)?, finder.status(shard)?);
    let client = ShardClient::new(shard, route, None, Arc::clone(access));
    if access.cluster.security().has_tls() {
        tasks::spawn(prepare_failovers(&client, status.clone()));
    }
    Some(ShardClient { status: Some(status), ..client })
}

/// See [`ServedShards::ask_all`].
pub(crate) struct Answers<'a, T, F> {
    served: &'a ServedShards,
    ask: F,
    asked: BTreeSet<ShardId>,
    requests: TaskSet<T>,
    /// The configuration whose shards were asked.
    seen: Option<Arc<ClusterConfig>>,
}

impl<T, F, Fut> Answers<'_, T, F>
where
    T: Send + 'static,
    F: Fn(ShardClient) -> Fut,
    Fut: Future<Output = T> + Send + 'static,
{
    /// The next answer, in any order.
    pub(crate) async fn next(&mut self) -> Option<T> {
        let cluster = self.served.cluster().current();
        if !self.seen.as_ref().is_some_and(|seen| Arc::ptr_eq(seen, &cluster)) {
            let known = cluster.shard_map().shards().map(|(shard, _)| shard);
            for shard in known.filter_map(|shard| self.served.get(shard)) {
                if self.asked.insert(shard.id()) {
                    self.requests.spawn((self.ask)(shard));
                }
            }
            self.seen = Some(cluster);
        }
        self.requests.join_next().await?.ok()
    }
}
