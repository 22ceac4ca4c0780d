//! Starts and stops a node.
//!
//! ```text
//!  task or thread     ends when                              then
//!  (first, the node transfers the leadership of all shards that it leads)
//!  listener           shutdown begins                        no new connection
//!  connection tasks   shutdown begins and all requests        their sessions are closed in the log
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
//! - `startup`: the stages of a start.
//! - `starting`: HTTP probes while the store opens.
//! - `shards`: turns recovered shards into running groups.
//! - `services`: the gRPC server and the background tasks.
//! - `readiness`: decides when the node is ready.

pub(crate) mod readiness;
mod services;
mod shards;
pub(crate) mod starting;

use std::collections::HashMap;
use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use nbd_consensus::{GroupError, Role};
use nbd_front::{Access, Front, Links, Listener, Route, end_earlier_sessions};
use nbd_log::io::{Disk, DiskLock, FileDisk};
use nbd_model::{NodeName, ShardId};
use nbd_service::http::serve_http;
use nbd_service::telemetry::PrometheusHandle;
use nbd_service::trace::{HttpTraces, Service, Tracer};
use nbd_service::workers::{Worker, run_blocking};
use nbd_service::{HostPort, Readiness, Shutdown, health, trace};
use nbd_store::{NodeStore, OpenError, Owner, StoreOptions};
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tracing::{info, warn};
use xxhash_rust::xxh3::xxh3_64;

