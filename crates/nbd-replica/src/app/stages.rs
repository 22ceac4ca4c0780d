//! Starts a node. [`start`] shows the order of the stages.

use std::collections::HashMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Instant;

use nbd_front::{ClusterAccess, Front, Listener, NodeChannels, ShardBudgets};
use nbd_log::io::{Disk, DiskLock, FileDisk};
use nbd_log::log::SegmentPool;
use nbd_model::Owner;
use nbd_model::cluster_map::NODE_REPLICAS_MAX;
use nbd_replica_core::disk::checkpoint_thread::{
    CheckpointHandle, CheckpointThread, REPAIR_QUEUE_MAX,
};
use nbd_replica_core::disk::failure::Failure;
use nbd_replica_core::disk::log_thread;
use nbd_replica_core::disk::space::shares::SpaceShares;
use nbd_replica_core::disk::space::{NodeSpace, disk_id};
use nbd_replica_core::group::peers::Addresses;
use nbd_replica_core::group::stalls::Stalls;
use nbd_replica_core::sessions::hosted::{HostingContext, SpaceReservations};
use nbd_replica_core::sessions::node_port::NodePort;
use nbd_replica_core::sessions::relay_service::{self, RelayService, owner_number};
use nbd_replica_core::sessions::session_service;
use nbd_rpc::KnownCluster;
use nbd_service::http::serve_http;
use nbd_service::telemetry::PrometheusHandle;
use nbd_service::tls::Tls;
use nbd_service::trace::{HttpTraces, Service, Tracer};
use nbd_service::workers::{Worker, run_blocking};
use nbd_service::{Readiness, Shutdown, health, listen, trace};
use nbd_store::{ChunkKey, MapFile, NodeStore, OpenError, ShardChoice, StoreOptions};
use tokio::net::TcpListener;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tracing::{info, warn};

use super::services::{DirectoryIdentity, GrpcParts, Services};
use super::shards::{Birth, ShardStarter};
use super::starting::StartupServer;
use super::{Replica, StartError, readiness, rebuild};
use crate::config::Config;
use crate::diagnostics::Diagnostics;
use crate::http::Health;
use crate::map::start::{Stored, ask_others, open_disk};
use crate::members::cluster_id;
use crate::other_shards::ShardCaller;
use crate::registry::{RegistryGuard, ReplicaView, Replicas};

