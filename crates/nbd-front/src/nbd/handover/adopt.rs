//! Taking in clients of another process.

use std::io;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::sync::Arc;

use bytes::BytesMut;
use nbd_net::canonical;
use nbd_proto::{ExportName, Negotiated};
use nbd_splice::Unsent;
use tokio::net::TcpStream;
use tracing::{Instrument as _, info_span};

use super::super::Front;
use super::super::attach::{self, Origin, session_meter};
use super::super::connections::{Connections, Place};
use super::super::listener::spawn_connection;
use super::super::session::Attached;
use super::super::splice::Backend;
use super::OfferKind;
use super::parcel::{MalformedSnapshot, Parcel};
use super::spliced::SplicedParcel;
use crate::shard_client::{ClientAt, SessionClient};

/// Takes in clients that another process offers. Clones are the same.
#[derive(Debug, Clone)]
pub struct Adopter {
    front: Arc<Front>,
    connections: Connections,
}

/// A client that can be served here. It is not yet: nothing was read, written or logged.
#[derive(Debug)]
pub struct Adopted {
    stream: TcpStream,
    peer: SocketAddr,
    how: How,
    place: Place,
    front: Arc<Front>,
}

/// What is known of the client, by how it is served.
#[derive(Debug)]
enum How {
    Session { input: BytesMut, negotiated: Negotiated, client: Box<SessionClient> },
    Spliced { export: ExportName, backend: Backend, unsent: Unsent },
}

/// Why a client cannot be served here.
#[derive(Debug, thiserror::Error)]
pub enum NotAdopted {
    /// It is not known what it is.
    #[error(transparent)]
    Malformed(#[from] MalformedSnapshot),
    /// There are more or fewer sockets than it takes.
    #[error("{0} sockets came with it")]
    Sockets(usize),
    /// Its volume's shard is not served here.
    #[error("its shard is not served here")]
    OtherShard,
    /// There are as many connections as there may be.
    #[error("there is no place for another connection")]
    Full,
    /// What came is no connected socket; its client may have left.
    #[error("its socket cannot be used: {0}")]
    Socket(#[from] io::Error),
}

fn usable(socket: OwnedFd) -> io::Result<TcpStream> {
    let stream = std::net::TcpStream::from(socket);
    stream.set_nonblocking(true)?;
    TcpStream::from_std(stream)
}

impl Adopter {
    /// Takes them in beside these connections, and within their bound.
    #[must_use]
    pub const fn new(front: Arc<Front>, connections: Connections) -> Self {
        Self { front, connections }
    }

    /// Looks at a client that is offered, without touching it.
    ///
    /// # Errors
    /// It cannot be served here.
    pub fn look(
        &self,
        kind: OfferKind,
        parcel: &[u8],
        sockets: Vec<OwnedFd>,
    ) -> Result<Adopted, NotAdopted> {
        match kind {
            OfferKind::Session => self.look_at_session(parcel, sockets),
            OfferKind::Spliced => self.look_at_spliced(parcel, sockets),
        }
    }

    fn look_at_session(&self, parcel: &[u8], sockets: Vec<OwnedFd>) -> Result<Adopted, NotAdopted> {
        let Parcel { id, epoch, next_seq, volume, negotiated, input } = Parcel::decode(parcel)?;
        let [socket] = exactly(sockets)?;
        let shard = self.front.shards.get(&volume.shard()).ok_or(NotAdopted::OtherShard)?;
        let stream = usable(socket)?;
        let peer = canonical(stream.peer_addr()?);
        // The other process does not say when the client came to it.
        let at = ClientAt::now(&peer);
        let session = (id, epoch, next_seq);
        let client = Box::new(SessionClient::resumed(shard.clone(), volume, at, session));
        let input = BytesMut::from(&input[..]);
        self.adopted(stream, peer, How::Session { input, negotiated, client })
    }

    fn look_at_spliced(&self, parcel: &[u8], sockets: Vec<OwnedFd>) -> Result<Adopted, NotAdopted> {
        let SplicedParcel { volume, export, at, unsent } = SplicedParcel::decode(parcel)?;
        let [client, server] = exactly(sockets)?;
        let shard = self.front.shards.get(&volume.shard()).ok_or(NotAdopted::OtherShard)?;
        let (stream, server) = (usable(client)?, usable(server)?);
        let peer = canonical(stream.peer_addr()?);
        let backend = Backend::adopted(server, at, volume, shard);
        self.adopted(stream, peer, How::Spliced { export, backend, unsent })
    }

    fn adopted(
        &self,
        stream: TcpStream,
        peer: SocketAddr,
        how: How,
    ) -> Result<Adopted, NotAdopted> {
        let place = self.connections.enter().ok_or(NotAdopted::Full)?;
        Ok(Adopted { stream, peer, how, place, front: Arc::clone(&self.front) })
    }
}

fn exactly<const COUNT: usize>(sockets: Vec<OwnedFd>) -> Result<[OwnedFd; COUNT], NotAdopted> {
    sockets.try_into().map_err(|sockets: Vec<_>| NotAdopted::Sockets(sockets.len()))
}

impl Adopted {
    /// Serves it from now on: the other process must have been told that it is taken, and be unable
    /// to take it back.
    pub fn serve(self) {
        // The options of the socket came with it.
        let Self { stream, peer, how, place, front } = self;
        let origin = Origin { number: place.number, peer };
        let span = info_span!("connection", id = origin.number, %peer, adopted = true);
        let shared = Arc::clone(&front);
        match how {
            How::Session { input, negotiated, client } => {
                let export = negotiated.export.name.as_str();
                let meter = session_meter(&client, origin, export, &front);
                let client = *client;
                let attached = Attached { stream, input, negotiated, client, meter, front };
                spawn_connection(&shared, place, span, attach::resume(attached));
            }
            How::Spliced { export, backend, unsent } => {
                let meter = backend.meter(origin, export.as_str(), &front);
                let session = info_span!("session", %export);
                let serve = async move {
                    backend.serve(stream, unsent, &front, &meter, export.as_str()).await;
                };
                spawn_connection(&shared, place, span, serve.instrument(session));
            }
        }
    }
}
