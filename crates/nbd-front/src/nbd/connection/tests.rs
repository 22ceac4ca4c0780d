//! Tests of clients that leave or stay while their requests wait.

mod limits;
mod read_window;
mod rules;
mod splits;
mod stale_writes;
mod waiting;

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use nbd_model::CommandKind as LogKind;
use nbd_model::{
    CommandHeader, Labels, Outcome, Owner, ReplicaId, ShardId, ShardOrigin, Term, VolumeId,
    VolumeInfo, decode_all,
};
use nbd_proto::{ExportInfo, ReplyStyle, encode_request};
use nbd_service::trace::Context;
use nbd_service::{ClusterConfig, LiveCluster, Shutdown};
use nbd_session::{Query, QueryId};
use parking_lot::Mutex;
use socket2::{SockFilter, SockRef};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;

use super::super::attach::session_meter;
use super::super::connection_limit::ConnectionOrigin;
use super::*;
use crate::attachment::{AttachmentEvent, BudgetShare, ReservedMutation};
use crate::local::{
    AttachRequest, BoxFuture, Described, LocalAttachment, LocalReplica, Subject, WriterReport,
    WriterState,
};
use crate::route::{LeaderAddress, Route, RunError};
use crate::shard_client::{ClientInfo, ClusterAccess, NodeChannels, ShardClient};

const SHARD: ShardId = ShardId(0);

const OTHER_SHARD: ShardId = ShardId(1);

const VOLUME: VolumeId = VolumeId(1);

/// The volume size in the handshake.
const SIZE: u64 = 1 << 30;

const REQUESTS_MAX: usize = crate::limits::REQUESTS_IN_FLIGHT_MAX;

/// Time within which a connection must notice that its client has left.
const NOTICED_MAX: Duration = Duration::from_secs(1);

/// Long enough for any step, even on a loaded machine.
const DEADLINE: Duration = Duration::from_secs(60);

/// The fake leader answers small reads at this offset at once.
const CACHED_OFFSET: u64 = 512;

/// A mutation's header, and where its answer goes.
type Mutation = (CommandHeader, mpsc::Sender<AttachmentEvent>);

/// A fake leader that answers mutations only on demand.
#[derive(Debug, Clone, Default)]
struct Leader {
    mutations: Arc<Mutex<Vec<Mutation>>>,
    answers: Option<mpsc::Sender<AttachmentEvent>>,
    attachments: Arc<AtomicUsize>,
    /// The size that lookups return. With 0, lookups find no volume.
    size: Arc<AtomicU64>,
    /// The labels that lookups return before the first attachment, and after it.
    labels: Arc<Mutex<[Labels; 2]>>,
    lookups: Arc<AtomicUsize>,
    reports: Arc<AtomicUsize>,
    /// The number of queries, none of which gets an answer.
    queries: Arc<AtomicUsize>,
    /// The questions for credit, none of which gets an answer by itself.
    asked: Arc<Mutex<Vec<Credit>>>,
    /// While a test holds this lock, proposals wait as for a full mailbox.
    mailbox: Arc<tokio::sync::Mutex<()>>,
    /// The last of these splits has taken [`VOLUME`] and its name.
    splits: Arc<Mutex<Vec<ShardOrigin>>>,
    /// The commands that this leader has run.
    commands: Arc<Mutex<Vec<LogKind>>>,
}

impl Leader {
    fn mutations(&self) -> usize {
        self.mutations.lock().len()
    }

    fn check_not_moved(&self, subject: Subject) -> Result<(), RunError> {
        let splits = self.splits.lock();
        let moved = match subject {
            Subject::Shard { splits_known } => splits.get(splits_known as usize),
            Subject::Named | Subject::Volume(_) => splits.last(),
        };
        moved.map_or(Ok(()), |to| Err(RunError::Moved(*to)))
    }

    /// Simulates the loss of leadership.
    fn resign(&self) {
        // One event per session suffices, and some sessions may be gone.
        for (_, answers) in self.mutations.lock().drain(..) {
            let _ = answers.try_send(AttachmentEvent::Lost);
        }
    }

