//! Carries Raft messages between the nodes of the cluster.
//!
//! The transport knows nodes, connections and addresses. It tracks no leaders, and reads only the
//! sender of a message. Sending never blocks, and all queues are bounded. If a peer falls behind,
//! its messages are dropped and the group is notified. This is safe because Raft retransmits.
//!
//! ```text
//!  group task ─▶ TransportHandle::send ─▶ outbox (control) ═▶ lane task ─▶ TCP ─▶ peer's service
//!                        │  address book ▲ ─▶ outbox (bulk) ═▶ lane task ─▶ TCP ─▶ peer's service
//!                        ▼               │
//!                  set_peers ────────────┘
//!
//!  peer's lane task ─▶ TCP ─▶ service ─▶ PeerEvents::message ─▶ group task
//!
//!  task                 ends when                           then
//!  lane task            stop, or no group has the peer      flushes its queue, with a timeout
//!  receiving task       stop, its stream ends, or a newer   the peer gets the reason as a status
//!                       stream of the same lane opens
//! ```
//!
//! - Lanes: messages with entries ([`Lane::Bulk`]) have their own TCP connection, so they cannot
//!   delay other messages ([`Lane::Control`]). Each lane preserves order.
//! - A broken connection suggests that the peer's process died. [`PeerEvents::connection_lost`]
//!   fires as soon as the kernel reports the break, in either direction and even on an idle stream.
//!   For a silent peer, it fires only when the connection times out, after about two seconds.
//! - A link that drops large packets counts as broken. Each stream begins with
//!   [padding](nbd_rpc::padding()), and the control lane repeats it.
//! - The sender's thread writes small messages to the socket itself ([`nbd_rpc::run_inline`]). If
//!   the socket is full, the connection's tasks continue later.
//! - Modules: `address_book` maps replicas to nodes, `outbox` queues messages, `frames` encodes
//!   them, `peer` sends them, and `service` receives them. [`limits`] has the bounds.

mod address_book;
mod frames;
pub mod limits;
mod metrics;
mod outbox;
mod peer;
mod service;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::task::Waker;

use bytes::Bytes;
use nbd_consensus::OutMessage;
use nbd_model::{FormatLevel, NodeName, ReplicaId, ShardId};
use nbd_rpc::KnownCluster;
use nbd_rpc::MESSAGE_BYTES_MAX;
use nbd_rpc::v1::raft_transport_server::RaftTransportServer;
use nbd_rpc::v1::{BrokenLink, DeliverLane, NodeAddresses, SpaceReport, TraceNote};
use parking_lot::{Mutex, RwLock};
use tokio::runtime::Handle;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use self::address_book::AddressBook;
use self::limits::INLINE_SEND_BYTES_MAX;
use self::metrics::{DropMetrics, PeerMetrics};
use self::outbox::{PushResult, QueuedMessage};
use self::peer::{LaneTask, Peer};
use self::service::IncomingStreams;
pub use self::service::TransportService;

/// Callbacks from the transport to the groups of this node. They run on the transport's tasks and
/// in [`TransportHandle::send`], so they must not block.
pub trait PeerEvents: Send + Sync {
    /// Delivers a message from replica `from` to the local replica `to`. Drop the message if the
    /// group cannot accept it now.
    fn message(&self, shard: ShardId, to: ReplicaId, from: ReplicaId, bytes: Bytes);

    /// Delivers one or more trace notes for upcoming entries, just before [`PeerEvents::message`].
    fn traces(&self, shard: ShardId, traces: Vec<TraceNote>);

    /// Delivers the disk space report of replica `from`, just before [`PeerEvents::message`].
    fn space(&self, shard: ShardId, from: ReplicaId, report: SpaceReport);

    /// Whether `peer`, which the address book lacks, can be a new replica on `node`. Asked only
    /// about nodes with a certificate. Their messages are dropped otherwise.
    fn may_have_joined(&self, shard: ShardId, peer: ReplicaId, node: &NodeName) -> bool;

    /// Reports a sender in this cluster that is missing from the address book. The replica may have
    /// joined while this node was down. Called just before [`PeerEvents::message`].
    fn unknown_sender(&self, shard: ShardId, peer: ReplicaId, node: &NodeName, directory: u128);

    /// Reports a broken connection to or from `node`. The node's process may have died, but this is
    /// only a hint. One crash can cause several calls.
    fn connection_lost(&self, node: &NodeName);

    /// Reports the addresses that a peer announced. Returns whether to use its gRPC address as a
    /// fallback. Must return `false` if the peer's identity differs from the recorded one.
    fn announced(&self, node: &NodeName, directory: u128, addresses: &NodeAddresses) -> bool;

