//! Starts and stops a load balancer.
//!
//! ```text
//!  task          ends when
//!  listener      a drain begins, or another process has taken over
//!  serving       shutdown begins; restarts the listener and HTTP server if the successor is lost
//!  adoption      the predecessor has no more clients to hand over, or shutdown begins
//!  connections   the client leaves or is handed off; or shutdown begins and in-flight requests are
//!                answered
//!  readiness     each shard's leader was reached, or any node after 10 s, or shutdown begins
//!  shard count   the nodes have confirmed the number of shards, or shutdown begins
//!  reloads       shutdown begins (a task for the cluster file, and one for the TLS directory)
//!  map           shutdown begins
//!  reports       shutdown begins, and the nodes have been told
//!  HTTP server   another process has taken over, or shutdown begins; pending responses are sent
//!  finder        all of the above have ended (a task for each shard, and its watchers)
//!  spare relays  the finder has ended (a task for each shard, only with TLS)
//! ```
//!
//! Stopping has two steps. [`LoadBalancer::drain`] waits for clients to disconnect, and
//! [`LoadBalancer::stop`] closes the remaining connections.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use nbd_front::{
    ClusterAccess, ConnectionLimit, Finder, Front, NodeChannels, ShardCountCheck, Takeover,
};
use nbd_map::{MapFollower, SavedMap};
use nbd_model::Owner;
use nbd_planted::{Fault, is_planted};
use nbd_rpc::{OwnRole, Security};
use nbd_service::listen::ListenError;
use nbd_service::tasks::BoxFuture;
use nbd_service::telemetry::PrometheusHandle;
use nbd_service::trace::{HttpTraces, Service, Tracer};
use nbd_service::{LiveCluster, Readiness, ReadyLatch, Shutdown, health, trace};
use tokio::sync::watch;
use tokio_util::sync::{CancellationToken, DropGuard};
use tracing::{error, info, warn};

use crate::config::{Config, Mode};
use crate::metrics::ShardMetrics;
use crate::report::Reporter;
use crate::serving::{Serving, Sockets};
use crate::sockets::{self, AcquiredSockets, SocketSource};
use crate::takeover::{ClusterIdentity, ServingState, TakeoverError, adopt};

/// A running load balancer.
#[derive(Debug)]
pub struct LoadBalancer {
    nbd: SocketAddr,
    http: SocketAddr,
    /// Identifies this process in its reports.
    pub(crate) instance: u64,
    finder: Finder,
    readiness: Readiness,
    connections: ConnectionLimit,
    /// Cancelled once the predecessor has finished handing off connections.
    adopted: CancellationToken,
    drain_deadline: Duration,
    shutdown: Shutdown,
    shutdown_deadline: Duration,
    tracer: Tracer,
    /// Cancelled when a drain begins. The process then accepts no more connections.
    draining: CancellationToken,
    /// Whether this process or a successor accepts connections.
    state: Arc<watch::Sender<ServingState>>,
    /// Stops the finder when dropped, after all its users have ended.
    finder_stop: DropGuard,
}

