//! The gRPC server, and the background tasks that maintain data and membership.

use std::fmt;
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use nbd_log::io::Disk;
use nbd_model::{EventKind, Formation, ShardId};
use nbd_replica_core::disk::checkpoint_thread::{CheckpointHandle, JobError};
use nbd_replica_core::disk::failure::Failure;
use nbd_replica_core::disk::space::disk_id;
use nbd_replica_core::disk::write_times::WriteTimes;
use nbd_replica_core::group::handle::GroupHandle;
use nbd_replica_core::group::peers::{Addresses, GroupEvents};
use nbd_replica_core::group::throttle::Throttle;
use nbd_replica_core::sessions::hosted::{BlockRepair, HostingContext};
use nbd_replica_core::sessions::node_port::{GrpcConnections, NodePort};
use nbd_replica_core::transport::{Transport, TransportHandle};
use nbd_rpc::limits::BALANCER_REPORT_BYTES_MAX;
use nbd_rpc::v1::Event;
use nbd_rpc::v1::admin_server::AdminServer;
use nbd_rpc::v1::chunks_server::ChunksServer;
use nbd_rpc::v1::planner_server::PlannerServer;
use nbd_rpc::v1::session_server::SessionServer;
use nbd_rpc::v1::tls_reports_server::TlsReportsServer;
use nbd_rpc::{IdSearch, KnownCluster, MESSAGE_BYTES_MAX};
use nbd_service::tasks;
use nbd_service::workers::run_blocking;
use nbd_store::{
    AssignedIdFile, ChunkKey, FormError, MapFile, RecoveredShard, RejoinMarkers, ScrubFile,
};
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::service::Routes;
use tracing::{info, warn};

use crate::app::readiness::CatchUp;
use crate::balancer_reports::BalancerReports;
use crate::config::Config;
use crate::control_service::{self, ControlParts};
use crate::cuts::{Coordinator, Leaders};
use crate::diagnostics::{self, Diagnostics};
use crate::history::file::HistoryFile;
use crate::history::neighbours::Neighbours;
use crate::history::replica_events::ReplicaEvents;
use crate::history::sampler::Sampler;
use crate::history::{self, History};
use crate::jobs::JobParts;
use crate::map::registration::Registration;
use crate::map::{self, MapEditor};
use crate::members::admin_service::{AdminParts, AdminService};
use crate::members::cluster_id::IdKeeper;
use crate::members::formation::{
    AdminPeers, FormationError, Founders, NodeIdentity, ShardFormer, addresses_to_wire,
};
use crate::members::invitation::HostOrder;
use crate::members::isolation::IsolationWatch;
use crate::members::join::{GivenUpRecord, MemberWatch, RemovedShards};
use crate::members::membership_controller::MembershipController;
use crate::members::obstacles::Obstacles;
use crate::members::preferred_leader::PreferredLeader;
use crate::members::splits::SplitKeeper;
use crate::members::supersession::SupersessionWatch;
use crate::placement::copy_rate::CopyRate;
use crate::placement::{PlannerService, Reporter};
use crate::registry::{HostedReplica, Replicas};
use crate::repair::blocks::{RepairParts, Repairer};
use crate::repair::chunk_service::{ChunkService, ChunkServiceParts};
use crate::repair::resync::{ChunkPeers, ResyncParts};
use crate::repair::scrub::{Comparer, ScrubParts, ScrubState, Scrubber};
use crate::usage::UsageMeter;
use crate::{StartError, gauges};

/// Time for peers to close their gRPC connections during shutdown. A partitioned peer never closes
/// its connection.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(500);

/// The parts of the gRPC server that [`Services`] does not own.
pub(super) struct GrpcParts {
    /// Incoming connections.
    pub(super) connections: GrpcConnections,
    pub(super) scrub_file: ScrubFile,
    pub(super) sessions: SessionServer,
    pub(super) diagnostics: Diagnostics,
    pub(super) hosting: Arc<HostingContext>,
    pub(super) host: mpsc::Sender<HostOrder>,
    /// Identifies this run of the process: its start time in nanoseconds since 1970.
    pub(super) incarnation: u64,
}

