//! A peer: another node, with an outbox and a task for each lane.

use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use nbd_model::NodeName;
use nbd_rpc::identity::{PROTOCOL_VERSION, directory_to_bytes};
use nbd_rpc::limits::KEEPALIVE_TIMEOUT;
use nbd_rpc::v1::{BrokenLink, DeliverAck, DeliverHello};
use nbd_rpc::{Outage, deliver, is_refusal, padding, reason};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, MissedTickBehavior, interval_at, timeout_at};
use tokio_stream::Stream;
use tokio_util::sync::CancellationToken;
use tonic::transport::Channel;
use tonic::{Status, Streaming};
use tracing::{debug, info, warn};

use super::frames::FrameEncoder;
use super::limits::{
    ACCEPT_TIMEOUT, BULK_KEEPALIVE_TIMEOUT, FLUSH_TIMEOUT, PADDING_INTERVAL, REASON_BYTES_MAX,
    RECONNECT_WAIT_MAX, RECONNECT_WAIT_MIN,
};
use super::metrics::PeerMetrics;
use super::outbox::Outbox;
use super::{Lane, Shared};
use crate::disk::write_times::millis;

const STALLED: &str =
    "the connection opens and stalls: the peer starts or is frozen, or the link's MTU is too small";

const LARGE_PACKETS_LOST: &str = "small packets arrive, but large ones are lost";

/// Another node at one address.
pub(super) struct Peer {
    name: NodeName,
    address: String,
    /// The fallback address that the peer announced.
    announced: Mutex<Option<String>>,
    outboxes: [Outbox; Lane::ALL.len()],
    /// Interrupts the reconnect backoff of a lane.
    reconnect_signals: [Notify; Lane::ALL.len()],
    /// Notifies the bulk lane that the control lane lost its connection.
    control_lost: Notify,
    /// For each lane that is down: since when, and the latest reason.
    down: Mutex<[Option<(Instant, DownReason)>; Lane::ALL.len()]>,
    stop: CancellationToken,
}

impl Peer {
    pub(super) fn new(
        name: NodeName,
        address: String,
        stop: CancellationToken,
        metrics: PeerMetrics,
    ) -> Self {
        let outboxes = Lane::ALL.map(|lane| Outbox::new(lane, metrics.lanes[lane.index()].clone()));
        let reconnect_signals = Lane::ALL.map(|_| Notify::new());
        let announced = Mutex::default();
        Self {
            name,
            address,
            announced,
            outboxes,
            reconnect_signals,
            control_lost: Notify::new(),
            down: Mutex::default(),
            stop,
        }
    }

    pub(super) fn address(&self) -> &str {
        &self.address
    }

    /// Describes the lane that has been down for the longest time, if any is down.
    pub(super) fn broken_link(&self) -> Option<BrokenLink> {
        let down = self.down.lock();
        let (since, down) = down.iter().flatten().min_by_key(|(since, _)| *since)?;
        let reason = down.failure()?;
        Some(BrokenLink {
            peer: self.name.to_string(),
            address: self.address.clone(),
            down_ms: millis(since.elapsed()),
            reason: reason[..reason.floor_char_boundary(REASON_BYTES_MAX)].to_owned(),
            drops_large_packets: *down == DownReason::LargePacketsLost,
        })
    }

    /// Replaces the address to try when the known one fails.
    pub(super) fn announce(&self, address: Option<String>) {
        *self.announced.lock() = address.filter(|address| *address != self.address);
    }

    pub(super) const fn outbox(&self, lane: Lane) -> &Outbox {
        &self.outboxes[lane.index()]
    }

    /// Skips the reconnect backoff, because the peer is known to be alive.
    pub(super) fn reconnect_now(&self) {
        for signal in &self.reconnect_signals {
            signal.notify_one();
        }
    }

    /// Stops the lane tasks once they have flushed their queues.
    pub(super) fn stop(&self) {
        self.stop.cancel();
    }
}

/// Keeps one lane to a peer connected.
pub(super) struct LaneTask {
    shared: Arc<Shared>,
    peer: Arc<Peer>,
    lane: Lane,
}