/// Implements [`Replica::start_observed`].
pub(super) async fn start(
    disk: Option<Arc<dyn Disk>>,
    mut config: Config,
    metrics: PrometheusHandle,
    observe: Box<dyn FnOnce(ReplicaView) + Send>,
) -> Result<Replica, StartError> {
    crate::metrics::describe();
    crate::placement::describe_metrics();
    let hint = if config.cluster.has_joined() {
        "with --advertise and the port flags"
    } else {
        "in cluster.toml"
    };
    let listen = config.listen.clone();
    let bind = |protocol, address| listen::bind(protocol, address, hint);
    let mut nbd = bind("NBD", &listen.nbd).await?;
    let mut grpc = bind("gRPC", &listen.grpc).await?;
    let http = bind("HTTP", &listen.http).await?;

    let (name, hosted, tls) = (config.node.clone(), config.shards.clone(), config.tls.clone());
    let starting = StartupServer::serve(&http.socket, name, hosted, metrics.clone(), tls)
        .map_err(StartError::StartupServer)?;
    let mut stored = Stored::read(disk.clone(), &config.data_dir).await?;
    stored.load(&config);
    if stored.must_ask(&config) {
        // Founders that start together must not wait for each other's answers.
        drop(grpc);
        ask_others(&config).await;
        grpc = bind("gRPC", &listen.grpc).await?;
    }
    config.settle_shards()?;
    let mut opened = open_store(&config, disk.clone()).await;
    if matches!(opened, Err(StartError::Open { source: OpenError::Shards { .. }, .. })) {
        // The node may have missed the end of manual placement, or have failed to store that map.
        drop(grpc);
        ask_others(&config).await;
        grpc = bind("gRPC", &listen.grpc).await?;
        if config.live.follows_map() {
            config.settle_shards()?;
            opened = open_store(&config, disk.clone()).await;
        }
    }
    let store = match opened {
        Err(StartError::Open { source, .. }) if source.damage().is_some() => {
            // The wait can be long. Clients and peers must be refused, and not left waiting.
            drop((nbd, grpc));
            let store = rebuild::recover(&config, disk.clone(), source, &starting).await?;
            nbd = bind("NBD", &listen.nbd).await?;
            grpc = bind("gRPC", &listen.grpc).await?;
            store
        }
        opened => opened?,
    };
    let disk = open_disk(disk, &config.data_dir).await?;
    stored.check_shard_count(&config)?;

    let known = cluster_id::at_start(&config.cluster, config.security(), &store)
        .and_then(|known| stored.confirm(&config, &known).map(|()| known))
        .map_err(|reason| StartError::ClusterId { path: config.data_dir.clone(), reason })?;
    let in_use = known.clone();
    config.live.set_id_source(Box::new(move || in_use.id()));
    let node = NodeContext::new(&config, known);
    let (damaged_tx, damaged) = mpsc::channel(REPAIR_QUEUE_MAX);
    let (front, space_waits) = (node.front(), store.checkpointer.space_waits());
    let running = node.start_groups(store, &front, damaged_tx)?;
    let services = running.starter.services.clone();
    observe(services.replicas().view());
    node.serve_peers(grpc.socket, &running, damaged, metrics.clone());
    services.keep_history(Arc::clone(&disk));
    let registered = services.register(&config, MapFile::new(disk)).await;
    let isolated = services.watch_isolation(&config);
    let readiness = readiness::serve(services.catch_ups(), &node.shutdown);
    if registered.is_err() {
        readiness.drain();
    }
    let router = node.router(&services, &front, &readiness, metrics);

    let NodeContext { failure, shutdown, abandon, checkpoints, tracer, .. } = node;
    drop(starting);
    serve_router(http.socket, router, config.tls.clone(), &shutdown);
    let connections_max = config.tuning.connections_max as usize;
    shutdown.spawn(Listener::new(nbd.socket, Arc::new(front), connections_max).run());
    info!(node = %config.node, nbd = %nbd.address, grpc = %grpc.address, http = %http.address,
          "started");
    let replica = Replica {
        node: config.node,
        nbd: nbd.address,
        grpc: grpc.address,
        http: http.address,
        failure,
        isolated,
        readiness,
        abandon,
        shutdown,
        shutdown_deadline: config.tuning.shutdown_deadline.get(),
        replicas: RegistryGuard(services.replicas().clone()),
        keepers: running.starter.stop_groups.drop_guard(),
        groups: running.starter.groups,
        services,
        space_waits,
        log_thread: running.log_thread,
        checkpoints,
        checkpoint_thread: running.checkpoint_thread,
        tracer,
        lock: running.lock,
    };
    if let Err(refusal) = registered {
        // The log thread ends only with its last handle.
        drop(running.starter.log);
        // The refusal matters more than a failure of the stop.
        let _ = replica.stop().await;
        return Err(refusal);
    }
    Ok(replica)
}

/// The settings and the node-wide handles that the stages share.
struct NodeContext<'a> {
    config: &'a Config,
    known: KnownCluster,
    failure: Failure,
    shutdown: Shutdown,
    abandon: CancellationToken,
    checkpoints: CheckpointHandle,
    tracer: Tracer,
}

/// The group tasks, with the threads and services that they use.
struct RunningGroups {
    starter: ShardStarter,
    log_files: Arc<SegmentPool>,
    log_thread: Worker,
    checkpoint_thread: Worker,
    lock: Box<dyn DiskLock>,
}

impl<'a> NodeContext<'a> {
    fn new(config: &'a Config, known: KnownCluster) -> Self {
        let (failure, shutdown) = (Failure::default(), Shutdown::new());
        failure.include_panics();
        nbd_service::tls::follow(config.tls.as_ref(), &shutdown);
        let service = Service {
            name: "nbd-replica",
            instance: config.node.as_str(),
            version: env!("CARGO_PKG_VERSION"),
        };
        let tracer = Tracer::start(&config.trace, service);
        let (checkpoints, abandon) = (CheckpointHandle::new(), CancellationToken::new());
        Self { config, known, failure, shutdown, abandon, checkpoints, tracer }
    }

