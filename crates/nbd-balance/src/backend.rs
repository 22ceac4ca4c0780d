//! A backend is one load balancer. This module tracks its health and its connection count.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};

use nbd_net::{Connector, set_options};
use nbd_service::HostPort;
use tokio::io::AsyncReadExt as _;
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tracing::{debug, info, warn};

use crate::choice::Candidate;
use crate::limits::{GREETING_BYTES, GREETING_TIMEOUT, HEALTH_CHECK_INTERVAL};
use crate::metrics::BackendMetrics;

/// The first bytes of the NBD greeting.
const MAGIC: &[u8] = b"NBDMAGIC";

/// One of the load balancers.
#[derive(Debug)]
pub(crate) struct Backend {
    name: String,
    connector: Connector,
    /// Whether the latest connection attempt received a greeting.
    up: AtomicBool,
    /// Number of client connections, including those still being established.
    connections: AtomicUsize,
    /// Sequence number of the latest selection that ranked this backend first.
    chosen: AtomicU64,
    pub(crate) metrics: BackendMetrics,
}

/// A backend connection that has received the NBD greeting.
#[derive(Debug)]
pub(crate) struct BackendConnection {
    pub(crate) stream: TcpStream,
    /// The greeting, which must be forwarded to the client.
    pub(crate) greeting: [u8; GREETING_BYTES],
    pub(crate) guard: ConnectionGuard,
}

/// Counts one connection of a backend until dropped.
#[derive(Debug)]
pub(crate) struct ConnectionGuard {
    backend: Arc<Backend>,
}

/// Why connecting to a backend failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum BackendError {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error("timed out waiting for the NBD greeting")]
    Timeout,
    #[error("the backend sent an invalid NBD greeting")]
    NotNbd,
}

impl Backend {
    pub(crate) fn new(at: &HostPort) -> Arc<Self> {
        // Do not fall back to cached addresses. A stale address may now belong to another cluster,
        // and NBD cannot detect that.
        Self::through(Connector::fresh_only(), at)
    }

    fn through(connector: Connector, at: &HostPort) -> Arc<Self> {
        let name = at.to_string();
        let metrics = BackendMetrics::new(&name);
        Arc::new(Self {
            name,
            connector,
            up: AtomicBool::new(false),
            connections: AtomicUsize::new(0),
            chosen: AtomicU64::new(0),
            metrics,
        })
    }

    /// The configured `host:port`.
    pub(crate) fn name(&self) -> &str {
        &self.name
    }

    /// Whether the latest connection attempt received a greeting.
    pub(crate) fn is_up(&self) -> bool {
        self.up.load(Ordering::Relaxed)
    }

    /// A snapshot of the values that rank this backend.
    pub(crate) fn candidate(&self) -> Candidate {
        Candidate {
            up: self.is_up(),
            connections: self.connections.load(Ordering::Relaxed),
            chosen: self.chosen.load(Ordering::Relaxed),
        }
    }

    /// Records that selection `number` ranked this backend first.
    pub(crate) fn mark_chosen(&self, number: u64) {
        self.chosen.store(number, Ordering::Relaxed);
    }

    /// Counts a new connection. Counting starts before the greeting, so that simultaneous clients
    /// spread over the backends.
    pub(crate) fn count_connection(self: &Arc<Self>) -> ConnectionGuard {
        let connections = self.connections.fetch_add(1, Ordering::Relaxed) + 1;
        self.metrics.connections(connections);
        ConnectionGuard { backend: Arc::clone(self) }
    }

    /// Connects, and waits for the greeting.
    pub(crate) async fn connect(self: &Arc<Self>) -> Result<BackendConnection, BackendError> {
        let guard = self.count_connection();
        let (stream, greeting) = self.probe().await?;
        Ok(BackendConnection { stream, greeting, guard })
    }

    async fn probe(&self) -> Result<(TcpStream, [u8; GREETING_BYTES]), BackendError> {
        let result = timeout(GREETING_TIMEOUT, self.connector.reach(&self.name, greeting));
        let result = result.await.map_err(|_| BackendError::Timeout).and_then(|result| result);
        self.record_health(&result);
        result
    }

    fn record_health<T>(&self, result: &Result<T, BackendError>) {
        let up = result.is_ok();
        self.metrics.up(up);
        match (self.up.swap(up, Ordering::Relaxed), result) {
            (false, Ok(_)) => info!(backend = self.name, "backend is up"),
            (true, Err(error)) => warn!(backend = self.name, %error, "backend is down"),
            (false, Err(error)) => debug!(backend = self.name, %error, "backend is still down"),
            (true, Ok(_)) => {}
        }
    }

