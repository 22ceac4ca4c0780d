//! Only the handshake, for a caller that gives the socket to the kernel afterwards.

use bytes::BytesMut;
use nbd_proto::option::InfoRequests;
use nbd_proto::{
    ClientEvent, ClientGoal, ClientHandshake, ClientOptions, ExportName, RemoteExport, ReplyStyle,
};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use crate::error::ConnectError;

/// A connection in its handshake. It asks for no structured replies, because the kernel does not
/// know them. No call has a deadline of its own.
///
/// After [`ConnectError::Refused`], the caller may try another name. Other errors are final.
#[derive(Debug)]
pub struct Negotiation {
    stream: TcpStream,
    input: BytesMut,
    /// The handshake, if it waits for the next option.
    idle: Option<ClientHandshake>,
    has_started: bool,
}

impl Negotiation {
    /// Takes a new connection, on which the server's greeting is still unread.
    pub fn new(stream: TcpStream) -> Self {
        Self { stream, input: BytesMut::new(), idle: None, has_started: false }
    }

    /// Sends `NBD_OPT_INFO`, and asks for the canonical name. Attaches and creates nothing.
    ///
    /// # Errors
    /// The connection fails, or the server refuses or violates the protocol.
    pub async fn describe(&mut self, export: &ExportName) -> Result<RemoteExport, ConnectError> {
        match self.ask(ClientGoal::Info, export).await? {
            ClientEvent::Described(export) => Ok(export),
            _ => Err(ConnectError::UnexpectedReply),
        }
    }

    /// Sends `NBD_OPT_GO`. The next byte on the returned socket belongs to a request or its reply.
    ///
    /// # Errors
    /// The connection fails, or the server refuses or violates the protocol.
    pub async fn attach(
        mut self,
        export: &ExportName,
    ) -> Result<(TcpStream, RemoteExport), ConnectError> {
        match self.ask(ClientGoal::Go, export).await? {
            // A server sends nothing before the first request, so no byte stays behind here.
            ClientEvent::Attached(attached) if self.input.is_empty() => {
                Ok((self.stream, attached.export))
            }
            _ => Err(ConnectError::UnexpectedReply),
        }
    }

    async fn ask(
        &mut self,
        goal: ClientGoal,
        export: &ExportName,
    ) -> Result<ClientEvent, ConnectError> {
        let mut handshake = match self.idle.take() {
            Some(mut handshake) => {
                handshake.ask(goal, export.clone());
                handshake
            }
            None if self.has_started => return Err(ConnectError::Closed),
            None => ClientHandshake::new(ClientOptions {
                export: export.clone(),
                goal,
                replies: ReplyStyle::Simple,
                allocation_context: false,
                info: InfoRequests { name: true, description: false, block_size: false },
            }),
        };
        self.has_started = true;
        loop {
            let event = handshake.receive(&mut self.input)?;
            self.stream.write_all(&handshake.take_output()).await?;
            if let Some(event) = event {
                self.idle = Some(handshake);
                return match event {
                    ClientEvent::Refused { error, message, .. } => {
                        Err(ConnectError::Refused { error, message })
                    }
                    event => Ok(event),
                };
            }
            if self.stream.read_buf(&mut self.input).await? == 0 {
                return Err(ConnectError::Closed);
            }
        }
    }
}