/// Why a load balancer did not start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error(transparent)]
    Listen(#[from] ListenError),
    /// Taking over from the running load balancer failed.
    #[error(transparent)]
    Takeover(#[from] TakeoverError),
}

impl LoadBalancer {
    /// Binds the sockets, starts leader discovery, starts serving and returns immediately.
    /// `/readyz` succeeds once every shard's leader is reached or a timeout passes. Clients that
    /// attach earlier wait.
    ///
    /// In a takeover, this function first waits a few seconds at most for the leaders. It returns
    /// once this process accepts connections. The predecessor's clients are handed off in the
    /// background.
    ///
    /// # Errors
    /// See [`StartError`]. Nothing is left running.
    #[must_use]
    pub fn start(
        config: Config,
        metrics: PrometheusHandle,
    ) -> BoxFuture<'static, Result<Self, StartError>> {
        Box::pin(Self::start_parts(config, metrics))
    }

    async fn start_parts(config: Config, metrics: PrometheusHandle) -> Result<Self, StartError> {
        crate::metrics::describe();
        let identity = ClusterIdentity::of(&config.cluster);
        let found = sockets::find(&config, &identity).await?;
        let shutdown = Shutdown::new();
        let undo = shutdown.token().drop_guard();
        nbd_service::tls::follow(config.tls.as_ref(), &shutdown);
        restore_map(&config, &found);
        let finder_stop = CancellationToken::new();
        let security = Security::new(config.tls.clone(), config.cluster.name(), OwnRole::Balancer);
        let finder = Finder::start(&config.live, security, ShardMetrics::observer, &finder_stop);
        let finder_stop = finder_stop.drop_guard();
        let known = finder.id_search().cluster().clone();
        let shard_count = ShardCountCheck::new(known.clone(), config.cluster.grpc_addresses());
        follow_reloads(config.live.clone(), shard_count.clone(), &shutdown);
        let maps = MapFollower::new(config.live.clone(), known.clone());
        let contacts = nbd_map::StartContacts::default();
        if config.saved_map.is_none() {
            let watch = contacts.clone().watch(maps.clone());
            shutdown.spawn(shutdown.token().run_until_cancelled_owned(watch));
        }
        let maps = maps.through(finder.links().channels().clone()).follow();
        shutdown.spawn(shutdown.token().run_until_cancelled_owned(maps));
        let readiness = readiness(&finder, &shard_count, &shutdown);
        let AcquiredSockets { nbd, http, takeover, predecessor } =
            found.acquire(&config, &identity, &finder).await?;
        for file in config.saved_map.iter().cloned().chain(passed_map(&config)) {
            shutdown
                .spawn(shutdown.token().run_until_cancelled_owned(file.keep(config.live.clone())));
        }

        let draining = shutdown.token().child_token();
        let reporter = Reporter::new(&config, nbd.address, &finder, contacts);
        let instance = reporter.instance();
        shutdown.spawn(reporter.run(draining.clone(), shutdown.token()));
        let service =
            Service { name: "nbd-lb", instance: &config.name, version: env!("CARGO_PKG_VERSION") };
        let tracer = Tracer::start(&config.trace, service);
        let front = front(&config, &finder, &shutdown).checked_by(shard_count.clone());
        let front = Arc::new(front.traced(tracer.clone()).secured_by(config.tls.clone()));
        let connections = ConnectionLimit::new(config.connections_max);
        let adopter = Takeover::new(Arc::clone(&front), connections.clone());
        let state = Arc::new(watch::Sender::new(ServingState::Serving));
        let adopting = CancellationToken::new();
        let adopted = adopting.clone().drop_guard();
        if let Some(predecessor) = predecessor {
            let (adopter, stop) = (adopter.clone(), shutdown.started());
            let state = state.subscribe();
            shutdown.spawn(async move {
                adopt(predecessor, adopter, stop, state).await;
                drop(adopted);
            });
        }
        let traces = HttpTraces { tracer: tracer.clone(), sample_randomly: false };
        let router = health::probes(readiness.clone(), metrics)
            .merge(crate::http::router(finder.clone(), shard_count))
            .merge(front.sessions().router(config.hide_volume_names))
            .layer(axum::middleware::from_fn_with_state(traces, trace::traced));
        let serving = Serving {
            front,
            connections: connections.clone(),
            adopter,
            router,
            tls: config.tls.clone(),
            identity,
            cluster: known,
            path: config.takeover,
            addresses: [nbd.address, http.address],
            readiness: readiness.clone(),
            state: Arc::clone(&state),
            draining: draining.clone(),
            shutdown: shutdown.clone(),
        };
        let (nbd, http, sockets) =
            (nbd.address, http.address, Sockets { nbd: nbd.socket, http: http.socket, takeover });
        shutdown.spawn(serving.run(sockets));
        undo.disarm();
        info!(cluster = %config.cluster.name(), %nbd, %http, "started");
        Ok(Self {
            nbd,
            http,
            instance,
            finder,
            readiness,
            connections,
            adopted: adopting,
            drain_deadline: config.drain_deadline,
            shutdown,
            tracer,
            shutdown_deadline: config.shutdown_deadline,
            draining,
            state,
            finder_stop,
        })
    }

    #[must_use]
    pub const fn nbd_address(&self) -> SocketAddr {
        self.nbd
    }

    #[must_use]
    pub const fn http_address(&self) -> SocketAddr {
        self.http
    }

    /// The routes to the shards' leaders.
    #[must_use]
    pub const fn finder(&self) -> &Finder {
        &self.finder
    }

    /// Whether startup has reached every shard's leader or timed out, and no drain has begun.
    #[must_use]
    pub fn is_ready(&self) -> bool {
        self.readiness.is_ready()
    }

    /// Number of open connections, including those in the handshake.
    #[must_use]
    pub fn connections(&self) -> usize {
        self.connections.count()
    }

    /// Waits until a successor has taken over, and then until all clients are gone or the drain
    /// deadline passes. The wait restarts if the successor is lost and this process serves again.
    pub async fn replaced(&self) {
        let mut state = self.state.subscribe();
        // Neither wait can fail, because `self` owns the sender.
        while state.wait_for(|now| *now != ServingState::Serving).await.is_ok() {
            tokio::select! {
                () = self.emptied() => return,
                _ = state.wait_for(|now| *now == ServingState::Serving) => {}
            }
        }
    }

    /// Stops accepting and fails `/readyz`. Then waits until all clients have disconnected or were
    /// handed off, or until the drain deadline passes.
    pub async fn drain(&self) {
        self.readiness.drain();
        self.draining.cancel();
        self.emptied().await;
    }

    /// Waits until no clients remain or the drain deadline passes.
    async fn emptied(&self) {
        let (clients, within) = (self.connections.count(), self.drain_deadline);
        info!(clients, ?within, "draining");
        let emptied = async {
            // Connections that are still arriving from the predecessor must be passed on too.
            self.adopted.cancelled().await;
            self.connections.drained().await;
        };
        if tokio::time::timeout(within, emptied).await.is_err() {
            let clients = self.connections.count();
            info!(clients, "drain deadline passed: disconnecting remaining clients");
        }
    }

    /// Stops accepting connections and requests, answers in-flight requests within the shutdown
    /// deadline, and closes the sessions.
    pub async fn stop(self) {
        self.readiness.drain();
        match self.shutdown.drain(self.shutdown_deadline).await {
            Ok(()) => info!("stopped"),
            Err(late) => warn!(%late, "shutdown deadline passed"),
        }
        drop(self.finder_stop);
        self.tracer.shutdown().await;
    }
}

