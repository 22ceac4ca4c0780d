//! Listening sockets.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use nbd_planted::{Fault, is_planted};
use socket2::SockRef;
use tokio::net::{TcpListener, TcpSocket, lookup_host};
use tokio::time::{Instant, sleep};
use tracing::{info, warn};

/// Length of the accept queue. After a failover, thousands of clients connect at once. The kernel
/// drops the excess, and those clients retry only after a second. 4,096 is also the kernel's
/// default limit (`somaxconn`).
pub const BACKLOG: u32 = 4096;

/// Wait between two attempts to listen.
const RETRY: Duration = Duration::from_millis(250);

/// Interval between warnings while the address is unavailable.
const WARN_INTERVAL: Duration = Duration::from_secs(60);

const MOVED_HINT: &str =
    "if a machine of `nbdctl init` has a new address, run `nbdctl join --advertise ADDRESS`";

/// Listens on `address`, a `host:port`; `what` names the service in log lines. Waits until the name
/// resolves and the machine has the address, which can take minutes after a power failure. `[::]`
/// means every interface, with IPv6 and IPv4.
///
/// # Errors
/// The port is in use, permission is denied, or `address` is not a `host:port`.
pub async fn listen(what: &str, address: &str) -> io::Result<TcpListener> {
    let mut logged: Option<Instant> = None;
    loop {
        let reason = match lookup_host(address).await {
            Ok(found) => match bind_first(found) {
                Err(error) if error.kind() == io::ErrorKind::AddrNotAvailable => error,
                bound => {
                    if logged.is_some() && bound.is_ok() {
                        info!(address, what, "listen address became available");
                    }
                    return bound;
                }
            },
            // Retrying cannot fix a malformed address.
            Err(error) if error.kind() == io::ErrorKind::InvalidInput => return Err(error),
            Err(error) => error,
        };
        if is_planted(Fault::LateAddressIsFatal) {
            return Err(reason);
        }
        if logged.is_none_or(|at| at.elapsed() >= WARN_INTERVAL) {
            let hint = MOVED_HINT;
            warn!(address, what, %reason, hint, "waiting for the address to listen on");
            logged = Some(Instant::now());
        }
        sleep(RETRY).await;
    }
}

/// Binds the first address that works. If all fail, prefers a permanent error to
/// `AddrNotAvailable`.
fn bind_first(addresses: impl Iterator<Item = SocketAddr>) -> io::Result<TcpListener> {
    let mut failure = io::Error::from(io::ErrorKind::AddrNotAvailable);
    for address in addresses {
        match bind(address) {
            Ok(listener) => return Ok(listener),
            Err(error) if failure.kind() == io::ErrorKind::AddrNotAvailable => failure = error,
            Err(_) => {}
        }
    }
    Err(failure)
}

fn bind(address: SocketAddr) -> io::Result<TcpListener> {
    let everywhere = address.is_ipv6() && address.ip().is_unspecified();
    let socket = match address {
        SocketAddr::V4(_) => TcpSocket::new_v4()?,
        SocketAddr::V6(_) => match TcpSocket::new_v6() {
            // A kernel without IPv6.
            Err(_) if everywhere => return bind((Ipv4Addr::UNSPECIFIED, address.port()).into()),
            socket => socket?,
        },
    };
    if everywhere {
        SockRef::from(&socket).set_only_v6(false)?;
    }
    // Closing connections of an earlier process must not block the port.
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    socket.listen(if is_planted(Fault::ShortAcceptQueue) { 128 } else { BACKLOG })
}

/// Converts an IPv4-mapped address to plain IPv4. A dual-stack socket reports IPv4 peers as
/// `::ffff:10.0.0.1`.
#[must_use]
pub fn canonical(mut peer: SocketAddr) -> SocketAddr {
    peer.set_ip(peer.ip().to_canonical());
    peer
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpStream;

    use super::*;

    #[tokio::test]
    async fn hundreds_of_clients_can_connect_at_once() {
        let listener = listen("a test", "127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let began = Instant::now();
        let mut clients = Vec::new();
        for _ in 0..300 {
            // The connections stay in the accept queue.
            clients.push(TcpStream::connect(address).await.unwrap());
        }
        assert!(began.elapsed() < Duration::from_secs(1), "{:?}", began.elapsed());
    }

    #[tokio::test]
    async fn the_wildcard_address_is_dual_stack() {
        let listener = listen("a test", "[::]:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let _client = TcpStream::connect(("127.0.0.1", port)).await.unwrap();
        let (_, peer) = listener.accept().await.unwrap();
        assert_eq!(canonical(peer).ip(), Ipv4Addr::LOCALHOST);
    }

    #[tokio::test]
    async fn a_malformed_address_fails_immediately() {
        let listening =
            tokio::time::timeout(Duration::from_secs(10), listen("a test", "127.0.0.1"));
        let error = listening.await.expect("an answer at once").unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::InvalidInput);
    }

    #[tokio::test]
    async fn a_permanent_bind_error_is_preferred() {
        let listener = listen("a test", "127.0.0.1:0").await.unwrap();
        let (taken, elsewhere) = (listener.local_addr().unwrap(), "203.0.113.7:1".parse().unwrap());
        for addresses in [[taken, elsewhere], [elsewhere, taken]] {
            let error = bind_first(addresses.into_iter()).unwrap_err();
            assert_eq!(error.kind(), io::ErrorKind::AddrInUse);
        }
    }

    #[tokio::test]
    async fn a_port_that_is_taken_is_an_error_and_an_address_elsewhere_is_waited_for() {
        let listener = listen("a test", "127.0.0.1:0").await.unwrap();
        let taken = listener.local_addr().unwrap().to_string();
        assert_eq!(listen("a test", &taken).await.unwrap_err().kind(), io::ErrorKind::AddrInUse);
        // An address for documentation, which no machine has.
        let elsewhere = listen("a test", "203.0.113.7:1");
        assert!(tokio::time::timeout(2 * RETRY, elsewhere).await.is_err());
    }
}
