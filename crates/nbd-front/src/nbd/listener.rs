//! Accepts NBD connections.

use std::future::Future;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use nbd_net::{canonical, set_options};
use nbd_tls::local;
use tokio::net::{TcpListener, TcpStream, UnixListener};
use tracing::{Instrument, Span, debug, info, info_span, warn};

use super::Front;
use super::attach;
use super::connection_limit::{ConnectionLimit, ConnectionOrigin, ConnectionPermit};

/// Delay after a failed accept, for example when file descriptors run out.
const ACCEPT_RETRY: Duration = Duration::from_millis(100);

/// Stands for a client of the Unix socket. No TCP client has the port 0.
const LOCAL_PEER: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 0);

/// Accepts connections until the process shuts down.
#[derive(Debug)]
pub struct Listener {
    socket: TcpListener,
    local: Option<UnixListener>,
    front: Arc<Front>,
    connections: ConnectionLimit,
}

impl Listener {
    /// Accepts at most `connections_max` concurrent connections on `socket`.
    #[must_use]
    pub fn new(socket: TcpListener, front: Arc<Front>, connections_max: usize) -> Self {
        let connections_max = u32::try_from(connections_max).unwrap_or(u32::MAX);
        Self::with_limit(ConnectionLimit::new(connections_max), socket, front)
    }

    /// Accepts connections on `socket` and counts them against an existing limit.
    #[must_use]
    pub const fn with_limit(
        connections: ConnectionLimit,
        socket: TcpListener,
        front: Arc<Front>,
    ) -> Self {
        Self { socket, local: None, front, connections }
    }

    /// Also accepts the clients of this machine on a Unix socket: see [`nbd_tls::local`].
    #[must_use]
    pub fn with_local(self, local: Option<UnixListener>) -> Self {
        Self { local, ..self }
    }

    /// Runs until shutdown begins. Each connection is a task that the shutdown waits for.
    pub async fn run(self) {
        let shutdown = self.front.shutdown.started();
        self.run_until(shutdown).await;
    }

    /// Accepts until `stop` completes. Accepted connections keep running.
    pub async fn run_until(self, stop: impl Future<Output = ()>) {
        tokio::pin!(stop);
        loop {
            let accepted = tokio::select! {
                () = &mut stop => return,
                accepted = self.socket.accept() => accepted,
                accepted = self.accept_local() => accepted,
            };
            match accepted {
                Ok((stream, peer)) => self.spawn(stream, canonical(peer)),
                Err(error) => {
                    warn!(%error, "cannot accept a connection");
                    tokio::time::sleep(ACCEPT_RETRY).await;
                }
            }
        }
    }

    async fn accept_local(&self) -> io::Result<(TcpStream, SocketAddr)> {
        let Some(listener) = &self.local else { return std::future::pending().await };
        Ok((local::in_place_of_tcp(listener.accept().await?.0)?, LOCAL_PEER))
    }

    fn spawn(&self, stream: TcpStream, peer: SocketAddr) {
        let Some(permit) = self.connections.try_acquire() else {
            // NBD has no error message at this stage, so close before the greeting.
            info!(%peer, limit = self.connections.max(), "too many connections: closed a new one");
            self.front.metrics.connections_refused.increment(1);
            return;
        };
        if peer != LOCAL_PEER
            && let Err(error) = set_options(&stream)
        {
            debug!(%peer, %error, "cannot set socket options");
            return;
        }
        let front = Arc::clone(&self.front);
        let origin = ConnectionOrigin { number: permit.number, peer };
        let span = info_span!("connection", id = origin.number, %peer);
        let serve = async move { attach::serve(stream, origin, &front).await };
        spawn_connection(&self.front, permit, span, serve);
    }
}

/// Runs a connection to its end, as a task that the shutdown waits for.
pub(super) fn spawn_connection(
    front: &Arc<Front>,
    permit: ConnectionPermit,
    span: Span,
    connection: impl Future<Output = ()> + Send + 'static,
) {
    let counted = Arc::clone(front);
    let task = async move {
        counted.metrics.connections.increment(1.0);
        connection.await;
        counted.metrics.connections.decrement(1.0);
        drop(permit);
    };
    front.shutdown.spawn(task.instrument(span));
}
