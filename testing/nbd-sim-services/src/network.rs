//! Carries the bytes of TCP connections between machines, and delays, holds or breaks them.
//!
//! A program on a simulated machine connects to the carrier instead of the server that it names
//! (see `nbd-sim-os`). The carrier connects to the server, and passes bytes on after a delay. As in
//! a real network, bytes that cannot be delivered wait, and arrive once the way is free again.

use std::collections::BTreeMap;
use std::io;
use std::net::{SocketAddr, SocketAddrV4, TcpListener as StdListener, TcpStream as StdStream};
use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use nbd_sim_os::{MACHINES_MAX, SILENT, UNUSED_PORT, Way, address, address_between, set_way};
use parking_lot::Mutex;
use rand::RngExt as _;
use rand::rngs::StdRng;
use rustix::net::{AddressFamily, Shutdown, SocketType, bind, listen, shutdown, socket};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Runtime;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, sleep_until};
use tokio_util::sync::CancellationToken;

/// Pieces of a connection that are on their way, in one direction. Their sender waits beyond.
const PIECES_MAX: usize = 64;

/// Bytes of one piece.
const PIECE_BYTES: usize = 64 << 10;

/// Time between looks at whether a way is free again.
const LOOK_AGAIN: Duration = Duration::from_millis(1);

/// The network of one simulation.
pub(crate) struct Network {
    runtime: Runtime,
    shared: Arc<Shared>,
    /// The address without answers, see [`Way::Silent`].
    _silent: (StdListener, StdStream),
}

struct Shared {
    number: u8,
    ways: Mutex<Ways>,
}

struct Ways {
    rng: StdRng,
    delay_max: Duration,
    /// Whether bytes from one machine to another one wait.
    held: [[bool; MACHINES_MAX]; MACHINES_MAX],
    /// Machines without power. Nobody learns from them that their connections have ended.
    dark: [bool; MACHINES_MAX],
    /// Machines whose service runs.
    serving: [bool; MACHINES_MAX],
    /// To break connections, by the numbers of both machines.
    connections: BTreeMap<(usize, usize), CancellationToken>,
}

impl Network {
    /// A network on which `servers` are reached, each at its ports, by all `machines`.
    pub(crate) fn new(
        machines: usize,
        servers: &[(usize, &[u16])],
        delay_max: Duration,
        rng: StdRng,
    ) -> io::Result<Self> {
        let (number, silent) = free_network()?;
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let ways = Ways {
            rng,
            delay_max,
            held: [[false; MACHINES_MAX]; MACHINES_MAX],
            dark: [false; MACHINES_MAX],
            serving: [true; MACHINES_MAX],
            connections: BTreeMap::new(),
        };
        let shared = Arc::new(Shared { number, ways: Mutex::new(ways) });
        let entered = runtime.enter();
        for from in 1..=machines {
            for &(to, ports) in servers {
                for &port in ports {
                    let at = address_between(number, byte(from), byte(to));
                    let listener = StdListener::bind((at, port))?;
                    listener.set_nonblocking(true)?;
                    let listener = TcpListener::from_std(listener)?;
                    runtime.spawn(Arc::clone(&shared).accept(listener, (from, to), port));
                }
            }
        }
        drop(entered);
        Ok(Self { runtime, shared, _silent: silent })
    }

    /// Lets the carrier work for a moment.
    pub(crate) fn turn(&self) {
        self.runtime.block_on(crate::machine::turns());
    }

    /// The number that keeps this network apart from others on the same computer.
    pub(crate) fn number(&self) -> u8 {
        self.shared.number
    }

    /// Whether bytes from one machine to the other one wait from now on.
    pub(crate) fn hold(&self, from: usize, to: usize, held: bool) {
        if from != to {
            self.shared.ways.lock().held[from][to] = held;
            // Connections need both directions.
            self.route(from, to);
            self.route(to, from);
        }
    }

    /// Breaks all connections between two machines.
    pub(crate) fn reset(&self, one: usize, other: usize) {
        let mut ways = self.shared.ways.lock();
        for pair in [(one, other), (other, one)] {
            if let Some(connections) = ways.connections.remove(&pair) {
                connections.cancel();
            }
        }
    }