    /// Starts the log thread, the checkpoint thread, the transport and the group tasks.
    fn start_groups(
        &self,
        store: NodeStore,
        front: &Front,
        damaged_tx: mpsc::Sender<ChunkKey>,
    ) -> Result<RunningGroups, StartError> {
        let Self { config, known, failure, shutdown, abandon, checkpoints, tracer } = self;
        let NodeStore {
            log,
            log_reader,
            segments,
            checkpointer,
            shards,
            space,
            scrub_file,
            identity,
            rejoin_markers,
            assigned_id,
            lock,
        } = store;
        segments.slots().set_threshold(config.tuning.direct_write_bytes.bytes());
        let (log_handle, log_thread) = log_thread::spawn(
            &config.node,
            log,
            Arc::clone(&segments),
            checkpoints.clone(),
            failure.clone(),
            abandon.clone(),
        )
        .map_err(StartError::Thread)?;

        let (addresses, replicas) = (Addresses::new(config.live.clone()), Replicas::default());
        for shard in &shards {
            // Keep the recovered entries until the group sets its own retention.
            segments.retain(shard.shard, shard.raft.compacted.0);
        }
        space.set_backlog_bytes_max(config.tuning.backlog_bytes());
        let log_files = Arc::clone(&segments);
        let (new_shards, split_off) = mpsc::channel(NODE_REPLICAS_MAX);
        let checkpoint_thread = CheckpointThread {
            new_shards,
            checkpointer,
            segments,
            space: Arc::clone(&space),
            replicas: replicas.running(),
            handle: checkpoints.clone(),
            damaged: damaged_tx.clone(),
            failure: failure.clone(),
        }
        .spawn(&config.node)
        .map_err(StartError::Thread)?;

        let others = Arc::new(ShardCaller::new(known.clone(), addresses.clone()));
        let services = Services::new(
            config,
            addresses,
            DirectoryIdentity {
                id: identity.directory,
                given_up: rejoin_markers,
                cluster: known.clone(),
                assigned_id,
                is_new: !config.live.follows_map()
                    && shards.iter().all(|shard| shard.formation.is_none()),
            },
            replicas.clone(),
            checkpoints.clone(),
            failure.clone(),
            damaged_tx,
        );
        let reservations =
            SpaceReservations { space: Arc::clone(&space), checkpoints: checkpoints.clone() };
        let (admission, repair) = (log_handle.admission(), services.repair());
        let settings = config.hosting_settings();
        let hosting = HostingContext::new(
            settings,
            reservations,
            admission,
            repair,
            others,
            shutdown,
            tracer,
        );
        let starter = ShardStarter {
            config: Config::clone(config),
            log: log_handle,
            log_reader,
            services,
            failure: failure.clone(),
            abandon: abandon.clone(),
            shutdown: shutdown.clone(),
            tracer: tracer.clone(),
            space: NodeSpace {
                gauge: Arc::clone(&space),
                checkpoints: checkpoints.clone(),
                disk: config.disk_id.unwrap_or_else(|| disk_id(&config.data_dir)),
                shares: SpaceShares::new(shards.iter().map(|shard| shard.shard)),
            },
            stalls: Stalls::default(),
            tick_epoch: tokio::time::Instant::now(),
            scrub_file,
            hosting: Arc::new(hosting),
            access: Arc::new(self.access()),
            served: front.shards(),
            relay_budgets: ShardBudgets::new(relay_service::BYTES_MAX),
            groups: TaskTracker::new(),
            stop_groups: CancellationToken::new(),
        };
        let (access, stop) = (Arc::clone(&starter.access), starter.stop_groups.clone());
        starter.served.follow_splits(config.node.clone(), access, stop);
        starter.start(shards, Birth::Earlier);
        shutdown.spawn(starter.clone().start_new_shards(split_off));
        Ok(RunningGroups { starter, log_files, log_thread, checkpoint_thread, lock })
    }

    fn access(&self) -> ClusterAccess {
        let Self { config, shutdown, .. } = self;
        ClusterAccess {
            cluster: self.known.clone(),
            owner: Owner { node: owner_number(config.node.as_str()), incarnation: incarnation() },
            name: config.node.as_str().into(),
            level_max: config.level_max,
            links: NodeChannels::new(self.known.security()),
            shutdown: shutdown.clone(),
        }
    }

    /// Serves gRPC and relays to other processes, and starts the background tasks.
    fn serve_peers(
        &self,
        grpc: TcpListener,
        RunningGroups { starter, log_files, .. }: &RunningGroups,
        damaged: mpsc::Receiver<ChunkKey>,
        metrics: PrometheusHandle,
    ) {
        let Self { config, shutdown, .. } = self;
        let ShardStarter { services, access, hosting, .. } = starter;
        let hosted = services.replicas().running();
        let sessions = session_service::service(
            access.cluster.clone(),
            hosted.clone(),
            Some(services.addresses()),
        );
        let relays = RelayService::new(access.cluster.clone(), hosted, shutdown.clone());
        let (port, connections) = NodePort::new(grpc, access.cluster.security().clone(), relays);
        let incarnation = access.owner.incarnation;
        let diagnostics = Diagnostics {
            config: Config::clone(config),
            serving_since: Instant::now(),
            writes: starter.log.write_times(),
            reads: Arc::default(),
            log_files: Arc::downgrade(log_files),
            transport: services.transport(),
            metrics,
        };
        let (host, orders) = mpsc::channel(1);
        shutdown.spawn(starter.clone().host(orders));
        let parts = GrpcParts {
            connections,
            scrub_file: starter.scrub_file.clone(),
            sessions,
            diagnostics,
            hosting: Arc::clone(hosting),
            host,
            incarnation,
        };
        services.serve(port, parts, config, damaged);
    }

