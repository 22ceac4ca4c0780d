//! The socket of a device, which only the kernel may hold.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, BufRead as _, BufReader};
use std::net::{Ipv4Addr, SocketAddr};
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::{Duration, Instant};

use nbd_net::own_address;
use nbd_tls::{Tls, local};
use parking_lot::Mutex;
use rustix::net::sockopt::{self, Timeout};
use serde::{Deserialize, Serialize};
use tokio::net::{TcpStream, UnixStream};

use crate::limits::{KEEPALIVE_MAX, UNMANAGED_TIMEOUT};

/// The kernel's tables of sockets in this network namespace.
const TABLES: [Table; 3] = [
    Table { path: "/proc/net/tcp", state: 3, established: "01", inode: 9 },
    Table { path: "/proc/net/tcp6", state: 3, established: "01", inode: 9 },
    // This state outlasts the peer. But the device manager holds such a socket, and closes it then.
    Table { path: "/proc/net/unix", state: 5, established: "03", inode: 6 },
];

/// `state` and `inode` are column numbers, from 0.
struct Table {
    path: &'static str,
    state: usize,
    established: &'static str,
    inode: usize,
}

/// The inode of a socket. It lets any process find the socket in the kernel's tables.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct SocketId(u64);

impl SocketId {
    pub(crate) fn of(socket: impl AsFd) -> io::Result<Self> {
        Ok(Self(rustix::fs::fstat(socket)?.st_ino))
    }

    /// Whether both sides had the connection open at `since` or later.
    ///
    /// The tables list all sockets, so the devices of a process share one read of them.
    pub(crate) fn is_established(self, since: Instant) -> bool {
        static LAST_READ: Mutex<Option<Established>> = Mutex::new(None);
        let asked_at = Instant::now();
        let mut last = LAST_READ.lock();
        if let Some(last) = &*last {
            if last.read_at >= since && last.sockets.contains(&self) {
                return true;
            }
            // The socket may be newer than an earlier read.
            if last.read_at >= asked_at {
                return false;
            }
        }
        last.insert(Established::read()).sockets.contains(&self)
    }
}

struct Established {
    /// When the read began.
    read_at: Instant,
    sockets: BTreeSet<SocketId>,
}

impl Established {
    fn read() -> Self {
        let read_at = Instant::now();
        // A read can skip a line while the table changes, so only two misses count.
        Self { read_at, sockets: TABLES.iter().chain(&TABLES).flat_map(Table::read).collect() }
    }
}

impl Table {
    fn read(&self) -> impl Iterator<Item = SocketId> {
        // The path of a Unix socket need not be text.
        let lines =
            File::open(self.path).into_iter().flat_map(|it| BufReader::new(it).split(b'\n'));
        lines.map_while(Result::ok).filter_map(|line| {
            let line = String::from_utf8_lossy(&line);
            let column = |index| line.split_whitespace().nth(index);
            column(self.state).filter(|state| *state == self.established)?;
            column(self.inode)?.parse().ok().map(SocketId)
        })
    }
}

/// Connects to a server, with timeouts for a vanished peer. The load balancer of this machine is
/// reached over its Unix socket, if that lies beside the directory of `tls`, and listens.
///
/// # Errors
/// The server cannot be reached over TCP either.
pub async fn connect(
    address: SocketAddr,
    tls: Option<&Tls>,
    timeout: Duration,
) -> io::Result<TcpStream> {
    if let Some(tls) = tls
        && let Some(socket) = connect_locally(address, tls.dir()).await
    {
        return Ok(socket);
    }
    let socket = TcpStream::connect(address).await?;
    set_options(&socket, timeout)?;
    Ok(socket)
}

async fn connect_locally(address: SocketAddr, tls: &Path) -> Option<TcpStream> {
    own_address::is_own(own_address::reachable(address).ip()).then_some(())?;
    // Another address of this host may have the load balancer of another setup at the same port.
    let [exact, any] = [address, (Ipv4Addr::UNSPECIFIED, address.port()).into()]
        .map(|at| local::socket_path(&tls.with_file_name(nbd_ca::BALANCER), at));
    let socket = match UnixStream::connect(exact).await {
        Ok(socket) => socket,
        Err(_) => UnixStream::connect(any).await.ok()?,
    };
    // Another user could pass the handshake on to the real server, and then read the data.
    let is_trusted = socket.peer_cred().ok()?.uid() == tls.metadata().ok()?.uid();
    local::in_place_of_tcp(is_trusted.then_some(socket)?).ok()
}

