//! The network between nodes, with faults: a TCP proxy for each ordered pair of them.
//!
//! ```text
//!   node a ──dials──▶ proxy (a, b) ──▶ node b      bytes a to b pass direction (a, b),
//!   node b ──dials──▶ proxy (b, a) ──▶ node a      bytes b to a pass direction (b, a),
//!                                                  whichever of the two had dialled
//! ```
//!
//! A fault applies to one direction, so partitions can be one-way. It affects all connections
//! between the two nodes. Each listener has an accepting thread, and each connection has one
//! copying thread per direction. All threads stop when the [`Network`] is dropped.

use std::collections::BTreeMap;
use std::io::{Read as _, Write as _};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::Duration;

/// Bytes copied at once: large enough that bulk data costs little CPU on a small machine.
const COPY_BYTES: usize = 256 * 1024;

/// The longest piece that passes [`Fault::HoldLarge`].
const PACKET_BYTES_MAX: usize = 1500;

/// A fault in one direction between two nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Fault {
    /// Traffic passes normally.
    #[default]
    None,
    /// Existing and new connections between the two nodes are closed in both directions, like by a
    /// firewall that rejects packets.
    Cut,
    /// Traffic stops but connections stay open, like behind a firewall that drops packets. When the
    /// fault ends, the held data is delivered in order, as with TCP retransmission.
    Hold,
    /// Like `Hold`, but a connection stops only at its first large piece of data, as behind a
    /// switch port with too small an MTU.
    HoldLarge,
    /// Each piece of data is delayed by at least this time.
    Delay(Duration),
}

/// The proxies between all nodes of a cluster. Nodes are identified by index, sorted by name.
#[derive(Debug)]
pub struct Network {
    directions: BTreeMap<(usize, usize), Arc<Direction>>,
    proxies: BTreeMap<(usize, usize), Proxy>,
    nodes: usize,
}

impl Network {
    /// Proxies in front of the nodes that listen on these ports of 127.0.0.1.
    ///
    /// # Panics
    /// If a socket cannot be bound.
    pub fn new(ports: &[u16]) -> Self {
        let nodes = ports.len();
        let pairs = || (0..nodes).flat_map(|a| (0..nodes).map(move |b| (a, b)));
        let pairs = || pairs().filter(|(a, b)| a != b);
        let directions: BTreeMap<_, _> =
            pairs().map(|pair| (pair, Arc::new(Direction::default()))).collect();
        let proxy = |(from, to): (usize, usize)| {
            let outbound = Arc::clone(&directions[&(from, to)]);
            let inbound = Arc::clone(&directions[&(to, from)]);
            ((from, to), Proxy::start(ports[to], outbound, inbound))
        };
        let proxies = pairs().map(proxy).collect();
        Self { directions, proxies, nodes }
    }

    /// The port of 127.0.0.1 where node `from` reaches node `to`.
    ///
    /// # Panics
    /// If an index is out of range, or both are equal.
    pub fn port(&self, from: usize, to: usize) -> u16 {
        self.proxies[&(from, to)].port
    }

    /// Sets the fault of one direction.
    ///
    /// # Panics
    /// If an index is out of range, or both are equal.
    pub fn set(&self, from: usize, to: usize, fault: Fault) {
        self.directions[&(from, to)].set(fault);
        if fault == Fault::Cut {
            self.proxies[&(from, to)].close_all();
            self.proxies[&(to, from)].close_all();
        }
    }

    /// Sets the fault of both directions between two nodes.
    ///
    /// # Panics
    /// As [`set`](Self::set).
    pub fn set_between(&self, one: usize, other: usize, fault: Fault) {
        self.set(one, other, fault);
        self.set(other, one, fault);
    }

    /// Sets the fault between one node and all others.
    ///
    /// # Panics
    /// As [`set`](Self::set).
    pub fn set_around(&self, node: usize, fault: Fault) {
        for other in (0..self.nodes).filter(|other| *other != node) {
            self.set_between(node, other, fault);
        }
    }

    /// Ends every fault.
    pub fn heal(&self) {
        for direction in self.directions.values() {
            direction.set(Fault::None);
        }
    }
}

impl Drop for Network {
    fn drop(&mut self) {
        // Wakes the copying threads that are holding data, so that they exit.
        for direction in self.directions.values() {
            direction.set(Fault::Cut);
        }
    }
}

#[derive(Debug, Default)]
struct Direction {
    fault: Mutex<Fault>,
    changed: Condvar,
}

impl Direction {
    fn set(&self, fault: Fault) {
        *lock(&self.fault) = fault;
        self.changed.notify_all();
    }

    fn is_cut(&self) -> bool {
        *lock(&self.fault) == Fault::Cut
    }

