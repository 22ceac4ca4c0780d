//! A leader, a follower that relays to it, and a proxy that can cut their connection.

use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::BytesMut;
use nbd_front::{
    BytePermit, ClientInfo, ClusterAccess, LeaderAddress, NodeChannels, ReadData, Route,
    SessionClient, SessionEvent, ShardClient,
};
use nbd_model::{
    Epoch, Extent, Outcome, Owner, ReplicaId, SessionId, Term, VolumeId, command, encode_trim,
    encode_write,
};
use nbd_relay::{
    AttachReply, Caller, Decoder, FromCaller, FromLeader, Hello, PREAMBLE, put_mutation,
};
use nbd_replica_core::sessions::hosted::{Attachments, HostedShard};
use nbd_replica_core::sessions::node_port::NodePort;
use nbd_replica_core::sessions::relay_service::RelayService;
use nbd_replica_core::sessions::session_service;
use nbd_service::telemetry::{PrometheusHandle, metrics_recorder};
use nbd_service::{ClusterConfig, Shutdown};
use nbd_session::{Query, QueryId};
use socket2::{SockFilter, SockRef};
use tempfile::TempDir;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::app::Replica;
use crate::config::{Config, Tuning};

/// Long enough for any step, even on a loaded machine.
pub(super) const DEADLINE: Duration = Duration::from_secs(60);

const CLUSTER: &str = r#"
    name = "demo"
    [[nodes]]
    name = "leads"
    nbd = "127.0.0.1:1"
    grpc = "127.0.0.1:2"
    http = "127.0.0.1:3"
    [[shards]]
    replicas = ["leads"]
"#;

fn recorder() -> PrometheusHandle {
    static RECORDER: OnceLock<PrometheusHandle> = OnceLock::new();
    RECORDER.get_or_init(|| metrics_recorder().unwrap()).clone()
}

fn access() -> Arc<ClusterAccess> {
    Arc::new(ClusterAccess {
        cluster: "demo".parse().unwrap(),
        owner: Owner { node: 1, incarnation: 1 },
        name: "follows".into(),
        level_max: nbd_model::FormatLevel::LATEST,
        links: NodeChannels::default(),
        shutdown: Shutdown::new(),
    })
}

/// A node with a single-replica shard, and a session service on a separate address.
pub(super) struct Leader {
    pub(super) hosted: HostedShard,
    /// The shard client of the node's own front end.
    pub(super) shard: ShardClient,
    pub(super) volume: VolumeId,
    pub(super) address: String,
    relays: RelayService,
    replica: Replica,
    stop: CancellationToken,
    _directory: TempDir,
}

impl Leader {
    pub(super) async fn start() -> Self {
        Self::start_at(nbd_model::FormatLevel::LATEST).await
    }

    /// Starts a node whose shard never rises above `level_max`.
    pub(super) async fn start_at(level_max: nbd_model::FormatLevel) -> Self {
        Self::start_on(level_max, None).await
    }

    /// Like [`Self::start_at`]. Without a `disk`, the node uses a temporary directory.
    pub(super) async fn start_on(
        level_max: nbd_model::FormatLevel,
        disk: Option<Arc<dyn nbd_log::io::Disk>>,
    ) -> Self {
        Self::start_with(level_max, disk, Tuning::defaults()).await
    }