    fn answer_all(&self) {
        for (header, answers) in self.mutations.lock().drain(..) {
            let (seq, outcome) = (header.seq, Outcome::Done);
            let answered = AttachmentEvent::Mutation { seq, outcome, trace: None, sent_at: None };
            // The session may be gone.
            let _ = answers.try_send(answered);
        }
    }
}

impl LocalReplica for Leader {
    fn run(&self, command: Bytes, subject: Subject) -> BoxFuture<'_, Result<Outcome, RunError>> {
        Box::pin(async move {
            let kind = decode_all(&command).next().unwrap().unwrap().header.kind;
            // This command names no volume itself.
            if kind != LogKind::CloseSession || subject != Subject::Named {
                self.check_not_moved(subject)?;
            }
            self.commands.lock().push(kind);
            if kind == LogKind::TakeOver {
                drop(self.mailbox.lock().await);
            }
            Ok(Outcome::SessionOpened)
        })
    }

    fn describe<'a>(
        &'a self,
        name: &'a str,
        subject: Subject,
    ) -> BoxFuture<'a, Result<Described, RunError>> {
        self.lookups.fetch_add(1, Ordering::Relaxed);
        let size = self.size.load(Ordering::Relaxed);
        let labels = self.labels.lock()[self.attachments.load(Ordering::Relaxed).min(1)].clone();
        let volume =
            VolumeInfo { labels: labels.into(), ..VolumeInfo::new(VOLUME, name, size, "") };
        Box::pin(async move {
            self.check_not_moved(subject)?;
            Ok(if size > 0 { Described::Volume(Box::new(volume)) } else { Described::Unknown })
        })
    }

    fn excludes_at_names(&self) -> bool {
        false
    }

    fn describe_snapshot<'a>(
        &'a self,
        _: VolumeId,
        _: &'a str,
    ) -> BoxFuture<'a, Result<Option<crate::SnapshotDescription>, RunError>> {
        Box::pin(async { Ok(None) })
    }

    fn volumes(&self, subject: Subject) -> BoxFuture<'_, Result<Vec<VolumeInfo>, RunError>> {
        Box::pin(async move { self.check_not_moved(subject).map(|()| Vec::new()) })
    }

    fn writer(&self, _: VolumeId) -> BoxFuture<'_, Result<WriterState, RunError>> {
        Box::pin(async { Err(RunError::NotLeader) })
    }

    fn report_writer(&self, _: WriterReport) -> BoxFuture<'_, Result<Option<Duration>, RunError>> {
        self.reports.fetch_add(1, Ordering::Relaxed);
        Box::pin(async { Ok(Some(Duration::from_millis(10))) })
    }

    fn attach(
        &self,
        _: AttachRequest,
        answers: mpsc::Sender<AttachmentEvent>,
    ) -> Box<dyn LocalAttachment> {
        self.attachments.fetch_add(1, Ordering::Relaxed);
        Box::new(Self { answers: Some(answers), ..self.clone() })
    }
}

impl LocalAttachment for Leader {
    fn mutate(
        &self,
        command: Bytes,
        _: BudgetShare,
        _: Option<Context>,
    ) -> BoxFuture<'_, Result<(), GroupStopped>> {
        let header = decode_all(&command).next().unwrap().unwrap().header;
        let answers = self.answers.clone().unwrap();
        self.mutations.lock().push((header, answers));
        Box::pin(async {
            drop(self.mailbox.lock().await);
            Ok(())
        })
    }

    fn propose(&self, reserved: ReservedMutation) -> BoxFuture<'_, Result<(), GroupStopped>> {
        self.mutate(reserved.command, None, None)
    }

    fn ask_credit(&self, wanted: Credit) {
        self.asked.lock().push(wanted);
    }

    fn query(&self, _: QueryId, _: Query, _: Option<Context>) {
        self.queries.fetch_add(1, Ordering::Relaxed);
    }

    fn try_read(&self, offset: u64, len: u64, _: bool, data: &mut ReadBuffer) -> bool {
        data.bytes.resize(usize::try_from(len).unwrap(), 1);
        data.runs = vec![nbd_relay::Run { range: 0..data.bytes.len(), is_zero: false }];
        offset == CACHED_OFFSET
    }

    fn record_delivery(&self, _: Instant) {}
}