/// Builds the front end for all shards.
fn front(config: &Config, finder: &Finder, shutdown: &Shutdown) -> Front {
    let access = Arc::new(ClusterAccess {
        cluster: finder.id_search().cluster().clone(),
        // The owner is random so that no other process closes this process's sessions. After a
        // crash they expire. After a takeover they belong to the successor.
        owner: Owner { node: rand::random(), incarnation: 0 },
        name: Arc::clone(&config.name),
        level_max: config.level_max,
        links: NodeChannels::new(finder.id_search().cluster().security()),
        shutdown: shutdown.clone(),
    });
    let bytes_max = config.request_bytes_max.bytes();
    let front = Front::new(config.live.clone(), HashMap::new(), bytes_max, shutdown.clone());
    front.shards().serve_all(finder.clone(), access);
    match config.mode {
        Mode::Replay => front,
        Mode::Splice => front.splicing(finder.clone()),
    }
}

/// The file through which a successor gets the map.
fn passed_map(config: &Config) -> Option<SavedMap> {
    config.takeover.as_ref().map(|socket| SavedMap::new(socket.with_added_extension("map")))
}

fn restore_map(config: &Config, sockets: &SocketSource) {
    // The file may be left over from a process that served another cluster.
    if let (SocketSource::Inherited(running), Some(passed)) = (sockets, passed_map(config))
        && running.cluster_id().is_some_and(|id| passed.load(None, Some(id)).is_some())
    {
        passed.restore(&config.live);
    }
    config.saved_map.iter().for_each(|saved| saved.restore(&config.live));
}