    /// Builds the NBD front end. Each replica adds its shard.
    fn front(&self) -> Front {
        let Self { config, shutdown, tracer, .. } = self;
        let bytes_max = config.tuning.request_bytes_max.bytes();
        Front::new(config.live.clone(), HashMap::new(), bytes_max, shutdown.clone())
            .traced(tracer.clone())
            .secured_by(config.tls.clone())
    }

    /// Builds the HTTP routes.
    fn router(
        &self,
        services: &Services,
        front: &Front,
        readiness: &Readiness,
        metrics: PrometheusHandle,
    ) -> axum::Router {
        let Self { config, failure, checkpoints, tracer, .. } = self;
        let health = Health {
            node: config.node.clone(),
            cluster: self.known.clone(),
            obstacles: services.obstacles(),
            failure: failure.clone(),
            deadline: config.tuning.health_deadline.get(),
            shards: services.replicas().clone(),
            checkpoints: checkpoints.clone(),
        };
        let traces = HttpTraces { tracer: tracer.clone(), sample_randomly: false };
        let traced = axum::middleware::from_fn_with_state(traces, trace::traced);
        health::probes(readiness.clone(), metrics)
            .merge(crate::http::router(Arc::new(health)))
            .merge(front.sessions().router(config.tuning.hide_volume_names))
            .layer(traced)
    }
}

pub(super) async fn open_store(
    config: &Config,
    disk: Option<Arc<dyn Disk>>,
) -> Result<NodeStore, StartError> {
    let reserve_percent = config.tuning.space_reserve_percent.0;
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
        level_max: config.level_max,
        decode_change: nbd_consensus::decode_change,
        rng_seed: rand::random(),
    };
    let (path, choice) = (config.data_dir.clone(), shard_choice(config));
    run_blocking(move || {
        let store = open_blocking(&path, disk, options, choice)?;
        let measured = store.space.set_reserve_percent(reserve_percent);
        measured.map(|()| store).map_err(|source| StartError::DataDir { path, source })
    })
    .await
}

/// The map lags behind the replicas, so it cannot say which shards the directory must have.
pub(super) fn shard_choice(config: &Config) -> ShardChoice {
    if config.live.follows_map() { ShardChoice::Stored } else { ShardChoice::Configured }
}

/// Size of the chunk metadata cache. Holds about 300,000 chunks, which cover 18 GiB of data.
const META_CACHE_BYTES: usize = 32 << 20;

fn open_blocking(
    path: &Path,
    disk: Option<Arc<dyn Disk>>,
    options: StoreOptions,
    choice: ShardChoice,
) -> Result<NodeStore, StartError> {
    let unusable = |source| StartError::DataDir { path: path.to_owned(), source };
    let open = |disk: Arc<dyn Disk>| {
        let store = NodeStore::open_with(disk, options, choice)
            .map_err(|source| StartError::Open { path: path.to_owned(), source })?;
        if let Err(error) = store.record_shards() {
            let error = nbd_rpc::reason(&error);
            warn!(%error, "cannot write the file shards: damaged metadata will need an operator");
        }
        Ok(store)
    };
    if let Some(disk) = disk {
        return open(disk);
    }
    let disk = Arc::new(FileDisk::open(path).map_err(unusable)?);
    let store = open(Arc::clone(&disk) as _)?;
    disk.log_file_system().map_err(unusable)?;
    Ok(store)
}

fn serve_router(
    listener: TcpListener,
    router: axum::Router,
    tls: Option<Tls>,
    shutdown: &Shutdown,
) {
    let stop = shutdown.token();
    shutdown.spawn(serve_http(listener, router, tls, stop));
}

/// Identifies this run of the process by its start time. If the clock is set back to before the
/// previous start, the sessions of the previous run stay open.
fn incarnation() -> u64 {
    let since = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH);
    since.map_or(0, |since| u64::try_from(since.as_nanos()).unwrap_or(u64::MAX))
}