/// The facts about this node's data directory that membership depends on.
pub(super) struct DirectoryIdentity {
    pub(super) id: u128,
    pub(super) given_up: RejoinMarkers,
    pub(super) cluster: KnownCluster,
    pub(super) assigned_id: AssignedIdFile,
    /// No shard is formed.
    pub(super) is_new: bool,
}

/// Services that all shards of a node use, apart from the log and the store. Clones share state.
#[derive(Clone)]
pub(super) struct Services {
    identity: Arc<NodeIdentity>,
    addresses: Addresses,
    map: MapEditor,
    replicas: Replicas,
    id_search: IdSearch,
    checkpoints: CheckpointHandle,
    failure: Failure,
    transport: TransportHandle,
    admin_peers: Arc<AdminPeers>,
    chunk_peers: Arc<ChunkPeers>,
    comparer: Comparer,
    repairer: Repairer,
    history: History,
    removed: RemovedShards,
    obstacles: Obstacles,
    given_up: RejoinMarkers,
    assigned_id: AssignedIdFile,
    /// No shard was formed when the process started.
    is_new_node: bool,
    copy_rate: CopyRate,
    throttle: Arc<Throttle>,
    /// Size limit of the final pass of a resync.
    pass_bytes_max: u64,
    /// Cancelled only after the groups have stopped, because they need the network.
    stop: CancellationToken,
    tasks: TaskTracker,
}

impl fmt::Debug for Services {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Services").field("node", &self.identity.node).finish_non_exhaustive()
    }
}

impl Services {
    pub(super) fn new(
        config: &Config,
        addresses: Addresses,
        directory: DirectoryIdentity,
        replicas: Replicas,
        checkpoints: CheckpointHandle,
        failure: Failure,
        damaged: mpsc::Sender<ChunkKey>,
    ) -> Self {
        let stop = CancellationToken::new();
        let node = config.node.clone();
        let own = config.addresses.to_text();
        let DirectoryIdentity { id: directory, given_up, cluster, assigned_id, is_new } = directory;
        let transport = Transport::new(cluster.clone(), node.clone(), directory, rand::random())
            .with_addresses(addresses_to_wire(&own))
            .with_level_max(config.level_max);
        let events =
            Arc::new(GroupEvents { replicas: replicas.running(), addresses: addresses.clone() });
        let transport = transport.spawn(events, stop.clone());
        let admin_peers = Arc::new(AdminPeers::new(cluster.security()));
        let chunk_peers = Arc::new(ChunkPeers::new(cluster.clone()));
        let history =
            if config.tuning.history { History::new(node.clone()) } else { History::default() };
        let repairer = Repairer::new(RepairParts {
            history: history.clone(),
            replicas: replicas.clone(),
            peers: Arc::clone(&chunk_peers),
            addresses: addresses.clone(),
            checkpoints: checkpoints.clone(),
            damaged,
        });
        let live = config.live.clone();
        let nodes = Box::new(move || live.current().grpc_addresses());
        let id_search = IdSearch::following(cluster.clone(), nodes);
        let copy_rate = CopyRate::from(config.tuning.resync_bytes_per_second);
        let identity = Arc::new(NodeIdentity {
            cluster,
            node,
            directory,
            addresses: own,
            level_max: config.level_max,
        });
        Self {
            map: MapEditor::new(Arc::clone(&identity), config.live.clone(), replicas.clone()),
            identity,
            replicas,
            id_search,
            transport,
            admin_peers,
            comparer: Comparer {
                peers: Arc::clone(&chunk_peers),
                checkpoints: checkpoints.clone(),
            },
            chunk_peers,
            repairer,
            history,
            removed: RemovedShards::default(),
            obstacles: Obstacles::default(),
            given_up,
            assigned_id,
            is_new_node: is_new,
            copy_rate,
            throttle: Arc::new(Throttle::new(copy_rate.at_start())),
            pass_bytes_max: config.tuning.pass_bytes_max(),
            addresses,
            checkpoints,
            failure,
            stop,
            tasks: TaskTracker::new(),
        }
    }

