//! Errors of the test client.

use std::io;

use nbd_proto::{
    ClientEvent, ClientHandshakeError, ExportNameError, NbdError, ReplyError, RequestTooLong,
};

use super::Reply;

/// Why an operation of an [`NbdClient`](crate::NbdClient) failed.
#[derive(Debug, thiserror::Error)]
pub enum ClientError {
    /// The connection was refused or reset, or timed out.
    #[error("socket I/O failed")]
    Io(#[from] io::Error),
    #[error("the server closed the connection")]
    Closed,
    #[error("invalid export name")]
    ExportName(#[from] ExportNameError),
    /// The server broke the protocol in the handshake.
    #[error("the handshake failed")]
    Handshake(#[from] ClientHandshakeError),
    /// The server refused an option.
    #[error("option {option} refused with {error:#x}: {message}")]
    Refused {
        option: u32,
        /// The error code in the reply.
        error: u32,
        message: String,
    },
    /// The handshake produced an event that does not match its goal.
    #[error("unexpected handshake event: {0:?}")]
    UnexpectedEvent(Box<ClientEvent>),
    /// The request's length does not fit the negotiated header. Nothing was sent.
    #[error("the request is too long")]
    TooLong(#[from] RequestTooLong),
    /// The server broke the protocol in a reply.
    #[error("invalid reply")]
    Reply(#[from] ReplyError),
    #[error("a reply to cookie {0}, which is not in flight")]
    UnknownCookie(u64),
    /// A piece of a read overlaps another piece, or lies outside the requested range.
    #[error("content of {len} bytes at {offset} overlaps other content or is outside the read")]
    Misplaced { offset: u64, len: u64 },
    /// A successful read reply did not contain all requested bytes.
    #[error("a read of {len} bytes was answered with {received}")]
    Incomplete { len: u64, received: u64 },
    /// The type of the reply does not match the request.
    #[error("unexpected reply type: {0:?}")]
    UnexpectedReply(Reply),
    /// The server answered the request with an error.
    #[error(transparent)]
    Error(ErrorReply),
}

/// An error reply to one request.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{error}: {message}")]
pub struct ErrorReply {
    pub error: NbdError,
    /// The server's text; empty in simple replies.
    pub message: String,
    /// Offset of the error in the export, if the server reported one.
    pub offset: Option<u64>,
}

impl ClientError {
    /// The NBD error code, if this is an error reply.
    pub fn nbd_error(&self) -> Option<NbdError> {
        match self {
            Self::Error(reply) => Some(reply.error),
            _ => None,
        }
    }
}
