//! Resync between two stores on in-memory disks. The source serves its chunks over loopback.

mod damaged_source;
mod rejoin;
mod repair;
mod snapshots;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use nbd_consensus::SnapshotOffer;
use nbd_log::io::MemoryDisk;
use nbd_log::log::{EntryKind, EntryRecord, HardState, LogPosition, LogWriter, Record};
use nbd_model::{
    EntryId, Epoch, FormatLevel, Formation, LogIndex, Membership, Outcome, Owner, ReplicaAddresses,
    ReplicaId, ReplicaInfo, SessionId, ShardId, Term, VolumeId, encode_create_volume,
    encode_open_session, encode_trim, encode_write, encode_write_zeroes,
};
use nbd_replica_core::disk::checkpoint_thread::{
    CheckpointHandle, CheckpointThread, REPAIR_QUEUE_MAX,
};
use nbd_replica_core::disk::failure::Failure;
use nbd_replica_core::group::handle::{self, GroupKeeper, GroupMailbox};
use nbd_replica_core::group::peers::Addresses;
use nbd_replica_core::group::resync::{Offer, ResyncHandle, inbox};
use nbd_replica_core::group::throttle::Throttle;
use nbd_rpc::v1;
use nbd_rpc::v1::chunks_server::ChunksServer;
use nbd_rpc::v1::snapshot_reply::Part;
use nbd_service::ClusterConfig;
use nbd_service::workers::Worker;
use nbd_shard::InstallPlan;
use nbd_shard::resync::{Resync, ResyncStep, ResyncStepResult};
use nbd_store::{EntryContent, NodeStore, ShardWriter, StoreOptions};
use tokio::sync::mpsc;
use tokio_stream::StreamExt;
use tokio_util::sync::CancellationToken;
use tonic::Code;

use super::driver::ResyncResult;
use super::source::{ChunkStream, SourceError, receive_snapshot};
use super::*;
use crate::registry::{HostedReplica, Replicas};
use crate::repair::blocks::{RepairParts, Repairer};
use crate::repair::chunk_service::snapshot::{
    BODY_BYTES_MAX, PIECE_BYTES_MAX, SESSION_RECORD_BYTES_MAX, SnapshotMessages,
    VOLUME_RECORD_BYTES_MAX,
};
use crate::repair::chunk_service::{ChunkService, ChunkServiceParts};
use crate::repair::scrub::Comparer;

const SHARD: ShardId = ShardId(0);
const SESSION: SessionId = SessionId(7);
const TERM: Term = Term(2);
const CHUNK: u64 = 65536;
const MIB: u64 = 1 << 20;
const VOLUME_BYTES: u64 = 64 * MIB;

fn id(id: u64) -> ReplicaId {
    ReplicaId::new(id).unwrap()
}

fn info(n: u64, grpc: &str) -> ReplicaInfo {
    let addresses = ReplicaAddresses { grpc: grpc.to_owned(), ..Default::default() };
    let node = format!("n{n}").parse().unwrap();
    ReplicaInfo { id: id(n), node, directory: u128::from(n), addresses }
}

const fn last_entry(offer: &Offer) -> EntryId {
    EntryId { index: offer.snapshot.index, term: offer.snapshot.term }
}

/// A node without Raft, which commits every command at once.
struct Node {
    disk: MemoryDisk,
    log: LogWriter,
    writer: ShardWriter,
    reader: ShardReader,
    checkpoints: CheckpointHandle,
    replicas: Replicas,
    _keeper: GroupKeeper,
    mailbox: GroupMailbox,
    checkpointing: Option<Worker>,
    damaged: (mpsc::Sender<nbd_store::ChunkKey>, Option<mpsc::Receiver<nbd_store::ChunkKey>>),
    /// The configured addresses of the peers. At first no peer has one.
    addresses: Addresses,
    failure: Failure,
    /// Cancelled to stop the node's drivers.
    stop: CancellationToken,
    end: LogPosition,
    seq: u64,
    _lock: Box<dyn nbd_log::io::DiskLock>,
}

