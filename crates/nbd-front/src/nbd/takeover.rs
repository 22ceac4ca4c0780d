//! The new process's side of a takeover.

use std::io;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::sync::Arc;

use bytes::BytesMut;
use nbd_net::canonical;
use nbd_net::splice::Unsent;
use nbd_proto::{ExportName, Negotiated};
use tokio::net::TcpStream;
use tracing::{Instrument as _, info_span};

use super::Front;
use super::attach::{self, session_meter};
use super::connection::Attached;
use super::connection_limit::{ConnectionLimit, ConnectionOrigin, ConnectionPermit};
use super::handover::spliced::SplicedSnapshot;
use super::handover::{MalformedSnapshot, OfferKind, SessionSnapshot};
use super::listener::spawn_connection;
use super::splice::Backend;
use crate::shard_client::{ClientInfo, SessionClient};

/// Takes over the connections that another process offers. Clones share the state.
#[derive(Debug, Clone)]
pub struct Takeover {
    front: Arc<Front>,
    connections: ConnectionLimit,
}

/// A validated offer. Neither the socket nor the shard's log is touched before [`Self::serve`].
#[derive(Debug)]
pub struct PreparedConnection {
    stream: TcpStream,
    peer: SocketAddr,
    state: RestoredState,
    permit: ConnectionPermit,
    front: Arc<Front>,
}

/// The state restored from the snapshot.
#[derive(Debug)]
enum RestoredState {
    Session { input: BytesMut, negotiated: Negotiated, client: Box<SessionClient> },
    Spliced { export: ExportName, backend: Backend, unsent: Unsent },
}

/// Why a client cannot be served here.
#[derive(Debug, thiserror::Error)]
pub enum OfferError {
    #[error(transparent)]
    Malformed(#[from] MalformedSnapshot),
    /// The offer has the wrong number of sockets.
    #[error("wrong number of sockets in the offer: {0}")]
    Sockets(usize),
    #[error("the client's shard is not served here")]
    OtherShard,
    #[error("the connection limit is reached")]
    Full,
    /// The descriptor is not a connected socket. The client may have left.
    #[error("the client's socket cannot be used: {0}")]
    Socket(#[from] io::Error),
}

fn into_stream(socket: OwnedFd) -> io::Result<TcpStream> {
    let stream = std::net::TcpStream::from(socket);
    stream.set_nonblocking(true)?;
    TcpStream::from_std(stream)
}

impl Takeover {
    /// Connections that are taken over count against the limit of `connections`.
    #[must_use]
    pub const fn new(front: Arc<Front>, connections: ConnectionLimit) -> Self {
        Self { front, connections }
    }

    /// Validates an offer and prepares to serve it, without reading or writing its sockets.
    ///
    /// # Errors
    /// This process cannot serve the client.
    pub fn prepare(
        &self,
        kind: OfferKind,
        snapshot: &[u8],
        sockets: Vec<OwnedFd>,
    ) -> Result<PreparedConnection, OfferError> {
        match kind {
            OfferKind::Session => self.prepare_session(snapshot, sockets),
            OfferKind::Spliced => self.prepare_spliced(snapshot, sockets),
        }
    }

    fn prepare_session(
        &self,
        snapshot: &[u8],
        sockets: Vec<OwnedFd>,
    ) -> Result<PreparedConnection, OfferError> {
        let SessionSnapshot { id, epoch, next_seq, volume, may_wait, origin, negotiated, input } =
            SessionSnapshot::decode(snapshot)?;
        let [socket] = exactly(sockets)?;
        if let Some(origin) = origin {
            self.front.cluster.learn_split(origin);
        }
        let shard = origin.map_or_else(|| volume.creator(), |origin| origin.shard);
        let shard = self.front.shards.get(shard).ok_or(OfferError::OtherShard)?;
        let stream = into_stream(socket)?;
        let peer = canonical(stream.peer_addr()?);
        // The snapshot does not record when the client connected.
        let at = ClientInfo::now(&peer);
        let session = (id, epoch, next_seq);
        let mut client = Box::new(SessionClient::resumed(shard, volume, at, session));
        client.may_wait = may_wait;
        let input = BytesMut::from(&input[..]);
        self.admit(stream, peer, RestoredState::Session { input, negotiated, client })
    }

    fn prepare_spliced(
        &self,
        snapshot: &[u8],
        sockets: Vec<OwnedFd>,
    ) -> Result<PreparedConnection, OfferError> {
        let SplicedSnapshot { volume, export, at, unsent } = SplicedSnapshot::decode(snapshot)?;
        let [client, server] = exactly(sockets)?;
        // The shard only labels the connection, so a guess will do. Most families follow a name.
        let cluster = self.front.cluster.current();
        let (map, creator) = (cluster.shard_map(), volume.creator());
        let is_whole = map.nodes_of(creator).is_some() && map.splits_of(creator) == 0;
        let shard = if is_whole { creator } else { map.shard_of(export.as_bytes()) };
        let shard = self.front.shards.get(shard).ok_or(OfferError::OtherShard)?;
        let (stream, server) = (into_stream(client)?, into_stream(server)?);
        let peer = canonical(stream.peer_addr()?);
        let backend = Backend::taken_over(server, at, volume, &shard);
        self.admit(stream, peer, RestoredState::Spliced { export, backend, unsent })
    }

    fn admit(
        &self,
        stream: TcpStream,
        peer: SocketAddr,
        state: RestoredState,
    ) -> Result<PreparedConnection, OfferError> {
        let permit = self.connections.try_acquire().ok_or(OfferError::Full)?;
        Ok(PreparedConnection { stream, peer, state, permit, front: Arc::clone(&self.front) })
    }
}

fn exactly<const COUNT: usize>(sockets: Vec<OwnedFd>) -> Result<[OwnedFd; COUNT], OfferError> {
    sockets.try_into().map_err(|sockets: Vec<_>| OfferError::Sockets(sockets.len()))
}

impl PreparedConnection {
    /// Starts serving the client. The old process must already have been notified, and must be
    /// unable to take the client back.
    pub fn serve(self) {
        // The socket keeps the options that the old process set.
        let Self { stream, peer, state, permit, front } = self;
        let origin = ConnectionOrigin { number: permit.number, peer };
        let span = info_span!("connection", id = origin.number, %peer, adopted = true);
        let shared = Arc::clone(&front);
        match state {
            RestoredState::Session { input, negotiated, client } => {
                let export = negotiated.export.name.as_str();
                let meter = session_meter(&client, origin, export, &front);
                let (stream, client) = (stream.into(), *client);
                let attached = Attached { stream, input, negotiated, client, meter, front };
                spawn_connection(&shared, permit, span, attach::resume(attached));
            }
            RestoredState::Spliced { export, backend, unsent } => {
                let meter = backend.meter(origin, export.as_str(), &front);
                let session = info_span!("session", %export);
                let serve = async move {
                    backend.serve(stream, unsent, &front, &meter, export.as_str()).await;
                };
                spawn_connection(&shared, permit, span, serve.instrument(session));
            }
        }
    }
}
