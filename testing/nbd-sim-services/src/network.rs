//! A proxy that forwards TCP connections between machines, and delays, holds or resets them.
//!
//! A program on a simulated machine connects to the proxy instead of the server that it names
//! (see `nbd-sim-os`). The proxy connects to the server, and forwards bytes after a delay. As in
//! a real network, bytes that cannot be delivered wait, and arrive once the link is released.

use std::collections::BTreeMap;
use std::io;
use std::net::{SocketAddr, SocketAddrV4, TcpListener as StdListener, TcpStream as StdStream};
use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use nbd_sim_os::{Link, MACHINES_MAX, SILENT, UNUSED_PORT, address, address_between, set_link};
use parking_lot::Mutex;
use rand::RngExt as _;
use rand::rngs::StdRng;
use rustix::io::Errno;
use rustix::net::{AddressFamily, Shutdown, SocketType, bind, connect, listen, shutdown, socket};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Runtime;
use tokio::sync::{Notify, mpsc};
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::scenario::{Profile, Scenario};

// A real server that listens on all interfaces occupies its port in every loopback subnet. The
// simulation therefore avoids the default ports.
pub(crate) const NBD: u16 = UNUSED_PORT + 1;
pub(crate) const GRPC: u16 = UNUSED_PORT + 2;
pub(crate) const HTTP: u16 = UNUSED_PORT + 3;
/// The gRPC port of a node after its address has changed.
pub(crate) const GRPC_MOVED: u16 = UNUSED_PORT + 4;

/// The host name of a server with several disks. Each disk is a simulated machine, so that it can
/// fail alone. The port selects it.
pub(crate) const SHARED_HOST: &str = "shared";
const PORTS_PER_DISK: u16 = 10;

/// Real time after which a connection attempt counts as dropped. The kernel completes an attempt
/// on the loopback interface at once, unless the accept queue is full.
const CONNECT_MAX: Duration = Duration::from_millis(500);

/// After a dropped attempt, the proxy assumes for this long that the accept queue is still full.
/// Otherwise each further attempt would cost [`CONNECT_MAX`].
const QUEUE_FULL: Duration = Duration::from_millis(100);

/// A kernel repeats a dropped connection attempt after this time.
const SYN_RETRY: Duration = Duration::from_secs(1);

/// Pieces in transit in one direction of a connection. At this limit, the sender waits.
const PIECES_MAX: usize = 64;

/// Bytes of one piece.
const PIECE_BYTES: usize = 64 << 10;

/// The longest piece that passes an MTU black hole.
const PACKET_BYTES_MAX: usize = 1500;

/// The network of one simulation.
pub(crate) struct Network {
    runtime: Runtime,
    shared: Arc<Shared>,
    /// The sockets that reserve the subnet and implement [`Link::Silent`].
    _silent: (StdListener, StdStream),
}

struct Shared {
    links: Mutex<Links>,
    /// Wakes the connections that wait for a link or for power.
    changed: Notify,
}

struct Links {
    rng: StdRng,
    delay_max: Duration,
    /// Determines the delays of the current step.
    delay_seed: u64,
    /// Whether bytes from one machine to another one wait.
    held: [[bool; MACHINES_MAX]; MACHINES_MAX],
    /// Whether large pieces from one machine to another one wait, and all bytes behind them.
    drops_large: [[bool; MACHINES_MAX]; MACHINES_MAX],
    /// Machines without power. Their peers do not learn that the connections have ended.
    unpowered: [bool; MACHINES_MAX],
    /// Machines whose service runs.
    serving: [bool; MACHINES_MAX],
    /// Cancelling a token resets all connections between that pair of machines.
    connections: BTreeMap<(usize, usize), CancellationToken>,
    /// The servers whose accept queue has overflowed, and when the proxy tries them again.
    full_until: BTreeMap<SocketAddr, Instant>,
}

impl Network {
    /// Connects every machine of the scenario to every service.
    pub(crate) fn new(scenario: &Scenario, mut rng: StdRng) -> io::Result<Self> {
        let silent = claim_subnet(&mut rng)?;
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let links = Links {
            rng,
            delay_max: scenario.network_delay_max,
            delay_seed: 0,
            held: [[false; MACHINES_MAX]; MACHINES_MAX],
            drops_large: [[false; MACHINES_MAX]; MACHINES_MAX],
            unpowered: [false; MACHINES_MAX],
            serving: [true; MACHINES_MAX],
            connections: BTreeMap::new(),
            full_until: BTreeMap::new(),
        };
        let shared = Arc::new(Shared { links: Mutex::new(links), changed: Notify::new() });
        let entered = runtime.enter();
        for from in 1..=scenario.client_machine() {
            for to in 1..=scenario.control_machine() {
                let shared_ports = (scenario.profile == Profile::Life).then(|| disk_ports(to));
                let shared_ports = shared_ports.into_iter().flatten();
                for port in [NBD, GRPC, HTTP, GRPC_MOVED].into_iter().chain(shared_ports) {
                    let at = address_between(octet(from), octet(to));
                    let listener = StdListener::bind((at, port))?;
                    // Only the queue of the server may drop connections.
                    listen(&listener, i32::MAX)?;
                    listener.set_nonblocking(true)?;
                    let listener = TcpListener::from_std(listener)?;
                    runtime.spawn(Arc::clone(&shared).accept(listener, (from, to), port));
                }
            }
        }
        drop(entered);
        Ok(Self { runtime, shared, _silent: silent })
    }