    /// Reports that the peer's known address failed and its announced address worked.
    fn moved(&self, node: &NodeName);

    /// Reports that messages to `peer` were dropped. The report is not repeated until messages to
    /// the peer's node have flowed again.
    fn unreachable(&self, shard: ShardId, peer: ReplicaId);

    /// Returns the format level of a shard. Called only for peers that run an older release.
    fn format_level(&self, shard: ShardId) -> FormatLevel;
}

/// The location of a replica.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PeerAddress {
    pub node: NodeName,
    /// The node's gRPC address, `host:port`.
    pub grpc: String,
    /// The id of the replica's data directory, once known. Messages that claim to be from this
    /// replica but come from another directory are dropped.
    pub directory: Option<u128>,
}

/// The identity that this node presents to its peers.
#[derive(Clone)]
pub struct Transport {
    /// Nodes of other clusters are refused.
    pub cluster: KnownCluster,
    pub node: NodeName,
    /// Identity of this node's data directory.
    pub directory: u128,
    /// Drawn at random when this process started.
    pub incarnation: u64,
    /// This node's addresses, announced to the peer on every new connection.
    pub addresses: NodeAddresses,
    /// The highest format level that this node supports.
    pub level_max: FormatLevel,
}

impl fmt::Debug for Transport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Transport").field("node", &self.node).finish_non_exhaustive()
    }
}

impl Transport {
    /// Creates a transport. It verifies only the checksum of each whole message; the group verifies
    /// the payloads inside.
    #[must_use]
    pub fn new(cluster: KnownCluster, node: NodeName, directory: u128, incarnation: u64) -> Self {
        let (addresses, level_max) = (NodeAddresses::default(), FormatLevel::LATEST);
        Self { cluster, node, directory, incarnation, addresses, level_max }
    }

    /// Sets the addresses that this node announces to its peers.
    #[must_use]
    pub fn with_addresses(self, addresses: NodeAddresses) -> Self {
        Self { addresses, ..self }
    }

    /// Sets the highest format level that this node announces to its peers.
    #[must_use]
    pub fn with_level_max(self, level_max: FormatLevel) -> Self {
        Self { level_max, ..self }
    }

    /// Starts the transport without peers. All tasks end soon after `stop` is cancelled, so cancel
    /// it only after the groups have sent their last messages.
    ///
    /// # Panics
    /// Outside a tokio runtime.
    #[must_use]
    pub fn spawn(self, events: Arc<dyn PeerEvents>, stop: CancellationToken) -> TransportHandle {
        TransportHandle {
            shared: Arc::new(Shared {
                identity: self,
                events,
                book: RwLock::default(),
                incoming: Mutex::default(),
                drops: DropMetrics::new(),
                stop,
                tasks: TaskTracker::new(),
                runtime: Handle::current(),
            }),
        }
    }
}

/// One of the two connections to a peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Lane {
    /// Messages without entries.
    Control,
    /// Messages with entries.
    Bulk,
}

impl Lane {
    pub const ALL: [Self; 2] = [Self::Control, Self::Bulk];

    const fn index(self) -> usize {
        match self {
            Self::Control => 0,
            Self::Bulk => 1,
        }
    }

    const fn name(self) -> &'static str {
        match self {
            Self::Control => "control",
            Self::Bulk => "bulk",
        }
    }

    const fn to_wire(self) -> DeliverLane {
        match self {
            Self::Control => DeliverLane::Control,
            Self::Bulk => DeliverLane::Bulk,
        }
    }

    const fn from_wire(lane: DeliverLane) -> Option<Self> {
        match lane {
            DeliverLane::Unspecified => None,
            DeliverLane::Control => Some(Self::Control),
            DeliverLane::Bulk => Some(Self::Bulk),
        }
    }
}

/// Metadata to piggyback on messages, by recipient. Items are removed as they are attached.
#[derive(Debug)]
pub struct Piggyback<'a> {
    /// Notes on traced entries. They are attached only to messages with entries.
    pub traces: &'a mut Vec<(ReplicaId, TraceNote)>,
    pub space: &'a mut Vec<(ReplicaId, SpaceReport)>,
}

/// Identifies a replica across shards.
type ShardMember = (ShardId, ReplicaId);

/// State shared by the handles, the lane tasks and the service.
struct Shared {
    identity: Transport,
    events: Arc<dyn PeerEvents>,
    /// Read for each message, written when a membership changes or a peer connects.
    book: RwLock<AddressBook>,
    incoming: Mutex<IncomingStreams>,
    drops: DropMetrics,
    stop: CancellationToken,
    tasks: TaskTracker,
    runtime: Handle,
}

/// A handle to the running transport. Clones share the same state.
#[derive(Clone)]
pub struct TransportHandle {
    shared: Arc<Shared>,
}

