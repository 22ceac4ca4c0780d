//! A forwarder, a proxy between it and its server, and a client that sends what a test says.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use nbd_client::Preference;
use nbd_planted::{Fault, plant};
use nbd_proto::{
    ClientEvent, ClientGoal, ClientHandshake, ClientOptions, Command, ReplyStyle,
    encode_disconnect, encode_request,
};
use nbd_socket::{Forwarder, Servers};
use nbd_testkit::{Cluster, DEADLINE, ServerProcess, nbdctl};
use tempfile::TempDir;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::net::{TcpListener, TcpStream, UnixListener, UnixStream};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

pub(crate) const ID: &str = "0123456789abcdef0123456789abcdef";

/// One node, with a load balancer and a control API.
pub(crate) struct Site {
    pub(crate) balancer: ServerProcess,
    control: ServerProcess,
    pub(crate) cluster: Cluster,
}

pub(crate) struct Socket {
    pub(crate) path: PathBuf,
    pub(crate) forwarder: Arc<Forwarder>,
    _directory: TempDir,
}

/// A proxy in front of a server.
pub(crate) struct Proxy {
    pub(crate) address: String,
    pub(crate) requests: watch::Sender<Flow>,
    pub(crate) replies: watch::Sender<Flow>,
    /// How long each piece of a request takes.
    pub(crate) delay: watch::Sender<Duration>,
    /// A change breaks all connections.
    breaks: watch::Sender<()>,
}

/// What happens to the bytes of one direction.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Flow {
    Open,
    Held,
    /// The connection breaks after this many bytes. The next one is open.
    BreaksAfter(usize),
    /// This many bytes vanish.
    Loses(usize),
}

/// A client with simple replies.
pub(crate) struct Client(pub(crate) UnixStream);

impl Site {
    pub(crate) fn start() -> Self {
        let mut cluster = Cluster::builder().replicas(1).default_size("128MiB").start();
        cluster.wait_for_map();
        Self { balancer: cluster.balancer(), control: cluster.control(), cluster }
    }

    #[track_caller]
    pub(crate) fn run(&self, line: &str) -> String {
        let server = format!("127.0.0.1:{}", self.control.http_address().1);
        let output = nbdctl().env("NBDCTL_SERVER", server).args(line.split(' ')).output().unwrap();
        assert!(output.status.success(), "{line}: {output:?}");
        String::from_utf8(output.stdout).unwrap()
    }

    /// A forwarder that reaches the load balancer through a proxy.
    pub(crate) async fn socket(&self) -> (Socket, Proxy) {
        let proxy = Proxy::start(address_of(&self.balancer)).await;
        (Socket::start(&[&proxy.address], |_| {}), proxy)
    }
}

pub(crate) fn address_of(server: &ServerProcess) -> String {
    let (host, port) = server.nbd_address();
    format!("{host}:{port}")
}

impl Socket {
    pub(crate) fn start(servers: &[&str], adjust: impl FnOnce(&mut Forwarder)) -> Self {
        let addresses = servers.iter().map(|&address| address.to_owned()).collect();
        let servers = Servers { addresses, tls: None, preference: Preference::default() };
        let (mut forwarder, directory) = (Forwarder::new(servers), TempDir::new().unwrap());
        adjust(&mut forwarder);
        let (forwarder, path) = (Arc::new(forwarder), directory.path().join("nbd.sock"));
        tokio::spawn(Arc::clone(&forwarder).serve(UnixListener::bind(&path).unwrap()));
        Self { path, forwarder, _directory: directory }
    }

    pub(crate) async fn attach(&self, export: &str) -> Client {
        match self.ask(ClientGoal::Go, export).await {
            (ClientEvent::Attached(_), client) => client,
            (event, _) => panic!("{export}: {event:?}"),
        }
    }

    /// Returns the first event of a handshake.
    pub(crate) async fn ask(&self, goal: ClientGoal, export: &str) -> (ClientEvent, Client) {
        let mut stream = UnixStream::connect(&self.path).await.unwrap();
        let info = nbd_proto::option::InfoRequests { description: true, ..<_>::default() };
        let (export, replies) = (export.parse().unwrap(), ReplyStyle::Simple);
        let options = ClientOptions { export, goal, replies, allocation_context: false, info };
        let (mut handshake, mut input) = (ClientHandshake::new(options), BytesMut::new());
        loop {
            if let Some(event) = handshake.receive(&mut input).unwrap() {
                return (event, Client(stream));
            }
            stream.write_all(&handshake.take_output()).await.unwrap();
            assert!(stream.read_buf(&mut input).await.unwrap() > 0);
        }
    }
}