    /// Blocks for as long as the fault requires. Returns `false` if the connection must close.
    fn pass(&self, len: usize) -> bool {
        let holds = |fault: &mut Fault| {
            *fault == Fault::Hold || *fault == Fault::HoldLarge && len > PACKET_BYTES_MAX
        };
        let released = self.changed.wait_while(lock(&self.fault), holds);
        // This statement drops the lock, so that a delay blocks no other connection.
        let fault = *released.unwrap_or_else(PoisonError::into_inner);
        if let Fault::Delay(time) = fault {
            thread::sleep(time);
        }
        fault != Fault::Cut
    }
}

/// Ignores poisoning, because a panic cannot leave the protected state inconsistent.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// One listener, and the connections through it.
#[derive(Debug)]
struct Proxy {
    port: u16,
    shared: Arc<Shared>,
    acceptor: Option<thread::JoinHandle<()>>,
}

#[derive(Debug)]
struct Shared {
    target: u16,
    outbound: Arc<Direction>,
    inbound: Arc<Direction>,
    connections: Mutex<Vec<Arc<Connection>>>,
    stopping: AtomicBool,
}

/// The two ends of one proxied connection.
#[derive(Debug)]
struct Connection {
    near: TcpStream,
    far: TcpStream,
    ended: AtomicBool,
}

impl Connection {
    fn close(&self) {
        self.ended.store(true, Ordering::Relaxed);
        // Either may be closed already.
        let _ = self.near.shutdown(Shutdown::Both);
        let _ = self.far.shutdown(Shutdown::Both);
    }
}

impl Proxy {
    fn start(target: u16, outbound: Arc<Direction>, inbound: Arc<Direction>) -> Self {
        let port = crate::ports::free_port();
        let listener = TcpListener::bind(("127.0.0.1", port)).expect("bind a proxy's port");
        let (connections, stopping) = (Mutex::default(), AtomicBool::new(false));
        let shared = Arc::new(Shared { target, outbound, inbound, connections, stopping });
        let accepting = Arc::clone(&shared);
        let acceptor = thread::spawn(move || accepting.accept(&listener));
        Self { port, shared, acceptor: Some(acceptor) }
    }

    fn close_all(&self) {
        lock(&self.shared.connections).drain(..).for_each(|connection| connection.close());
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        self.shared.stopping.store(true, Ordering::Relaxed);
        // Wakes the acceptor.
        let _ = TcpStream::connect(("127.0.0.1", self.port));
        if let Some(acceptor) = self.acceptor.take() {
            let _ = acceptor.join();
        }
        self.close_all();
    }
}

impl Shared {
    fn accept(&self, listener: &TcpListener) {
        for near in listener.incoming() {
            if self.stopping.load(Ordering::Relaxed) {
                return;
            }
            // If the target node is down, dropping `near` closes the peer's connection at once.
            if let Ok(near) = near
                && !self.is_cut()
                && let Ok(far) = TcpStream::connect(("127.0.0.1", self.target))
            {
                self.start_copying(near, far);
            }
        }
    }

    fn is_cut(&self) -> bool {
        self.outbound.is_cut() || self.inbound.is_cut()
    }

    fn start_copying(&self, near: TcpStream, far: TcpStream) {
        // Best effort: copying will detect a broken connection.
        let _ = near.set_nodelay(true);
        let _ = far.set_nodelay(true);
        let connection = Arc::new(Connection { near, far, ended: AtomicBool::new(false) });
        {
            let mut connections = lock(&self.connections);
            connections.retain(|other| !other.ended.load(Ordering::Relaxed));
            connections.push(Arc::clone(&connection));
        }
        // A cut that started after the check in `accept` may have missed this connection.
        if self.is_cut() {
            connection.close();
            return;
        }
        for backward in [false, true] {
            let connection = Arc::clone(&connection);
            let direction = Arc::clone(if backward { &self.inbound } else { &self.outbound });
            thread::spawn(move || {
                let (near, far) = (&connection.near, &connection.far);
                let (from, to) = if backward { (far, near) } else { (near, far) };
                if copy(from, to, &direction).is_none() {
                    connection.close();
                }
            });
        }
    }
}

/// Copies data until end of stream, and forwards the shutdown. Returns `None` if the connection is
/// broken or cut.
fn copy(mut from: &TcpStream, mut to: &TcpStream, direction: &Direction) -> Option<()> {
    let mut buffer = vec![0; COPY_BYTES];
    loop {
        let len = from.read(&mut buffer).ok()?;
        if !direction.pass(len) {
            return None;
        }
        if len == 0 {
            return to.shutdown(Shutdown::Write).ok();
        }
        to.write_all(&buffer[..len]).ok()?;
    }
}

#[cfg(test)]
mod tests {
    use std::io;
    use std::time::Instant;

    use super::*;
    use crate::read_some;

