//! A peer: another node, with an outbox and a task for each lane.

use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use bytes::Bytes;
use nbd_model::NodeName;
use nbd_rpc::identity::{PROTOCOL_VERSION, directory_to_bytes};
use nbd_rpc::v1::{BrokenLink, DeliverAck, DeliverHello};
use nbd_rpc::{Outage, deliver, is_refusal, reason};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio_stream::Stream;
use tokio_util::sync::CancellationToken;
use tonic::{Status, Streaming};
use tracing::{debug, info, warn};

use super::frames::FrameEncoder;
use super::limits::{
    ACCEPT_TIMEOUT, BULK_KEEPALIVE_TIMEOUT, FLUSH_TIMEOUT, REASON_BYTES_MAX, RECONNECT_WAIT_MAX,
    RECONNECT_WAIT_MIN,
};
use super::metrics::PeerMetrics;
use super::outbox::Outbox;
use super::{Lane, Shared};
use crate::disk::write_times::millis;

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
    down: Mutex<[Option<(Instant, String)>; Lane::ALL.len()]>,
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
        let (since, reason) = down.iter().flatten().min_by_key(|(since, _)| *since)?;
        Some(BrokenLink {
            peer: self.name.to_string(),
            address: self.address.clone(),
            down_ms: millis(since.elapsed()),
            reason: reason[..reason.floor_char_boundary(REASON_BYTES_MAX)].to_owned(),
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
enum DownReason {
    /// The connection attempt failed.
    Unreachable(String),
    /// The peer refused this node.
    Refused(String),
    /// An accepted stream broke.
    Lost(String),
    /// The control lane's connection broke, which also closes the bulk lane.
    ControlLaneLost,
    /// The transport is stopping, or the peer is no longer needed.
    Stopped,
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
            if let DownReason::Refused(why) | DownReason::Unreachable(why) | DownReason::Lost(why) =
                &down
            {
                let lane = &mut self.peer.down.lock()[self.lane.index()];
                let since = lane.as_ref().map_or_else(Instant::now, |(since, _)| *since);
                *lane = Some((since, why.clone()));
            }
            match down {
                DownReason::Stopped => return,
                DownReason::Refused(why) => self.log_failure(&mut outage, &why, true),
                DownReason::Unreachable(why) => self.log_failure(&mut outage, &why, false),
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
        let stream = tokio::time::timeout(ACCEPT_TIMEOUT, self.open_stream(address)).await;
        let timed_out =
            |_| DownReason::Unreachable("the peer did not accept the stream in time".to_owned());
        stream.map_err(timed_out)?
    }

    async fn open_stream(&self, address: &str) -> Result<Streaming<DeliverAck>, DownReason> {
        let epoch = self.outbox().open();
        let unreachable =
            |error: &(dyn std::error::Error + 'static)| DownReason::Unreachable(reason(error));
        let endpoint = nbd_rpc::channel(address).map_err(|e| unreachable(&e))?.inline();
        let security = self.shared.identity.cluster.security();
        let mut endpoint = endpoint.secured(security, Some(&self.peer.name));
        if self.lane == Lane::Bulk {
            endpoint = endpoint.keep_alive_timeout(BULK_KEEPALIVE_TIMEOUT);
        }
        let channel = endpoint.connect().await.map_err(|error| unreachable(&error))?;
        let down = |status: Status| {
            if is_refusal(&status) {
                return DownReason::Refused(reason(&status));
            }
            unreachable(&status)
        };
        let mut encoder = FrameEncoder::default();
        encoder.put_hello(self.hello());
        let frames =
            OutgoingFrames { peer: Arc::clone(&self.peer), lane: self.lane, epoch, encoder };
        let mut acks = deliver::call(channel, Box::pin(frames)).await.map_err(down)?;
        match acks.message().await.map_err(down)? {
            Some(DeliverAck {}) => Ok(acks),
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
        }
    }

    /// Waits until an accepted stream ends. This detects a connection reset even on an idle lane.
    async fn watch(&self, mut acks: Streaming<DeliverAck>) -> DownReason {
        let mut control_lost = pin!(self.peer.control_lost.notified());
        let mut stop = pin!(self.peer.stop.cancelled());
        loop {
            tokio::select! {
                biased;
                () = &mut stop => {
                    self.flush(acks).await;
                    return DownReason::Stopped;
                }
                ack = acks.message() => match ack {
                    Ok(Some(DeliverAck {})) => {}
                    Ok(None) => return DownReason::Lost("the peer ended the stream".to_owned()),
                    Err(status) if is_refusal(&status) => {
                        return DownReason::Refused(reason(&status));
                    }
                    Err(status) => return DownReason::Lost(reason(&status)),
                },
                () = &mut control_lost, if self.lane == Lane::Bulk => {
                    return DownReason::ControlLaneLost;
                }
            }
        }
    }

    /// Sends the queued messages and waits until the peer confirms the end of the stream.
    async fn flush(&self, mut acks: Streaming<DeliverAck>) {
        self.outbox().finish();
        let ended = async { while let Ok(Some(DeliverAck {})) = acks.message().await {} };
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
                if self.lane == Lane::Control {
                    self.peer.control_lost.notify_waiters();
                }
                if matches!(down, DownReason::Lost(_)) {
                    events.connection_lost(&self.peer.name);
                }
                self.shared.book.read().members(&self.peer.name)
            }
            DownReason::Unreachable(_) | DownReason::Refused(_) | DownReason::Stopped => Vec::new(),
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
                Some(messages) => this.encoder.put_batch(messages),
                None => return Poll::Ready(None),
            }
        }
    }
}