    /// The same services, for the tasks of one replica. They stop with the node at the latest.
    pub(super) fn for_replica(&self) -> Self {
        let own = Self { stop: self.stop.child_token(), tasks: TaskTracker::new(), ..self.clone() };
        let scope = own.clone();
        self.spawn(async move {
            scope.stop.cancelled().await;
            scope.stop_tasks().await;
        });
        own
    }

    pub(super) const fn replicas(&self) -> &Replicas {
        &self.replicas
    }

    pub(super) fn founders(&self, shard: ShardId) -> Founders {
        let file = self.addresses.cluster().file();
        let nodes = file.replicas(shard).iter().cloned().zip(file.grpc_addresses_of(shard));
        Founders { nodes: nodes.collect() }
    }

    pub(super) fn addresses(&self) -> Addresses {
        self.addresses.clone()
    }

    pub(super) fn map(&self) -> MapEditor {
        self.map.clone()
    }

    /// Starts the tasks of the cluster map. Waits until a new node is registered, or says why not.
    pub(super) async fn register(&self, config: &Config, file: MapFile) -> Result<(), StartError> {
        self.spawn(map::upkeep::follow(self.map(), self.stop.clone()));
        let registration = Registration::new(self.map(), config.flags());
        if config.is_new {
            registration.join().await?;
        }
        self.spawn(map::upkeep::record(config.live.clone(), registration, file, self.stop.clone()));
        Ok(())
    }

    pub(super) fn history(&self) -> History {
        self.history.clone()
    }

    /// Starts the tasks that store the history, and that copy it to other nodes.
    pub(super) fn keep_history(&self, disk: Arc<dyn Disk>) {
        if !self.history.is_on() {
            return;
        }
        let (history, identity, stop) =
            (self.history(), Arc::clone(&self.identity), self.stop.clone());
        let message = format!(
            "node {} has started, with version {}",
            identity.node,
            nbd_service::version::get()
        );
        history.record(Event::of(EventKind::NodeStarted, message).of_node(identity.node.as_str()));
        let (addresses, channels) = (self.addresses(), self.admin_peers.channels());
        let (services, neighbours) =
            (self.clone(), Neighbours { history: self.history(), identity, addresses, channels });
        self.spawn(async move {
            let load = run_blocking(move || HistoryFile::load(disk, history));
            let Some(file) = stop.run_until_cancelled(load).await else { return };
            // The stored events say which nodes are known to be down.
            services.spawn(neighbours.run(stop.clone()));
            file.run(stop).await;
        });
    }

    pub(super) fn removed(&self) -> RemovedShards {
        self.removed.clone()
    }

    pub(super) fn obstacles(&self) -> Obstacles {
        self.obstacles.clone()
    }

    pub(super) fn transport(&self) -> TransportHandle {
        self.transport.clone()
    }

    /// Fetches intact copies of damaged blocks from other replicas.
    pub(super) fn repair(&self) -> Arc<dyn BlockRepair> {
        Arc::new(self.repairer.clone())
    }

    /// Returns a readiness check for each replica.
    pub(super) fn catch_ups(&self) -> Vec<CatchUp> {
        let of_group = |group: &GroupHandle| CatchUp {
            group: group.clone(),
            identity: Arc::clone(&self.identity),
            peers: Arc::clone(&self.admin_peers),
            addresses: self.addresses.clone(),
            removed: self.removed.clone(),
        };
        self.replicas.groups().iter().map(of_group).collect()
    }