impl fmt::Debug for TransportHandle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TransportHandle")
            .field("identity", &self.shared.identity)
            .finish_non_exhaustive()
    }
}

impl TransportHandle {
    /// Sends a group's messages without blocking. Messages that cannot be queued are dropped and
    /// reported to [`PeerEvents::unreachable`]. Order is preserved for each peer and lane.
    pub fn send(&self, shard: ShardId, from: ReplicaId, messages: Vec<OutMessage>) {
        let piggyback = Piggyback { traces: &mut Vec::new(), space: &mut Vec::new() };
        self.send_with(shard, from, messages, piggyback);
    }

    /// Like [`Self::send`], but attaches trace notes and space reports to the messages.
    pub fn send_with(
        &self,
        shard: ShardId,
        from: ReplicaId,
        messages: Vec<OutMessage>,
        piggyback: Piggyback<'_>,
    ) {
        if messages.is_empty() {
            return;
        }
        let Piggyback { traces: notes, space: reports } = piggyback;
        let total_bytes: usize = messages.iter().map(|message| message.bytes.len()).sum();
        let mut wakers: Vec<Waker> = Vec::new();
        let mut unreachable: Vec<ReplicaId> = Vec::new();
        {
            let book = self.shared.book.read();
            for OutMessage { to, bulk, bytes } in messages {
                let Some(peer) = book.peer(shard, to) else {
                    self.shared.drops.unknown_peer.increment(1);
                    continue;
                };
                let lane = if bulk { Lane::Bulk } else { Lane::Control };
                let traces = match lane {
                    Lane::Bulk if !notes.is_empty() => {
                        let taken = notes.extract_if(.., |(recipient, _)| *recipient == to);
                        taken.map(|(_, note)| note).collect()
                    }
                    Lane::Bulk | Lane::Control => Vec::new(),
                };
                let report = reports.iter().position(|(recipient, _)| *recipient == to);
                let space = report.map(|index| reports.swap_remove(index).1);
                let message = QueuedMessage { shard, from, to, bytes, traces, space };
                match peer.outbox(lane).push(message) {
                    PushResult::Queued(waker) => wakers.extend(waker),
                    PushResult::Dropped { notify } => {
                        if notify {
                            unreachable.push(to);
                        }
                    }
                }
            }
        }
        // Wake the senders last, so that the messages of this call can share one frame.
        let mut wake = || wakers.drain(..).for_each(Waker::wake);
        if total_bytes <= INLINE_SEND_BYTES_MAX {
            nbd_rpc::run_inline(&mut wake);
        } else {
            wake();
        }
        for peer in unreachable {
            self.shared.events.unreachable(shard, peer);
        }
    }

    /// Replaces a shard's local replica id and peer addresses. Connects to new nodes and
    /// disconnects from nodes that no shard needs. Ignores peers located on this node.
    pub fn set_peers(
        &self,
        shard: ShardId,
        local: ReplicaId,
        mut peers: BTreeMap<ReplicaId, PeerAddress>,
    ) {
        let shared = &self.shared;
        peers.retain(|_, address| address.node != shared.identity.node);
        let mut book = shared.book.write();
        let started = book.replace(shard, local, peers, |name, grpc| {
            let metrics = PeerMetrics::new(name);
            Peer::new(name.clone(), grpc.to_owned(), shared.stop.child_token(), metrics)
        });
        for peer in started {
            for lane in Lane::ALL {
                let task = LaneTask::new(Arc::clone(shared), Arc::clone(&peer), lane);
                shared.tasks.spawn_on(task.run(), &shared.runtime);
            }
        }
    }

    /// Forgets a shard, and disconnects from the nodes that no other shard needs.
    pub fn remove_shard(&self, shard: ShardId) {
        self.shared.book.write().remove(shard);
    }

    /// The peers to which a lane is down, in no particular order.
    #[must_use]
    pub fn broken_links(&self) -> Vec<BrokenLink> {
        self.shared.book.read().nodes().filter_map(|peer| peer.broken_link()).collect()
    }

    /// The receiving side, for [`nbd_rpc::server()`].
    #[must_use]
    pub fn service(&self) -> RaftTransportServer {
        RaftTransportServer::new(TransportService::new(Arc::clone(&self.shared)))
            .max_decoding_message_size(MESSAGE_BYTES_MAX)
            .max_encoding_message_size(MESSAGE_BYTES_MAX)
    }

    /// Waits, after `stop`, until all tasks have ended: at most about
    /// [`FLUSH_TIMEOUT`](limits::FLUSH_TIMEOUT).
    pub async fn closed(&self) {
        self.shared.tasks.close();
        self.shared.tasks.wait().await;
    }
}
