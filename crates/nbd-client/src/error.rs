//! Errors of connections and requests.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use nbd_proto::constants::option_reply;
use nbd_proto::{ClientHandshakeError, ErrorReply, ExchangeError, NbdError, RequestTooLong};
use nbd_tls::{Reason, Refusal};

/// Why a connection could not be opened.
#[derive(Debug, thiserror::Error)]
pub enum ConnectError {
    #[error(transparent)]
    Io(io::Error),
    /// The TLS handshake failed, or one side refused the other's certificate.
    #[error("TLS failed: {0}")]
    Tls(Box<Refusal>),
    #[error("TLS is not supported on a Unix socket")]
    TlsNeedsTcp,
    /// The server closed the connection in the middle of the handshake.
    #[error("the server closed the connection")]
    Closed,
    /// The handshake timed out.
    #[error("the server did not answer within {0:?}")]
    TimedOut(Duration),
    /// The server violated the protocol.
    #[error(transparent)]
    Handshake(#[from] ClientHandshakeError),
    /// The server refused the export.
    #[error("the server refused the request: {}", refused(*.error, .message))]
    Refused {
        /// One of [`nbd_proto::constants::option_reply`], or another with the error bit set.
        error: u32,
        /// The server's text; may be empty.
        message: String,
    },
    /// The server's reply does not match the option that was sent.
    #[error("the server sent an unexpected reply during the handshake")]
    UnexpectedReply,
}

/// Why a request failed.
#[derive(Debug, Clone, thiserror::Error)]
pub enum Error {
    /// The server replied with an error. The connection stays usable.
    #[error(transparent)]
    Refused(#[from] ErrorReply),
    /// The connection was lost before the reply. The request may have taken effect.
    #[error(transparent)]
    Lost(#[from] Arc<ConnectionLost>),
    /// The length does not fit into the negotiated header. Nothing was sent.
    #[error(transparent)]
    TooLong(#[from] RequestTooLong),
}

/// Why a connection ended.
#[derive(Debug, thiserror::Error)]
pub enum ConnectionLost {
    #[error("the connection failed: {0}")]
    Io(#[from] io::Error),
    #[error("the server closed the connection")]
    Closed,
    /// No in-flight request made progress for this long.
    #[error("the server did not answer within {0:?}: check `nbdctl health`, and the link's MTU")]
    TimedOut(Duration),
    #[error("the server violated the protocol: {0}")]
    Protocol(#[from] ExchangeError),
}

fn refused(error: u32, message: &str) -> String {
    if !message.is_empty() {
        return message.to_owned();
    }
    match error {
        option_reply::ERR_UNKNOWN => "no such export".to_owned(),
        option_reply::ERR_POLICY => "not allowed".to_owned(),
        option_reply::ERR_TLS_REQD => "TLS is required".to_owned(),
        option_reply::ERR_SHUTDOWN => "the server is shutting down".to_owned(),
        other => format!("error {other:#x}"),
    }
}

impl From<Refusal> for ConnectError {
    fn from(refusal: Refusal) -> Self {
        Self::Tls(Box::new(refusal))
    }
}

/// With TLS 1.3, the server's refusal of a certificate arrives as the error of the first read.
impl From<io::Error> for ConnectError {
    fn from(error: io::Error) -> Self {
        Refusal::of(&error).map_or(Self::Io(error), Self::from)
    }
}

impl ConnectError {
    /// Whether a retry may succeed.
    pub fn is_transient(&self) -> bool {
        match self {
            Self::Io(_) | Self::Closed | Self::TimedOut(_) => true,
            // The server is temporarily unavailable, for example during an election.
            Self::Refused { error, .. } => {
                matches!(*error, option_reply::ERR_SHUTDOWN | option_reply::ERR_PLATFORM)
            }
            Self::Tls(refusal) => refusal.reason == Reason::Closed,
            Self::Handshake(ClientHandshakeError::TlsRefused { error }) => {
                *error == option_reply::ERR_SHUTDOWN
            }
            Self::Handshake(_) | Self::TlsNeedsTcp | Self::UnexpectedReply => false,
        }
    }

    /// Whether the server reported that the export does not exist.
    pub fn is_unknown_export(&self) -> bool {
        matches!(self, Self::Refused { error: option_reply::ERR_UNKNOWN, .. })
    }
}

impl Error {
    /// Whether the request may succeed on a new connection.
    pub fn is_transient(&self) -> bool {
        match self {
            Self::Lost(lost) => !matches!(**lost, ConnectionLost::Protocol(_)),
            Self::Refused(refusal) => refusal.error == NbdError::Shutdown,
            Self::TooLong(_) => false,
        }
    }

    /// The error code, if the server replied with one.
    pub fn nbd_error(&self) -> Option<NbdError> {
        match self {
            Self::Refused(refusal) => Some(refusal.error),
            _ => None,
        }
    }
}
