//! The node's port for other processes. The first byte of a connection selects gRPC, a relay or
//! TLS. With TLS, the handshake (ALPN) selects gRPC or a relay.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use nbd_relay::PREAMBLE;
use nbd_rpc::{NodeConnection, Security};
use nbd_service::tasks;
use nbd_tls::Protocol;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Semaphore, mpsc};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tracing::{debug, warn};

use crate::sessions::relay_service::RelayService;

/// Maximum number of connections that wait for their first byte, their handshake or the gRPC
/// server. Well-behaved peers send the first byte at once.
const UNDECIDED_MAX: usize = 4096;

/// Timeout for the first byte of a connection and its TLS handshake.
const ADMISSION_MAX: Duration = Duration::from_secs(10);

/// Capacity of the queue of connections for the gRPC server.
const GRPC_QUEUE_MAX: usize = 16;

/// Delay after a failed `accept`, for example when file descriptors run out.
const ACCEPT_RETRY: Duration = Duration::from_millis(100);

/// The connections for the gRPC server.
pub type GrpcConnections = ReceiverStream<io::Result<NodeConnection>>;

/// Accepts connections, and dispatches them to the gRPC server or the relay service.
#[derive(Debug)]
pub struct NodePort {
    listener: TcpListener,
    security: Security,
    relays: RelayService,
    grpc_connections: mpsc::Sender<io::Result<NodeConnection>>,
    undecided: Arc<Semaphore>,
}

impl NodePort {
    /// Returns the port, which the caller must [run](Self::run), and the stream of gRPC
    /// connections.
    pub fn new(
        listener: TcpListener,
        security: Security,
        relays: RelayService,
    ) -> (Self, GrpcConnections) {
        let (grpc_connections, incoming) = mpsc::channel(GRPC_QUEUE_MAX);
        let undecided = Arc::new(Semaphore::new(UNDECIDED_MAX));
        (
            Self { listener, security, relays, grpc_connections, undecided },
            ReceiverStream::new(incoming),
        )
    }

    /// Runs until `stop` is cancelled, or the gRPC server has ended.
    pub async fn run(self, stop: CancellationToken) {
        loop {
            let accepted = tokio::select! {
                () = stop.cancelled() => return,
                () = self.grpc_connections.closed() => return,
                accepted = self.listener.accept() => accepted,
            };
            match accepted {
                Ok((stream, _)) => self.dispatch(stream),
                Err(error) => {
                    warn!(%error, "cannot accept a connection on the gRPC port");
                    tokio::time::sleep(ACCEPT_RETRY).await;
                }
            }
        }
    }

    fn dispatch(&self, stream: TcpStream) {
        let Ok(permit) = Arc::clone(&self.undecided).try_acquire_owned() else {
            debug!(limit = UNDECIDED_MAX, "too many silent connections: closed a new one");
            return;
        };
        let (relays, grpc_connections) = (self.relays.clone(), self.grpc_connections.clone());
        let security = self.security.clone();
        tasks::spawn(async move {
            match tokio::time::timeout(ADMISSION_MAX, admit(&security, stream)).await {
                Ok(Some((connection, Protocol::Relay))) => relays.spawn(connection),
                Ok(Some((connection, _))) => _ = grpc_connections.send(Ok(connection)).await,
                Ok(None) | Err(_) => {}
            }
            drop(permit);
        });
    }
}

/// Returns the connection and its protocol, or `None` if it has ended or is refused.
async fn admit(security: &Security, stream: TcpStream) -> Option<(NodeConnection, Protocol)> {
    let mut first = [0];
    stream.peek(&mut first).await.ok().filter(|count| *count > 0)?;
    let connection = security.accept(stream, first[0]).await?;
    let plain = if first[0] == PREAMBLE[0] { Protocol::Relay } else { Protocol::Grpc };
    let protocol = connection.stream().protocol().unwrap_or(plain);
    Some((connection, protocol))
}
