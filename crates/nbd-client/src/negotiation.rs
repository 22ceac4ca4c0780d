//! Only the handshake, for a caller that gives the socket to the kernel or forwards requests.

use bytes::BytesMut;
use nbd_proto::option::InfoRequests;
use nbd_proto::{
    Attached, ClientEvent, ClientGoal, ClientHandshake, ClientOptions, ExportName, RemoteExport,
    ReplyStyle,
};
use nbd_tls::{Stream, Tls};
use tokio::io::AsyncReadExt as _;
use tokio::net::TcpStream;

use crate::error::ConnectError;
use crate::start_tls::{begin_handshake, send};

/// A connection in its handshake. By default it asks for no structured replies, because the kernel
/// does not know them. No call has a deadline of its own.
///
/// After [`ConnectError::Refused`], the caller may try another name. Other errors are final.
#[derive(Debug)]
pub struct Negotiation(Option<State>);

/// The extensions of the protocol that a connection uses.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Features {
    pub replies: ReplyStyle,
    /// Whether `base:allocation` is selected.
    pub allocation_context: bool,
}

#[derive(Debug)]
enum State {
    /// The server's greeting is unread.
    New { tcp: TcpStream, address: String, tls: Option<Tls>, features: Features },
    /// The server waits for the next option.
    Idle(Box<(Stream, ClientHandshake)>),
}

impl Negotiation {
    /// Takes a new connection to `address` (`host:port`). With `tls`, no name is sent unencrypted.
    pub fn new(tcp: TcpStream, address: &str, tls: Option<Tls>) -> Self {
        Self::with_features(tcp, address, tls, Features::default())
    }

    /// Like [`Self::new`], and asks for `features`. The server may grant fewer.
    pub fn with_features(
        tcp: TcpStream,
        address: &str,
        tls: Option<Tls>,
        features: Features,
    ) -> Self {
        Self(Some(State::New { tcp, address: address.to_owned(), tls, features }))
    }

    /// Sends `NBD_OPT_INFO`, and asks for the canonical name, the description and the locality.
    /// Attaches and creates nothing.
    ///
    /// # Errors
    /// The connection fails, or the server refuses or violates the protocol.
    pub async fn describe(&mut self, export: &ExportName) -> Result<RemoteExport, ConnectError> {
        match self.ask(ClientGoal::Info, export).await? {
            ClientEvent::Described(export) => Ok(export),
            _ => Err(ConnectError::UnexpectedReply),
        }
    }

    /// Sends `NBD_OPT_GO`. The next byte on the returned stream belongs to a request or its reply.
    ///
    /// # Errors
    /// The connection fails, or the server refuses or violates the protocol.
    pub async fn attach(self, export: &ExportName) -> Result<(Stream, RemoteExport), ConnectError> {
        self.go(export).await.map(|(stream, attached)| (stream, attached.export))
    }

    /// Like [`Self::attach`], and also returns what the server has granted.
    ///
    /// # Errors
    /// See [`Self::attach`].
    pub async fn go(mut self, export: &ExportName) -> Result<(Stream, Attached), ConnectError> {
        match (self.ask(ClientGoal::Go, export).await?, self.0) {
            (ClientEvent::Attached(attached), Some(State::Idle(idle))) => Ok((idle.0, attached)),
            _ => Err(ConnectError::UnexpectedReply),
        }
    }

    /// Sends `NBD_OPT_LIST`, and gives the name and the description of each export to `found`.
    ///
    /// # Errors
    /// As for [`Self::describe`]. An incomplete list ends with [`ConnectError::Refused`].
    pub async fn list(
        &mut self,
        found: impl FnMut(ExportName, String),
    ) -> Result<(), ConnectError> {
        self.ask_with(ClientGoal::List, &ExportName::default(), found).await.map(drop)
    }

    /// Ends the handshake, so that the server does not log a lost client.
    pub async fn abort(self) {
        if let Some(State::Idle(mut idle)) = self.0 {
            idle.1.abort();
            // The abort is a courtesy, so errors do not matter.
            let _ = send(&mut idle.0, &mut idle.1).await;
        }
    }

    async fn ask(
        &mut self,
        goal: ClientGoal,
        export: &ExportName,
    ) -> Result<ClientEvent, ConnectError> {
        self.ask_with(goal, export, |_, _| {}).await
    }

    async fn ask_with(
        &mut self,
        goal: ClientGoal,
        export: &ExportName,
        mut listed: impl FnMut(ExportName, String),
    ) -> Result<ClientEvent, ConnectError> {
        let (mut stream, mut handshake) = match self.0.take().ok_or(ConnectError::Closed)? {
            State::New { tcp, address, tls, features } => {
                let options = ClientOptions {
                    export: export.clone(),
                    goal,
                    replies: features.replies,
                    allocation_context: features.allocation_context,
                    info: InfoRequests {
                        name: true,
                        description: true,
                        block_size: false,
                        locality: true,
                    },
                };
                begin_handshake(tcp, &address, tls.as_ref(), options).await?
            }
            State::Idle(mut idle) => {
                idle.1.ask(goal, export.clone());
                *idle
            }
        };
        let mut input = BytesMut::new();
        let event = loop {
            let event = handshake.receive(&mut input)?;
            send(&mut stream, &mut handshake).await?;
            match event {
                Some(ClientEvent::Listed { name, description }) => listed(name, description),
                Some(event) => break event,
                None if stream.read_buf(&mut input).await? == 0 => {
                    return Err(ConnectError::Closed);
                }
                None => {}
            }
        };
        // A server sends nothing unasked, so no byte for the kernel can stay behind here.
        if !input.is_empty() {
            return Err(ConnectError::UnexpectedReply);
        }
        self.0 = Some(State::Idle(Box::new((stream, handshake))));
        match event {
            ClientEvent::Refused { error, message, .. } => {
                Err(ConnectError::Refused { error, message })
            }
            event => Ok(event),
        }
    }
}
