//! Switches this process between accepting clients and handing them off to a successor.
//!
//! ```text
//!            a successor sends Take           clients are gone, or the drain deadline has passed
//!  Serving ──────────────────────▶ Replaced ─────────────────────────────────────────▶ exit
//!     ▲                              │   ▲
//!     │ no other process serves      │   │ another process serves and gets the remaining clients
//!     └────────────── the successor is lost
//! ```
//!
//! A successor can die right after a takeover, while this process still has clients. This process
//! then probes the takeover socket. If nothing listens there, it binds its ports again and resumes
//! serving, so that the next successor finds it and its clients.
//!
//! If several processes try this at once, only one can bind the ports. The others hand off their
//! clients to that process.

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use nbd_front::{ConnectionLimit, Front, Listener, Takeover};
use nbd_map::restart;
use nbd_planted::{Fault, is_planted};
use nbd_rpc::known_cluster::KnownCluster;
use nbd_service::http::serve_http;
use nbd_service::tls::Tls;
use nbd_service::{Readiness, Shutdown};
use nbd_tls::local;
use tokio::net::{TcpListener, UnixListener};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use crate::takeover::{self, ClusterIdentity, HandOffEnd, Predecessor, ServingState, Successor};

/// Initial delay between searches for a serving process, doubled after each attempt. It is short
/// compared with the time that a supervisor needs to start a process.
const SEARCH_BACKOFF_MIN: Duration = Duration::from_millis(100);

/// Maximum delay between searches. Searching can go on indefinitely, because the serving process
/// may never accept the clients.
const SEARCH_BACKOFF_MAX: Duration = Duration::from_secs(2);

/// The listening sockets.
#[derive(Debug)]
pub(crate) struct Sockets {
    pub(crate) nbd: TcpListener,
    pub(crate) http: TcpListener,
    /// The socket that successors connect to. `None` if takeovers are disabled.
    pub(crate) takeover: Option<UnixListener>,
}

/// Serves NBD and HTTP whenever this process owns the listening sockets.
pub(crate) struct Serving {
    pub(crate) front: Arc<Front>,
    pub(crate) connections: ConnectionLimit,
    pub(crate) adopter: Takeover,
    pub(crate) router: Router,
    /// For the HTTP port.
    pub(crate) tls: Option<Tls>,
    pub(crate) identity: ClusterIdentity,
    pub(crate) cluster: KnownCluster,
    /// The path of the takeover socket.
    pub(crate) path: Option<PathBuf>,
    pub(crate) addresses: [SocketAddr; 2],
    pub(crate) readiness: Readiness,
    pub(crate) state: Arc<watch::Sender<ServingState>>,
    /// Cancelled when a drain begins. The process then accepts no more connections.
    pub(crate) draining: CancellationToken,
    pub(crate) shutdown: Shutdown,
}

impl Serving {
    /// Runs until shutdown. If takeovers are disabled, returns after starting the servers.
    pub(crate) async fn run(self, mut sockets: Sockets) {
        while let Some(successor) = self.serve(sockets).await {
            info!("another load balancer has taken over");
            self.state.send_replace(ServingState::Replaced);
            let Some(back) = self.hand_off_clients(successor).await else { return };
            sockets = back;
            let is_ending = self.draining.is_cancelled();
            let state = if is_ending { ServingState::Ending } else { ServingState::Serving };
            self.state.send_replace(state);
        }
    }

    /// Starts the servers and waits for a successor. Returns `None` on shutdown or if no takeover
    /// is possible.
    async fn serve(&self, sockets: Sockets) -> Option<Successor> {
        let Sockets { nbd, http, takeover } = sockets;
        let predecessor = takeover.map(|takeover| {
            let (identity, adopter) = (self.identity.clone(), self.adopter.clone());
            let (state, draining) = (self.state.subscribe(), self.draining.clone());
            let shutdown = self.shutdown.clone();
            let sockets = (takeover, &nbd, &http);
            Predecessor::new(
                sockets,
                identity,
                self.cluster.clone(),
                adopter,
                state,
                draining,
                shutdown,
            )
        });
        // Serve despite an error, because the previous process may already have stopped accepting.
        let predecessor = predecessor.transpose().unwrap_or_else(|error| {
            warn!(%error, "cannot duplicate listeners: takeovers are disabled");
            None
        });
        let accepting = self.draining.child_token();
        let answering = self.shutdown.token().child_token();
        let listener = Listener::with_limit(self.connections.clone(), nbd, Arc::clone(&self.front));
        let listener = listener.with_local(self.listen_locally());
        self.shutdown.spawn(listener.run_until(accepting.clone().cancelled_owned()));
        let served = serve_http(http, self.router.clone(), self.tls.clone(), answering.clone());
        self.shutdown.spawn(served);
        let predecessor = predecessor?;
        let successor = tokio::select! {
            successor = predecessor.successor() => successor,
            () = self.shutdown.started() => return None,
        };
        drop(predecessor);
        accepting.cancel();
        answering.cancel();
        Some(successor)
    }

