//! The start of a handshake, up to the end of STARTTLS.

use bytes::BytesMut;
use nbd_proto::{ClientEvent, ClientHandshake, ClientOptions};
use nbd_tls::{Protocol, Stream, Tls};
use tokio::io::{AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::TcpStream;

use crate::error::ConnectError;

/// Begins the handshake on a new connection to `address` (`host:port`). With `tls`, the returned
/// stream is encrypted, and the server's certificate contains the host. The caller continues the
/// handshake, flushes after each write, and sets the deadline.
///
/// # Errors
/// With `tls`: the connection fails, the server does not offer TLS, or a certificate is refused.
pub async fn begin_handshake(
    mut tcp: TcpStream,
    address: &str,
    tls: Option<&Tls>,
    options: ClientOptions,
) -> Result<(Stream, ClientHandshake), ConnectError> {
    let Some(tls) = tls else { return Ok((tcp.into(), ClientHandshake::new(options))) };
    let mut handshake = ClientHandshake::with_tls(options);
    // The buffer ends with this function, so no plain byte can reach the encrypted handshake.
    let mut input = BytesMut::new();
    loop {
        match handshake.receive(&mut input)? {
            Some(ClientEvent::StartTls) => break,
            Some(_) => return Err(ConnectError::UnexpectedReply),
            None => send(&mut tcp, &mut handshake).await?,
        }
        if tcp.read_buf(&mut input).await? == 0 {
            return Err(ConnectError::Closed);
        }
    }
    let host = address.rsplit_once(':').map_or(address, |(host, _port)| host);
    let stream = tls.connect(tcp, host, Protocol::Nbd).await?;
    handshake.secured();
    Ok((stream, handshake))
}

/// Sends the handshake's output. A TLS stream may keep bytes until the flush.
pub(crate) async fn send(
    writer: &mut (impl AsyncWrite + Unpin),
    handshake: &mut ClientHandshake,
) -> std::io::Result<()> {
    writer.write_all(&handshake.take_output()).await?;
    writer.flush().await
}