/// How long readiness waits for a shard's leader. One failed shard must not block the clients of
/// all other shards. 10 s is enough for an election on a loaded machine.
const LEADER_TIMEOUT: Duration = Duration::from_secs(10);

/// Makes `check` ask the nodes of each reloaded configuration.
fn follow_reloads(mut live: LiveCluster, check: ShardCountCheck, shutdown: &Shutdown) {
    shutdown.spawn(shutdown.token().run_until_cancelled_owned(async move {
        loop {
            check.set_nodes(live.changed().await.grpc_addresses());
        }
    }));
}

/// Logs whether the nodes have another number of shards, and releases `latch` once they do not.
fn follow_shard_count(check: &ShardCountCheck, latch: ReadyLatch, shutdown: &Shutdown) {
    let mut latch = Some(latch);
    let mismatch = metrics::gauge!("lb_shard_count_mismatch");
    let following = check.clone().follow(Box::new(move |result| {
        mismatch.set(f64::from(u8::from(result.is_err())));
        if let Err(error) = result {
            error!(%error, "refusing new clients");
        } else if let Some(latch) = latch.take() {
            latch.release();
        }
    }));
    let stop = shutdown.started();
    shutdown.spawn(async move {
        tokio::select! {
            () = following => {}
            () = stop => {}
        }
    });
}

/// Ready once the leader of every shard has been reached, or [`LEADER_TIMEOUT`] has passed. A load
/// balancer with a wrong number of shards, or one that reaches no node, does not become ready.
fn readiness(finder: &Finder, shard_count: &ShardCountCheck, shutdown: &Shutdown) -> Readiness {
    let (readiness, [counted, latch]) = Readiness::new([
        "the nodes to report the configured number of shards",
        "the leader of every shard to be reached",
    ]);
    follow_shard_count(shard_count, counted, shutdown);
    for mut status in finder.statuses() {
        let (latch, stop, finder) = (latch.clone(), shutdown.started(), finder.clone());
        shutdown.spawn(async move {
            let shard = status.borrow().shard;
            let has_timeout = !is_planted(Fault::ReadinessNeedsAllShards);
            let give_up = async {
                tokio::time::sleep(LEADER_TIMEOUT).await;
                while !finder.reaches_a_node() {
                    tokio::time::sleep(Duration::from_millis(250)).await;
                }
            };
            let is_ready = tokio::select! {
                status = status.wait_for(|status| status.is_confirmed) => status.is_ok(),
                () = give_up, if has_timeout => {
                    let within = LEADER_TIMEOUT;
                    warn!(%shard, ?within, "no leader found: ready without this shard");
                    true
                }
                () = stop => false,
            };
            if is_ready {
                latch.release();
            }
        });
    }
    latch.release();
    readiness
}

#[cfg(test)]
mod tests {
    use nbd_service::ClusterConfig;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_process_that_reaches_no_node_is_not_ready() {
        let port = nbd_testkit::free_ports_at(&[0, 1, 2]);
        let [nbd, grpc, http] = [port, port + 1, port + 2].map(|port| format!("127.0.0.1:{port}"));
        let text = format!(
            "name = 'demo'\n[[nodes]]\nname = 'n1'\nnbd = '{nbd}'\ngrpc = '{grpc}'\n\
             http = '{http}'\n[[shards]]\nreplicas = ['n1']"
        );
        let cluster = ClusterConfig::from_toml(&text, "cluster.toml".as_ref()).unwrap();
        let (stop, shutdown) = (CancellationToken::new(), Shutdown::new());
        let live = LiveCluster::fixed(cluster.clone());
        let finder = Finder::start(&live, Security::default(), |_| Box::new(|_, _| ()), &stop);
        let shard_count = ShardCountCheck::new("demo".parse().unwrap(), cluster.grpc_addresses());
        let readiness = readiness(&finder, &shard_count, &shutdown);
        tokio::time::sleep(LEADER_TIMEOUT / 2).await;
        assert!(!readiness.is_ready());
        tokio::time::sleep(LEADER_TIMEOUT).await;
        assert!(!readiness.is_ready());
        stop.cancel();
    }
}
