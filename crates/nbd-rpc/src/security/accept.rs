//! The node's side of a new connection to its port.

use std::io;
use std::net::IpAddr;
use std::sync::Arc;

use nbd_tls::{FIRST_BYTE, Port, Protocol, Reason};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, copy, sink};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tracing::{debug, warn};

use super::plain::{Peer, PlainReason};
use super::{NodeConnection, RELAY_ACCEPTED, Security, Shared};
use crate::BoxFuture;
use crate::limits::REFUSAL_LINGER;

/// The first byte of the preface of HTTP/2.
const HTTP2_FIRST_BYTE: u8 = b'P';

impl Security {
    /// Admits a connection whose unread input begins with `first_byte`, and performs the handshake
    /// if it asks for TLS. Logs a refusal and returns `None`. The caller sets the deadline.
    #[must_use]
    pub fn accept(&self, tcp: TcpStream, first_byte: u8) -> BoxFuture<'_, Option<NodeConnection>> {
        Box::pin(async move {
            tcp.set_nodelay(true).ok()?;
            // The gRPC server answers a handshake in HTTP/2, which tells the caller: no TLS.
            let Some(shared) = &self.0 else { return Some(tcp.into()) };
            let caller = tcp.peer_addr().ok()?.ip().to_canonical();
            if first_byte == FIRST_BYTE {
                return shared.accept_tls(tcp, caller).await;
            }
            if shared.forbids_plain() {
                if shared.is_news(&format!("{caller} plain")) {
                    warn!(%caller, "plain connection to the node port refused: TLS is required");
                }
                if first_byte == HTTP2_FIRST_BYTE {
                    let _ = timeout(REFUSAL_LINGER, demand_tls(tcp)).await;
                }
                return None;
            }
            let why = "the caller has no TLS directory, or its own row has the reason";
            let reason = PlainReason::new("incoming", why);
            let entry = Arc::clone(shared).list_plain(Peer::Caller(caller), reason);
            Some(NodeConnection::new(tcp.into(), Some(entry)))
        })
    }
}

impl Shared {
    async fn accept_tls(&self, tcp: TcpStream, caller: IpAddr) -> Option<NodeConnection> {
        let mut stream = match self.tls.accept(tcp, Port::Node).await {
            Ok(stream) => stream,
            Err(why) => {
                let name = why.peer.as_ref().map_or("", |peer| &peer.name);
                let subject = format!("{caller} {name} {} {}", why.reason.label(), why.by_peer);
                if why.reason != Reason::Closed && self.is_news(&subject) {
                    warn!(%caller, %why, "TLS connection to the node port refused");
                } else {
                    debug!(%caller, %why, "TLS connection to the node port refused");
                }
                return None;
            }
        };
        if stream.protocol() == Some(Protocol::Relay) {
            stream.write_u8(RELAY_ACCEPTED).await.ok()?;
            stream.flush().await.ok()?;
        }
        Some(NodeConnection::new(stream, None))
    }
}

/// Answers the first call of a gRPC caller with GOAWAY and the reason. An earlier GOAWAY would
/// reach the caller's HTTP/2 library, but not the call. This reads only the headers of frames.
async fn demand_tls(mut tcp: TcpStream) -> io::Result<()> {
    const PREFACE_BYTES: u64 = 24;
    const HEADERS: u8 = 1;
    const EMPTY_SETTINGS: [u8; 9] = [0, 0, 0, 4, 0, 0, 0, 0, 0];
    /// The frame's header, no accepted stream, and the error `INADEQUATE_SECURITY`.
    const GOAWAY: [u8; 17] = [0, 0, 8 + 33, 7, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0x0c];
    const WHY: &[u8; 33] = b"this node requires TLS: use --tls";

    tcp.write_all(&EMPTY_SETTINGS).await?;
    let (mut skipped, mut header) = (PREFACE_BYTES, [0; 9]);
    while header[3] != HEADERS {
        copy(&mut (&mut tcp).take(skipped), &mut sink()).await?;
        tcp.read_exact(&mut header).await?;
        skipped = u32::from_be_bytes([0, header[0], header[1], header[2]]).into();
    }
    tcp.write_all(&[&GOAWAY[..], WHY].concat()).await?;
    // A close with unread input would reset the connection, and the caller would lose the reason.
    copy(&mut tcp, &mut sink()).await.map(drop)
}
