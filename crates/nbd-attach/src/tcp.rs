//! The TCP socket of a device, which only the kernel may hold.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, BufRead as _, BufReader};
use std::os::fd::AsFd;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rustix::net::sockopt::{self, Timeout};
use serde::{Deserialize, Serialize};

use crate::limits::{KEEPALIVE_MAX, UNMANAGED_TIMEOUT};

/// The kernel's tables of TCP sockets in this network namespace.
const TABLES: [&str; 2] = ["/proc/net/tcp", "/proc/net/tcp6"];

/// The state `ESTABLISHED` in these tables.
const ESTABLISHED: &str = "01";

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
        let tables = TABLES.iter().chain(&TABLES).filter_map(|table| File::open(table).ok());
        let lines = tables.flat_map(|table| BufReader::new(table).lines().map_while(Result::ok));
        let socket = |line: String| {
            let mut columns = line.split_whitespace();
            columns.nth(3).filter(|state| *state == ESTABLISHED)?;
            columns.nth(5)?.parse().ok().map(SocketId)
        };
        Self { read_at, sockets: lines.filter_map(socket).collect() }
    }
}

/// Makes a connection fail if a send blocks for `timeout`, or if its peer vanishes.
///
/// A blocked send holds the driver's lock of the socket. Without the send timeout, nothing could
/// take such a connection from the kernel.
///
/// # Errors
/// The kernel refuses an option.
pub fn set_options(socket: impl AsFd, timeout: Duration) -> io::Result<()> {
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
