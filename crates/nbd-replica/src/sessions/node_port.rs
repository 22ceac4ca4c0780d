//! The node's port for other processes. The first byte of a connection selects gRPC or a relay.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use nbd_relay::PREAMBLE;
use nbd_service::tasks;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Semaphore, mpsc};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tracing::{debug, warn};

use crate::sessions::relay_service::RelayService;

/// Maximum number of connections that wait for their first byte or for the gRPC server.
/// Well-behaved peers send the first byte at once.
const UNDECIDED_MAX: usize = 4096;

/// Timeout for the first byte of a connection.
const FIRST_BYTE_MAX: Duration = Duration::from_secs(10);

/// Capacity of the queue of connections for the gRPC server.
const GRPC_QUEUE_MAX: usize = 16;

/// Delay after a failed `accept`, for example when file descriptors run out.
const ACCEPT_RETRY: Duration = Duration::from_millis(100);

/// The connections for the gRPC server.
pub(crate) type GrpcConnections = ReceiverStream<io::Result<TcpStream>>;

/// Accepts connections, and dispatches them to the gRPC server or the relay service.
#[derive(Debug)]
pub(crate) struct NodePort {
    listener: TcpListener,
    relays: RelayService,
    grpc_connections: mpsc::Sender<io::Result<TcpStream>>,
    undecided: Arc<Semaphore>,
}

impl NodePort {
    /// Returns the port, which the caller must [run](Self::run), and the stream of gRPC
    /// connections.
    pub(crate) fn new(listener: TcpListener, relays: RelayService) -> (Self, GrpcConnections) {
        let (grpc_connections, incoming) = mpsc::channel(GRPC_QUEUE_MAX);
        let undecided = Arc::new(Semaphore::new(UNDECIDED_MAX));
        (Self { listener, relays, grpc_connections, undecided }, ReceiverStream::new(incoming))
    }

    /// Runs until `stop` is cancelled, or the gRPC server has ended.
    pub(crate) async fn run(self, stop: CancellationToken) {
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
        tasks::spawn(async move {
            let is_relay = match tokio::time::timeout(FIRST_BYTE_MAX, first_byte(&stream)).await {
                Ok(Ok(Some(first))) => first == PREAMBLE[0],
                _ => return,
            };
            if is_relay {
                relays.spawn(stream);
            } else if stream.set_nodelay(true).is_ok() {
                let _ = grpc_connections.send(Ok(stream)).await;
            }
            drop(permit);
        });
    }
}

/// Peeks at the first byte. Returns `None` if the peer has closed the connection.
async fn first_byte(stream: &TcpStream) -> io::Result<Option<u8>> {
    let mut first = [0];
    Ok((stream.peek(&mut first).await? > 0).then_some(first[0]))
}
