//! Connections between a load balancer and the clients on its machine, over a Unix socket.
//!
//! The TLS handshake still runs, so identities, access rules and revocations apply as over TCP. The
//! bytes after it are not encrypted, because only the kernel sees them. Nothing authenticates the
//! start of these bytes, so a client must trust the user that listens.

use std::io;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};

use socket2::SockRef;
use tokio::io::AsyncWriteExt as _;
use tokio::net::{TcpStream, UnixStream};

/// The server sends this after the handshake, and the client waits for it. So no plain byte arrives
/// together with a record. No record begins with this byte.
const PLAIN_FOLLOWS: u8 = 1;

/// The socket of the load balancer with this TLS directory, which listens for NBD at `address`.
#[must_use]
pub fn socket_path(dir: &Path, address: SocketAddr) -> PathBuf {
    let (ip, port) = (address.ip().to_canonical(), address.port());
    let host = if ip.is_unspecified() { "any".to_owned() } else { ip.to_string() };
    dir.join(format!("nbd-{host}-{port}.sock"))
}

/// Lets a Unix socket take the place of a TCP socket. Reads, writes and events are the same for
/// both. Calls for addresses and for the options of TCP fail with an error.
///
/// # Errors
/// The runtime cannot watch the socket.
pub fn in_place_of_tcp(socket: UnixStream) -> io::Result<TcpStream> {
    TcpStream::from_std(OwnedFd::from(socket.into_std()?).into())
}

/// Runs after the handshake. Returns whether the further bytes are plain.
pub(crate) async fn end_encryption(socket: &mut TcpStream, is_server: bool) -> io::Result<bool> {
    if !SockRef::from(&*socket).local_addr().is_ok_and(|address| address.is_unix()) {
        return Ok(false);
    }
    let mut first = [PLAIN_FOLLOWS];
    if is_server {
        return socket.write_all(&first).await.map(|()| true);
    }
    // A server that refuses the certificate sends an alert, which the first read reports.
    let is_plain = socket.peek(&mut first).await? == 1 && first == [PLAIN_FOLLOWS];
    Ok(is_plain && socket.try_read(&mut first)? == 1)
}