/// Why a lane is not connected.
#[derive(Clone, PartialEq, Eq)]
enum DownReason {
    /// The connection attempt failed.
    Unreachable(String),
    /// The connection opened, but the peer did not answer the hello.
    Stalled,
    /// Like `Stalled`, but the peer has just answered a small call.
    LargePacketsLost,
    /// The peer refused this node.
    Refused(String),
    /// An accepted stream broke.
    Lost(String),
    /// The control lane's connection broke, which also closes the bulk lane.
    ControlLaneLost,
    /// The transport is stopping, or the peer is no longer needed.
    Stopped,
}

impl DownReason {
    /// What the operator is told. `None` if this lane has not failed.
    fn failure(&self) -> Option<&str> {
        match self {
            Self::Unreachable(why) | Self::Refused(why) | Self::Lost(why) => Some(why),
            Self::Stalled => Some(STALLED),
            Self::LargePacketsLost => Some(LARGE_PACKETS_LOST),
            Self::ControlLaneLost | Self::Stopped => None,
        }
    }
}

impl LaneTask {
    pub(super) const fn new(shared: Arc<Shared>, peer: Arc<Peer>, lane: Lane) -> Self {
        Self { shared, peer, lane }
    }

    /// Connects and reconnects until stopped.
    pub(super) async fn run(self) {
        let mut wait = RECONNECT_WAIT_MIN;
        let mut outage = Outage::default();
        loop {
            let down = self.connection().await;
            self.report_down(&down);
            if down.failure().is_some() {
                let lane = &mut self.peer.down.lock()[self.lane.index()];
                let since = lane.as_ref().map_or_else(Instant::now, |(since, _)| *since);
                *lane = Some((since, down.clone()));
            }
            match down {
                DownReason::Stopped => return,
                DownReason::Refused(why) => self.log_failure(&mut outage, &why, true),
                DownReason::Unreachable(why) => self.log_failure(&mut outage, &why, false),
                DownReason::Stalled => self.log_failure(&mut outage, STALLED, false),
                DownReason::LargePacketsLost => {
                    if outage.is_news(LARGE_PACKETS_LOST, true) {
                        warn!(
                            peer = %self.peer.name, lane = self.lane.name(),
                            "the link to a peer drops large packets: check the MTU of both \
                             machines, and of the switches and tunnels between them"
                        );
                    }
                }
                DownReason::Lost(why) => {
                    let (peer, lane) = (&self.peer.name, self.lane.name());
                    info!(%peer, lane, %why, "peer connection lost");
                    (wait, outage) = (RECONNECT_WAIT_MIN, Outage::default());
                }
                DownReason::ControlLaneLost => {
                    (wait, outage) = (RECONNECT_WAIT_MIN, Outage::default());
                }
            }
            tokio::select! {
                () = self.peer.stop.cancelled() => return,
                () = self.peer.reconnect_signals[self.lane.index()].notified() => {}
                () = tokio::time::sleep(with_jitter(wait)) => {}
            }
            wait = (wait * 2).min(RECONNECT_WAIT_MAX);
        }
    }

    /// Connects once, and returns when the attempt fails or the connection ends.
    async fn connection(&self) -> DownReason {
        let accepted = tokio::select! {
            () = self.peer.stop.cancelled() => return DownReason::Stopped,
            accepted = self.connect() => accepted,
        };
        let acks = match accepted {
            Ok(acks) => acks,
            Err(down) => return down,
        };
        self.outbox().establish();
        self.peer.down.lock()[self.lane.index()] = None;
        debug!(peer = %self.peer.name, lane = self.lane.name(), "peer connected");
        self.watch(acks).await
    }

    /// Connects to the known address, or else to the one that the peer has announced.
    async fn connect(&self) -> Result<Streaming<DeliverAck>, DownReason> {
        let known = self.connect_to(&self.peer.address).await;
        let announced = self.peer.announced.lock().clone();
        let (Err(_), Some(announced)) = (&known, announced) else { return known };
        let Ok(acks) = self.connect_to(&announced).await else { return known };
        self.shared.events.moved(&self.peer.name);
        Ok(acks)
    }

