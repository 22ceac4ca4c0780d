//! The server side of the takeover socket. A peer is either a new process that wants to take over,
//! or an old process with remaining clients.

use std::io;
use std::net::SocketAddr;
use std::os::fd::{AsFd as _, BorrowedFd, OwnedFd};

use nbd_front::Takeover;
use nbd_rpc::known_cluster::{KnownCluster, id_to_wire};
use nbd_service::Shutdown;
use parking_lot::Mutex;
use tokio::net::{TcpListener, UnixListener};
use tokio::sync::watch;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use super::channel::{Channel, ChannelError, Kind, Message};
use super::hand_off::{CAPABILITIES, Successor, adopt};
use super::{ClusterIdentity, REPLY_TIMEOUT, ServingState, TAKE_TIMEOUT};

/// The sockets and state that a running process needs for a takeover.
#[derive(Debug)]
pub(crate) struct Predecessor {
    /// The socket that successors connect to.
    takeover: UnixListener,
    /// `None` while draining. The kernel refuses connections only after every copy of the socket is
    /// closed.
    nbd: Mutex<Option<OwnedFd>>,
    nbd_address: SocketAddr,
    http: OwnedFd,
    identity: ClusterIdentity,
    cluster: KnownCluster,
    adopter: Takeover,
    state: watch::Receiver<ServingState>,
    /// Cancelled when a drain begins.
    draining: CancellationToken,
    shutdown: Shutdown,
}

/// Why an exchange on the takeover socket failed.
#[derive(Debug, thiserror::Error)]
enum HandshakeError {
    #[error(transparent)]
    Channel(ChannelError),
    #[error("the peer belongs to another cluster")]
    OtherCluster,
    #[error("the peer sent an unexpected message")]
    UnexpectedMessage,
    #[error("the peer disconnected before it was ready")]
    Disconnected,
    #[error("the peer timed out")]
    Timeout,
    #[error("cannot accept the peer's clients while stopping")]
    Stopping,
    #[error("cannot provide an NBD listener to the peer: {0}")]
    Listen(#[source] io::Error),
}

impl From<ChannelError> for HandshakeError {
    fn from(error: ChannelError) -> Self {
        use io::ErrorKind::{BrokenPipe, ConnectionReset};
        match &error {
            // A peer that dies before it has read a message causes no clean end of the stream.
            ChannelError::Io(cause) if matches!(cause.kind(), BrokenPipe | ConnectionReset) => {
                Self::Disconnected
            }
            _ => Self::Channel(error),
        }
    }
}

impl Predecessor {
    /// Duplicates the NBD and HTTP listeners for a successor that connects to `takeover`.
    pub(crate) fn new(
        (takeover, nbd, http): (UnixListener, &TcpListener, &TcpListener),
        identity: ClusterIdentity,
        cluster: KnownCluster,
        adopter: Takeover,
        state: watch::Receiver<ServingState>,
        draining: CancellationToken,
        shutdown: Shutdown,
    ) -> io::Result<Self> {
        let nbd_address = nbd.local_addr()?;
        let copy = |listener: &TcpListener| listener.as_fd().try_clone_to_owned();
        let (nbd, http) = (Mutex::new(Some(copy(nbd)?)), copy(http)?);
        Ok(Self {
            takeover,
            nbd,
            nbd_address,
            http,
            identity,
            cluster,
            adopter,
            state,
            draining,
            shutdown,
        })
    }

    /// Handles peers one at a time until one takes over and starts accepting. Drop `self`
    /// afterwards to close its copies of the listening sockets.
    pub(crate) async fn successor(&self) -> Successor {
        let successor = self.wait_for_successor();
        tokio::pin!(successor);
        tokio::select! {
            successor = &mut successor => return successor,
            () = self.draining.cancelled() => {}
        }
        // A draining process refuses connections, but can still hand off its clients.
        drop(self.nbd.lock().take());
        successor.await
    }