/// A process that serves two shards, and a client of the first.
struct Fixture {
    client: TcpStream,
    leader: Leader,
    route: watch::Sender<Route>,
    front: Arc<Front>,
    connection: JoinHandle<Option<SessionClient>>,
    other_leader: Leader,
    other_route: watch::Sender<Route>,
    access: Arc<ClusterAccess>,
    /// The gRPC port of the configured node, which never answers.
    _node: TcpListener,
}

/// A client, and the server's socket for it.
async fn connect() -> (TcpStream, TcpStream) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
    (client, listener.accept().await.unwrap().0)
}

/// Connects a client to `shard`. Returns its socket and the connection's task.
async fn attach(
    front: &Arc<Front>,
    shard: ShardId,
    replies: ReplyStyle,
) -> (TcpStream, JoinHandle<Option<SessionClient>>) {
    let (client, stream) = connect().await;
    (client, serve(front, shard, replies, stream).await)
}

/// Opens a session and spawns the connection's task for `stream`.
async fn serve(
    front: &Arc<Front>,
    shard: ShardId,
    replies: ReplyStyle,
    stream: TcpStream,
) -> JoinHandle<Option<SessionClient>> {
    let peer = stream.peer_addr().unwrap();
    let shard = front.shards.get(shard).unwrap();
    let mut session = SessionClient::new(shard, VOLUME, ClientInfo::now(&peer));
    session.open().await.unwrap();
    serve_session(front, session, replies, stream)
}

fn serve_session(
    front: &Arc<Front>,
    session: SessionClient,
    replies: ReplyStyle,
    stream: TcpStream,
) -> JoinHandle<Option<SessionClient>> {
    let peer = stream.peer_addr().unwrap();
    let meter = session_meter(&session, ConnectionOrigin { number: 1, peer }, "v", front);
    let export = ExportInfo {
        name: "v".parse().unwrap(),
        description: String::new(),
        size: SIZE,
        read_only: false,
    };
    let negotiated = Negotiated { export, replies, allocation_context: None };
    let (input, front) = (BytesMut::new(), Arc::clone(front));
    let attached =
        Attached { stream: stream.into(), input, negotiated, client: session, meter, front };
    tokio::spawn(run(attached))
}

async fn send(client: &mut TcpStream, command: Command) {
    let mut out = BytesMut::new();
    encode_request(&mut out, ReplyStyle::Simple, 7, &command, false).unwrap();
    if let Command::Write { len, .. } = command {
        out.resize(out.len() + usize::try_from(len).unwrap(), 1);
    }
    client.write_all(&out).await.unwrap();
}

async fn in_time<T>(step: impl Future<Output = T>) -> T {
    tokio::time::timeout(DEADLINE, step).await.expect("the step ends in time")
}