impl Node {
    /// Creates the node of replica `n`, in a group of the replicas 1, 2 and 3.
    fn new(n: u64) -> Self {
        let disk = MemoryDisk::new(n);
        let options = StoreOptions {
            cluster: "test".parse().unwrap(),
            node: format!("n{n}").parse().unwrap(),
            shards: vec![SHARD],
            segment_bytes: 4 * MIB,
            log_bytes_max: 256 * MIB,
            log_cache_bytes: 1 << 20,
            checkpoint_log_bytes: 128 * MIB,
            meta_cache_bytes: 1 << 20,
            space_reserve_bytes: 0,
            level_max: FormatLevel::LATEST,
            decode_change: nbd_consensus::decode_change,
            rng_seed: [n.to_le_bytes()[0]; 32],
        };
        let store = NodeStore::open(Arc::new(disk.clone()), options).unwrap();
        let NodeStore { log, segments, mut checkpointer, mut shards, space, lock, .. } = store;
        let shard = shards.remove(0);
        let replicas: Vec<_> = (1..=3).map(|n| info(n, "")).collect();
        let membership = Membership::of_voters(replicas.iter().map(|replica| replica.id));
        let formation = Formation {
            replica: id(n),
            membership,
            replicas,
            next_replica: 4,
            level: FormatLevel::FIRST,
            cluster_id: None,
            lineage: Arc::default(),
        };
        checkpointer.form(SHARD, &formation).unwrap();
        let (checkpoints, failure) = (CheckpointHandle::new(), Failure::default());
        let (sender, receiver) = mpsc::channel(REPAIR_QUEUE_MAX);
        let (group, keeper, mailbox) = handle::mailbox(shard.reader.clone(), u64::MAX);
        let replicas = Replicas::only(HostedReplica::idle(group, &space));
        let checkpointing = CheckpointThread {
            new_shards: mpsc::channel(1).0,
            checkpointer,
            segments,
            space,
            replicas: Replicas::default().running(),
            handle: checkpoints.clone(),
            damaged: sender.clone(),
            failure: failure.clone(),
        };
        let checkpointing = checkpointing.spawn(&"node".parse().unwrap()).unwrap();
        Self {
            disk,
            log,
            writer: shard.writer,
            reader: shard.reader,
            replicas,
            _keeper: keeper,
            mailbox,
            checkpoints,
            checkpointing: Some(checkpointing),
            damaged: (sender, Some(receiver)),
            addresses: addresses("other", "127.0.0.1:3"),
            failure,
            stop: CancellationToken::new(),
            end: LogPosition(0),
            seq: 0,
            _lock: lock,
        }
    }

    fn apply(&mut self, data: &Bytes) -> Vec<Outcome> {
        let index = self.reader.applied().next();
        let state = HardState { term: TERM, vote: 1, commit: LogIndex(index.0 - 1) };
        let entry = EntryRecord { shard: SHARD, index, term: TERM, kind: EntryKind::Command, data };
        let records = [Record::HardState(SHARD, state), Record::Entry(entry)];
        let positions = self.log.append(&records).unwrap();
        self.end = positions[1].plus(data.len() as u64);
        self.writer.apply(index, TERM, EntryContent::Command(data), positions[1]).unwrap()
    }

    fn create_volume(&mut self) -> VolumeId {
        let outcomes = self.apply(&encode_create_volume("v", VOLUME_BYTES, "").unwrap());
        let [Outcome::VolumeCreated(volume)] = &outcomes[..] else { panic!("{outcomes:?}") };
        let owner = Owner { node: 1, incarnation: 1 };
        let opened = self.apply(&encode_open_session(SESSION, Epoch::FIRST, volume.id, owner));
        assert_eq!(opened, [Outcome::SessionOpened]);
        volume.id
    }

    /// Fills each chunk with a byte derived from `seed`.
    fn write(&mut self, volume: VolumeId, chunks: std::ops::Range<u64>, seed: u64) {
        for chunk in chunks {
            self.seq += 1;
            let payload = vec![(chunk + seed).to_le_bytes()[0] | 1; 65536];
            let (offset, seq) = (chunk * CHUNK, self.seq);
            self.apply(&encode_write(SESSION, Epoch::FIRST, seq, volume, offset, &payload));
        }
    }

