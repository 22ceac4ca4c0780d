//! Starts and stops a node.
//!
//! ```text
//!  task or thread     ends when                              then
//!  (first, the node transfers the leadership of all shards that it leads)
//!  listener           shutdown begins                        no new connection
//!  connection tasks   shutdown begins and all requests       their sessions are closed in the log
//!                     are answered, or the client leaves
//!  HTTP server        shutdown begins, replies are sent
//!  group tasks        their keeper is dropped (after the     drop their handles on the log thread
//!                     above), or failure
//!  leader searches    the group tasks have ended
//!  helpers            the network stops, after the groups    formation, resync, scrub, repair,
//!                                                            membership, gRPC server, transport
//!  log thread         the last group task has ended          all proposals are durable
//!  checkpoint thread  the log thread has ended               data is flushed; the lock is released
//! ```
//!
//! When all nodes of a cluster stop at once, no leadership is transferred, and all connections
//! close before any group stops. Call [`Replica::drain`] on every node, then [`Replica::finish`].
//!
//! A disk failure stops the group tasks at once. [`Replica::failed`] then returns, so that the
//! process can exit.
//!
//! - `stages`: starts a node, stage by stage.
//! - `starting`: HTTP probes while the store opens.
//! - `rebuild`: replaces a damaged data directory with an empty one.
//! - `shards`: turns recovered shards into running groups, and deletes the replicas that end.
//! - `host`: adds replicas while the node runs.
//! - `services`: the gRPC server and the background tasks.
//! - `readiness`: decides when the node is ready.

pub(crate) mod disk_encryption;
mod host;
pub(crate) mod last_resort;
pub(crate) mod missing_disk;
pub(crate) mod readiness;
mod rebuild;
mod services;
mod shards;
mod stages;
pub(crate) mod starting;

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use nbd_consensus::{GroupError, Role};
use nbd_front::Route;
use nbd_log::io::{Disk, DiskLock};
use nbd_model::{NodeName, ShardId};
use nbd_replica_core::disk::checkpoint_thread::CheckpointHandle;
use nbd_replica_core::disk::failure::Failure;
use nbd_replica_core::group::handle::GroupHandle;
use nbd_service::cluster::RunningNode;
use nbd_service::listen::ListenError;
use nbd_service::tasks::{self, BoxFuture};
use nbd_service::telemetry::PrometheusHandle;
use nbd_service::trace::Tracer;
use nbd_service::workers::Worker;
use nbd_service::{Readiness, Shutdown};
use nbd_store::{OpenError, ShardReader, SpaceWaits};
use tokio::sync::watch;
use tokio_util::sync::{CancellationToken, DropGuard};
use tokio_util::task::TaskTracker;
use tracing::{info, warn};

use self::services::Services;
use crate::config::{Config, InvalidConfig, RAFT_TICK};
use crate::members::admin_service::avoided;
use crate::registry::{RegistryGuard, ReplicaView};

/// A running node.
#[derive(Debug)]
pub struct Replica {
    node: NodeName,
    nbd: SocketAddr,
    grpc: SocketAddr,
    http: SocketAddr,
    failure: Failure,
    /// The reason to exit, once the node has been isolated for too long.
    isolated: watch::Receiver<Option<String>>,
    readiness: Readiness,
    abandon: CancellationToken,
    shutdown: Shutdown,
    shutdown_deadline: Duration,
    pub(crate) replicas: RegistryGuard,
    /// Drops the keepers of all groups.
    keepers: DropGuard,
    /// The group tasks, including those of shards that are still forming.
    groups: TaskTracker,
    services: Services,
    space_waits: SpaceWaits,
    log_thread: Worker,
    checkpoints: CheckpointHandle,
    checkpoint_thread: Worker,
    tracer: Tracer,
    /// Keeps other processes out of the data directory. Released last.
    lock: Box<dyn DiskLock>,
}