    /// Spawns a background task. The task itself must exit when `stop` is cancelled.
    pub(super) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        tasks::spawn(self.tasks.track_future(task));
    }

    /// Spawns a background task, and drops it when the services stop.
    pub(super) fn spawn_until_stop(&self, task: impl Future<Output = ()> + Send + 'static) {
        let stop = self.stop.clone();
        self.spawn(async move { _ = stop.run_until_cancelled(task).await });
    }

    /// Waits until the shard is formed, and returns the initial state of its group.
    pub(super) async fn form(&self, replica: &HostedReplica) -> Result<Formation, FormationError> {
        let former = ShardFormer {
            invitation: replica.invitation.clone(),
            live: self.addresses.cluster().clone(),
            identity: Arc::clone(&self.identity),
            peers: Arc::clone(&self.admin_peers),
            checkpoints: self.checkpoints.clone(),
            obstacles: self.obstacles(),
            assigned_id: self.assigned_id.clone(),
            stop: self.stop.clone(),
        };
        former.form(replica.group.reader(), &replica.founders).await
    }

    /// Empties a shard and makes it a new replica. The old replica must have stopped.
    pub(super) async fn reset(
        &self,
        shard: ShardId,
        formation: Formation,
    ) -> Result<RecoveredShard, JobError<FormError>> {
        self.checkpoints.reset(shard, formation).await
    }

    /// The node's rate limit for resyncs and replays.
    pub(super) fn throttle(&self) -> Arc<Throttle> {
        Arc::clone(&self.throttle)
    }

    pub(super) fn resync_parts(&self, group: GroupHandle) -> ResyncParts<GroupHandle> {
        ResyncParts {
            group,
            checkpoints: self.checkpoints.clone(),
            peers: Arc::clone(&self.chunk_peers),
            throttle: Arc::clone(&self.throttle),
            pass_bytes_max: self.pass_bytes_max,
            failure: self.failure.clone(),
            stop: self.stop.clone(),
        }
    }

    /// Starts the tasks that maintain a replica's membership, cluster ID and gauges.
    pub(super) fn maintain(&self, replica: &HostedReplica) {
        let HostedReplica { group, resync, controller, turns, .. } = replica;
        let preferred =
            PreferredLeader::new(Arc::clone(&self.identity), group.clone(), self.addresses());
        let (node, waker) = (self.identity.node.clone(), controller.clone());
        let (turns, stop) = (turns.clone(), self.stop.clone());
        let controller =
            MembershipController::new(node, group.clone(), waker, turns, preferred, stop);
        self.spawn(controller.run());
        let (search, failure) = (self.id_search.clone(), self.failure.clone());
        let keeper =
            IdKeeper { group: group.clone(), search, obstacles: self.obstacles(), failure };
        self.spawn_until_stop(keeper.run());
        self.spawn_until_stop(gauges::watch(group.clone()));
        let (identity, peers) = (Arc::clone(&self.identity), Arc::clone(&self.admin_peers));
        let splits =
            SplitKeeper { group: group.clone(), identity, peers, addresses: self.addresses() };
        self.spawn_until_stop(splits.run());
        let watch = MemberWatch {
            group: group.clone(),
            identity: Arc::clone(&self.identity),
            peers: Arc::clone(&self.admin_peers),
            addresses: self.addresses.clone(),
            comparer: self.comparer.clone(),
            resync: resync.clone(),
            removed: self.removed.clone(),
            invitation: replica.invitation.clone(),
            given_up: GivenUpRecord::new(
                group.shard(),
                self.given_up.clone(),
                self.failure.clone(),
            ),
            stop: self.stop.clone(),
        };
        self.spawn(watch.run());
        if self.history.is_on() {
            let (node, hosted) = (self.identity.node.clone(), replica.hosted.clone());
            self.spawn_until_stop(
                ReplicaEvents::new(self.history(), node, hosted, resync.clone()).run(),
            );
        }
    }

    /// Checks whether the shard continues without this node's replica, and starts the task that
    /// repeats the check. The group must start only afterwards.
    pub(super) async fn watch_supersession(&self, group: &GroupHandle, was_formed: bool) {
        let watch = SupersessionWatch {
            group: group.clone(),
            identity: Arc::clone(&self.identity),
            peers: Arc::clone(&self.admin_peers),
            addresses: self.addresses.clone(),
            markers: self.given_up.clone(),
            failure: self.failure.clone(),
        };
        if was_formed {
            watch.check_at_start().await;
        }
        self.spawn_until_stop(watch.run());
    }

    /// Whether the directory was copied since the replica was known to be current. After an error,
    /// the replica's own check fails the node.
    pub(super) async fn may_be_copy(&self, shard: ShardId) -> bool {
        let markers = self.given_up.clone();
        run_blocking(move || markers.origins().is_copy(shard)).await.unwrap_or(true)
    }

    /// Starts the isolation watch, if it is configured. The returned channel receives the reason to
    /// exit.
    pub(super) fn watch_isolation(&self, config: &Config) -> watch::Receiver<Option<String>> {
        let (exit_reason, isolated) = watch::channel(None);
        let Some(after) = config.isolation_exit else { return isolated };
        let watch = IsolationWatch {
            after,
            shards: self.replicas.clone(),
            identity: Arc::clone(&self.identity),
            peers: Arc::clone(&self.admin_peers),
            addresses: self.addresses.clone(),
            removed: self.removed.clone(),
            failure: self.failure.clone(),
            incarnation: rand::random(),
            stop: self.stop.clone(),
            exit_reason,
        };
        self.spawn(watch.run());
        isolated
    }

    /// Starts the gRPC server and the background tasks.
    pub(super) fn serve(
        &self,
        port: NodePort,
        parts: GrpcParts,
        config: &Config,
        damaged: mpsc::Receiver<ChunkKey>,
    ) {
        let scrub = ScrubState::default();
        self.spawn_until_stop(self.addresses().follow_reloads(self.replicas.running()));
        let space = Arc::clone(&parts.hosting.reservations.space);
        let capacity = Some(config.tuning.capacity).filter(|capacity| capacity.bytes() > 0);
        let meter = UsageMeter { space, capacity };
        let admin = AdminService::new(AdminParts {
            meter: meter.clone(),
            host: parts.host,
            editor: self.map(),
            identity: Arc::clone(&self.identity),
            shards: self.replicas.clone(),
            peers: Arc::clone(&self.admin_peers),
            removed: self.removed.clone(),
            scrub: scrub.clone(),
            is_new_node: self.is_new_node,
            addresses: self.addresses.clone(),
            checkpoints: self.checkpoints.clone(),
        });
        let writes = Arc::clone(&parts.diagnostics.writes);
        self.spawn(diagnostics::watch_pending_write(Arc::clone(&writes), self.stop.clone()));
        let Diagnostics { reads, log_files, .. } = &parts.diagnostics;
        let reads = Arc::clone(reads);
        self.spawn(diagnostics::probe_reads(
            Arc::clone(&reads),
            log_files.clone(),
            self.stop.clone(),
        ));
        let balancers = BalancerReports::new(self.identity.cluster.clone());
        let control = control_service::service(ControlParts {
            coordinator: Coordinator::new(self.leaders()),
            balancers: balancers.clone(),
            restart_instance: map::restart::instance(&self.map()).unwrap_or(0),
            disk_id: config.disk_id.unwrap_or_else(|| disk_id(&config.data_dir)),
            disk_encrypted: match config.disk_id {
                // A simulation must not depend on the disks of its host.
                Some(_) => None,
                None => super::disk_encryption::is_encrypted(&config.data_dir),
            },
            diagnostics: parts.diagnostics,
            identity: Arc::clone(&self.identity),
            shards: self.replicas.clone(),
            meter: meter.clone(),
            tracer: parts.hosting.tracer.clone(),
            admin: admin.clone(),
            cluster: config.live.clone(),
            data_dir: config.data_dir.clone(),
            started_ms: parts.incarnation / 1_000_000,
            incarnation: parts.incarnation,
        });
        let chunks = ChunkService::new(ChunkServiceParts {
            cluster: self.identity.cluster.clone(),
            replicas: self.replicas.clone(),
            checkpoints: self.checkpoints.clone(),
            repairer: self.repairer.clone(),
        });
        if self.history.is_on() {
            let (node, replicas) = (self.identity.node.clone(), self.replicas.clone());
            let (meter, resyncs) = (meter.clone(), Arc::clone(&self.throttle));
            self.spawn_until_stop(
                Sampler { history: self.history(), node, replicas, meter, resyncs }.run(),
            );
        }
        let services = Routes::new(self.transport.service())
            .add_service(history::service::server(self.history(), self.identity.cluster.clone()))
            .add_service(parts.sessions)
            .add_service(control)
            .add_service(PlannerServer::new(self.start_planner(meter, writes, reads)))
            .add_service(map::service::server(self.map(), self.stop.clone()))
            .add_service(
                TlsReportsServer::new(balancers)
                    .max_decoding_message_size(BALANCER_REPORT_BYTES_MAX),
            )
            .add_service(
                AdminServer::new(admin)
                    .max_decoding_message_size(MESSAGE_BYTES_MAX)
                    .max_encoding_message_size(MESSAGE_BYTES_MAX),
            )
            .add_service(
                ChunksServer::new(chunks)
                    .max_decoding_message_size(MESSAGE_BYTES_MAX)
                    .max_encoding_message_size(MESSAGE_BYTES_MAX),
            );
        self.spawn(port.run(self.stop.clone()));
        let stop = self.stop.clone();
        self.spawn(async move {
            let stopped = stop.clone().cancelled_owned();
            let served = nbd_rpc::serve(services, Box::pin(parts.connections), Box::pin(stopped));
            let late = async {
                stop.cancelled().await;
                tokio::time::sleep(CLOSE_TIMEOUT).await;
            };
            tokio::select! {
                served = served => if let Err(error) = served {
                    warn!(%error, "gRPC server failed");
                },
                () = late => info!("timed out waiting for peers to close gRPC connections"),
            }
        });
        self.spawn(self.repairer.clone().run(damaged, self.stop.clone()));
        let scrubber = Scrubber::new(ScrubParts {
            replicas: self.replicas.clone(),
            comparer: self.comparer.clone(),
            repairer: self.repairer.clone(),
            state: scrub,
            rate: config.tuning.scrub_bytes_per_second,
            file: parts.scrub_file,
            starts_at_once: config.scrubs_at_start,
            interval: config.tuning.scrub_interval.get(),
            stop: self.stop.clone(),
        });
        self.spawn(scrubber.run());
        self.spawn_until_stop(gauges::watch_disk(config.data_dir.clone()));
    }

    fn start_planner(
        &self,
        meter: UsageMeter,
        writes: Arc<WriteTimes>,
        reads: Arc<parking_lot::Mutex<diagnostics::ProbeReads>>,
    ) -> PlannerService {
        let (identity, peers) = (Arc::clone(&self.identity), Arc::clone(&self.admin_peers));
        let service = PlannerService::new(
            identity,
            peers,
            self.addresses.cluster().clone(),
            self.map(),
            self.history(),
        );
        let (replicas, chunk_peers) = (self.replicas.clone(), Arc::clone(&self.chunk_peers));
        let removed = self.removed.clone();
        let reporter = Reporter {
            service: service.clone(),
            replicas,
            meter,
            chunk_peers,
            writes,
            reads,
            removed,
            copy_rate: self.copy_rate,
            throttle: self.throttle(),
        };
        self.spawn_until_stop(reporter.run());
        self.spawn_until_stop(service.clone().drive());
        service
    }

    fn leaders(&self) -> Leaders {
        Leaders::new(self.replicas.clone(), self.identity.cluster.clone(), self.addresses())
    }

    pub(super) fn job_parts(&self, config: &Config) -> JobParts {
        JobParts {
            history: self.history(),
            when_full: config.tuning.snapshots_when_full,
            cluster: self.identity.cluster.clone(),
            addresses: self.addresses(),
            leaders: self.leaders(),
            services: self.tasks.clone(),
            stop: self.stop.clone(),
        }
    }

    /// Stops all services. The groups must have stopped before.
    pub(super) async fn stop(self) {
        let node = &self.identity.node;
        self.history.record(
            Event::of(EventKind::NodeStopped, format!("node {node} stops")).of_node(node.as_str()),
        );
        self.stop_tasks().await;
        self.transport.closed().await;
    }

    /// Stops the background tasks, and waits for them.
    pub(super) async fn stop_tasks(&self) {
        self.stop.cancel();
        self.tasks.close();
        self.tasks.wait().await;
    }
}