    fn trim(&mut self, volume: VolumeId, chunks: std::ops::Range<u64>) {
        self.seq += 1;
        let (offset, len) = (chunks.start * CHUNK, (chunks.end - chunks.start) * CHUNK);
        self.apply(&encode_trim(SESSION, Epoch::FIRST, self.seq, volume, offset, len));
    }

    fn content(&self, volume: VolumeId) -> Vec<u8> {
        let mut plan = self.reader.resolve(volume, 0, VOLUME_BYTES).unwrap();
        let mut bytes = vec![0; usize::try_from(VOLUME_BYTES).unwrap()];
        plan.read_blocking(&mut bytes).unwrap();
        for (range, segment) in plan.runs() {
            if segment == nbd_store::RunKind::Zero {
                bytes[range].fill(0);
            }
        }
        bytes
    }

    fn chunk_service(&self) -> ChunkService {
        ChunkService::new(ChunkServiceParts {
            cluster: "test".parse().unwrap(),
            replicas: self.replicas.clone(),
            checkpoints: self.checkpoints.clone(),
            repairer: self.repairer(self.addresses.clone()),
        })
    }

    fn repairer(&self, addresses: Addresses) -> Repairer {
        Repairer::new(RepairParts {
            history: crate::history::History::default(),
            replicas: self.replicas.clone(),
            peers: peers(),
            addresses,
            checkpoints: self.checkpoints.clone(),
            damaged: self.damaged.0.clone(),
        })
    }

    /// Serves the node's chunks until the token is cancelled.
    async fn serve(&self) -> (SocketAddr, CancellationToken) {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (address, stop) = (listener.local_addr().unwrap(), CancellationToken::new());
        let service = self.chunk_service();
        let server =
            nbd_rpc::server().add_service(ChunksServer::new(service)).serve_with_incoming_shutdown(
                nbd_rpc::incoming(listener),
                stop.clone().cancelled_owned(),
            );
        tokio::spawn(server);
        (address, stop)
    }

    /// Creates a driver with a rate limit. 0 means unlimited.
    fn driver(&self, bytes_per_second: u64) -> (Arc<ResyncDriver<FakeGroup>>, ResyncHandle) {
        let (handle, inbox) = inbox();
        let parts = ResyncParts {
            group: FakeGroup { reader: self.reader.clone(), resync: handle.clone() },
            checkpoints: self.checkpoints.clone(),
            peers: peers(),
            throttle: Arc::new(Throttle::new(bytes_per_second)),
            pass_bytes_max: u64::MAX,
            failure: self.failure.clone(),
            stop: self.stop.clone(),
        };
        (Arc::new(ResyncDriver::new(parts, inbox)), handle)
    }

    async fn offer(&self, n: u64, address: SocketAddr) -> Offer {
        self.checkpoints.attempt().await;
        let at = self.reader.stored().snapshot().unwrap();
        let snapshot = SnapshotOffer { from: id(n), index: at.applied, term: at.applied_term };
        Offer { snapshot, source: info(n, &address.to_string()) }
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        self.checkpoints.stop();
    }
}

/// A configuration in which the node `name` has the address `grpc`.
fn addresses(name: &str, grpc: impl std::fmt::Display) -> Addresses {
    let text = format!(
        "name = 'test'\n[[nodes]]\nname = '{name}'\nnbd = '127.0.0.1:1'\ngrpc = '{grpc}'\n\
         http = '127.0.0.1:2'\n[[shards]]\nreplicas = ['{name}']"
    );
    let cluster = ClusterConfig::from_toml(&text, "cluster.toml".as_ref()).unwrap();
    Addresses::new(nbd_service::LiveCluster::fixed(cluster))
}

fn peers() -> Arc<ChunkPeers> {
    Arc::new(ChunkPeers::new("test".parse().unwrap()))
}

/// A group that installs every snapshot.
struct FakeGroup {
    reader: ShardReader,
    resync: ResyncHandle,
}

impl ResyncGroup for FakeGroup {
    fn reader(&self) -> &ShardReader {
        &self.reader
    }

    async fn commit_split(&self, split: &Split) -> Result<bool, GroupStopped> {
        Ok(self.reader.applied() >= split.index)
    }