    /// Checks the backend periodically until `stop` is cancelled. Calls `greeted` after each
    /// successful check.
    pub(crate) async fn run_health_checks(
        self: Arc<Self>,
        stop: CancellationToken,
        greeted: impl Fn(),
    ) {
        let checks = async {
            loop {
                if self.probe().await.is_ok() {
                    greeted();
                }
                tokio::time::sleep(HEALTH_CHECK_INTERVAL).await;
            }
        };
        stop.run_until_cancelled(checks).await;
    }
}

/// Connects to one address and waits for the greeting. Connecting alone proves nothing, because the
/// kernel also accepts connections for a frozen process.
async fn greeting(address: SocketAddr) -> Result<(TcpStream, [u8; GREETING_BYTES]), BackendError> {
    let mut stream = TcpStream::connect(address).await?;
    set_options(&stream)?;
    let mut greeting = [0; GREETING_BYTES];
    stream.read_exact(&mut greeting).await?;
    if greeting.starts_with(MAGIC) { Ok((stream, greeting)) } else { Err(BackendError::NotNbd) }
}

impl ConnectionGuard {
    pub(crate) fn backend(&self) -> &Backend {
        &self.backend
    }
}

impl Drop for ConnectionGuard {
    fn drop(&mut self) {
        let connections = self.backend.connections.fetch_sub(1, Ordering::Relaxed) - 1;
        self.backend.metrics.connections(connections);
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use std::future::ready;
    use std::time::Duration;

    use nbd_testkit::SilentAddress;
    use tokio::io::AsyncWriteExt as _;
    use tokio::net::TcpListener;

    use super::*;

    const GREETING: &[u8; GREETING_BYTES] = b"NBDMAGICIHAVEOPT\0\x03";

    /// What a server in a test does with a connection.
    #[derive(Debug, Clone, Copy)]
    pub(crate) enum Behaviour {
        /// Greets at once.
        Greets,
        /// Greets after this many milliseconds.
        Late(u64),
        /// Accepts and sends nothing, like a frozen process.
        Silent,
        /// Accepts and closes, like a server at its connection limit.
        Closes,
        /// Speaks another protocol.
        NotNbd,
    }

    /// Starts a test server and returns its backend. The server ends with the test's runtime.
    pub(crate) async fn backend(behaviour: Behaviour) -> Arc<Backend> {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let backend = Backend::new(&address.to_string().parse().unwrap());
        tokio::spawn(async move {
            loop {
                let (mut stream, _) = listener.accept().await.unwrap();
                tokio::spawn(async move {
                    match behaviour {
                        Behaviour::Greets => stream.write_all(GREETING).await.unwrap(),
                        Behaviour::Late(ms) => {
                            tokio::time::sleep(Duration::from_millis(ms)).await;
                            let _ = stream.write_all(GREETING).await;
                        }
                        Behaviour::Silent => {}
                        Behaviour::Closes => return,
                        Behaviour::NotNbd => {
                            stream.write_all(b"SSH-2.0-OpenSSH_9.2p1 Debian\r\n").await.unwrap();
                        }
                    }
                    // Open until the other side closes.
                    let _ = stream.read(&mut [0; 64]).await;
                });
            }
        });
        backend
    }

    #[tokio::test]
    async fn only_a_greeting_counts() {
        let greets = backend(Behaviour::Greets).await;
        let greeted = greets.connect().await.unwrap();
        assert_eq!(&greeted.greeting, GREETING);
        assert!(greets.is_up());
        assert_eq!(greets.candidate().connections, 1);
        drop(greeted);
        assert_eq!(greets.candidate().connections, 0);
        let closes = backend(Behaviour::Closes).await;
        assert!(matches!(closes.connect().await, Err(BackendError::Io(_))));
        let stranger = backend(Behaviour::NotNbd).await;
        assert!(matches!(stranger.connect().await, Err(BackendError::NotNbd)));
        let silent = backend(Behaviour::Silent).await;
        assert!(matches!(silent.connect().await, Err(BackendError::Timeout)));
        for failed in [closes, stranger, silent] {
            assert!(!failed.is_up() && failed.candidate().connections == 0);
        }
    }

    #[tokio::test]
    async fn dead_addresses_of_a_host_name_are_skipped() {
        let (hangs, greets) = (backend(Behaviour::Silent).await, backend(Behaviour::Greets).await);
        let drops = SilentAddress::new();
        let found = [hangs.name(), greets.name()].map(|name| name.parse().unwrap());
        let found = [&found[..1], &[drops.address], &found[1..]].concat();
        let connector = Connector::new(move |_| ready(Ok(found.clone())));
        let backend = Backend::through(connector, &"balancers.test:10809".parse().unwrap());
        let greeted = backend.connect().await.unwrap();
        assert_eq!(greeted.stream.peer_addr().unwrap().to_string(), greets.name());
    }
}