    /// Runs the proxy for one step.
    pub(crate) fn step(&self) {
        let mut links = self.shared.links.lock();
        links.delay_seed = links.rng.random();
        drop(links);
        self.runtime.block_on(crate::machine::run_ready_tasks());
    }

    /// Holds or releases the bytes from one machine to another.
    pub(crate) fn hold(&self, from: usize, to: usize, held: bool) {
        if from != to {
            self.shared.links.lock().held[from][to] = held;
            // Connections need both directions.
            self.route(from, to);
            self.route(to, from);
        }
    }

    /// Begins or ends an MTU black hole from one machine to another. Connections still open.
    pub(crate) fn drop_large(&self, from: usize, to: usize, drops: bool) {
        self.shared.links.lock().drops_large[from][to] = drops;
        self.shared.changed.notify_waiters();
    }

    /// Resets all connections between two machines.
    pub(crate) fn reset(&self, one: usize, other: usize) {
        let mut links = self.shared.links.lock();
        for pair in [(one, other), (other, one)] {
            if let Some(connections) = links.connections.remove(&pair) {
                connections.cancel();
            }
        }
    }

    /// Sets whether the machine has power, and whether its service runs.
    pub(crate) fn set_state(&self, machine: usize, has_power: bool, serves: bool) {
        let mut links = self.shared.links.lock();
        (links.unpowered[machine], links.serving[machine]) = (!has_power, serves);
        drop(links);
        (1..MACHINES_MAX).for_each(|from| self.route(from, machine));
    }

    /// Updates what happens to new connections from one machine to another.
    fn route(&self, from: usize, to: usize) {
        let links = self.shared.links.lock();
        let is_silent = links.unpowered[to] || links.held[from][to] || links.held[to][from];
        let link = match links.serving[to] {
            _ if is_silent => Link::Silent,
            true => Link::Open,
            false => Link::Refused,
        };
        set_link(from, to, link);
        self.shared.changed.notify_waiters();
    }
}

/// The address of a port on a simulated machine.
pub(crate) fn endpoint(machine: usize, port: u16) -> SocketAddr {
    (address(octet(machine)), port).into()
}

/// The NBD, gRPC and HTTP ports of a machine that is a disk of [`SHARED_HOST`].
pub(crate) fn disk_ports(machine: usize) -> [u16; 3] {
    [NBD, GRPC, HTTP].map(|port| port + PORTS_PER_DISK * u16::from(octet(machine)))
}

/// The machine that has this one of the [`disk_ports`].
pub(crate) fn disk_at(port: u16) -> Option<u8> {
    u8::try_from(port.checked_sub(UNUSED_PORT)? / PORTS_PER_DISK).ok()
}

fn octet(machine: usize) -> u8 {
    u8::try_from(machine).unwrap_or(u8::MAX)
}

/// Claims a loopback subnet that no other simulation uses. Returns the sockets of the subnet's
/// silent address, which accepts no connection and refuses none.
fn claim_subnet(rng: &mut StdRng) -> io::Result<(StdListener, StdStream)> {
    // A random start gives a seed the same addresses in each run, whatever runs beside it.
    let start = rng.random_range(1..=250);
    for subnet in (start..=250).chain(1..start) {
        nbd_sim_os::set_subnet(subnet);
        let at = SocketAddrV4::new(address(SILENT), UNUSED_PORT);
        let listener = socket(AddressFamily::INET, SocketType::STREAM, None)?;
        if bind(&listener, &at).is_ok() {
            listen(&listener, 0)?;
            // This connection fills the backlog, so the kernel drops all further SYN packets.
            let first = StdStream::connect(at)?;
            return Ok((StdListener::from(listener), first));
        }
    }
    Err(io::Error::from(io::ErrorKind::AddrInUse))
}

impl Shared {
    async fn accept(self: Arc<Self>, listener: TcpListener, pair: (usize, usize), port: u16) {
        while let Ok((client, _)) = listener.accept().await {
            let token = self.links.lock().connections.entry(pair).or_default().clone();
            tokio::spawn(Arc::clone(&self).proxy_connection(client, pair, port, token));
        }
    }