use self::services::{ForCallers, OwnDirectory, Services};
use self::shards::ShardStarter;
use crate::app::starting::Starting;
use crate::config::{Config, RAFT_TICK};
use crate::disk::checkpoint_thread::{CheckpointHandle, CheckpointThread, DAMAGED_MAX};
use crate::disk::failure::Failure;
use crate::disk::log_thread;
use crate::disk::space::{NodeSpace, disk_id};
use crate::group::handle::{self, GroupHandle, GroupKeeper};
use crate::group::peers::Addresses;
use crate::http::{Health, Report, ShardProbe};
use crate::members::admin_service::avoided;
use crate::metrics::ReplyMetrics;
use crate::sessions::hosted::{
    Absences, Attachments, CorruptReads, HostedShard, Hosting, Room, end_attachments,
    expire_sessions,
};
use crate::sessions::leader_search;
use crate::sessions::node_port::NodePort;
use crate::sessions::relay_service::RelayService;
use crate::sessions::session_service;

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
    handles: Vec<GroupHandle>,
    keepers: Vec<GroupKeeper>,
    /// The group tasks, including those of shards that are still forming.
    groups: TaskTracker,
    services: Services,
    /// For tests that act as another node.
    #[cfg(test)]
    pub(crate) shards: HashMap<ShardId, HostedShard>,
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
    /// An address is in use, or does not belong to this machine.
    #[error("cannot listen on {address} for {what}")]
    Listen {
        /// The protocol of the listener.
        what: &'static str,
        /// The address as configured.
        address: HostPort,
        #[source]
        source: io::Error,
    },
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
    /// takes minutes.
    ///
    /// # Errors
    /// See [`StartError`]. Nothing is left running.
    pub async fn start(config: Config, metrics: PrometheusHandle) -> Result<Self, StartError> {
        Self::start_on(None, config, metrics).await
    }

    /// Like [`start`](Self::start), on a disk other than the data directory. For simulations.
    ///
    /// # Errors
    /// See [`StartError`]. Nothing is left running.
    pub async fn start_on(
        disk: Option<Arc<dyn Disk>>,
        config: Config,
        metrics: PrometheusHandle,
    ) -> Result<Self, StartError> {
        crate::metrics::describe();
        let listener = bind("NBD", &config.listen.nbd).await?;
        let grpc = bind("gRPC", &config.listen.grpc).await?;
        let http = bind("HTTP", &config.listen.http).await?;
        let (nbd_address, grpc_address, http_address) = (
            local("NBD", &listener, &config.listen.nbd)?,
            local("gRPC", &grpc, &config.listen.grpc)?,
            local("HTTP", &http, &config.listen.http)?,
        );

        let report = Report::opening(&config.node, &config.shards);
        let starting = Starting::serve(&http, report, metrics.clone()).map_err(|source| {
            StartError::Listen { what: "HTTP", address: config.listen.http.clone(), source }
        })?;
        let store = open_store(&config, disk).await?;
        let (failure, shutdown) = (Failure::default(), Shutdown::new());
        failure.include_panics();
        let service = Service {
            name: "nbd-replica",
            instance: config.node.as_str(),
            version: env!("CARGO_PKG_VERSION"),
        };
        let tracer = Tracer::start(&config.trace, service);
        let (checkpoints, abandon) = (CheckpointHandle::new(), CancellationToken::new());
        let NodeStore {
            log,
            log_reader,
            segments,
            checkpointer,
            shards,
            space,
            identity,
            given_up,
            lock,
        } = store;
        let (log_handle, log_thread) = log_thread::spawn(
            &config.node,
            log,
            Arc::clone(&segments),
            checkpoints.clone(),
            failure.clone(),
            abandon.clone(),
        )
        .map_err(StartError::Thread)?;

        let (mut handles, mut keepers, mut recovered) = (Vec::new(), Vec::new(), Vec::new());
        let cluster = Arc::new(config.cluster.clone());
        let addresses = Addresses::new(Arc::clone(&cluster));
        let pass_bytes_max = config.tuning.pass_bytes_max();
        for shard in shards {
            let (handle, keeper, mailbox) = handle::mailbox(shard.reader.clone(), pass_bytes_max);
            let handle = leader_search::start(handle, &cluster, &addresses, &config.node);
            handles.push(handle.clone());
            keepers.push(keeper);
            // Keep the recovered entries until the group sets its own retention.
            segments.retain(shard.shard, shard.raft.compacted.0);
            recovered.push((shard, handle, mailbox));
        }
        let (damaged_tx, damaged) = tokio::sync::mpsc::channel(DAMAGED_MAX);
        let checkpoint_thread = CheckpointThread {
            checkpointer,
            segments,
            space: Arc::clone(&space),
            groups: handles.clone(),
            handle: checkpoints.clone(),
            damaged: damaged_tx.clone(),
            failure: failure.clone(),
        }
        .spawn(&config.node)
        .map_err(StartError::Thread)?;

        let services = Services::new(
            &config,
            addresses,
            OwnDirectory { id: identity.directory, given_up },
            &handles,
            checkpoints.clone(),
            failure.clone(),
            damaged_tx,
        );
        let groups = TaskTracker::new();
        let starter = ShardStarter {
            config: config.clone(),
            log: log_handle,
            log_reader,
            services: services.clone(),
            failure: failure.clone(),
            abandon: abandon.clone(),
            shutdown: shutdown.clone(),
            tracer: tracer.clone(),
            space: NodeSpace {
                gauge: Arc::clone(&space),
                checkpoints: checkpoints.clone(),
                disk: disk_id(&config.data_dir),
                shards: u32::try_from(handles.len()).unwrap_or(u32::MAX),
            },
        };
        let resync = starter.start_all(recovered, &groups);
        let access = Arc::new(Access {
            cluster: config.cluster.name().clone(),
            owner: Owner {
                node: xxh3_64(config.node.as_str().as_bytes()),
                incarnation: incarnation(),
            },
            name: config.node.as_str().into(),
            links: Links::default(),
            shutdown: shutdown.clone(),
        });
        let hosting = Arc::new(Hosting {
            room: Room { space, checkpoints: checkpoints.clone() },
            repair: services.repair(),
            shutdown: shutdown.clone(),
            corrupt: CorruptReads::new(),
            tracer: tracer.clone(),
            replies: ReplyMetrics::new(),
        });
        let hosted = |group: &GroupHandle| {
            let (group, hosting) = (group.clone(), Arc::clone(&hosting));
            let attached = Attachments::default();
            let absences = Absences::new(config.tuning.session_expiry.get());
            (group.shard(), HostedShard { group, attached, absences, hosting })
        };
        let hosted: HashMap<_, _> = handles.iter().map(hosted).collect();
        let client = |shard: &HostedShard| shard.client(Arc::clone(&access));
        let clients: HashMap<_, _> =
            hosted.iter().map(|(id, shard)| (*id, client(shard))).collect();
        for (id, shard) in &hosted {
            shutdown.spawn(end_earlier_sessions(clients[id].clone()));
            shutdown.spawn(expire_sessions(shard.clone()));
            shutdown.spawn(end_attachments(shard.clone()));
        }
        let sessions = session_service::service(
            access.cluster.clone(),
            hosted.clone(),
            Some(services.addresses()),
        );
        let relays = RelayService::new(access.cluster.clone(), hosted.clone(), shutdown.clone());
        let (port, callers) = NodePort::new(grpc, relays);
        let incarnation = access.owner.incarnation;
        let callers = ForCallers { callers, sessions, hosted: hosted.clone(), incarnation };
        services.serve(port, callers, &config, &resync, damaged);
        let isolated = services.watch_isolation(&config, &resync);

        let readiness = readiness::serve(services.catch_ups(), &shutdown);
        let probe = |group: &GroupHandle| {
            let id = group.shard();
            let (client, resync) = (clients[&id].clone(), resync[&id].clone());
            Arc::new(ShardProbe::new(client, group.clone(), resync))
        };
        let health = Health {
            node: config.node.clone(),
            failure: failure.clone(),
            deadline: config.tuning.health_deadline.get(),
            shards: handles.iter().map(probe).collect(),
            checkpoints: checkpoints.clone(),
        };
        let front = Front::new(
            config.cluster.shard_count(),
            clients,
            config.volumes,
            config.tuning.request_bytes_max.bytes(),
            shutdown.clone(),
        )
        .traced(tracer.clone());
        let traces = HttpTraces { tracer: tracer.clone(), by_chance: false };
        let traced = axum::middleware::from_fn_with_state(traces, trace::traced);
        let router = health::probes(readiness.clone(), metrics)
            .merge(crate::http::router(Arc::new(health)))
            .merge(front.sessions().router())
            .layer(traced);
        drop(starting);
        serve_router(http, router, &shutdown);
        let connections_max = config.tuning.connections_max as usize;
        shutdown.spawn(Listener::new(listener, Arc::new(front), connections_max).run());
        info!(node = %config.node, nbd = %nbd_address, grpc = %grpc_address, http = %http_address,
              "started");
        Ok(Self {
            node: config.node,
            nbd: nbd_address,
            grpc: grpc_address,
            http: http_address,
            failure,
            isolated,
            readiness,
            abandon,
            shutdown,
            shutdown_deadline: config.tuning.shutdown_deadline.get(),
            handles,
            keepers,
            groups,
            services,
            #[cfg(test)]
            shards: hosted,
            log_thread,
            checkpoints,
            checkpoint_thread,
            tracer,
            lock,
        })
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
        match isolated.wait_for(Option::is_some).await {
            Ok(reason) => reason.clone().unwrap_or_default(),
            // The isolation watch has stopped, or is disabled.
            Err(_) => std::future::pending().await,
        }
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
        hand_over(&self.handles).await;
        self.drain().await;
        self.finish().await
    }

    /// Step one of stopping a whole cluster, where no node can take over leadership. Stops
    /// accepting requests, and finishes in-flight requests within the shutdown deadline. The
    /// replicas keep running, so that the other nodes can drain too.
    pub async fn drain(&self) {
        self.readiness.drain();
        if let Err(late) = self.shutdown.drain(self.shutdown_deadline).await {
            warn!(%late, "stopping without waiting any longer");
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
            warn!("the log does not take what is under way: abandoning it");
            self.abandon.cancel();
            self.groups.wait().await;
        }
        self.services.stop().await;
        // On a full disk, the remaining writes of the log and the store may never succeed.
        let abandon = self.abandon.clone();
        let late = tokio::spawn(async move {
            tokio::time::sleep(ABANDON_AFTER).await;
            abandon.cancel();
        });
        self.checkpoints.hurry();
        self.handles.iter().for_each(|group| group.reader().hurry());
        let (log, checkpoint) = (self.log_thread, self.checkpoint_thread);
        let checkpoints = self.checkpoints;
        let log_ended = log.join().await;
        checkpoints.stop();
        let checkpoint_ended = checkpoint.join().await;
        late.abort();
        if log_ended && checkpoint_ended {
            info!(node = %self.node, "stopped");
        } else {
            warn!(node = %self.node, "a thread ended badly");
        }
        self.tracer.shutdown().await;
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
const HAND_OVER_ATTEMPTS: usize = 3;

/// Timeout of one leadership transfer. Slightly longer than the election timeout, after which Raft
/// aborts the transfer. It also covers the time in which a restarted replica must not campaign.
const HAND_OVER_MAX: Duration = RAFT_TICK.saturating_mul(14);

/// Transfers the leadership of each group that this node leads, so that clients of other nodes need
/// not wait for an election.
async fn hand_over(groups: &[GroupHandle]) {
    let mut handing = tokio::task::JoinSet::new();
    for group in groups {
        let group = group.clone();
        handing.spawn(async move {
            if !hand_over_one(&group).await {
                // Normal when all nodes stop at once.
                info!(shard = %group.shard(), "no replica took over leadership in time");
            }
        });
    }
    handing.join_all().await;
}

/// Tries the voters in turn, because a restarted voter refuses at first. The most up-to-date voter
/// comes first, and cordoned ones come last. Returns `false` if this replica still leads.
async fn hand_over_one(group: &GroupHandle) -> bool {
    for attempt in 0..HAND_OVER_ATTEMPTS {
        // Check the role first, because the group task answers only once the shard is formed.
        if group.status().role != Role::Leader {
            return true;
        }
        let details = tokio::time::timeout(HAND_OVER_MAX, group.details());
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
        let moved = tokio::time::timeout(HAND_OVER_MAX, route.wait_for(elsewhere)).await;
        if moved.is_ok() {
            return true;
        }
    }
    false
}

async fn bind(what: &'static str, address: &HostPort) -> Result<TcpListener, StartError> {
    nbd_net::listen(what, &address.to_string()).await.map_err(|source| StartError::Listen {
        what,
        address: address.clone(),
        source,
    })
}

fn local(
    what: &'static str,
    listener: &TcpListener,
    address: &HostPort,
) -> Result<SocketAddr, StartError> {
    listener.local_addr().map_err(|source| StartError::Listen {
        what,
        address: address.clone(),
        source,
    })
}

async fn open_store(config: &Config, disk: Option<Arc<dyn Disk>>) -> Result<NodeStore, StartError> {
    let options = StoreOptions {
        cluster: config.cluster.name().clone(),
        node: config.node.clone(),
        shards: config.shards.clone(),
        segment_bytes: config.tuning.log_segment_bytes.bytes(),
        log_bytes_max: config.tuning.log_bytes_max.bytes(),
        log_cache_bytes: usize::try_from(config.tuning.log_cache_bytes.bytes())
            .unwrap_or(usize::MAX),
        checkpoint_log_bytes: config.tuning.checkpoint_log_bytes.bytes(),
        meta_cache_bytes: META_CACHE_BYTES,
        space_reserve_bytes: config.tuning.space_reserve.bytes(),
        decode_change: nbd_consensus::decode_change,
        fault: None,
        rng_seed: rand::random(),
    };
    let path = config.data_dir.clone();
    run_blocking(move || open_blocking(&path, disk, options)).await
}

/// Size of the chunk metadata cache. Holds about 300,000 chunks, which cover 18 GiB of data.
const META_CACHE_BYTES: usize = 32 << 20;

fn open_blocking(
    path: &Path,
    disk: Option<Arc<dyn Disk>>,
    options: StoreOptions,
) -> Result<NodeStore, StartError> {
    let unusable = |source| StartError::DataDir { path: path.to_owned(), source };
    let open = |disk| {
        NodeStore::open(disk, options)
            .map_err(|source| StartError::Open { path: path.to_owned(), source })
    };
    if let Some(disk) = disk {
        return open(disk);
    }
    let disk = Arc::new(FileDisk::open(path).map_err(unusable)?);
    let store = open(Arc::clone(&disk) as _)?;
    disk.log_file_system().map_err(unusable)?;
    Ok(store)
}

fn serve_router(listener: TcpListener, router: axum::Router, shutdown: &Shutdown) {
    let stop = shutdown.token();
    shutdown.spawn(async move {
        if let Err(error) = serve_http(listener, router, stop).await {
            warn!(%error, "the HTTP server ended");
        }
    });
}

/// Identifies this run of the process by its start time. If the clock is set back to before the
/// previous start, the sessions of the previous run stay open.
fn incarnation() -> u64 {
    let since = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH);
    since.map_or(0, |since| u64::try_from(since.as_nanos()).unwrap_or(u64::MAX))
}
