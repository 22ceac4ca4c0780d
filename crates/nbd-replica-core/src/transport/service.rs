//! The receiving side: validates each caller, then delivers its messages to the groups.

use std::collections::HashMap;
use std::pin::pin;
use std::sync::{Arc, Once};
use std::time::Instant;

use bytes::Bytes;
use nbd_model::checksum::crc32c;
use nbd_model::{FormatLevel, NodeName, ReplicaId, ShardId};
use nbd_planted::{Fault, is_planted};
use nbd_rpc::identity::{
    check_level, check_node, check_protocol, directory_from_bytes, node_name, replica_id,
};
use nbd_rpc::v1::deliver_frame::Frame;
use nbd_rpc::v1::raft_transport_server::RaftTransport;
use nbd_rpc::v1::{
    DeliverAck, DeliverFrame, DeliverHello, NodeAddresses, RaftMessage, TraceNote, TraceNotes,
};
use nbd_rpc::{CallRefusal, Credentials, RecentWarnings, padding, reason};
use prost::Message as _;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status, Streaming};
use tracing::{debug, info, warn};

use super::address_book::AddressMismatch;
use super::limits::{
    COPY_BYTES_MAX, HELLO_TIMEOUT, INCOMING_STREAMS_MAX, PADDINGS_PER_ANSWER, TRACES_BYTES_MAX,
};
use super::{Lane, Shared};

/// Serves `RaftTransport`.
pub struct TransportService {
    shared: Arc<Shared>,
}

/// The open incoming streams, at most one for each node and lane.
#[derive(Default)]
pub(super) struct IncomingStreams {
    streams: HashMap<(NodeName, Lane), OpenStream>,
    next_number: u64,
    /// A refused peer tries again every second.
    refusals: RecentWarnings,
}

struct OpenStream {
    number: u64,
    incarnation: u64,
    superseded: CancellationToken,
}

/// The validated identity of a calling peer.
struct Caller {
    node: NodeName,
    /// A certificate proves the name.
    is_verified: bool,
    directory: u128,
    incarnation: u64,
    lane: Lane,
    level_max: FormatLevel,
}

/// How a stream ended.
enum StreamEnd {
    /// The caller closed the stream.
    Finished,
    /// The connection broke.
    Broken(Status),
    /// This node closes the stream with an error.
    Refused(CallRefusal),
    /// This node is shutting down.
    Stopping,
}

impl std::fmt::Debug for TransportService {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("TransportService")
            .field("identity", &self.shared.identity)
            .finish_non_exhaustive()
    }
}

impl TransportService {
    pub(super) const fn new(shared: Arc<Shared>) -> Self {
        Self { shared }
    }

    /// Validates the protocol version, both identities and the lane in a hello frame.
    fn check(
        &self,
        hello: &DeliverHello,
        credentials: &Credentials,
    ) -> Result<Caller, CallRefusal> {
        let identity = &self.shared.identity;
        check_protocol(hello.protocol)?;
        identity.cluster.check_peer(&hello.cluster, &hello.cluster_id)?;
        check_node(&hello.to_node, &identity.node)?;
        let node = node_name(&hello.from_node)?;
        credentials.check_node(node.as_str())?;
        if node == identity.node {
            return Err(CallRefusal::SameNode(node));
        }
        let directory = directory_from_bytes(&hello.directory)?;
        let lane =
            Lane::from_wire(hello.lane()).ok_or(CallRefusal::Malformed("a stream has a lane"))?;
        let level_max = FormatLevel::reported(hello.level_max);
        let (is_verified, incarnation) = (credentials.node().is_some(), hello.incarnation);
        Ok(Caller { node, is_verified, directory, incarnation, lane, level_max })
    }

    /// Records the caller's announced gRPC address, if the announcement is accepted.
    fn record_addresses(&self, caller: &Caller, addresses: &NodeAddresses) {
        let events = &self.shared.events;
        let accepted = events.announced(&caller.node, caller.directory, addresses);
        let address = accepted.then(|| addresses.grpc.clone());
        self.shared.book.write().announce(&caller.node, address);
    }

    /// Registers a caller's stream. It supersedes an older stream of the same lane, and all streams
    /// of the caller's previous process.
    fn register(&self, caller: &Caller) -> Result<(u64, CancellationToken), CallRefusal> {
        let mut restarted = false;
        let registered = {
            let mut incoming = self.shared.incoming.lock();
            incoming.streams.retain(|(node, lane), open| {
                let other = *node != caller.node;
                let dead = !other && open.incarnation != caller.incarnation;
                restarted |= dead;
                let stays = other || (!dead && *lane != caller.lane);
                if !stays {
                    open.superseded.cancel();
                }
                stays
            });
            let limit = INCOMING_STREAMS_MAX;
            if incoming.streams.len() >= limit {
                return Err(CallRefusal::TooMany { what: "streams of peers", limit });
            }
            let number = incoming.next_number;
            incoming.next_number += 1;
            let superseded = CancellationToken::new();
            let open = OpenStream {
                number,
                incarnation: caller.incarnation,
                superseded: superseded.clone(),
            };
            incoming.streams.insert((caller.node.clone(), caller.lane), open);
            (number, superseded)
        };
        if restarted {
            info!(peer = %caller.node, "peer restarted");
            self.shared.events.connection_lost(&caller.node);
        }
        // The peer is alive, so skip the reconnect backoff.
        if let Some(peer) = self.shared.book.read().node(&caller.node) {
            peer.reconnect_now();
        }
        Ok(registered)
    }
}