    /// Like [`Self::start_on`], with other settings.
    pub(super) async fn start_with(
        level_max: nbd_model::FormatLevel,
        disk: Option<Arc<dyn nbd_log::io::Disk>>,
        mut tuning: Tuning,
    ) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let cluster = ClusterConfig::from_toml(CLUSTER, Path::new("cluster.toml")).unwrap();
        tuning.log_segment_bytes = nbd_service::ByteSize::new(16 << 20);
        tuning.log_bytes_max = nbd_service::ByteSize::new(256 << 20);
        tuning.checkpoint_log_bytes = nbd_service::ByteSize::new(64 << 20);
        let node = "leads".parse().unwrap();
        let data = directory.path().join("data");
        let mut config = Config::new(cluster, node, data, tuning).unwrap();
        let free: nbd_service::HostPort = "127.0.0.1:0".parse().unwrap();
        config.listen.nbd = free.clone();
        config.listen.grpc = free.clone();
        config.listen.http = free;
        config.level_max = level_max;
        let replica = Replica::start_on(disk, config, recorder()).await.unwrap();
        let hosted = replica.replicas.0.all()[0].hosted.clone();
        let shard = hosted.client(access());
        let create = command::encode_create_volume("vol", 256 << 20, "").unwrap();
        let Outcome::VolumeCreated(volume) = shard.run(&create).await.unwrap() else {
            panic!("the volume was there")
        };
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let stop = CancellationToken::new();
        let stopped = stop.clone().cancelled_owned();
        let cluster = "demo".parse().unwrap();
        let service = session_service::service(cluster, replica.replicas.0.running(), None);
        let (cluster, shards) = (access().cluster.clone(), replica.replicas.0.running());
        let relays = RelayService::new(cluster, shards, hosted.hosting.shutdown.clone());
        let (port, callers) = NodePort::new(listener, nbd_rpc::Security::default(), relays.clone());
        tokio::spawn(port.run(stop.clone()));
        let server =
            nbd_rpc::server().add_service(service).serve_with_incoming_shutdown(callers, stopped);
        tokio::spawn(server);
        let volume = volume.id;
        Self { hosted, shard, volume, address, relays, replica, stop, _directory: directory }
    }

    /// Raises the shard through its log. The node cannot do so itself, because its configured
    /// address is not the one at which it listens.
    pub(super) async fn raise_to(&self, level: nbd_model::FormatLevel) {
        let (group, reader) = (&self.hosted.group, self.hosted.group.reader());
        let members: Vec<_> = reader.membership().all().collect();
        while reader.format_level() < level {
            let raise = command::encode_set_format_level(reader.format_level().next(), &members);
            assert_eq!(group.run(raise).await, Ok(Outcome::Done));
        }
    }

    pub(super) const fn nbd_address(&self) -> std::net::SocketAddr {
        self.replica.nbd_address()
    }

    pub(super) async fn stop(self) {
        self.stop.cancel();
        drop((self.hosted, self.shard));
        self.replica.stop().await.unwrap();
    }

    /// Exhausts the relays' budget for small mutations until the permits are dropped.
    pub(super) fn hold_budget(&self) -> Vec<BytePermit> {
        let budget = &self.replica.replicas.0.all()[0].relay_budget;
        std::iter::from_fn(|| budget.try_acquire(4096)).collect()
    }

    /// Takes the relays' budget for large pieces of reads, in permits of 1 MiB.
    pub(super) fn hold_read_budget(&self) -> Vec<BytePermit> {
        std::iter::from_fn(|| self.relays.query_budget().try_acquire(1 << 20)).collect()
    }

    /// Reads directly from the leader's store.
    pub(super) async fn read(&self, offset: u64, len: u64) -> Vec<u8> {
        self.hosted.group.barrier().await.unwrap();
        let mut plan = self.hosted.group.reader().resolve(self.volume, offset, len).unwrap();
        let mut bytes = vec![0; plan.len()];
        assert!(plan.read_undamaged(&mut bytes).unwrap().is_empty());
        bytes
    }
}

/// A follower that learns the leader only from `route`.
pub(super) struct Follower {
    pub(super) hosted: HostedShard,
    pub(super) shard: ShardClient,
    pub(super) route: watch::Sender<Route>,
}

pub(super) fn route_to(address: &str, term: u64) -> Route {
    let leader = LeaderAddress {
        replica: ReplicaId::new(term).unwrap(),
        node: "leads".parse().unwrap(),
        grpc: address.to_owned(),
        local: false,
        forwarded: false,
    };
    Route { term: Term(term), leader: Some(leader), serving: false }
}

