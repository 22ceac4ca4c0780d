//! Connects the planner of `nbd-placement` to the cluster.
//!
//! - `reporter`: each node tells the leader of shard 0 about its disk and its shards.
//! - `service`: that leader receives the reports, and answers operators.
//! - `driver`: it runs the planner, and sends the actions to the leaders of the shards.
//! - `split`: it gives a split its number, and lists the new shard.
//! - `copy_rate`: the reports also divide a machine's copy rate among its nodes.
//! - `wire`: the messages.

pub(crate) mod copy_rate;
mod driver;
mod reporter;
mod service;
mod split;
mod wire;

use std::sync::Arc;
use std::time::Duration;

use nbd_model::{ClusterMap, NodeName, Term};
use nbd_placement::{Plan, Planner};
use nbd_rpc::v1::admin_client::AdminClient;
use nbd_service::LiveCluster;
use nbd_service::workers::run_blocking;
use tokio::sync::{Mutex, OwnedMappedMutexGuard, OwnedMutexGuard};
use tokio::time::Instant;
use tonic::Status;
use tonic::transport::Channel;

use self::copy_rate::Copying;
pub(crate) use self::driver::describe_metrics;
pub(crate) use self::reporter::Reporter;
use crate::history::History;
use crate::map::{MapEditor, no_map};
use crate::members::admin_service::not_leader;
use crate::members::formation::{AdminPeers, NodeIdentity};

/// Timeout of an order to the leader of a shard, which calls the target and commits two entries.
const ORDER_TIMEOUT: Duration = Duration::from_secs(10);

/// The planner of a node, which works while the node leads shard 0. Clones share state.
#[derive(Clone)]
pub(crate) struct PlannerService {
    identity: Arc<NodeIdentity>,
    peers: Arc<AdminPeers>,
    live: LiveCluster,
    editor: MapEditor,
    history: History,
    started: Instant,
    /// The planner, and the term of shard 0 in which it began.
    planner: Arc<Mutex<Option<(Term, Planner)>>>,
    /// A leaf lock.
    copying: Arc<parking_lot::Mutex<Copying>>,
}

type LockedPlanner = OwnedMappedMutexGuard<Option<(Term, Planner)>, Planner>;

impl PlannerService {
    pub(crate) fn new(
        identity: Arc<NodeIdentity>,
        peers: Arc<AdminPeers>,
        live: LiveCluster,
        editor: MapEditor,
        history: History,
    ) -> Self {
        Self {
            identity,
            peers,
            live,
            editor,
            history,
            started: Instant::now(),
            planner: Arc::default(),
            copying: Arc::default(),
        }
    }

    fn now(&self) -> Duration {
        self.started.elapsed()
    }

    fn map(&self) -> Result<Arc<ClusterMap>, Status> {
        self.live.map().ok_or_else(no_map)
    }

    /// Each term has a new planner, because the nodes have reported to another leader meanwhile.
    async fn lock(&self) -> Result<LockedPlanner, Status> {
        let mut slot = Arc::clone(&self.planner).lock_owned().await;
        let term = self.editor.leading().map(|group| group.status().term);
        slot.take_if(|(began, _)| Some(*began) != term);
        let term = term.ok_or_else(not_leader)?;
        let new = || (term, Planner::new(self.now()));
        Ok(OwnedMutexGuard::map(slot, |slot| &mut slot.get_or_insert_with(new).1))
    }

    /// Plans on a thread that may block, because the plan of a large cluster would delay clients.
    async fn plan(&self, map: &Arc<ClusterMap>) -> Result<(LockedPlanner, Plan), Status> {
        let (mut planner, map, now) = (self.lock().await?, Arc::clone(map), self.now());
        Ok(run_blocking(move || {
            let plan = planner.plan(now, &map);
            (planner, plan)
        })
        .await)
    }

    fn admin(&self, node: &NodeName) -> Result<AdminClient<Channel>, Status> {
        let cluster = self.live.current();
        let grpc = cluster.node(node).ok_or_else(|| unknown_node(node))?.addresses.grpc.to_string();
        self.peers.client(Some(node), &grpc).map_err(|error| Status::internal(error.to_string()))
    }
}

fn unknown_node(node: &NodeName) -> Status {
    Status::not_found(format!("the cluster has no node {node}: see `nbdctl node list`"))
}