/// Makes a connection fail if a send blocks for `timeout`, or if its peer vanishes.
///
/// A blocked send holds the driver's lock of the socket. Without the send timeout, nothing could
/// take such a connection from the kernel.
pub(crate) fn set_options(socket: impl AsFd, timeout: Duration) -> io::Result<()> {
    let socket = socket.as_fd();
    sockopt::set_tcp_nodelay(socket, true)?;
    sockopt::set_socket_timeout(socket, Timeout::Send, Some(timeout))?;
    sockopt::set_socket_keepalive(socket, true)?;
    // The machine of a slow server still answers probes, so they need not follow the stall timeout.
    let probe_after =
        if timeout < UNMANAGED_TIMEOUT { timeout.min(KEEPALIVE_MAX) } else { timeout };
    // The kernel counts these times in whole seconds.
    let probe_after = probe_after.max(Duration::from_secs(1));
    sockopt::set_tcp_keepidle(socket, probe_after)?;
    sockopt::set_tcp_keepintvl(socket, probe_after)?;
    Ok(sockopt::set_tcp_keepcnt(socket, 3)?)
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use super::*;
    use crate::limits::{STALL_TIMEOUT, STALL_TIMEOUT_MAX};

    #[test]
    fn a_shared_read_hides_neither_a_new_socket_nor_a_closed_one() {
        let (start, listener) = (Instant::now(), TcpListener::bind("127.0.0.1:0").unwrap());
        for _ in 0..2 {
            let socket = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
            let id = SocketId::of(&socket).unwrap();
            assert!(id.is_established(start));
            socket.shutdown(std::net::Shutdown::Both).unwrap();
            assert!(!id.is_established(Instant::now()));
        }
    }

    #[tokio::test]
    async fn a_unix_socket_stands_only_for_the_addresses_of_its_load_balancer() {
        let root = tempfile::tempdir().unwrap();
        let [own, balancer] = [nbd_ca::ROOT, nbd_ca::BALANCER].map(|name| root.path().join(name));
        [&own, &balancer].iter().for_each(|dir| std::fs::create_dir(dir).unwrap());
        let _listeners = ["127.0.0.1:1", "[::]:2"].map(|address| {
            let path = local::socket_path(&balancer, address.parse().unwrap());
            tokio::net::UnixListener::bind(path).unwrap()
        });
        for (address, is_local) in
            [("127.0.0.1:1", true), ("127.0.0.2:1", false), ("127.0.0.2:2", true)]
        {
            let socket = connect_locally(address.parse().unwrap(), &own).await;
            assert_eq!(socket.is_some(), is_local, "{address}");
        }
    }

    #[test]
    fn a_unix_socket_counts_until_it_is_closed() {
        let (socket, _peer) = std::os::unix::net::UnixStream::pair().unwrap();
        let id = SocketId::of(&socket).unwrap();
        assert!(id.is_established(Instant::now()));
        drop(socket);
        assert!(!id.is_established(Instant::now()));
    }

    // An idle device must reconnect before the cluster lets another writer replace it.
    #[test]
    fn an_idle_device_notices_a_vanished_server_within_20_s() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let socket = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let noticed_after = |timeout| {
            set_options(&socket, timeout).unwrap();
            let probes = sockopt::tcp_keepcnt(&socket).unwrap();
            sockopt::tcp_keepidle(&socket).unwrap()
                + probes * sockopt::tcp_keepintvl(&socket).unwrap()
        };
        for timeout in [STALL_TIMEOUT, STALL_TIMEOUT_MAX] {
            assert_eq!(noticed_after(timeout), Duration::from_secs(20), "{timeout:?}");
        }
        assert!(noticed_after(UNMANAGED_TIMEOUT) > UNMANAGED_TIMEOUT, "nobody would reconnect");
    }
}