impl Follower {
    pub(super) fn of(leader: &Leader) -> Self {
        let route = watch::Sender::new(Route::default());
        let hosted = HostedShard { attached: Attachments::default(), ..leader.hosted.clone() };
        let (id, replica) = (hosted.group.shard(), Arc::new(hosted.clone()));
        let shard = ShardClient::new(id, route.subscribe(), Some(replica), access());
        Self { hosted, shard, route }
    }
}

/// Creates the shard client of a process without replicas, and the sender of its route.
pub(super) fn without_replica(leader: &Leader) -> (ShardClient, watch::Sender<Route>) {
    let route = watch::Sender::new(Route::default());
    let id = leader.hosted.group.shard();
    (ShardClient::new(id, route.subscribe(), None, access()), route)
}

fn client() -> ClientInfo {
    ClientInfo { since_ms: 1_700_000_000_000, ..ClientInfo::now(&"10.0.0.9:4711") }
}

/// A session and the requests made over it.
pub(super) struct Client {
    pub(super) session: SessionClient,
}

impl Client {
    pub(super) async fn open(shard: &ShardClient, volume: VolumeId) -> Self {
        let mut session = SessionClient::new(shard.clone(), volume, client());
        tokio::time::timeout(DEADLINE, session.open()).await.unwrap().unwrap();
        Self { session }
    }

    /// Writes in mutations of at most 1 MiB, each answered with `token`. Returns their number.
    pub(super) async fn write(&mut self, token: usize, offset: u64, bytes: &[u8]) -> usize {
        let parts = bytes.chunks(1 << 20);
        let count = parts.len();
        for (number, part) in parts.enumerate() {
            let seq = self.session.reserve(1);
            let (id, epoch, volume) =
                (self.session.id(), self.session.epoch(), self.session.volume());
            let at = offset + (number << 20) as u64;
            let command = encode_write(id, epoch, seq, volume, at, part);
            self.session.submit(seq, command, token, None, None).await.unwrap();
        }
        count
    }

    /// Allocates a range as zeroes, and waits for the result.
    pub(super) async fn zero(&mut self, offset: u64, len: u64) {
        let seq = self.session.reserve(1);
        let (id, epoch, volume) = (self.session.id(), self.session.epoch(), self.session.volume());
        let command = command::encode_write_zeroes(id, epoch, seq, volume, offset, len, true);
        self.session.submit(seq, command, 0, None, None).await.unwrap();
        self.done(1).await;
    }

    pub(super) async fn trim(&mut self, token: usize, offset: u64, len: u64) {
        let seq = self.session.reserve(1);
        let (id, epoch, volume) = (self.session.id(), self.session.epoch(), self.session.volume());
        let command = encode_trim(id, epoch, seq, volume, offset, len);
        self.session.submit(seq, command, token, None, None).await.unwrap();
    }

    pub(super) async fn event(&mut self) -> SessionEvent {
        let event = async {
            loop {
                let signal = self.session.wait().await;
                if let Some(event) = self.session.handle(signal).await.unwrap() {
                    return event;
                }
            }
        };
        tokio::time::timeout(DEADLINE, event).await.expect("an answer in time")
    }

    /// Drives the session for `time`, and expects no replies.
    pub(super) async fn idle(&mut self, time: Duration) {
        let events = self.events_within(time).await;
        assert!(events.is_empty(), "{events:?}");
    }

    /// Collects the session's events for `time`.
    pub(super) async fn events_within(&mut self, time: Duration) -> Vec<SessionEvent> {
        let mut events = Vec::new();
        let gathering = async {
            loop {
                let signal = self.session.wait().await;
                events.extend(self.session.handle(signal).await.unwrap());
            }
        };
        let _ = tokio::time::timeout(time, gathering).await;
        events
    }

