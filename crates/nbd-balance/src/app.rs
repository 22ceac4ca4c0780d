//! Starts and stops the balancer.
//!
//! ```text
//!  task          ends when
//!  listener      a drain or shutdown begins
//!  connections   either side closes; or shutdown begins and in-flight requests are answered
//!  health checks shutdown begins (one task for each backend)
//!  HTTP server   shutdown begins and all responses are sent
//! ```
//!
//! Stopping has two steps. [`Balancer::drain`] waits for clients to disconnect, and
//! [`Balancer::stop`] closes the remaining connections.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use bytes::BytesMut;
use nbd_net::splice::{ByteCounters, Pipes, forward, send};
use nbd_net::{canonical, set_options};
use nbd_service::http::serve_http;
use nbd_service::listen::{BoundListener, ListenError, bind};
use nbd_service::telemetry::PrometheusHandle;
use nbd_service::{Readiness, Shutdown, health};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;
use tracing::{Instrument as _, debug, info, info_span, warn};

use crate::backend::{Backend, BackendConnection};
use crate::config::Config;
use crate::metrics::{self, BalanceMetrics};
use crate::race::Backends;

/// Delay after a failed accept, for example when file descriptors run out.
const ACCEPT_RETRY: Duration = Duration::from_millis(100);

/// How long shutdown waits for in-flight requests.
const STOP_DEADLINE: Duration = Duration::from_secs(5);

/// A running balancer.
#[derive(Debug)]
pub struct Balancer {
    nbd: SocketAddr,
    http: SocketAddr,
    readiness: Readiness,
    shared: Arc<Shared>,
    shutdown: Shutdown,
    /// Cancelled when no more connections are accepted.
    accepting: CancellationToken,
    drain_deadline: Duration,
}

/// State shared by all connections.
struct Shared {
    backends: Arc<Backends>,
    pipes: Pipes,
    metrics: BalanceMetrics,
    /// One permit for each allowed connection.
    permits: Arc<Semaphore>,
    connections_max: u32,
}