    /// Replaces the socket of an earlier process. Clients use TCP while nothing listens there.
    fn listen_locally(&self) -> Option<UnixListener> {
        // Operators copy other TLS directories, and some programs cannot copy a socket.
        let dir = self.tls.as_ref().filter(|_| restart::setup_machine().is_some())?.dir();
        let listener = takeover::listen(&local::socket_path(dir, self.addresses[0]));
        listener.inspect_err(|error| info!(%error, "clients on this machine use TCP")).ok()
    }

    /// Hands off clients to the serving process. Returns newly bound sockets if no other process
    /// serves any more, or `None` on shutdown.
    async fn hand_off_clients(&self, mut successor: Successor) -> Option<Sockets> {
        let handover = self.front.handover();
        loop {
            match successor.hand_over(&handover, &self.shutdown).await {
                HandOffEnd::Stopped => return None,
                HandOffEnd::Lost if is_planted(Fault::LostSuccessorIgnored) => return None,
                HandOffEnd::Lost => {}
                // The service is being stopped, so this process drains too. A new process can still
                // take over the remaining clients.
                HandOffEnd::SuccessorStopping => {
                    self.readiness.drain();
                    self.draining.cancel();
                }
            }
            match self.search().await? {
                SearchResult::Successor(found) => successor = found,
                SearchResult::Rebound(sockets) => {
                    info!("no successor found: serving again");
                    return Some(sockets);
                }
            }
        }
    }

    /// Retries until a successor is found or the ports are bound again. Returns `None` on shutdown.
    async fn search(&self) -> Option<SearchResult> {
        let mut wait = SEARCH_BACKOFF_MIN;
        loop {
            let found = tokio::select! {
                () = self.shutdown.started() => return None,
                found = self.offer_or_rebind() => found,
            };
            match found {
                Ok(found) => return Some(found),
                // Warn only once, and not early: another process may be about to listen.
                Err(reason) if wait < SEARCH_BACKOFF_MAX && 2 * wait >= SEARCH_BACKOFF_MAX => {
                    let clients = self.connections.count();
                    warn!(clients, %reason, "hand-off failed: keeping remaining clients");
                }
                Err(_) => {}
            }
            tokio::select! {
                () = self.shutdown.started() => return None,
                () = tokio::time::sleep(wait) => wait = (2 * wait).min(SEARCH_BACKOFF_MAX),
            }
        }
    }

    /// Offers the clients to the serving process. If there is none, binds the ports again.
    async fn offer_or_rebind(&self) -> anyhow::Result<SearchResult> {
        let Some(path) = &self.path else { std::future::pending().await };
        if let Some(successor) = takeover::offer_clients(path, &self.identity).await? {
            return Ok(SearchResult::Successor(successor));
        }
        let [nbd, http] = self.addresses;
        // Bind in the same order as a new process, so that one process gets both ports.
        let http = listen("HTTP", http).await?;
        let nbd = listen("NBD", nbd).await?;
        let takeover = Some(takeover::listen(path)?);
        Ok(SearchResult::Rebound(Sockets { nbd, http, takeover }))
    }
}

/// The result of searching for a serving process after the successor was lost.
enum SearchResult {
    Successor(Successor),
    /// No other process serves, so this process has bound the sockets again.
    Rebound(Sockets),
}

async fn listen(what: &str, address: SocketAddr) -> io::Result<TcpListener> {
    nbd_net::listen(what, &address.to_string()).await
}