    async fn wait_for_successor(&self) -> Successor {
        loop {
            let stream = match self.takeover.accept().await {
                Ok((stream, _)) => stream,
                Err(error) => {
                    warn!(%error, "cannot accept a successor");
                    tokio::time::sleep(REPLY_TIMEOUT).await;
                    continue;
                }
            };
            let answered = match Channel::new(stream) {
                Ok(channel) => self.handle_peer(channel).await,
                Err(error) => Err(error.into()),
            };
            match answered {
                Ok(Some(successor)) => return successor,
                Ok(None) => {}
                Err(reason) => warn!(%reason, "takeover failed"),
            }
        }
    }

    /// Handles one peer. Returns `None` if the peer offers clients instead of taking over.
    async fn handle_peer(&self, mut channel: Channel) -> Result<Option<Successor>, HandshakeError> {
        let first = receive(&mut channel, REPLY_TIMEOUT).await;
        if let Err(HandshakeError::Channel(error @ ChannelError::Version(_))) = &first {
            // Without a reply, the peer could report only a closed connection.
            refuse(&channel, &error.to_string()).await?;
        }
        let first = first?;
        if !matches!(first.kind, Kind::Hello | Kind::Clients) {
            return Err(HandshakeError::UnexpectedMessage);
        }
        if first.body != self.identity.0 {
            let why = "it serves another cluster, or one with another number of shards";
            refuse(&channel, why).await?;
            return Err(HandshakeError::OtherCluster);
        }
        if first.kind == Kind::Hello {
            return self.transfer_listeners(channel).await.map(Some);
        }
        if self.draining.is_cancelled() {
            refuse(&channel, "it is told to stop").await?;
            return Err(HandshakeError::Stopping);
        }
        info!("adopting remaining clients of another load balancer");
        send(&channel, Kind::Take, &CAPABILITIES, &[]).await?;
        let (stop, state) = (self.shutdown.started(), self.state.clone());
        self.shutdown.spawn(adopt(channel, self.adopter.clone(), stop, state));
        Ok(None)
    }

    /// Sends the listeners to a new process, and completes the takeover when that process is ready.
    async fn transfer_listeners(&self, mut channel: Channel) -> Result<Successor, HandshakeError> {
        info!("another load balancer prepares to take over");
        let nbd = self.nbd.lock().as_ref().map(OwnedFd::try_clone).transpose();
        let nbd = match nbd.map_err(HandshakeError::Listen)? {
            Some(nbd) => nbd,
            None => {
                let address = self.nbd_address.to_string();
                let listener = nbd_net::listen("NBD", &address).await;
                let listener = listener.and_then(|listener| listener.as_fd().try_clone_to_owned());
                listener.map_err(HandshakeError::Listen)?
            }
        };
        let id = id_to_wire(self.cluster.id());
        send(&channel, Kind::Listeners, id.as_bytes(), &[nbd.as_fd(), self.http.as_fd()]).await?;
        // The successor has its own copy. This copy must not keep the port open.
        drop(nbd);
        let take = receive(&mut channel, TAKE_TIMEOUT).await?;
        if take.kind != Kind::Take {
            return Err(HandshakeError::UnexpectedMessage);
        }
        send(&channel, Kind::Yours, &[], &[self.takeover.as_fd()]).await?;
        Ok(Successor::new(channel, &take))
    }
}

async fn receive(
    channel: &mut Channel,
    within: std::time::Duration,
) -> Result<Message, HandshakeError> {
    match timeout(within, channel.receive()).await {
        Ok(Ok(Some(message))) => Ok(message),
        Ok(Ok(None)) => Err(HandshakeError::Disconnected),
        Ok(Err(error)) => Err(error.into()),
        Err(_) => Err(HandshakeError::Timeout),
    }
}

async fn send(
    channel: &Channel,
    kind: Kind,
    body: &[u8],
    fds: &[BorrowedFd<'_>],
) -> Result<(), HandshakeError> {
    let sent = timeout(REPLY_TIMEOUT, channel.send(kind, body, fds)).await;
    Ok(sent.map_err(|_| HandshakeError::Timeout)??)
}

async fn refuse(channel: &Channel, why: &str) -> Result<(), HandshakeError> {
    send(channel, Kind::Refused, why.as_bytes(), &[]).await
}