    /// Waits for `mutations` successful mutations, and returns their tokens.
    pub(super) async fn done(&mut self, mutations: usize) -> Vec<usize> {
        let mut tokens = Vec::new();
        while tokens.len() < mutations {
            match self.event().await {
                SessionEvent::Mutation { token, outcome: Outcome::Done } => tokens.push(token),
                other => panic!("{other:?}"),
            }
        }
        tokens
    }

    pub(super) async fn read(&mut self, offset: u64, len: u64, holes: bool) -> ReadData {
        self.session.query(Query::Read { offset, len, holes }, 0, None);
        match self.event().await {
            SessionEvent::Read { result: Ok(data), .. } => data,
            other => panic!("{other:?}"),
        }
    }

    pub(super) async fn status(&mut self, offset: u64, len: u64) -> Vec<Extent> {
        self.session.query(Query::BlockStatus { offset, len, extents_max: 100 }, 0, None);
        match self.event().await {
            SessionEvent::Status { result: Ok(extents), .. } => extents,
            other => panic!("{other:?}"),
        }
    }
}

/// A relay on which the test sends frames directly.
pub(super) struct RawRelay {
    stream: TcpStream,
    decoder: Decoder,
    input: BytesMut,
}

impl RawRelay {
    /// Connects and sends the preamble.
    pub(super) async fn connect(leader: &Leader) -> Self {
        let mut stream = TcpStream::connect(&leader.address).await.unwrap();
        stream.write_all(&PREAMBLE).await.unwrap();
        Self { stream, decoder: Decoder::default(), input: BytesMut::new() }
    }

    /// Attaches session 77 to the leader's volume.
    pub(super) async fn open(leader: &Leader, epoch: u32) -> Self {
        Self::attach(leader, 77, epoch).await
    }

    /// Attaches `session` to the leader's volume.
    pub(super) async fn attach(leader: &Leader, session: u128, epoch: u32) -> Self {
        let mut relay = Self::connect(leader).await;
        relay.hello("demo", 0, session, epoch, leader.volume).await;
        assert_eq!(relay.next().await, FromLeader::AttachReply(AttachReply::Attached));
        relay
    }

    pub(super) async fn hello(
        &mut self,
        cluster: &str,
        shard: u32,
        session: u128,
        epoch: u32,
        volume: VolumeId,
    ) {
        let hello = Hello {
            forward: false,
            cluster: cluster.to_owned(),
            shard,
            session: SessionId(session),
            epoch: Epoch(epoch),
            volume,
            owner: Owner { node: 5, incarnation: 6 },
            caller: Caller::default(),
        };
        let mut out = BytesMut::new();
        assert_eq!(FromCaller::Hello(hello).put(&mut out), None);
        self.send(&out).await;
    }

    /// Sends a read request.
    pub(super) async fn send_read(&mut self, id: u64, offset: u64, len: u64) {
        let query = Query::Read { offset, len, holes: false };
        let mut out = BytesMut::new();
        assert_eq!(FromCaller::Query { id: QueryId(id), query }.put(&mut out), None);
        self.send(&out).await;
    }

    /// Encodes a command as a mutation frame.
    pub(super) fn frame_of(&self, command: bytes::Bytes) -> Vec<u8> {
        let mut out = BytesMut::new();
        let behind = put_mutation(&mut out, command);
        [&out[..], behind.as_deref().unwrap_or_default()].concat()
    }

    pub(super) async fn send(&mut self, bytes: &[u8]) {
        self.stream.write_all(bytes).await.unwrap();
    }

    /// Drops all packets from the leader, as if the caller's machine had died.
    pub(super) fn cut_off(&self) {
        // BPF_RET | BPF_K: keep 0 bytes.
        SockRef::from(&self.stream).attach_filter(&[SockFilter::new(6, 0, 0, 0)]).unwrap();
    }

    /// The next message of the leader.
    pub(super) async fn next(&mut self) -> FromLeader {
        let next = async {
            loop {
                if let Some(frame) = self.decoder.decode(&mut self.input).unwrap() {
                    return FromLeader::decode(frame).unwrap();
                }
                let received = self.stream.read_buf(&mut self.input).await.unwrap();
                assert!(received > 0, "the leader closed the connection");
            }
        };
        tokio::time::timeout(DEADLINE, next).await.expect("an answer in time")
    }