    async fn connect_to(&self, address: &str) -> Result<Streaming<DeliverAck>, DownReason> {
        let (epoch, deadline) = (self.outbox().open(), Instant::now() + ACCEPT_TIMEOUT);
        let timed_out =
            |_| DownReason::Unreachable("the peer did not accept the stream in time".to_owned());
        let channel =
            timeout_at(deadline, self.open_channel(address)).await.map_err(timed_out)??;
        let (opened, mut stall) = (Instant::now(), DownReason::Stalled);
        if self.has_stalled()
            && timeout_at(deadline, answers_small_call(&channel)).await == Ok(true)
        {
            stall = DownReason::LargePacketsLost;
        }
        match timeout_at(deadline, self.open_stream(channel, epoch)).await {
            // An unanswered ping has closed the connection.
            Ok(Err(DownReason::Unreachable(_))) if opened.elapsed() >= KEEPALIVE_TIMEOUT => {
                Err(stall)
            }
            Ok(result) => result,
            Err(_) => Err(stall),
        }
    }

    /// Whether the previous attempt has stalled.
    fn has_stalled(&self) -> bool {
        let down = &self.peer.down.lock()[self.lane.index()];
        matches!(down, Some((_, DownReason::Stalled | DownReason::LargePacketsLost)))
    }