impl Proxy {
    pub(crate) async fn start(server: String) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let [requests, replies] = [(); 2].map(|()| watch::Sender::new(Flow::Open));
        let (address, breaks) =
            (listener.local_addr().unwrap().to_string(), watch::Sender::new(()));
        let delay = watch::Sender::new(Duration::ZERO);
        let shared = (requests.clone(), replies.clone(), breaks.clone(), delay.clone());
        tokio::spawn(async move {
            while let Ok((mut near, _)) = listener.accept().await {
                let Ok(mut far) = TcpStream::connect(&server).await else { continue };
                let (requests, replies, mut broken) =
                    (shared.0.clone(), shared.1.clone(), shared.2.subscribe());
                let delay = shared.3.clone();
                [&near, &far].iter().for_each(|it| it.set_nodelay(true).unwrap());
                tokio::spawn(async move {
                    let (near, far) = (near.split(), far.split());
                    tokio::select! {
                        _ = pass(near.0, far.1, &requests, Some(&delay)) => {}
                        _ = pass(far.0, near.1, &replies, None) => {}
                        _ = broken.changed() => {}
                    }
                });
            }
        });
        Self { address, requests, replies, delay, breaks }
    }

    pub(crate) fn break_connections(&self) {
        self.breaks.send_replace(());
    }
}

async fn pass(
    mut from: ReadHalf<'_>,
    mut to: WriteHalf<'_>,
    flow: &watch::Sender<Flow>,
    delay: Option<&watch::Sender<Duration>>,
) -> std::io::Result<()> {
    let mut buffer = vec![0; 64 << 10];
    loop {
        let count = from.read(&mut buffer).await?;
        if let Some(delay) = delay.map(|it| *it.borrow()).filter(|it| !it.is_zero()) {
            sleep(delay).await;
        }
        let now = *flow.subscribe().wait_for(|flow| *flow != Flow::Held).await.unwrap();
        let (range, next) = match now {
            Flow::BreaksAfter(rest) if rest < count => (0..rest, Flow::Open),
            Flow::BreaksAfter(rest) => (0..count, Flow::BreaksAfter(rest - count)),
            Flow::Loses(rest) => (rest.min(count)..count, Flow::Loses(rest.saturating_sub(count))),
            Flow::Open | Flow::Held => (0..count, now),
        };
        flow.send_replace(next);
        to.write_all(&buffer[range.clone()]).await?;
        if count == 0 || range.end < count {
            return Ok(());
        }
    }
}

impl Client {
    /// Returns `None` if the forwarder has closed the socket, as all methods do.
    pub(crate) async fn send(&mut self, command: Command, payload: &[u8]) -> Option<()> {
        let mut request = BytesMut::new();
        // All requests have the same cookie, which the protocol allows.
        encode_request(&mut request, ReplyStyle::Simple, 7, &command, false).unwrap();
        self.0.write_all(&[&request, payload].concat()).await.ok()
    }

    pub(crate) async fn begin_write(&mut self, offset: u64, data: &[u8]) -> Option<()> {
        self.send(Command::Write { offset, len: data.len() as u64 }, data).await
    }

    /// Returns the error code of the next reply.
    pub(crate) async fn reply(&mut self) -> Option<u32> {
        let mut header = [0; 16];
        timeout(DEADLINE, self.0.read_exact(&mut header)).await.unwrap().ok()?;
        assert_eq!(header[8..], 7_u64.to_be_bytes());
        Some(u32::from_be_bytes(header[4..8].try_into().unwrap()))
    }

    pub(crate) async fn write(&mut self, byte: u8) -> Option<()> {
        self.begin_write(0, &[byte]).await?;
        self.reply().await.map(|error| assert_eq!(error, 0))
    }

    pub(crate) async fn read(&mut self) -> Option<u8> {
        self.send(Command::Read { offset: 0, len: 1, dont_fragment: false }, &[]).await?;
        assert_eq!(self.reply().await?, 0);
        self.0.read_u8().await.ok()
    }

    pub(crate) async fn disconnect(&mut self) {
        let mut request = BytesMut::new();
        encode_disconnect(&mut request, ReplyStyle::Simple);
        self.0.write_all(&request).await.unwrap();
        self.0.shutdown().await.unwrap();
    }
}

pub(crate) async fn wait_until(what: &str, mut holds: impl FnMut() -> bool) {
    let waiting = async {
        while !holds() {
            sleep(Duration::from_millis(20)).await;
        }
    };
    timeout(DEADLINE, waiting).await.expect(what);
}

/// `holds` must be true for a new volume, and false for one with the planted fault.
pub(crate) async fn check(fault: Fault, holds: impl AsyncFn(&str) -> bool) {
    assert!(holds("sound").await);
    plant(Some(fault));
    let is_missed = holds("faulty").await;
    plant(None);
    assert!(!is_missed, "the check misses {fault:?}");
}