    async fn proxy_connection(
        self: Arc<Self>,
        client: TcpStream,
        (from, to): (usize, usize),
        port: u16,
        reset: CancellationToken,
    ) {
        let Ok(server) = self.connect(endpoint(to, port)).await else {
            abort(&client);
            return;
        };
        let _ = (client.set_nodelay(true), server.set_nodelay(true));
        let (client, server) = (Arc::new(client), Arc::new(server));
        let outbound = self.forward((Arc::clone(&client), Arc::clone(&server)), (from, to));
        let inbound = self.forward((Arc::clone(&server), Arc::clone(&client)), (to, from));
        let closed_cleanly = tokio::select! {
            result = async { tokio::try_join!(outbound, inbound) } => result.is_ok(),
            () = reset.cancelled() => false,
        };
        if !closed_cleanly {
            abort(&client);
            abort(&server);
        }
    }

    /// Connects to a server. The kernel would repeat a dropped attempt in real time, so the proxy
    /// repeats it in simulated time.
    async fn connect(&self, server: SocketAddr) -> io::Result<TcpStream> {
        loop {
            let now = Instant::now();
            if self.links.lock().full_until.get(&server).is_none_or(|until| *until <= now) {
                if let Some(stream) = try_connect(server)? {
                    return Ok(stream);
                }
                self.links.lock().full_until.insert(server, now + QUEUE_FULL);
            }
            sleep_until(now + SYN_RETRY).await;
        }
    }

    /// Forwards bytes in one direction, until the stream ends or a socket fails.
    async fn forward(
        &self,
        (reader, writer): (Arc<TcpStream>, Arc<TcpStream>),
        (from, to): (usize, usize),
    ) -> io::Result<()> {
        let (sender, mut pieces) = mpsc::channel(PIECES_MAX);
        let read = async move {
            let mut due = Instant::now();
            loop {
                reader.readable().await?;
                let mut piece = BytesMut::with_capacity(PIECE_BYTES);
                let ended = match reader.try_read_buf(&mut piece) {
                    Ok(count) => count == 0,
                    Err(error) if error.kind() == io::ErrorKind::WouldBlock => continue,
                    Err(error) => {
                        self.wait_for_power(from).await?;
                        return Err(error);
                    }
                };
                if ended {
                    self.wait_for_power(from).await?;
                }
                // Later pieces never overtake earlier ones.
                due = due.max(Instant::now() + self.delay(from, to));
                if sender.send((due, piece)).await.is_err() || ended {
                    return Ok(());
                }
            }
        };
        let write = async {
            while let Some((due, piece)) = pieces.recv().await {
                sleep_until(due).await;
                let is_large = piece.len() > PACKET_BYTES_MAX;
                self.wait_while(|links| {
                    links.held[from][to]
                        || links.unpowered[to]
                        || is_large && links.drops_large[from][to]
                })
                .await;
                if piece.is_empty() {
                    return Ok(shutdown(&writer, Shutdown::Write)?);
                }
                write_all(&writer, &piece).await?;
            }
            Ok(())
        };
        tokio::try_join!(read, write).map(drop)
    }

    /// The delay of a link in this step. The kernel decides how bytes are split into pieces, so a
    /// random number for each piece would make two runs of a seed differ.
    fn delay(&self, from: usize, to: usize) -> Duration {
        let links = self.links.lock();
        let longest = if from == to { Duration::ZERO } else { links.delay_max };
        let hash = xxh3_64_with_seed(&[octet(from), octet(to)], links.delay_seed);
        longest * u32::from(hash.to_le_bytes()[0]) / u32::from(u8::MAX)
    }

    async fn wait_while(&self, is_blocked: impl Fn(&Links) -> bool) {
        // The simulation has one thread, so nothing changes between the check and the wait.
        while is_blocked(&self.links.lock()) {
            self.changed.notified().await;
        }
    }

    /// Delays the end of a connection while its machine has no power. The peer gets a reset when
    /// the machine is back.
    async fn wait_for_power(&self, machine: usize) -> io::Result<()> {
        if !self.links.lock().unpowered[machine] {
            return Ok(());
        }
        self.wait_while(|links| links.unpowered[machine]).await;
        Err(io::ErrorKind::ConnectionReset.into())
    }
}

/// Returns `None` if the server's accept queue is full. Blocks for at most [`CONNECT_MAX`].
fn try_connect(server: SocketAddr) -> io::Result<Option<TcpStream>> {
    let stream = StdStream::from(socket(AddressFamily::INET, SocketType::STREAM, None)?);
    // Linux applies this timeout to `connect` too.
    stream.set_write_timeout(Some(CONNECT_MAX))?;
    match connect(&stream, &server) {
        Err(Errno::INPROGRESS) => return Ok(None),
        connected => connected?,
    }
    stream.set_nonblocking(true)?;
    TcpStream::from_std(stream).map(Some)
}

async fn write_all(stream: &TcpStream, mut bytes: &[u8]) -> io::Result<()> {
    while !bytes.is_empty() {
        stream.writable().await?;
        match stream.try_write(bytes) {
            Ok(count) => bytes = &bytes[count..],
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

/// Makes the socket send a reset when it closes.
fn abort(stream: &TcpStream) {
    // If this call fails, the connection still ends.
    let _ = stream.set_zero_linger();
}