impl Balancer {
    /// Binds the sockets, starts serving and returns immediately. `/readyz` succeeds once a backend
    /// has sent the NBD greeting. Clients that connect earlier wait.
    ///
    /// # Errors
    /// See [`ListenError`]. Nothing is left running.
    pub async fn start(config: Config, metrics: PrometheusHandle) -> Result<Self, ListenError> {
        let BoundListener { socket: nbd, address: nbd_at } =
            bind("NBD", &config.nbd, "with --nbd").await?;
        let BoundListener { socket: http, address: http_at } =
            bind("HTTP", &config.http, "with --http").await?;
        metrics::describe();
        let shutdown = Shutdown::new();
        nbd_service::tls::follow(config.tls.as_ref(), &shutdown);
        let all = config.backends.iter().map(Backend::new).collect();
        let backends = Arc::new(Backends::new(all));
        let readiness = start_health_checks(&backends, &shutdown);
        let shared = Arc::new(Shared {
            backends: Arc::clone(&backends),
            pipes: Pipes::default(),
            metrics: BalanceMetrics::new(),
            permits: Arc::new(Semaphore::new(config.connections_max as usize)),
            connections_max: config.connections_max,
        });
        let accepting = shutdown.token().child_token();
        let listener = Arc::clone(&shared).accept(nbd, shutdown.clone());
        let stop = accepting.clone();
        shutdown.spawn(async move {
            stop.run_until_cancelled(listener).await;
        });
        let router =
            health::probes(readiness.clone(), metrics).merge(crate::http::router(backends));
        let served = serve_http(http, router, config.tls.clone(), shutdown.token());
        shutdown.spawn(served);
        info!(nbd = %nbd_at, http = %http_at, "started");
        let drain_deadline = config.drain_deadline;
        Ok(Self {
            nbd: nbd_at,
            http: http_at,
            readiness,
            shared,
            shutdown,
            accepting,
            drain_deadline,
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

    /// Stops accepting, fails `/readyz`, and waits until all clients disconnect or the drain
    /// deadline passes.
    pub async fn drain(&self) {
        self.readiness.drain();
        self.accepting.cancel();
        let Shared { permits, connections_max, .. } = &*self.shared;
        let clients = *connections_max as usize - permits.available_permits();
        info!(clients, within = ?self.drain_deadline, "draining");
        // All permits are back when all clients have gone.
        let emptied = permits.acquire_many(*connections_max);
        if tokio::time::timeout(self.drain_deadline, emptied).await.is_err() {
            let clients = *connections_max as usize - permits.available_permits();
            info!(clients, "drain deadline passed: disconnecting remaining clients");
        }
    }

    /// Closes the remaining connections after their in-flight requests are answered.
    pub async fn stop(self) {
        self.readiness.drain();
        match self.shutdown.drain(STOP_DEADLINE).await {
            Ok(()) => info!("stopped"),
            Err(late) => warn!(%late, "shutdown deadline passed"),
        }
    }
}

impl std::fmt::Debug for Shared {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Shared").field("backends", &self.backends).finish_non_exhaustive()
    }
}

/// Starts a health check for each backend. The first successful check makes the balancer ready.
fn start_health_checks(backends: &Backends, shutdown: &Shutdown) -> Readiness {
    let (readiness, [latch]) = Readiness::new(["a healthy backend"]);
    let latch = Arc::new(Mutex::new(Some(latch)));
    for backend in backends.all() {
        let latch = Arc::clone(&latch);
        let greeted = move || {
            let latch = latch.lock().unwrap_or_else(PoisonError::into_inner).take();
            if let Some(latch) = latch {
                latch.release();
            }
        };
        shutdown.spawn(Arc::clone(backend).run_health_checks(shutdown.token(), greeted));
    }
    readiness
}

impl Shared {
    async fn accept(self: Arc<Self>, listener: TcpListener, shutdown: Shutdown) {
        let mut number = 0_u64;
        loop {
            let (client, peer) = match listener.accept().await {
                Ok((client, peer)) => (client, canonical(peer)),
                Err(error) => {
                    warn!(%error, "cannot accept a connection");
                    tokio::time::sleep(ACCEPT_RETRY).await;
                    continue;
                }
            };
            let Ok(permit) = Arc::clone(&self.permits).try_acquire_owned() else {
                // NBD has no error reply before the greeting, so just close the connection.
                let limit = self.connections_max;
                info!(%peer, limit, "too many connections: closed a new one");
                self.metrics.refused();
                continue;
            };
            if let Err(error) = set_options(&client) {
                debug!(%peer, %error, "cannot set socket options");
                continue;
            }
            number += 1;
            let (shared, stop) = (Arc::clone(&self), shutdown.token());
            let serve = async move {
                shared.serve(client, stop).await;
                drop(permit);
            };
            shutdown.spawn(serve.instrument(info_span!("connection", id = number, %peer)));
        }
    }

    async fn serve(&self, client: TcpStream, stop: CancellationToken) {
        let began = Instant::now();
        let Some(found) = stop.run_until_cancelled(self.backends.find()).await else { return };
        let Some(BackendConnection { stream, greeting, guard }) = found else {
            info!(waited = ?began.elapsed(), "no backend available: connection closed");
            self.metrics.unserved();
            return;
        };
        let backend = guard.backend();
        self.metrics.served(began.elapsed());
        backend.metrics.attached();
        info!(backend = backend.name(), "attached");
        let sent = |bytes| backend.metrics.sent(bytes);
        let carried = async {
            send(&client, BytesMut::from(&greeting[..]), sent).await?;
            let moved = ByteCounters { up: |bytes| backend.metrics.received(bytes), down: sent };
            forward(&client, &stream, BytesMut::new(), &self.pipes, &stop, moved).await
        };
        match carried.await {
            Ok(()) => info!("detached"),
            Err(error) => info!(reason = %error, "connection ended"),
        }
    }
}