    /// Returns the next message that is not a keep-alive.
    pub(super) async fn answer(&mut self) -> FromLeader {
        loop {
            match self.next().await {
                FromLeader::Alive => {}
                answer => return answer,
            }
        }
    }

    /// Collects the pieces of the only pending read.
    pub(super) async fn read_answer(&mut self, len: usize) -> Vec<u8> {
        let mut found = Vec::new();
        while found.len() < len {
            match self.answer().await {
                FromLeader::Bytes { bytes, .. } => found.extend_from_slice(&bytes),
                other => panic!("no bytes but {other:?}"),
            }
        }
        found
    }

    pub(super) async fn is_closed(&mut self) -> bool {
        let closed = self.stream.read_buf(&mut self.input);
        tokio::time::timeout(DEADLINE, closed).await.is_ok_and(|read| matches!(read, Ok(0)))
    }

    pub(super) async fn is_silent_for(&mut self, time: Duration) -> bool {
        tokio::time::timeout(time, self.stream.read_buf(&mut self.input)).await.is_err()
    }
}

/// A TCP proxy that can withhold replies and cut connections.
pub(super) struct Proxy {
    pub(super) address: String,
    back: Arc<ReplyGate>,
    cut: CancellationToken,
}

/// The state of the proxy's reply direction.
struct ReplyGate {
    /// Bytes forwarded so far.
    passed: AtomicU64,
    /// Forwarding pauses when `passed` reaches this value.
    allowed: watch::Sender<u64>,
}

impl Proxy {
    pub(super) async fn to(to: &str) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let (passed, allowed) = (AtomicU64::new(0), watch::Sender::new(u64::MAX));
        let (back, cut) = (Arc::new(ReplyGate { passed, allowed }), CancellationToken::new());
        let (gate, to, stop) = (Arc::clone(&back), to.to_owned(), cut.clone());
        tokio::spawn(cut.clone().run_until_cancelled_owned(async move {
            loop {
                let (near, _) = listener.accept().await.unwrap();
                let Ok(far) = TcpStream::connect(&to).await else { continue };
                let back = Arc::clone(&gate);
                tokio::spawn(stop.clone().run_until_cancelled_owned(carry(near, far, back)));
            }
        }));
        Self { address, back, cut }
    }

    /// Withholds all further replies.
    pub(super) fn hold(&self) {
        self.hold_after(0);
    }

    /// Withholds replies after about `bytes` more bytes.
    pub(super) fn hold_after(&self, bytes: u64) {
        self.back.allowed.send_replace(self.passed() + bytes);
    }

    /// Returns the number of reply bytes forwarded so far.
    pub(super) fn passed(&self) -> u64 {
        self.back.passed.load(Ordering::Relaxed)
    }

    /// Closes all connections and stops listening.
    pub(super) fn cut(&self) {
        self.cut.cancel();
    }
}

async fn carry(near: TcpStream, far: TcpStream, gate: Arc<ReplyGate>) {
    let mut allowed = gate.allowed.subscribe();
    let (mut near_read, mut near_write) = near.into_split();
    let (mut far_read, mut far_write) = far.into_split();
    let there = tokio::io::copy(&mut near_read, &mut far_write);
    let back = async {
        let mut bytes = vec![0; 64 << 10];
        while let Ok(count @ 1..) = far_read.read(&mut bytes).await {
            let may_pass = |allowed: &u64| gate.passed.load(Ordering::Relaxed) < *allowed;
            if allowed.wait_for(may_pass).await.is_err()
                || near_write.write_all(&bytes[..count]).await.is_err()
            {
                return;
            }
            gate.passed.fetch_add(count as u64, Ordering::Relaxed);
        }
    };
    tokio::select! {
        _ = there => {}
        () = back => {}
    }
}
