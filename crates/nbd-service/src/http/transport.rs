//! The bytes of one HTTP connection, plain or encrypted. The client's first byte decides.
//!
//! The handshake runs inside the connection's first read. A slow client therefore occupies only its
//! own task, and never the loop that accepts connections.

use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use nbd_tls::{Certificate, FIRST_BYTE, Identity, Mode, Port, Reason, Stream, Tls};
use tokio::net::TcpStream;
use tracing::{debug, warn};

use super::log_limit::LogLimit;
use crate::tasks::BoxFuture;

/// How long a client may take from its first byte to the end of the TLS handshake.
const HANDSHAKE_DEADLINE: Duration = Duration::from_secs(10);

/// Refused handshakes that are logged in one second. Anybody can cause them.
const REFUSAL_LINES_MAX: u32 = 10;

/// The extension of a request that came over TLS. A plain request lacks it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Encrypted {
    /// The verified owner of the client's certificate. A client need not present one.
    pub peer: Option<Identity>,
}

/// The extension of a request whose client has presented this valid certificate.
#[derive(Debug, Clone)]
pub struct PeerCertificate(pub Arc<Certificate>);

/// Starts the transports of one server.
#[derive(Debug)]
pub(super) struct Acceptor {
    tls: Option<Tls>,
    refusals: Arc<LogLimit>,
}

pub(super) enum Transport {
    /// Waits for the first byte, or performs the handshake.
    Opening(BoxFuture<'static, io::Result<Stream>>),
    Open(Stream),
    Failed,
}

impl Acceptor {
    pub(super) fn new(tls: Option<Tls>) -> Self {
        Self { tls, refusals: Arc::new(LogLimit::new(REFUSAL_LINES_MAX, Duration::from_secs(1))) }
    }

    /// The transport sets `encrypted` after a handshake, before it yields the first byte.
    pub(super) fn start(
        &self,
        tcp: TcpStream,
        client: SocketAddr,
        encrypted: Arc<OnceLock<Option<PeerCertificate>>>,
    ) -> Transport {
        let Some(tls) = self.tls.clone().filter(|tls| tls.policy().http != Mode::Off) else {
            return Transport::Open(tcp.into());
        };
        let refusals = Arc::clone(&self.refusals);
        Transport::Opening(Box::pin(async move {
            let mut first = [0];
            if tcp.peek(&mut first).await? == 0 || first != [FIRST_BYTE] {
                return Ok(tcp.into());
            }
            let stream = handshake(&tls, tcp, client, &refusals).await?;
            encrypted.get_or_init(|| {
                stream.peer_certificate().map(|it| PeerCertificate(it.clone().into()))
            });
            Ok(stream)
        }))
    }
}

impl Transport {
    /// Returns the stream once it carries HTTP.
    pub(super) fn poll_open(&mut self, context: &mut Context<'_>) -> Poll<io::Result<&mut Stream>> {
        if let Self::Opening(opening) = self {
            let opened = ready!(opening.as_mut().poll(context));
            *self = Self::Failed;
            *self = Self::Open(opened?);
        }
        Poll::Ready(self.stream().ok_or_else(|| io::ErrorKind::NotConnected.into()))
    }

    /// `None` while nothing can have been written.
    pub(super) const fn stream(&mut self) -> Option<&mut Stream> {
        match self {
            Self::Open(stream) => Some(stream),
            Self::Opening(_) | Self::Failed => None,
        }
    }
}

async fn handshake(
    tls: &Tls,
    tcp: TcpStream,
    client: SocketAddr,
    refusals: &LogLimit,
) -> io::Result<Stream> {
    let accepted = tokio::time::timeout(HANDSHAKE_DEADLINE, tls.accept(tcp, Port::Http)).await;
    let Ok(accepted) = accepted else {
        debug!(%client, "TLS handshake timed out");
        return Err(io::ErrorKind::TimedOut.into());
    };
    accepted.map_err(|reason| {
        // Browsers open spare connections, and close them unused.
        if reason.reason == Reason::Closed {
            debug!(%client, %reason, "HTTPS client left");
        } else if let Some(omitted_lines) = refusals.admit() {
            warn!(%client, %reason, omitted_lines, "HTTPS connection refused");
        }
        reason.into()
    })
}