impl RaftTransport for TransportService {
    async fn deliver(
        &self,
        request: Request<Streaming<DeliverFrame>>,
    ) -> Result<Response<nbd_rpc::Replies<DeliverAck>>, Status> {
        let credentials = Credentials::of(&request);
        let mut frames = request.into_inner();
        let first = tokio::time::timeout(HELLO_TIMEOUT, frames.message());
        let hello = match first.await.map(|first| first.map(|frame| frame.and_then(|f| f.frame))) {
            Ok(Ok(Some(Frame::Hello(hello)))) => hello,
            Ok(Err(status)) => return Err(status),
            Ok(Ok(_)) | Err(_) => {
                return Err(CallRefusal::Malformed("a stream begins with its hello").into());
            }
        };
        let registered = self.check(&hello, &credentials).and_then(|caller| {
            // Record the address first, because `register` triggers a connection to the caller.
            if let Some(addresses) = &hello.addresses {
                self.record_addresses(&caller, addresses);
            }
            let (number, superseded) = self.register(&caller)?;
            Ok((caller, number, superseded))
        });
        let (caller, number, superseded) = registered.inspect_err(|refusal| {
            let subject = format!("{}: {refusal}", hello.from_node);
            let is_due = self.shared.incoming.lock().refusals.is_due(&subject, Instant::now());
            if is_due {
                warn!(peer = %hello.from_node, why = %refusal, "incoming peer stream refused");
            }
        })?;
        let (acks, replies) = mpsc::channel(2);
        let last_reply = acks.clone().try_reserve_owned().expect("a new channel has room");
        // Earlier releases send no padding, and get none.
        let padding = if hello.padding.is_empty() { Bytes::new() } else { padding() };
        acks.try_send(Ok(DeliverAck { padding })).expect("a new channel has room");
        let receiver = StreamReceiver {
            shared: Arc::clone(&self.shared),
            caller,
            number,
            warned: Once::new(),
            acks,
        };
        let tasks = &self.shared.tasks;
        tasks.spawn(async move {
            if let Some(status) = receiver.run(frames, superseded).await {
                last_reply.send(Err(status));
            }
        });
        Ok(Response::new(Box::pin(ReceiverStream::new(replies))))
    }
}

/// Owner of one incoming stream.
struct StreamReceiver {
    shared: Arc<Shared>,
    caller: Caller,
    number: u64,
    /// A caller that is too old is logged once for each stream.
    warned: Once,
    acks: mpsc::Sender<Result<DeliverAck, Status>>,
}

impl StreamReceiver {
    /// Delivers messages until the stream ends. Returns the error status to send, if any.
    async fn run(
        self,
        frames: Streaming<DeliverFrame>,
        superseded: CancellationToken,
    ) -> Option<Status> {
        let end = self.receive(frames, superseded).await;
        self.unregister();
        let (peer, lane) = (&self.caller.node, self.caller.lane.name());
        match end {
            StreamEnd::Finished => None,
            StreamEnd::Broken(status) => {
                self.shared.events.connection_lost(peer);
                info!(%peer, lane, why = %reason(&status), "incoming peer stream lost");
                None
            }
            StreamEnd::Refused(CallRefusal::Superseded) => Some(CallRefusal::Superseded.into()),
            StreamEnd::Refused(refusal) => {
                warn!(%peer, lane, why = %refusal, "incoming peer stream aborted");
                Some(refusal.into())
            }
            StreamEnd::Stopping => Some(Status::unavailable("this node is stopping")),
        }
    }

    async fn receive(
        &self,
        mut frames: Streaming<DeliverFrame>,
        superseded: CancellationToken,
    ) -> StreamEnd {
        let mut superseded = pin!(superseded.cancelled());
        let mut stop = pin!(self.shared.stop.cancelled());
        let mut paddings = 0;
        loop {
            let frame = tokio::select! {
                biased;
                () = &mut superseded => return StreamEnd::Refused(CallRefusal::Superseded),
                () = &mut stop => return StreamEnd::Stopping,
                frame = frames.message() => frame,
            };
            let batch = match frame.map(|frame| frame.map(|frame| frame.frame)) {
                Ok(Some(Some(Frame::Batch(batch)))) => batch,
                Ok(Some(_)) => {
                    return StreamEnd::Refused(CallRefusal::Malformed(
                        "only batches follow the hello",
                    ));
                }
                Ok(None) => return StreamEnd::Finished,
                Err(status) => return StreamEnd::Broken(status),
            };
            if !batch.padding.is_empty() {
                paddings += 1;
                if paddings % PADDINGS_PER_ANSWER == 0 {
                    // If the queue is full, the previous padding still waits.
                    let _ = self.acks.try_send(Ok(DeliverAck { padding: padding() }));
                }
            }
            for message in batch.messages {
                if let Err(refusal) = self.message(message) {
                    return StreamEnd::Refused(refusal);
                }
            }
        }
    }