async fn until(condition: impl Fn() -> bool) {
    in_time(async {
        while !condition() {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    })
    .await;
}

fn route(term: u64) -> Route {
    let leader = LeaderAddress {
        forwarded: false,
        replica: ReplicaId::new(1).unwrap(),
        node: "n1".parse().unwrap(),
        grpc: "127.0.0.1:1".to_owned(),
        local: true,
    };
    Route { term: Term(term), leader: Some(leader), serving: true }
}

impl Fixture {
    async fn new(replies: ReplyStyle) -> Self {
        let (leader, other_leader) = (Leader::default(), Leader::default());
        let (route, other_route) = (watch::Sender::new(route(1)), watch::Sender::new(route(1)));
        let shutdown = Shutdown::new();
        let access = Arc::new(ClusterAccess {
            cluster: "demo".parse().unwrap(),
            owner: Owner { node: 1, incarnation: 1 },
            name: "n1".into(),
            level_max: nbd_model::FormatLevel::LATEST,
            links: NodeChannels::default(),
            shutdown: shutdown.clone(),
        });
        let shard = |id, route: &watch::Sender<Route>, leader: &Leader| {
            let replica: Arc<dyn LocalReplica> = Arc::new(leader.clone());
            (id, ShardClient::new(id, route.subscribe(), Some(replica), Arc::clone(&access)))
        };
        let shards =
            [shard(SHARD, &route, &leader), shard(OTHER_SHARD, &other_route, &other_leader)];
        let node = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let text = format!(
            "name = 'demo'\n\
             nodes = [{{name = 'n', nbd = 'n:1', grpc = '{}', http = 'n:3'}}]\n\
             shards = [{{replicas = ['n']}}, {{replicas = ['n']}}]",
            node.local_addr().unwrap()
        );
        let cluster = ClusterConfig::from_toml(&text, "cluster.toml".as_ref()).unwrap();
        let front = Arc::new(Front::new(
            LiveCluster::fixed(cluster),
            HashMap::from(shards),
            64 << 20,
            shutdown,
        ));
        let (client, connection) = attach(&front, SHARD, replies).await;
        Self {
            client,
            leader,
            route,
            front,
            connection,
            other_leader,
            other_route,
            access,
            _node: node,
        }
    }

    async fn send(&mut self, command: Command) {
        send(&mut self.client, command).await;
    }

    async fn write(&mut self) {
        self.send(Command::Write { offset: 0, len: 4096 }).await;
    }

    /// Waits until the leader has received `mutations` mutations.
    async fn wait_for_mutations(&self, mutations: usize) {
        while self.leader.mutations() < mutations {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    }

    async fn lose_leader(&self) {
        self.route.send_replace(Route::default());
        self.leader.resign();
        self.settle().await;
    }

    /// Gives the connection time to do all the work it can.
    async fn settle(&self) {
        tokio::time::sleep(Duration::from_millis(50)).await;
    }

    fn hold_memory(&self) -> Vec<BytePermit> {
        std::iter::from_fn(|| self.front.shards.budget(SHARD).try_acquire(4096)).collect()
    }

    /// Closes the client's socket and asserts that the connection ends soon.
    async fn leave(self) -> Leader {
        let Self { client, leader, connection, front: _front, route: _route, .. } = self;
        drop(client);
        let ended = tokio::time::timeout(NOTICED_MAX, connection).await;
        assert!(ended.is_ok(), "the connection outlived its client");
        leader
    }
}

#[tokio::test]
async fn a_client_that_leaves_is_noticed_at_the_output_limit() {
    let mut fixture = Fixture::new(ReplyStyle::Simple).await;
    fixture.write().await;
    for _ in 0..16 {
        fixture.send(Command::Read { offset: 0, len: 128 << 10, dont_fragment: false }).await;
    }
    fixture.wait_for_mutations(1).await;
    fixture.settle().await;
    fixture.leave().await;
}

#[tokio::test]
async fn a_client_that_leaves_is_noticed_while_it_waits_for_memory() {
    let mut fixture = Fixture::new(ReplyStyle::Simple).await;
    let memory = fixture.hold_memory();
    fixture.write().await;
    fixture.settle().await;
    let leader = fixture.leave().await;
    drop(memory);
    assert_eq!(leader.mutations(), 0);
}

// The kernel reports EOF only after all earlier bytes fit into the receive buffer.
#[tokio::test]
async fn a_client_that_leaves_is_noticed_behind_bytes_that_fill_the_socket() {
    for replies in [ReplyStyle::Simple, ReplyStyle::Structured] {
        let mut fixture = Fixture::new(replies).await;
        let memory = fixture.hold_memory();
        fixture.write().await;
        let begun = Instant::now();
        while begun.elapsed() < Duration::from_millis(200) {
            if fixture.client.try_write(&[1; 64 << 10]).is_err() {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        }
        fixture.leave().await;
        drop(memory);
    }
}

#[tokio::test]
async fn a_client_that_leaves_is_noticed_while_there_is_no_leader() {
    let mut fixture = Fixture::new(ReplyStyle::Simple).await;
    fixture.write().await;
    fixture.wait_for_mutations(1).await;
    fixture.lose_leader().await;
    for _ in 1..REQUESTS_MAX {
        fixture.write().await;
    }
    fixture.settle().await;
    let leader = fixture.leave().await;
    assert_eq!(leader.mutations(), 0, "nothing more was proposed");
}

// Goal: the requests of a client that left while there was no leader never reach the next one, even
// if nothing but the new leader wakes the connection.
#[tokio::test]
async fn requests_of_a_client_that_left_are_not_sent_again() {
    let mut fixture = Fixture::new(ReplyStyle::Simple).await;
    fixture.write().await;
    fixture.wait_for_mutations(1).await;
    fixture.lose_leader().await;
    let Fixture { client, leader, route: routes, connection, .. } = fixture;
    // Both events happen before the connection's task runs again.
    drop(client);
    routes.send_replace(route(2));
    assert!(tokio::time::timeout(NOTICED_MAX, connection).await.is_ok());
    assert_eq!(leader.mutations(), 0);
}

// Bug: two busy clients of a shard without a majority stopped the volumes of all shards.
#[tokio::test]
async fn requests_that_wait_for_a_leader_hold_up_no_other_shard() {
    const LEN: u64 = 128 << 10;
    let fixture = Fixture::new(ReplyStyle::Simple).await;
    let mut waiting = Vec::new();
    for _ in 0..2 {
        let (mut client, connection) = attach(&fixture.front, SHARD, ReplyStyle::Simple).await;
        waiting.push(tokio::spawn(async move {
            for _ in 0..REQUESTS_MAX {
                send(&mut client, Command::Write { offset: 0, len: LEN }).await;
            }
            // Stays attached.
            (client, connection)
        }));
    }
    // Wait until the clients have exhausted their shard's budget.
    while fixture.front.shards.budget(SHARD).try_acquire(LEN).is_some() {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    for len in [4096, LEN, 32 << 20] {
        let (mut client, _connection) =
            attach(&fixture.front, OTHER_SHARD, ReplyStyle::Simple).await;
        let proposed = async {
            send(&mut client, Command::Write { offset: 0, len }).await;
            while fixture.other_leader.mutations() == 0 {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
            fixture.other_leader.answer_all();
            client.read_exact(&mut [0; 16]).await.unwrap();
        };
        let proposed = tokio::time::timeout(Duration::from_secs(1), proposed).await;
        proposed.unwrap_or_else(|_| panic!("a write of {len} bytes waits"));
    }
}

// Goal: a client sees the end of a failed connection, even while a frozen process holds a copy of
// its socket.
#[tokio::test]
async fn a_failed_connection_shuts_down_all_copies_of_its_socket() {
    let fixture = Fixture::new(ReplyStyle::Simple).await;
    let (mut client, stream) = connect().await;
    let copy = SockRef::from(&stream).try_clone().unwrap();
    let connection = serve(&fixture.front, SHARD, ReplyStyle::Simple, stream).await;
    // Garbage with the length of a request.
    client.write_all(&[0; 28]).await.unwrap();
    let ended = tokio::time::timeout(NOTICED_MAX, client.read(&mut [0; 8])).await;
    assert_eq!(ended.expect("EOF").unwrap(), 0);
    assert!(connection.await.unwrap().is_some(), "the session is returned for closing");
    drop(copy);
}

// The protocol allows a client to end its sending side and to wait for its answers.
#[tokio::test]
async fn a_client_that_only_ends_its_sending_side_gets_its_answers() {
    for (replies, magic) in [
        (ReplyStyle::Simple, nbd_proto::constants::SIMPLE_REPLY_MAGIC),
        (ReplyStyle::Structured, nbd_proto::constants::STRUCTURED_REPLY_MAGIC),
    ] {
        let mut fixture = Fixture::new(replies).await;
        fixture.write().await;
        fixture.write().await;
        fixture.wait_for_mutations(2).await;
        SockRef::from(&fixture.client).shutdown(std::net::Shutdown::Write).unwrap();
        tokio::time::sleep(NOTICED_MAX * 2).await;
        // The requests are still resent to the next leader.
        fixture.lose_leader().await;
        fixture.route.send_replace(route(2));
        fixture.wait_for_mutations(2).await;
        fixture.leader.answer_all();
        let mut found = Vec::new();
        fixture.client.read_to_end(&mut found).await.unwrap();
        let len = if replies == ReplyStyle::Simple { 16 } else { 20 };
        assert_eq!(found.len(), 2 * len, "two whole replies: {found:?}");
        for reply in found.chunks(len) {
            assert_eq!(reply[..4], magic.to_be_bytes());
            assert_eq!(reply[8..16], 7_u64.to_be_bytes());
        }
    }
}

// Goal: a client that reconnects can repeat what a stopping server has not begun. An error would
// reach the file system.
#[tokio::test]
async fn requests_that_wait_when_the_server_stops_get_no_answer() {
    for replies in [ReplyStyle::Simple, ReplyStyle::Structured] {
        let mut fixture = Fixture::new(replies).await;
        fixture.write().await;
        fixture.wait_for_mutations(1).await;
        let mut memory = fixture.hold_memory();
        let budget = fixture.front.shards.budget(SHARD);
        let for_read = || budget.acquire_for_read(128 << 10);
        while let Ok(permit) = tokio::time::timeout(Duration::ZERO, for_read()).await {
            memory.push(permit);
        }
        fixture.send(Command::Read { offset: 0, len: 4096, dont_fragment: false }).await;
        fixture.write().await;
        fixture.settle().await;
        let shutdown = fixture.front.shutdown.clone();
        let stopping = tokio::spawn(async move { shutdown.drain(NOTICED_MAX).await });
        fixture.settle().await;
        fixture.leader.answer_all();
        let mut found = Vec::new();
        fixture.client.read_to_end(&mut found).await.unwrap();
        let len = if replies == ReplyStyle::Simple { 16 } else { 20 };
        assert_eq!(found.len(), len, "the write that had begun is answered: {found:?}");
        assert_eq!(found[4..8], if len == 16 { [0; 4] } else { [0, 1, 0, 0] }, "{found:?}");
        drop(memory);
        stopping.await.unwrap().unwrap();
    }
}

#[tokio::test]
async fn a_handshake_that_waits_when_the_server_stops_gets_the_reason() {
    use nbd_proto::constants::{option, option_reply};

    for option in [option::GO, option::INFO] {
        let Fixture { front, route, other_route, client: _client, .. } =
            Fixture::new(ReplyStyle::Simple).await;
        route.send_replace(Route::default());
        other_route.send_replace(Route::default());
        let watchers = || route.receiver_count() + other_route.receiver_count();
        let before = watchers();
        let (mut client, stream) = connect().await;
        let origin = ConnectionOrigin { number: 2, peer: stream.peer_addr().unwrap() };
        let shutdown = front.shutdown.clone();
        tokio::spawn(async move { crate::nbd::attach::serve(stream, origin, &front).await });
        in_time(client.read_exact(&mut [0; 18])).await.unwrap();
        // The client's flags, then the option with 7 bytes: the name "v" and no info requests.
        let request: [&[u8]; 3] =
            [b"\0\0\0\x03IHAVEOPT", &option.to_be_bytes(), b"\0\0\0\x07\0\0\0\x01v\0\0"];
        client.write_all(&request.concat()).await.unwrap();
        // The lookup watches the route while it waits for a leader.
        until(|| watchers() > before).await;
        shutdown.drain(DEADLINE).await.unwrap();
        let mut reply = Vec::new();
        in_time(client.read_to_end(&mut reply)).await.unwrap();
        assert_eq!(reply[12..16], option_reply::ERR_SHUTDOWN.to_be_bytes());
        assert_eq!(&reply[20..], b"the server is being shut down");
    }
}

// Bug: a client that stayed attached could not use the new part of a volume that had grown.
#[tokio::test]
async fn requests_are_checked_against_the_present_size() {
    let mut fixture = Fixture::new(ReplyStyle::Simple).await;
    let past_end = Command::Write { offset: SIZE, len: 4096 };
    let mut answer = [0; 16];
    for size in [0, SIZE] {
        fixture.leader.size.store(size, Ordering::Relaxed);
        fixture.send(past_end).await;
        fixture.client.read_exact(&mut answer).await.unwrap();
        assert_eq!(answer[4..8], 28_u32.to_be_bytes(), "ENOSPC past the end");
    }
    fixture.leader.size.store(SIZE + 4096, Ordering::Relaxed);
    fixture.send(past_end).await;
    fixture.wait_for_mutations(1).await;
    // The size is known by now.
    fixture.leader.size.store(0, Ordering::Relaxed);
    fixture.send(Command::Trim { offset: SIZE, len: 4096 }).await;
    fixture.wait_for_mutations(2).await;
    fixture.send(Command::Trim { offset: SIZE, len: 8192 }).await;
    fixture.client.read_exact(&mut answer).await.unwrap();
    assert_eq!(answer[4..8], 22_u32.to_be_bytes(), "a part is past the end");
}

#[tokio::test]
async fn bad_requests_that_arrive_together_cost_one_lookup() {
    let mut fixture = Fixture::new(ReplyStyle::Simple).await;
    fixture.leader.size.store(SIZE, Ordering::Relaxed);
    let (mut out, past_end) = (BytesMut::new(), Command::Trim { offset: SIZE, len: 4096 });
    for cookie in 0..20 {
        encode_request(&mut out, ReplyStyle::Simple, cookie, &past_end, false).unwrap();
    }
    fixture.client.write_all(&out).await.unwrap();
    fixture.client.read_exact(&mut [0; 20 * 16]).await.unwrap();
    assert_eq!(fixture.leader.lookups.load(Ordering::Relaxed), 1);
}

// A size lookup needs a leader, but must not keep the session from reattaching.
#[tokio::test]
async fn a_request_past_the_known_end_waits_for_a_leader() {
    let mut fixture = Fixture::new(ReplyStyle::Simple).await;
    fixture.lose_leader().await;
    fixture.leader.size.store(2 * SIZE, Ordering::Relaxed);
    fixture.send(Command::Trim { offset: SIZE, len: 4096 }).await;
    fixture.write().await;
    fixture.settle().await;
    fixture.route.send_replace(route(2));
    fixture.wait_for_mutations(2).await;
}

mod long {
    use super::*;

    // Bug: a client repeated a write over another connection after 30 s without an answer. The
    // first copy arrived later, and replaced newer data.
    #[tokio::test]
    async fn requests_that_arrive_after_a_long_silence_have_no_effect() {
        let mut fixture = Fixture::new(ReplyStyle::Simple).await;
        // Nothing reaches the client, so its machine answers nothing: BPF_RET | BPF_K with 0 bytes.
        SockRef::from(&fixture.client).attach_filter(&[SockFilter::new(6, 0, 0, 0)]).unwrap();
        tokio::time::sleep(Duration::from_secs(28)).await;
        let mut out = BytesMut::new();
        let write = Command::Write { offset: 0, len: 512 };
        encode_request(&mut out, ReplyStyle::Simple, 7, &write, false).unwrap();
        out.resize(out.len() + 512, 1);
        // The client does not know yet that its connection has ended.
        fixture.client.write_all(&out).await.unwrap();
        fixture.settle().await;
        assert_eq!(fixture.leader.mutations(), 0);
        assert!(fixture.connection.is_finished());
    }
}