    async fn resync_ready(&self, snapshot: ShardSnapshot) -> Result<(), GroupStopped> {
        let hard_state = HardState { term: TERM, vote: 0, commit: snapshot.applied };
        self.resync.install(InstallPlan { snapshot, hard_state });
        Ok(())
    }

    async fn installed(&self) -> Result<(), GroupStopped> {
        Ok(())
    }

    async fn install_refused(&self) -> Result<(), GroupStopped> {
        Ok(())
    }
}

/// Runs a resync and returns the number of bytes fetched.
async fn resync(driver: &ResyncDriver<FakeGroup>, offer: Offer) -> u64 {
    driver.meter.begin();
    let ended = tokio::time::timeout(Duration::from_secs(60), driver.resync(offer)).await;
    assert_eq!(ended.unwrap(), ResyncResult::Installed);
    driver.meter.end().received
}

/// A source with a volume of 80 chunks, a receiver without any, and the source's offer.
async fn offered() -> (Node, Node, VolumeId, Offer) {
    let (mut source, receiver) = (Node::new(1), Node::new(2));
    let volume = source.create_volume();
    source.write(volume, 0..80, 0);
    let (address, _) = source.serve().await;
    let offer = source.offer(1, address).await;
    (source, receiver, volume, offer)
}

// Goal: the resync fetches the current chunks. Chunks from an older checkpoint would have to be
// fetched again after the next one.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unflushed_chunks_of_the_source_are_fetched_once() {
    let (mut source, receiver, volume, offer) = offered().await;
    source.write(volume, 0..80, 100);
    let (driver, _) = receiver.driver(0);
    assert_eq!(resync(&driver, offer).await, 80 * CHUNK);
    assert_eq!(receiver.reader.applied(), source.reader.applied());
    assert!(receiver.content(volume) == source.content(volume));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_replica_gets_everything_and_later_only_what_changed() {
    let (mut source, receiver) = (Node::new(1), Node::new(2));
    let volume = source.create_volume();
    source.write(volume, 0..80, 0);
    source.trim(volume, 10..20);
    let (address, _stop) = source.serve().await;
    let (driver, _) = receiver.driver(0);
    let received = resync(&driver, source.offer(1, address).await).await;
    assert_eq!(received, 70 * CHUNK);
    assert_eq!(receiver.reader.applied(), source.reader.applied());
    assert!(receiver.content(volume) == source.content(volume));

    source.write(volume, 3..6, 100);
    source.write(volume, 500..501, 100);
    source.trim(volume, 30..40);
    let (driver, _) = receiver.driver(0);
    let received = resync(&driver, source.offer(1, address).await).await;
    assert_eq!(received, 4 * CHUNK, "three chunks were overwritten and one is new");
    assert!(receiver.content(volume) == source.content(volume));

    let comparer = Comparer { peers: peers(), checkpoints: receiver.checkpoints.clone() };
    let (node, address) = ("n1".parse().unwrap(), address.to_string());
    let differing = comparer.verify_and_repair(&receiver.reader, id(1), &node, &address).await;
    assert_eq!(differing.unwrap(), 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_interrupted_resync_resumes_from_another_source() {
    let (mut source, receiver) = (Node::new(1), Node::new(2));
    let volume = source.create_volume();
    source.write(volume, 0..400, 0);
    let (first, stop_first) = source.serve().await;
    let (driver, _) = receiver.driver(16 * MIB);
    let offer = source.offer(1, first).await;
    driver.meter.begin();
    let mut published = driver.progress();
    let interrupted = tokio::spawn({
        let (driver, offer) = (Arc::clone(&driver), offer.clone());
        async move { driver.resync(offer).await }
    });
    let half = published.wait_for(|now| now.is_some_and(|now| now.bytes_done >= 10 * MIB)).await;
    assert_eq!(half.unwrap().unwrap().bytes_total, 400 * CHUNK);
    interrupted.abort();
    let _ = interrupted.await;
    let before = driver.meter.end().received;
    assert!(before < 400 * CHUNK, "it was interrupted in time");
    // The first source stops, and another address serves the same data.
    stop_first.cancel();
    let mut moved = source.offer(1, source.serve().await.0).await;
    moved.source.id = id(1);
    let (driver, _) = receiver.driver(0);
    let after = resync(&driver, moved).await;
    assert!(before + after <= 400 * CHUNK * 12 / 10, "{before} + {after}");
    assert!(after < 400 * CHUNK, "stored chunks are not fetched again");
    assert!(receiver.content(volume) == source.content(volume));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_resync_that_starts_over_counts_each_chunk_once() {
    let (_source, receiver, _, offer) = offered().await;
    let (driver, _) = receiver.driver(0);
    driver.meter.begin();
    let mut plan = Resync::new(u64::MAX);
    for _ in 0..2 {
        let mut want = plan.begin();
        while !matches!(want, ResyncStep::Compare { .. }) {
            let got = driver.execute(&offer, want, false).await.unwrap();
            want = plan.step(Duration::ZERO, got);
        }
        let now = driver.progress().borrow().unwrap();
        assert_eq!((now.bytes_done, now.bytes_total), (80 * CHUNK, 80 * CHUNK));
        plan.start_over();
    }
    assert_eq!(driver.meter.end().received, 80 * CHUNK);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_offer_of_another_leader_takes_over_at_once() {
    let (mut source, receiver) = (Node::new(1), Node::new(2));
    let volume = source.create_volume();
    source.write(volume, 0..100, 0);
    // A listener that never answers.
    let silent = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (address, _stop) = source.serve().await;
    let mut dead_end = source.offer(3, silent.local_addr().unwrap()).await;
    dead_end.source.id = id(3);
    let (driver, handle) = receiver.driver(0);
    let offer = source.offer(1, address).await;
    tokio::spawn(async move {
        tokio::time::sleep(Duration::from_millis(200)).await;
        handle.offered(offer.snapshot, offer.source);
    });
    assert_eq!(resync(&driver, dead_end).await, 100 * CHUNK);
    assert!(receiver.content(volume) == source.content(volume));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_resync_follows_a_source_that_has_moved() {
    let (_source, receiver, _, offer) = offered().await;
    let stranger = Node::new(3);
    let old = Offer { source: info(1, &stranger.serve().await.0.to_string()), ..offer };
    let (driver, handle) = receiver.driver(0);
    handle.offered(offer.snapshot, offer.source);
    assert_eq!(resync(&driver, old).await, 80 * CHUNK);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_chunk_that_the_source_lost_after_it_was_listed_is_removed() {
    let (mut source, mut receiver) = (Node::new(1), Node::new(2));
    let volume = source.create_volume();
    source.write(volume, 0..3, 0);
    assert_eq!(receiver.create_volume(), volume);
    receiver.write(volume, 0..3, 0);
    receiver.checkpoints.attempt().await;
    source.trim(volume, 1..2);
    let (address, _stop) = source.serve().await;
    let offer = source.offer(1, address).await;
    let (driver, _) = receiver.driver(0);
    let key = |chunk| (volume, nbd_model::ChunkIndex(chunk));
    let upto = last_entry(&offer);
    let fetch = ResyncStep::Refetch { chunks: vec![key(0), key(1)], upto };
    let got = driver.execute(&offer, fetch, false).await.unwrap();
    assert_eq!(got, ResyncStepResult::Stored { gone: vec![key(1)] });
    let discard = ResyncStep::Discard { chunks: vec![key(1)], upto };
    assert_eq!(driver.execute(&offer, discard, false).await.unwrap(), ResyncStepResult::Removed);
    let left = receiver.reader.stored().chunk_digests(volume, key(0).1..key(9).1).unwrap();
    assert_eq!(left.iter().map(|digest| digest.chunk.0).collect::<Vec<_>>(), [0, 2]);
}

// Goal: chunks missing from a truncated stream are not mistaken for removed chunks.
#[tokio::test]
async fn a_truncated_fetch_is_an_error() {
    let nothing = || Ok(v1::FetchReply::default());
    let fetched = async |messages: usize| {
        let stream = tokio_stream::iter((0..messages).map(|_| nothing()));
        let mut fetching = ChunkStream { stream, messages_left: 3 };
        loop {
            match fetching.next().await {
                Ok(Some(_)) => {}
                end => return end.map(drop).map_err(|error| error.to_string()),
            }
        }
    };
    assert_eq!(fetched(3).await, Ok(()));
    assert!(fetched(2).await.unwrap_err().contains("stopped before the last chunk"));
    assert!(fetched(0).await.is_err());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_with_a_full_disk_stops_in_the_last_step() {
    let (mut source, receiver) = (Node::new(1), Node::new(2));
    source.create_volume();
    source.checkpoints.attempt().await;
    let snapshot = source.reader.stored().snapshot().unwrap();
    let hard_state = HardState { term: TERM, vote: 0, commit: snapshot.applied };
    receiver.disk.set_capacity(0);
    let (driver, _) = receiver.driver(0);
    let install = driver.install(InstallPlan { snapshot, hard_state });
    tokio::pin!(install);
    let early = tokio::time::timeout(Duration::from_millis(200), &mut install).await;
    assert!(early.is_err(), "there is no space for it");
    receiver.stop.cancel();
    let ended = tokio::time::timeout(Duration::from_secs(20), install).await;
    assert_eq!(ended.expect("the installation must end at shutdown"), ResyncResult::Stopped);
}

/// Encodes a volume with the largest possible record.
fn largest_volume(n: u64) -> Bytes {
    let label = |at: usize| (format!("{at:0>63}"), "v".repeat(255));
    let volume = nbd_model::NewVolume {
        name: &format!("{n:0>4096}"),
        size: CHUNK,
        description: &"d".repeat(4096),
        labels: &(0..64).map(label).collect(),
        key: Some(1 + u128::from(n)),
        now_ms: 5,
    };
    nbd_model::encode_new_volume(&volume).unwrap()
}

// Goal: the body of a snapshot may be larger than any message between nodes.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_catalogue_larger_than_a_message_arrives() {
    let (mut source, receiver) = (Node::new(1), Node::new(2));
    let volume = source.create_volume();
    for n in 0..200 {
        let outcomes = source.apply(&largest_volume(n));
        assert!(matches!(&outcomes[..], [Outcome::VolumeCreated(_)]), "{outcomes:?}");
    }
    source.write(volume, 0..3, 0);
    let (address, _stop) = source.serve().await;
    let offer = source.offer(1, address).await;
    assert!(source.reader.stored().snapshot().unwrap().body.len() > nbd_rpc::MESSAGE_BYTES_MAX);
    let (driver, _) = receiver.driver(0);
    assert_eq!(resync(&driver, offer).await, 3 * CHUNK);
    assert_eq!(receiver.reader.volumes(), source.reader.volumes());
    assert_eq!(receiver.reader.volumes().len(), 201);
    assert!(receiver.content(volume) == source.content(volume));
}

// Goal: the receiver's size limit allows the largest possible shard.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn snapshot_limits_match_the_largest_records() {
    let mut node = Node::new(1);
    let body_bytes = async |node: &Node| {
        node.checkpoints.attempt().await;
        node.reader.stored().snapshot().unwrap().body.len()
    };
    let volume = node.create_volume();
    let with_one = body_bytes(&node).await;
    node.apply(&largest_volume(0));
    let with_two = body_bytes(&node).await;
    assert_eq!(with_two - with_one, VOLUME_RECORD_BYTES_MAX);
    for _ in 0..256 {
        node.seq += 1;
        let trim = encode_trim(SESSION, Epoch::FIRST, node.seq, volume, VOLUME_BYTES, CHUNK);
        assert!(matches!(node.apply(&trim)[..], [Outcome::Rejected(_)]));
    }
    let rejections = body_bytes(&node).await - with_two;
    assert_eq!(rejections + SESSION_EMPTY_BYTES, SESSION_RECORD_BYTES_MAX);
}

/// A stall timeout that no test reaches by accident.
const STALL: Duration = Duration::from_secs(10);

/// Size of a session record with an empty result window.
const SESSION_EMPTY_BYTES: usize = 92;

/// Returns the messages that a source sends for `body`.
fn snapshot_messages(body: Bytes) -> Vec<v1::SnapshotReply> {
    let snapshot = ShardSnapshot {
        applied: LogIndex(5),
        applied_term: TERM,
        membership: Membership::new([id(1), id(2)], [id(4)]).unwrap(),
        body,
    };
    SnapshotMessages::new(snapshot, (3, 4), None).map(Result::unwrap).collect()
}

async fn received(
    messages: impl IntoIterator<Item = v1::SnapshotReply>,
) -> Result<(ShardSnapshot, u64), SourceError> {
    let messages: Vec<_> = messages.into_iter().map(Ok).collect();
    receive_snapshot(tokio_stream::iter(messages), STALL).await
}

fn piece(bytes: impl Into<Bytes>) -> v1::SnapshotReply {
    v1::SnapshotReply { part: Some(Part::Piece(bytes.into())) }
}

#[tokio::test]
async fn a_snapshot_round_trips() {
    for len in [0, 1, PIECE_BYTES_MAX, PIECE_BYTES_MAX + 1, 5 * PIECE_BYTES_MAX] {
        let body: Bytes = (0..len).map(|at| at.to_le_bytes()[0]).collect();
        let messages = snapshot_messages(body.clone());
        assert_eq!(messages.len(), 1 + len.div_ceil(PIECE_BYTES_MAX));
        let (snapshot, delta) = received(messages).await.unwrap();
        assert!(snapshot.body == body && delta == 4);
        let at = (snapshot.applied, snapshot.applied_term);
        assert_eq!(at, (LogIndex(5), TERM));
        assert_eq!(snapshot.membership, Membership::new([id(1), id(2)], [id(4)]).unwrap());
    }
}

#[tokio::test]
async fn a_snapshot_that_is_not_as_announced_is_refused() {
    let body = Bytes::from(vec![7; 2 * PIECE_BYTES_MAX + 9]);
    let whole = snapshot_messages(body.clone());
    let refusal = async |messages: Vec<v1::SnapshotReply>| match received(messages).await {
        Err(SourceError::BadReply(refusal)) => refusal.to_string(),
        other => panic!("{other:?}"),
    };
    let with_head = |change: fn(&mut v1::SnapshotHead)| {
        let mut messages = whole.clone();
        let Some(Part::Head(head)) = &mut messages[0].part else { panic!("no head") };
        change(head);
        messages
    };

    let huge = with_head(|head| head.body_bytes = BODY_BYTES_MAX as u64 + 1);
    assert!(refusal(huge).await.contains("announced size exceeds the limit"));
    // The announced size alone must not allocate memory.
    let overstated = with_head(|head| head.body_bytes = BODY_BYTES_MAX as u64);
    assert!(refusal(overstated).await.contains("shorter than announced"));
    assert!(refusal(whole[..3].to_vec()).await.contains("shorter than announced"));
    let more = [&whole[..], &[piece("x")]].concat();
    assert!(refusal(more).await.contains("longer than announced"));
    let fewer = with_head(|head| head.body_bytes -= 1);
    assert!(refusal(fewer).await.contains("longer than announced"));

    assert!(refusal(Vec::new()).await.contains("without a head"));
    assert!(refusal(whole[1..].to_vec()).await.contains("does not begin"));
    let twice = [&whole[..1], &whole[..1]].concat();
    assert!(refusal(twice).await.contains("expected the next piece"));
    let nothing = [&whole[..1], &[piece("")]].concat();
    assert!(refusal(nothing).await.contains("1 byte to 1 MiB"));
    let long = [&whole[..1], &[piece(body.slice(..=PIECE_BYTES_MAX))]].concat();
    assert!(refusal(long).await.contains("1 byte to 1 MiB"));
    let damaged = [&whole[..3], &[piece("damaged !")]].concat();
    assert!(refusal(damaged).await.contains("damaged in transit"));
    let both = with_head(|head| head.learners = vec![1]);
    assert!(refusal(both).await.contains("voter and learner"));
}

#[tokio::test]
async fn a_broken_or_stalled_snapshot_stream_fails() {
    let mut messages: Vec<_> =
        snapshot_messages(Bytes::from(vec![7; PIECE_BYTES_MAX + 1])).into_iter().map(Ok).collect();
    messages[2] = Err(tonic::Status::unavailable("gone"));
    let broken = receive_snapshot(tokio_stream::iter(messages.clone()), STALL).await.unwrap_err();
    assert!(matches!(broken, SourceError::Call(status) if status.code() == Code::Unavailable));
    messages.pop();
    let silent = tokio_stream::iter(messages).chain(tokio_stream::pending());
    let stalled = receive_snapshot(silent, Duration::from_millis(20)).await.unwrap_err();
    assert!(
        matches!(stalled, SourceError::Call(status) if status.code() == Code::DeadlineExceeded)
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unknown_clusters_shards_and_replicas_are_refused() {
    let source = Node::new(1);
    let address = source.serve().await.0.to_string();
    let ask = async |cluster: &str, shard: u32, from: u64, to: u64| {
        let peers = ChunkPeers::new(cluster.parse().unwrap());
        let source = peers
            .source(ShardId(shard), id(from), id(to), &"n1".parse().unwrap(), &address)
            .unwrap();
        match source.digests(None).await {
            Ok(_) => None,
            Err(SourceError::Call(status)) => Some(status.code()),
            Err(error) => panic!("{error}"),
        }
    };
    assert_eq!(ask("test", 0, 2, 1).await, None);
    assert_eq!(ask("other", 0, 2, 1).await, Some(Code::FailedPrecondition));
    assert_eq!(ask("test", 1, 2, 1).await, Some(Code::NotFound));
    assert_eq!(ask("test", 0, 9, 1).await, Some(Code::FailedPrecondition));
    assert_eq!(ask("test", 0, 2, 3).await, Some(Code::FailedPrecondition));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn jobs_fail_after_the_checkpoint_thread_exits() {
    let mut node = Node::new(1);
    let checkpoints = node.checkpoints.clone();
    checkpoints.stop();
    assert!(node.checkpointing.take().unwrap().join().await);
    let refused = checkpoints.write_chunks(SHARD, LogIndex::ZERO.into(), Vec::new()).await;
    assert!(matches!(refused, Err(nbd_replica_core::disk::checkpoint_thread::JobError::Stopped)));
}

mod long {
    use super::*;

    // Goal: a resync recovers if the replica's old log creates more chunks than the store can
    // track.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_snapshot_that_the_store_refuses_takes_another_pass() {
        let (mut source, mut receiver) = (Node::new(1), Node::new(2));
        let volume = source.create_volume();
        source.write(volume, 0..40, 0);
        let (address, _stop) = source.serve().await;
        let offer = source.offer(1, address).await;
        let (driver, _) = receiver.driver(0);
        let (chunks, upto) = (vec![(volume, nbd_model::ChunkIndex(0))], last_entry(&offer));
        driver.execute(&offer, ResyncStep::Refetch { chunks, upto }, false).await.unwrap();
        let huge = 17 << 30;
        let created = receiver.apply(&encode_create_volume("huge", huge, "").unwrap());
        let [Outcome::VolumeCreated(own)] = &created[..] else { panic!("{created:?}") };
        let owner = Owner { node: 1, incarnation: 1 };
        receiver.apply(&encode_open_session(SESSION, Epoch::FIRST, own.id, owner));
        for (seq, offset) in (1..).zip((0..huge).step_by(1 << 30)) {
            let zeroes =
                encode_write_zeroes(SESSION, Epoch::FIRST, seq, own.id, offset, 1 << 30, true);
            assert_eq!(receiver.apply(&zeroes), [Outcome::Done]);
        }
        receiver.checkpoints.attempt().await;
        let snapshot = source.reader.stored().snapshot().unwrap();
        let hard_state = HardState { term: TERM, vote: 0, commit: snapshot.applied };
        assert_eq!(
            driver.install(InstallPlan { snapshot, hard_state }).await,
            ResyncResult::Refused
        );
        assert!(!receiver.failure.is_set(), "the node must not fail");
        resync(&driver, offer).await;
        assert!(receiver.content(volume) == source.content(volume));
        assert_eq!(receiver.reader.volumes(), source.reader.volumes());
    }
}