    /// Verifies and delivers one message. Drops it if it contradicts the address book. Messages
    /// from unknown senders are delivered if these may be new members.
    fn message(&self, message: RaftMessage) -> Result<(), CallRefusal> {
        let RaftMessage { shard, from_replica, to_replica, message: bytes, .. } = message;
        let (expected, traces, space) = (message.crc32c, message.traces, message.space);
        let found = crc32c(&bytes);
        if found != expected {
            return Err(CallRefusal::Checksum { what: "a Raft message", found, expected });
        }
        let (shard, from, to) =
            (ShardId(shard), replica_id(from_replica)?, replica_id(to_replica)?);
        if self.is_too_old_for(shard) {
            return Ok(());
        }
        let Caller { node, directory, is_verified, .. } = &self.caller;
        let mut admitted = self.shared.book.read().admit((shard, from), to, node, *directory);
        if *is_verified {
            check_sender(from, &bytes)?;
            if admitted == Err(AddressMismatch::UnknownSender)
                && !self.shared.events.may_have_joined(shard, from, node)
            {
                let subject = format!("{node} in {shard}");
                if self.shared.incoming.lock().refusals.is_due(&subject, Instant::now()) {
                    info!(%shard, peer = %node, replica = %from, "non-member ignored");
                }
                admitted = Err(AddressMismatch::Sender);
            }
        }
        if let Err(mismatch) = admitted {
            let drops = &self.shared.drops;
            match mismatch {
                AddressMismatch::Shard => drops.ignored_shard.increment(1),
                AddressMismatch::Receiver => drops.ignored_receiver.increment(1),
                AddressMismatch::Sender => drops.ignored_sender.increment(1),
                AddressMismatch::UnknownSender => {
                    self.shared.events.unknown_sender(shard, from, node, *directory);
                }
            }
            if mismatch != AddressMismatch::UnknownSender {
                return Ok(());
            }
        }
        if let (Some(report), Ok(())) = (space, admitted) {
            self.shared.events.space(shard, from, report);
        }
        let notes = decode_notes(traces);
        if !notes.is_empty() {
            self.shared.events.traces(shard, notes);
        }
        self.shared.events.message(shard, to, from, detach_if_small(bytes));
        Ok(())
    }

    /// Whether the caller lacks the format level of a shard. The stream stays open, because the
    /// caller may serve other shards with a lower level.
    fn is_too_old_for(&self, shard: ShardId) -> bool {
        let Caller { node, level_max, .. } = &self.caller;
        if *level_max >= self.shared.identity.level_max {
            return false;
        }
        let level = self.shared.events.format_level(shard);
        let Err(refusal) = check_level(shard, level, node, *level_max) else { return false };
        self.shared.drops.ignored_level.increment(1);
        self.warned.call_once(|| warn!(peer = %node, why = %refusal, "peer messages ignored"));
        true
    }

    /// Unregisters the stream, unless a newer stream has replaced it.
    fn unregister(&self) {
        let mut incoming = self.shared.incoming.lock();
        let key = (self.caller.node.clone(), self.caller.lane);
        if incoming.streams.get(&key).is_some_and(|open| open.number == self.number) {
            incoming.streams.remove(&key);
        }
    }
}

/// Checks that the message itself names the sender of its envelope. The address book binds only the
/// envelope to a node, but Raft believes the message.
fn check_sender(from: ReplicaId, message: &Bytes) -> Result<(), CallRefusal> {
    if nbd_consensus::sender_of(message) == Some(from) || is_planted(Fault::IdentityFromMessage) {
        return Ok(());
    }
    Err(CallRefusal::Malformed("a Raft message names another sender than its envelope"))
}

/// Decodes trace notes. Invalid notes are ignored, because tracing must never cost a message.
fn decode_notes(traces: Bytes) -> Vec<TraceNote> {
    if traces.len() > TRACES_BYTES_MAX {
        debug!(bytes = traces.len(), "oversized trace notes ignored");
        return Vec::new();
    }
    match TraceNotes::decode(traces) {
        Ok(TraceNotes { notes }) => notes,
        Err(error) => {
            debug!(%error, "malformed trace notes ignored");
            Vec::new()
        }
    }
}

/// Copies a small message so that it does not pin its frame. Large messages remain slices.
fn detach_if_small(bytes: Bytes) -> Bytes {
    if bytes.len() < COPY_BYTES_MAX { Bytes::copy_from_slice(&bytes) } else { bytes }
}