/// Why a node did not start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error(transparent)]
    Config(#[from] InvalidConfig),
    #[error(transparent)]
    Join(#[from] nbd_map::JoinError),
    /// The leader of shard 0 has not registered a new node.
    #[error("cannot join the cluster: {0}")]
    Refused(String),
    /// As `Refused`, but no repeat helps: the node needs another name, address or release.
    #[error("cannot join the cluster: {0}")]
    NotAdmitted(String),
    #[error(transparent)]
    Listen(#[from] ListenError),
    /// The HTTP socket cannot be duplicated for the probes that run while the store opens.
    #[error("cannot serve HTTP during startup")]
    StartupServer(#[source] io::Error),
    /// The data directory cannot be created or accessed.
    #[error("cannot use the data directory {path}")]
    DataDir {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    /// The store cannot be opened, or belongs to another node.
    #[error("cannot open the data directory {path}")]
    Open {
        path: PathBuf,
        #[source]
        source: OpenError,
    },
    /// The store is damaged, and the node cannot rebuild it from other replicas.
    #[error("cannot open the data directory {path}: {damage}. {advice}")]
    Damaged {
        path: PathBuf,
        /// What is damaged.
        damage: String,
        /// Why the node cannot rebuild the store, and what an operator can do.
        advice: String,
    },
    /// The data directory has another cluster ID than the configuration.
    #[error("cannot use the data directory {path}: {reason}")]
    ClusterId { path: PathBuf, reason: String },
    /// Raft rejects the recovered state of a shard.
    #[error("cannot start the group of shard {shard}")]
    Group {
        shard: ShardId,
        #[source]
        source: GroupError,
    },
    #[error("cannot start a thread")]
    Thread(#[source] io::Error),
}

impl Replica {
    /// Binds the sockets, recovers the data directory and starts all tasks. `/readyz` reports when
    /// the shards accept writes. `/livez` answers from the start, because opening a large store
    /// takes minutes. If the store is damaged, waits until other replicas can replace its data.
    ///
    /// # Errors
    /// See [`StartError`]. Nothing is left running.
    #[must_use]
    pub fn start(
        config: Config,
        metrics: PrometheusHandle,
    ) -> BoxFuture<'static, Result<Self, StartError>> {
        Self::start_on(None, config, metrics)
    }

    /// Like [`start`](Self::start), on a disk other than the data directory. For simulations.
    ///
    /// # Errors
    /// See [`StartError`]. Nothing is left running.
    #[must_use]
    pub fn start_on(
        disk: Option<Arc<dyn Disk>>,
        config: Config,
        metrics: PrometheusHandle,
    ) -> BoxFuture<'static, Result<Self, StartError>> {
        Self::start_observed(disk, config, metrics, drop)
    }

    /// Like [`start_on`](Self::start_on). Calls `observe` when the replicas begin to run, which can
    /// be seconds before the node has registered. For simulations.
    ///
    /// # Errors
    /// See [`StartError`]. Nothing is left running.
    #[must_use]
    pub fn start_observed(
        disk: Option<Arc<dyn Disk>>,
        config: Config,
        metrics: PrometheusHandle,
        observe: impl FnOnce(ReplicaView) + Send + 'static,
    ) -> BoxFuture<'static, Result<Self, StartError>> {
        Box::pin(stages::start(disk, config, metrics, Box::new(observe)))
    }

    #[must_use]
    pub const fn node(&self) -> &NodeName {
        &self.node
    }

    #[must_use]
    pub const fn nbd_address(&self) -> SocketAddr {
        self.nbd
    }

    #[must_use]
    pub const fn grpc_address(&self) -> SocketAddr {
        self.grpc
    }

    #[must_use]
    pub const fn http_address(&self) -> SocketAddr {
        self.http
    }

    /// The state of each replica on this node. For simulations.
    #[must_use]
    pub fn readers(&self) -> Vec<ShardReader> {
        self.replicas.0.view().readers()
    }

    /// The shards that this node serves as their leader, with its terms. For simulations.
    #[must_use]
    pub fn led_shards(&self) -> Vec<(ShardId, nbd_model::Term)> {
        self.replicas.0.view().led_shards()
    }

    /// What a reload of the configuration must know about this node.
    pub(crate) fn running_node(&self) -> RunningNode {
        let groups = self.replicas.0.groups();
        let unformed = groups.iter().filter(|group| group.reader().formation().is_none());
        RunningNode {
            name: self.node.clone(),
            unformed: unformed.map(GroupHandle::shard).collect(),
        }
    }

    /// Whether every shard can be read and written.
    #[must_use]
    pub fn is_ready(&self) -> bool {
        self.readiness.is_ready()
    }

    /// Waits until the node fails, and returns the reason.
    pub async fn failed(&self) -> String {
        self.failure.wait().await
    }

    /// Waits until the node should exit because it is isolated, and returns the reason. Never
    /// returns unless `--isolation-exit` is set.
    pub async fn isolated(&self) -> String {
        let mut isolated = self.isolated.clone();
        // Release the channel's lock before the next wait, so that this future is `Send`.
        let reason = isolated.wait_for(Option::is_some).await.map(|reason| reason.clone());
        match reason {
            Ok(reason) => reason.unwrap_or_default(),
            // The isolation watch has stopped, or is disabled.
            Err(_) => std::future::pending().await,
        }
    }

    /// Waits until the node has accepted an order to restart. The caller must then stop it.
    pub(crate) async fn accepted_restart(&self) {
        crate::map::restart::accepted(&self.services.map()).await;
    }

    /// Finishes in-flight requests within the shutdown deadline, then takes a final checkpoint.
    /// Requests that miss the deadline are abandoned. No acknowledged write is lost.
    ///
    /// # Errors
    /// Returns the reason if the node has failed.
    pub async fn stop(self) -> Result<(), String> {
        self.readiness.drain();
        // Transfer leadership first. Local requests then continue at the next leader, and clients
        // of other nodes do not wait for this node to drain.
        transfer_all(&self.replicas.0.groups()).await;
        self.drain().await;
        self.finish().await
    }

    /// Step one of stopping a whole cluster, where no node can take over leadership. Stops
    /// accepting requests, and finishes in-flight requests within the shutdown deadline. The
    /// replicas keep running, so that the other nodes can drain too.
    pub async fn drain(&self) {
        self.readiness.drain();
        if let Err(late) = self.shutdown.drain(self.shutdown_deadline).await {
            warn!(%late, "shutdown deadline passed");
        }
    }

    /// Step two of stopping a whole cluster: stops the groups and takes a final checkpoint. Call
    /// this once every node is [drained](Self::drain).
    ///
    /// # Errors
    /// Returns the reason if the node has failed.
    pub async fn finish(self) -> Result<(), String> {
        drop(self.keepers);
        self.groups.close();
        if tokio::time::timeout(ABANDON_AFTER, self.groups.wait()).await.is_err() {
            warn!("abandoning pending log writes");
            self.abandon.cancel();
            self.groups.wait().await;
        }
        self.services.stop().await;
        // On a full disk, the remaining writes of the log and the store may never succeed.
        let abandon = self.abandon.clone();
        let late = tasks::spawn(async move {
            tokio::time::sleep(ABANDON_AFTER).await;
            abandon.cancel();
        });
        self.checkpoints.begin_shutdown();
        self.space_waits.stop();
        let (log, checkpoint) = (self.log_thread, self.checkpoint_thread);
        let checkpoints = self.checkpoints;
        let log_ended = log.join().await;
        checkpoints.stop();
        let checkpoint_ended = checkpoint.join().await;
        late.abort();
        if log_ended && checkpoint_ended {
            info!(node = %self.node, "stopped");
        } else {
            warn!(node = %self.node, "thread failed during shutdown");
        }
        self.tracer.shutdown().await;
        drop((self.replicas, self.space_waits));
        drop(self.lock);
        self.failure.reason().map_or(Ok(()), Err)
    }

    /// Abandons a failed node. The data directory stays locked until the process exits, because the
    /// node's threads may still be writing.
    pub fn abandon(self) {
        std::mem::forget(self.lock);
    }
}

/// Time for the log to finish its pending writes during shutdown.
const ABANDON_AFTER: Duration = Duration::from_secs(2);

/// Leadership transfers to attempt for each shard during shutdown.
const TRANSFER_ATTEMPTS: usize = 3;

/// Timeout of one leadership transfer. Slightly longer than the election timeout, after which Raft
/// aborts the transfer. It also covers the time in which a restarted replica must not campaign.
const TRANSFER_TIMEOUT: Duration = RAFT_TICK.saturating_mul(14);

/// Transfers the leadership of each group that this node leads, so that clients of other nodes need
/// not wait for an election.
async fn transfer_all(groups: &[GroupHandle]) {
    let mut transfers = tasks::TaskSet::new();
    for group in groups {
        let group = group.clone();
        transfers.spawn(async move {
            if !transfer_leadership(&group).await {
                // Normal when all nodes stop at once.
                info!(shard = %group.shard(), "stopping without a leadership transfer");
            }
        });
    }
    transfers.join_all().await;
}

/// Tries the voters in turn, because a restarted voter refuses at first. The most up-to-date voter
/// comes first, and cordoned ones come last. Returns `false` on timeout.
async fn transfer_leadership(group: &GroupHandle) -> bool {
    for attempt in 0..TRANSFER_ATTEMPTS {
        // Check the role first, because the group task answers only once the shard is formed.
        if group.status().role != Role::Leader {
            return true;
        }
        let details = tokio::time::timeout(TRANSFER_TIMEOUT, group.details());
        let status = match details.await {
            Ok(Ok(status)) => status,
            Ok(Err(_)) => return true,
            Err(_) => return false,
        };
        let cordoned = avoided(&group.reader().replicas(), &group.reader().cordoned());
        let voters = status.peers.iter().filter(|peer| peer.active && !peer.learner);
        let voters =
            voters.map(|peer| (!cordoned.contains(&peer.replica), peer.matched, peer.replica));
        let mut voters: Vec<_> = voters.collect();
        voters.sort_unstable_by(|one, other| other.cmp(one));
        if status.role != Role::Leader || voters.is_empty() {
            return true;
        }
        let (_, _, next) = voters[attempt % voters.len()];
        if group.transfer(next).await.is_err() {
            return true;
        }
        let mut route = group.route();
        let elsewhere = |route: &Route| !route.serving && route.leader.is_some();
        let moved = tokio::time::timeout(TRANSFER_TIMEOUT, route.wait_for(elsewhere)).await;
        if moved.is_ok() {
            return true;
        }
    }
    false
}