    /// Starts an echo server and returns its port.
    fn echo() -> u16 {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        thread::spawn(move || {
            for stream in listener.incoming() {
                let stream = stream.unwrap();
                thread::spawn(move || io::copy(&mut &stream, &mut &stream));
            }
        });
        port
    }

    fn network() -> Network {
        Network::new(&[echo(), echo(), echo()])
    }

    fn dial(network: &Network, from: usize, to: usize) -> TcpStream {
        let stream = TcpStream::connect(("127.0.0.1", network.port(from, to))).unwrap();
        stream.set_read_timeout(Some(Duration::from_secs(20))).unwrap();
        stream
    }

    fn round_trip(mut stream: &TcpStream, text: &[u8]) -> io::Result<Vec<u8>> {
        stream.write_all(text)?;
        let mut answer = vec![0; text.len()];
        stream.read_exact(&mut answer).map(|()| answer)
    }

    /// Whether no data arrives within 100 ms.
    fn silent(mut stream: &TcpStream) -> bool {
        stream.set_read_timeout(Some(Duration::from_millis(100))).unwrap();
        let ended = read_some(&mut stream, &mut [0]);
        stream.set_read_timeout(Some(Duration::from_secs(20))).unwrap();
        ended.is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock)
    }

    #[test]
    fn data_and_end_of_stream_are_forwarded() {
        let network = network();
        let mut stream = dial(&network, 0, 1);
        assert_eq!(round_trip(&stream, b"hello").unwrap(), b"hello");
        let large = vec![7; 3 << 20];
        let mut writer = stream.try_clone().unwrap();
        let sent = large.clone();
        let writing = thread::spawn(move || {
            writer.write_all(&sent).unwrap();
            writer.shutdown(Shutdown::Write).unwrap();
        });
        let mut received = Vec::new();
        stream.read_to_end(&mut received).unwrap();
        writing.join().unwrap();
        assert!(received == large);
    }

    #[test]
    fn a_cut_ends_connections_old_and_new_of_that_pair_only() {
        let network = network();
        let (old, reverse, other) =
            (dial(&network, 0, 1), dial(&network, 1, 0), dial(&network, 2, 1));
        for stream in [&old, &reverse, &other] {
            round_trip(stream, b"x").unwrap();
        }
        network.set(1, 0, Fault::Cut);
        assert!(round_trip(&old, b"x").is_err());
        assert!(round_trip(&reverse, b"x").is_err());
        assert!(round_trip(&dial(&network, 0, 1), b"x").is_err());
        round_trip(&other, b"x").unwrap();
        network.heal();
        round_trip(&dial(&network, 0, 1), b"x").unwrap();
    }

    #[test]
    fn held_data_is_delivered_late() {
        let network = network();
        let mut stream = dial(&network, 0, 1);
        round_trip(&stream, b"x").unwrap();
        // The echo's answers travel from 1 to 0.
        network.set(1, 0, Fault::Hold);
        stream.write_all(b"late").unwrap();
        assert!(silent(&stream));
        network.heal();
        let mut answer = [0; 4];
        stream.read_exact(&mut answer).unwrap();
        assert_eq!(&answer, b"late");
    }

    #[test]
    fn a_hold_is_one_way() {
        let network = network();
        let (forward, backward) = (dial(&network, 0, 1), dial(&network, 1, 0));
        round_trip(&forward, b"x").unwrap();
        network.set_around(2, Fault::Hold);
        round_trip(&backward, b"x").unwrap();
        network.set(0, 1, Fault::Hold);
        (&forward).write_all(b"y").unwrap();
        assert!(silent(&forward));
    }

    #[test]
    fn a_delay_applies_in_each_direction() {
        let network = network();
        let stream = dial(&network, 0, 1);
        network.set_between(0, 1, Fault::Delay(Duration::from_millis(20)));
        let started = Instant::now();
        round_trip(&stream, b"x").unwrap();
        assert!(started.elapsed() >= Duration::from_millis(40));
    }

    #[test]
    fn delayed_data_does_not_block_a_change_of_the_fault() {
        let network = network();
        let mut stream = dial(&network, 0, 1);
        round_trip(&stream, b"x").unwrap();
        network.set(0, 1, Fault::Delay(Duration::from_secs(3600)));
        stream.write_all(b"late").unwrap();
        assert!(silent(&stream));
        let (sender, healed) = std::sync::mpsc::sync_channel(1);
        thread::spawn(move || {
            network.heal();
            sender.send(())
        });
        healed.recv_timeout(Duration::from_secs(20)).unwrap();
    }

    #[test]
    fn dropping_the_network_ends_everything() {
        let network = network();
        let stream = dial(&network, 0, 1);
        round_trip(&stream, b"x").unwrap();
        let port = network.port(0, 1);
        drop(network);
        assert!(round_trip(&stream, b"x").is_err());
        assert!(TcpStream::connect(("127.0.0.1", port)).is_err());
    }
}