    /// Says whether the machine has power, and whether its service runs.
    pub(crate) fn set_state(&self, machine: usize, has_power: bool, serves: bool) {
        let mut ways = self.shared.ways.lock();
        (ways.dark[machine], ways.serving[machine]) = (!has_power, serves);
        drop(ways);
        (1..MACHINES_MAX).for_each(|from| self.route(from, machine));
    }

    /// What becomes of new connections.
    fn route(&self, from: usize, to: usize) {
        let ways = self.shared.ways.lock();
        let is_silent = ways.dark[to] || ways.held[from][to] || ways.held[to][from];
        let way = match ways.serving[to] {
            _ if is_silent => Way::Silent,
            true => Way::Open,
            false => Way::Refused,
        };
        set_way(from, to, way);
    }
}

fn byte(machine: usize) -> u8 {
    u8::try_from(machine).unwrap_or(u8::MAX)
}

/// Takes a part of the loopback network that no other simulation uses, with an address that lets
/// connections wait for ever.
fn free_network() -> io::Result<(u8, (StdListener, StdStream))> {
    for number in 1..=250 {
        let at = SocketAddrV4::new(address(number, SILENT), UNUSED_PORT);
        let listener = socket(AddressFamily::INET, SocketType::STREAM, None)?;
        if bind(&listener, &at).is_ok() {
            listen(&listener, 0)?;
            // Fills the queue: the kernel drops what comes after it.
            let first = StdStream::connect(at)?;
            return Ok((number, (StdListener::from(listener), first)));
        }
    }
    Err(io::Error::from(io::ErrorKind::AddrInUse))
}

impl Shared {
    async fn accept(self: Arc<Self>, listener: TcpListener, pair: (usize, usize), port: u16) {
        while let Ok((near, _)) = listener.accept().await {
            let token = self.ways.lock().connections.entry(pair).or_default().clone();
            tokio::spawn(Arc::clone(&self).carry(near, pair, port, token));
        }
    }

    async fn carry(
        self: Arc<Self>,
        near: TcpStream,
        (from, to): (usize, usize),
        port: u16,
        broken: CancellationToken,
    ) {
        let server = SocketAddr::from((address(self.number, byte(to)), port));
        let Ok(far) = TcpStream::connect(server).await else {
            abort(&near);
            return;
        };
        let _ = (near.set_nodelay(true), far.set_nodelay(true));
        let (near, far) = (Arc::new(near), Arc::new(far));
        let there = self.pass((Arc::clone(&near), Arc::clone(&far)), (from, to));
        let back = self.pass((Arc::clone(&far), Arc::clone(&near)), (to, from));
        let is_sound = tokio::select! {
            passed = async { tokio::try_join!(there, back) } => passed.is_ok(),
            () = broken.cancelled() => false,
        };
        if !is_sound {
            abort(&near);
            abort(&far);
        }
    }

    /// Passes bytes on in one direction, until there are no more or one end is lost.
    async fn pass(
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
                        self.power_of(from).await?;
                        return Err(error);
                    }
                };
                if ended {
                    self.power_of(from).await?;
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
                while self.is_held(from, to) {
                    sleep(LOOK_AGAIN).await;
                }
                if piece.is_empty() {
                    return Ok(shutdown(&writer, Shutdown::Write)?);
                }
                write_all(&writer, &piece).await?;
            }
            Ok(())
        };
        tokio::try_join!(read, write).map(drop)
    }

    fn delay(&self, from: usize, to: usize) -> Duration {
        let mut ways = self.ways.lock();
        let longest = if from == to { Duration::ZERO } else { ways.delay_max };
        longest.mul_f64(ways.rng.random())
    }

    fn is_held(&self, from: usize, to: usize) -> bool {
        let ways = self.ways.lock();
        ways.held[from][to] || ways.dark[to]
    }

    /// A machine that has lost power does not end its connections. Others learn of it when it has
    /// power again: then this is an error.
    async fn power_of(&self, machine: usize) -> io::Result<()> {
        if !self.ways.lock().dark[machine] {
            return Ok(());
        }
        while self.ways.lock().dark[machine] {
            sleep(LOOK_AGAIN).await;
        }
        Err(io::ErrorKind::ConnectionReset.into())
    }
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

/// Has a connection end with a reset.
fn abort(stream: &TcpStream) {
    // Otherwise it ends without one, which is as good.
    let _ = stream.set_zero_linger();
}
