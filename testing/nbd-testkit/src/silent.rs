//! An address that drops packets, as a firewall does.

use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4, TcpListener, TcpStream};

use rustix::net::{AddressFamily, SocketType, bind, listen, socket};

/// An address of 127.0.0.1 at which attempts to connect get no answer, as long as this exists.
#[derive(Debug)]
pub struct SilentAddress {
    /// The address.
    pub address: SocketAddr,
    _listener: TcpListener,
    /// Fills the listener's queue: the kernel drops what comes after it.
    _first: TcpStream,
}

impl SilentAddress {
    /// Makes one.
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
