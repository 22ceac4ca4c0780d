//! An address that drops packets, as a firewall does.

use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4, TcpListener, TcpStream};

use rustix::net::{AddressFamily, SocketType, bind, listen, socket};

/// A loopback address at which connection attempts hang, until this value is dropped.
#[derive(Debug)]
pub struct SilentAddress {
    pub address: SocketAddr,
    _listener: TcpListener,
    /// Fills the listen backlog, so that the kernel drops further connection attempts.
    _first: TcpStream,
}

impl SilentAddress {
    /// Binds a free port and fills its backlog.
    ///
    /// # Panics
    /// If the system refuses a socket.
    #[must_use]
    pub fn new() -> Self {
        let listener = socket(AddressFamily::INET, SocketType::STREAM, None).expect("a socket");
        bind(&listener, &SocketAddrV4::new(Ipv4Addr::LOCALHOST, 0)).expect("bind");
        listen(&listener, 0).expect("listen");
        let listener = TcpListener::from(listener);
        let address = listener.local_addr().expect("the address of a socket");
        let first = TcpStream::connect(address).expect("connect");
        Self { address, _listener: listener, _first: first }
    }
}

impl Default for SilentAddress {
    fn default() -> Self {
        Self::new()
    }
}
