//! Binds the listening sockets of a service.

use std::io;
use std::net::SocketAddr;

use tokio::net::TcpListener;

use crate::HostPort;

/// A listening socket.
#[derive(Debug)]
pub struct BoundListener {
    pub socket: TcpListener,
    /// The actual address, which includes the port that the system chose for port 0.
    pub address: SocketAddr,
}

/// Binding failed, usually because the address is in use or permission is denied.
#[derive(Debug, thiserror::Error)]
#[error("cannot listen on {address} for {protocol}: {cause}; choose another address {setting}")]
pub struct ListenError {
    protocol: &'static str,
    address: HostPort,
    setting: &'static str,
    cause: io::Error,
}

impl ListenError {
    #[must_use]
    pub fn is_address_in_use(&self) -> bool {
        self.cause.kind() == io::ErrorKind::AddrInUse
    }
}

/// Listens on `address`. `protocol` names the socket in logs and errors. `setting` says where the
/// operator sets the address, such as "with --http".
///
/// # Errors
/// See [`ListenError`].
pub async fn bind(
    protocol: &'static str,
    address: &HostPort,
    setting: &'static str,
) -> Result<BoundListener, ListenError> {
    let failed = |cause| ListenError { protocol, address: address.clone(), setting, cause };
    let socket = nbd_net::listen(protocol, &address.to_string()).await.map_err(failed)?;
    let address = socket.local_addr().map_err(failed)?;
    Ok(BoundListener { socket, address })
}
