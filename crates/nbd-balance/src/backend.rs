//! A backend is one load balancer. This module tracks its health and its connection count.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};

use nbd_net::Connector;
use nbd_service::HostPort;
use nbd_splice::set_options;
use tokio::io::AsyncReadExt as _;
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tracing::{debug, info, warn};

use crate::choice::Candidate;
use crate::limits::{GREETING_BYTES, GREETING_MAX, LOOK_INTERVAL};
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
pub(crate) struct Greeted {
    pub(crate) stream: TcpStream,
    /// The greeting, which must be forwarded to the client.
    pub(crate) greeting: [u8; GREETING_BYTES],
    pub(crate) place: Place,
}

/// Counts one connection of a backend until dropped.
#[derive(Debug)]
pub(crate) struct Place {
    backend: Arc<Backend>,
}

/// Why connecting to a backend failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Unfit {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error("it does not greet in time")]
    Silent,
    #[error("what it says is no NBD server's greeting")]
    Stranger,
}

impl Backend {
    pub(crate) fn new(at: &HostPort) -> Arc<Self> {
        // Do not fall back to cached addresses. A stale address may now belong to another cluster,
        // and NBD cannot detect that.
        Self::through(Connector::without_memory(), at)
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
    pub(crate) fn note_chosen(&self, number: u64) {
        self.chosen.store(number, Ordering::Relaxed);
    }

    /// Counts a new connection. Counting starts before the greeting, so that simultaneous clients
    /// spread over the backends.
    pub(crate) fn enter(self: &Arc<Self>) -> Place {
        let connections = self.connections.fetch_add(1, Ordering::Relaxed) + 1;
        self.metrics.connections(connections);
        Place { backend: Arc::clone(self) }
    }

    /// Connects, and waits for the greeting.
    pub(crate) async fn greet(self: &Arc<Self>) -> Result<Greeted, Unfit> {
        let place = self.enter();
        let (stream, greeting) = self.ask().await?;
        Ok(Greeted { stream, greeting, place })
    }

    async fn ask(&self) -> Result<(TcpStream, [u8; GREETING_BYTES]), Unfit> {
        let asked = timeout(GREETING_MAX, self.connector.reach(&self.name, greeting));
        let asked = asked.await.map_err(|_| Unfit::Silent).and_then(|asked| asked);
        self.note(&asked);
        asked
    }

    fn note<T>(&self, asked: &Result<T, Unfit>) {
        let up = asked.is_ok();
        self.metrics.up(up);
        match (self.up.swap(up, Ordering::Relaxed), asked) {
            (false, Ok(_)) => info!(backend = self.name, "it greets"),
            (true, Err(error)) => warn!(backend = self.name, %error, "it does not greet any more"),
            (false, Err(error)) => debug!(backend = self.name, %error, "it does not greet"),
            (true, Ok(_)) => {}
        }
    }

    /// Checks the backend periodically until `stop` is cancelled. Calls `greeted` after each
    /// successful check.
    pub(crate) async fn look(self: Arc<Self>, stop: CancellationToken, greeted: impl Fn()) {
        let looking = async {
            loop {
                if self.ask().await.is_ok() {
                    greeted();
                }
                tokio::time::sleep(LOOK_INTERVAL).await;
            }
        };
        stop.run_until_cancelled(looking).await;
    }
}

/// Connects to one address and waits for the greeting. Connecting alone proves nothing, because the
/// kernel also accepts connections for a frozen process.
async fn greeting(address: SocketAddr) -> Result<(TcpStream, [u8; GREETING_BYTES]), Unfit> {
    let mut stream = TcpStream::connect(address).await?;
    set_options(&stream)?;
    let mut greeting = [0; GREETING_BYTES];
    stream.read_exact(&mut greeting).await?;
    if greeting.starts_with(MAGIC) { Ok((stream, greeting)) } else { Err(Unfit::Stranger) }
}

impl Place {
    pub(crate) fn backend(&self) -> &Backend {
        &self.backend
    }
}

impl Drop for Place {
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
    pub(crate) enum Habit {
        /// Greets at once.
        Greets,
        /// Greets after this many milliseconds.
        Late(u64),
        /// Accepts and sends nothing, like a frozen process.
        Silent,
        /// Accepts and closes, like a server at its connection limit.
        Closes,
        /// Speaks another protocol.
        Stranger,
    }

    /// Starts a test server and returns its backend. The server ends with the test's runtime.
    pub(crate) async fn backend(habit: Habit) -> Arc<Backend> {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let backend = Backend::new(&address.to_string().parse().unwrap());
        tokio::spawn(async move {
            loop {
                let (mut stream, _) = listener.accept().await.unwrap();
                tokio::spawn(async move {
                    match habit {
                        Habit::Greets => stream.write_all(GREETING).await.unwrap(),
                        Habit::Late(ms) => {
                            tokio::time::sleep(Duration::from_millis(ms)).await;
                            let _ = stream.write_all(GREETING).await;
                        }
                        Habit::Silent => {}
                        Habit::Closes => return,
                        Habit::Stranger => {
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
        let greets = backend(Habit::Greets).await;
        let greeted = greets.greet().await.unwrap();
        assert_eq!(&greeted.greeting, GREETING);
        assert!(greets.is_up());
        assert_eq!(greets.candidate().connections, 1);
        drop(greeted);
        assert_eq!(greets.candidate().connections, 0);
        let closes = backend(Habit::Closes).await;
        assert!(matches!(closes.greet().await, Err(Unfit::Io(_))));
        let stranger = backend(Habit::Stranger).await;
        assert!(matches!(stranger.greet().await, Err(Unfit::Stranger)));
        let silent = backend(Habit::Silent).await;
        assert!(matches!(silent.greet().await, Err(Unfit::Silent)));
        for unfit in [closes, stranger, silent] {
            assert!(!unfit.is_up() && unfit.candidate().connections == 0);
        }
    }

    #[tokio::test]
    async fn one_name_leads_to_several_of_which_some_are_down() {
        let (hangs, greets) = (backend(Habit::Silent).await, backend(Habit::Greets).await);
        let drops = SilentAddress::new();
        let found = [hangs.name(), greets.name()].map(|name| name.parse().unwrap());
        let found = [&found[..1], &[drops.address], &found[1..]].concat();
        let connector = Connector::new(move |_| ready(Ok(found.clone())));
        let backend = Backend::through(connector, &"balancers.test:10809".parse().unwrap());
        let greeted = backend.greet().await.unwrap();
        assert_eq!(greeted.stream.peer_addr().unwrap().to_string(), greets.name());
    }
}