    async fn open_channel(&self, address: &str) -> Result<Channel, DownReason> {
        let unreachable =
            |error: &(dyn std::error::Error + 'static)| DownReason::Unreachable(reason(error));
        let endpoint = nbd_rpc::channel(address).map_err(|e| unreachable(&e))?.inline();
        let security = self.shared.identity.cluster.security();
        let mut endpoint = endpoint.secured(security, Some(&self.peer.name));
        if self.lane == Lane::Bulk {
            endpoint = endpoint.keep_alive_timeout(BULK_KEEPALIVE_TIMEOUT);
        }
        endpoint.connect().await.map_err(|error| unreachable(&error))
    }

    async fn open_stream(
        &self,
        channel: Channel,
        epoch: u64,
    ) -> Result<Streaming<DeliverAck>, DownReason> {
        let down = |status: Status| {
            if is_refusal(&status) {
                return DownReason::Refused(reason(&status));
            }
            DownReason::Unreachable(reason(&status))
        };
        let mut encoder = FrameEncoder::default();
        encoder.put_hello(self.hello());
        let frames =
            OutgoingFrames { peer: Arc::clone(&self.peer), lane: self.lane, epoch, encoder };
        let mut acks = deliver::call(channel, Box::pin(frames)).await.map_err(down)?;
        match acks.message().await.map_err(down)? {
            Some(_) => Ok(acks),
            None => Err(DownReason::Unreachable("the peer ended the stream".to_owned())),
        }
    }

    fn hello(&self) -> DeliverHello {
        let identity = &self.shared.identity;
        DeliverHello {
            protocol: PROTOCOL_VERSION,
            cluster: identity.cluster.peer_label(),
            cluster_id: nbd_rpc::known_cluster::id_to_wire(identity.cluster.id()),
            from_node: identity.node.to_string(),
            to_node: self.peer.name.to_string(),
            directory: directory_to_bytes(identity.directory),
            incarnation: identity.incarnation,
            lane: self.lane.to_wire().into(),
            addresses: Some(identity.addresses.clone()),
            level_max: identity.level_max.get(),
            padding: padding(),
        }
    }

    /// Waits until an accepted stream ends. This detects a connection reset even on an idle lane.
    async fn watch(&self, mut acks: Streaming<DeliverAck>) -> DownReason {
        let mut control_lost = pin!(self.peer.control_lost.notified());
        let mut stop = pin!(self.peer.stop.cancelled());
        let mut paddings = interval_at(Instant::now() + PADDING_INTERVAL, PADDING_INTERVAL);
        paddings.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                biased;
                () = &mut stop => {
                    self.flush(acks).await;
                    return DownReason::Stopped;
                }
                ack = acks.message() => match ack {
                    Ok(Some(_)) => {}
                    Ok(None) => return DownReason::Lost("the peer ended the stream".to_owned()),
                    Err(status) if is_refusal(&status) => {
                        return DownReason::Refused(reason(&status));
                    }
                    Err(status) => return DownReason::Lost(reason(&status)),
                },
                () = &mut control_lost, if self.lane == Lane::Bulk => {
                    return DownReason::ControlLaneLost;
                }
                _ = paddings.tick(), if self.lane == Lane::Control => {
                    self.outbox().request_padding();
                }
            }
        }
    }

    /// Sends the queued messages and waits until the peer confirms the end of the stream.
    async fn flush(&self, mut acks: Streaming<DeliverAck>) {
        self.outbox().finish();
        let ended = async { while let Ok(Some(_)) = acks.message().await {} };
        if tokio::time::timeout(FLUSH_TIMEOUT, ended).await.is_err() {
            debug!(peer = %self.peer.name, lane = self.lane.name(), "peer flush timed out");
        }
    }

    /// Drops the queued messages and notifies the groups. `connection_lost` comes first because it
    /// speeds up failover.
    fn report_down(&self, down: &DownReason) {
        let events = &self.shared.events;
        let lost = match down {
            DownReason::Lost(_) | DownReason::ControlLaneLost => {
                if matches!(down, DownReason::Lost(_)) {
                    events.connection_lost(&self.peer.name);
                }
                // Only now, because the bulk lane reports from another thread.
                if self.lane == Lane::Control {
                    self.peer.control_lost.notify_waiters();
                }
                self.shared.book.read().members(&self.peer.name)
            }
            DownReason::Unreachable(_)
            | DownReason::Stalled
            | DownReason::LargePacketsLost
            | DownReason::Refused(_)
            | DownReason::Stopped => Vec::new(),
        };
        let unreachable = self.outbox().close(&lost);
        if matches!(down, DownReason::Stopped) {
            return;
        }
        for (shard, replica) in unreachable {
            events.unreachable(shard, replica);
        }
    }

    /// Logs why the lane is down, unless the log already says so. Only a refusal is a warning,
    /// because it needs an operator. An unreachable peer may just be starting.
    fn log_failure(&self, outage: &mut Outage, why: &str, refused: bool) {
        if !outage.is_news(why, refused) {
            return;
        }
        let (peer, lane) = (&self.peer.name, self.lane.name());
        if refused {
            warn!(%peer, lane, %why, "stream refused by peer");
        } else {
            info!(%peer, lane, %why, "peer unreachable");
        }
    }

    fn outbox(&self) -> &Outbox {
        self.peer.outbox(self.lane)
    }
}

/// Whether the peer refuses a stream without a hello. Every release does, and logs nothing.
async fn answers_small_call(channel: &Channel) -> bool {
    let reply = deliver::call(channel.clone(), Box::pin(tokio_stream::empty())).await;
    reply.is_err_and(|status| is_refusal(&status))
}

/// Shortens `wait` by up to half at random, so that nodes do not retry in lockstep.
fn with_jitter(wait: Duration) -> Duration {
    wait.mul_f64(rand::random_range(0.5..=1.0))
}

/// The frames of one stream. The connection polls only when it can send, so each batch contains the
/// messages queued since the last poll.
struct OutgoingFrames {
    peer: Arc<Peer>,
    lane: Lane,
    epoch: u64,
    encoder: FrameEncoder,
}

impl Stream for OutgoingFrames {
    type Item = Bytes;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Bytes>> {
        let this = self.get_mut();
        loop {
            if let Some(piece) = this.encoder.next_piece() {
                return Poll::Ready(Some(piece));
            }
            match ready!(this.peer.outbox(this.lane).poll_batch(this.epoch, cx)) {
                Some(messages) if messages.is_empty() => this.encoder.put_padding(),
                Some(messages) => this.encoder.put_batch(messages),
                None => return Poll::Ready(None),
            }
        }
    }
}
