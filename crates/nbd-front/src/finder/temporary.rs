//! Routes to shards that a node reaches without a replica. Each lasts as long as its last client.

use std::collections::BTreeMap;
use std::sync::Arc;

use nbd_model::ShardId;
use nbd_rpc::{IdSearch, KnownCluster};
use nbd_service::{LiveCluster, tasks};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::{ShardTask, configured_nodes};
use crate::route::Route;
use crate::shard_client::NodeChannels;

#[derive(Debug)]
pub(crate) struct TemporaryRoutes {
    live: LiveCluster,
    known: KnownCluster,
    stop: CancellationToken,
    routes: Arc<Mutex<BTreeMap<ShardId, watch::Sender<Route>>>>,
}

impl TemporaryRoutes {
    pub(crate) fn new(live: LiveCluster, known: KnownCluster, stop: CancellationToken) -> Self {
        Self { live, known, stop, routes: Arc::default() }
    }

    /// Watches the route to the leader of `shard`. All clients of a shard share one search.
    pub(crate) fn route(&self, shard: ShardId) -> watch::Receiver<Route> {
        self.routes.lock().entry(shard).or_insert_with(|| self.search(shard)).subscribe()
    }

    /// Notifies the clients of `shard`, although their route is the same.
    pub(crate) fn wake(&self, shard: ShardId) {
        if let Some(route) = self.routes.lock().get(&shard) {
            route.send_modify(|_| ());
        }
    }

    fn search(&self, shard: ShardId) -> watch::Sender<Route> {
        // A node takes its ID only from its own shards, so this search asks nobody.
        let id = IdSearch::new(self.known.clone(), Vec::new());
        let nodes = configured_nodes(&self.live.current(), shard);
        let links = NodeChannels::new(self.known.security());
        let (task, _) = ShardTask::new(&id, shard, nodes, links, Box::new(|_, _| ()));
        let (route, routes) = (task.route.clone(), Arc::clone(&self.routes));
        let (sender, search) =
            (route.clone(), task.run(Some(self.live.clone()), self.stop.clone()));
        tasks::spawn(async move {
            let unused = async {
                loop {
                    route.closed().await;
                    // New clients subscribe under this lock.
                    let mut routes = routes.lock();
                    if route.is_closed() {
                        return drop(routes.remove(&shard));
                    }
                }
            };
            tokio::select! {
                () = search => drop(routes.lock().remove(&shard)),
                () = unused => {}
            }
        });
        sender
    }
}
