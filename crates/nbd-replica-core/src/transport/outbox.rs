//! The send queue for one peer on one lane. Shards take turns in it.

use std::collections::HashSet;
use std::task::{Context, Poll, Waker};

use nbd_consensus::MessageBytes;
use nbd_model::{ReplicaId, ShardId};
use nbd_rpc::v1::{SpaceReport, TraceNote};
use parking_lot::Mutex;

use super::limits::{
    BATCH_BYTES_MAX, BATCH_MESSAGES_MAX, BULK_BYTES_MAX, BULK_MESSAGES_MAX, CONTROL_BYTES_MAX,
    CONTROL_MESSAGES_MAX, MESSAGE_MAX, MESSAGE_OVERHEAD_BYTES,
};
use super::metrics::LaneMetrics;
use super::{Lane, ShardMember};
use crate::fairness::Turns;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct QueuedMessage {
    pub(super) shard: ShardId,
    pub(super) from: ReplicaId,
    pub(super) to: ReplicaId,
    pub(super) bytes: MessageBytes,
    /// Trace notes for entries in this message or in later ones.
    pub(super) traces: Vec<TraceNote>,
    /// The sender's disk space, if a report is due.
    pub(super) space: Option<SpaceReport>,
}

impl QueuedMessage {
    const fn member(&self) -> ShardMember {
        (self.shard, self.to)
    }

    fn cost(&self) -> usize {
        self.bytes.len() + MESSAGE_OVERHEAD_BYTES
    }
}

#[derive(Debug)]
pub(super) enum PushResult {
    /// The message is queued. The caller must wake the sending task.
    Queued(Option<Waker>),
    /// The queue is full or closed, or the message is too long.
    Dropped {
        /// Whether the group still has to be notified.
        notify: bool,
    },
}

/// A bounded queue. Groups push messages, and one connection at a time polls for batches. Pushing
/// never blocks.
pub(super) struct Outbox {
    messages_max: usize,
    bytes_max: usize,
    metrics: LaneMetrics,
    inner: Mutex<Inner>,
}

struct Inner {
    state: State,
    /// Whether the current connection counts as connected in the metrics.
    established: bool,
    /// Number of the current connection attempt. Earlier attempts get no more batches.
    epoch: u64,
    messages: Turns<ShardId, QueuedMessage>,
    /// Sum of the costs of `messages`. `bytes <= bytes_max`.
    bytes: usize,
    /// Replicas already reported as unreachable. Cleared when sending leaves the queue at most half
    /// full.
    reported: HashSet<ShardMember>,
    /// See [`Outbox::request_padding`].
    wants_padding: bool,
    waker: Option<Waker>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    /// Waiting to reconnect. Messages are dropped.
    Closed,
    /// Messages are queued until the connection attempt succeeds.
    Connecting,
    /// Messages flow.
    Established,
    /// New messages are dropped, but queued messages are still sent.
    Finishing,
}

impl Outbox {
    /// Creates an outbox that already queues messages for the first connection attempt.
    pub(super) fn new(lane: Lane, metrics: LaneMetrics) -> Self {
        let (messages_max, bytes_max) = match lane {
            Lane::Control => (CONTROL_MESSAGES_MAX, CONTROL_BYTES_MAX),
            Lane::Bulk => (BULK_MESSAGES_MAX, BULK_BYTES_MAX),
        };
        let inner = Inner {
            state: State::Connecting,
            established: false,
            epoch: 0,
            messages: Turns::default(),
            bytes: 0,
            reported: HashSet::new(),
            wants_padding: false,
            waker: None,
        };
        Self { messages_max, bytes_max, metrics, inner: Mutex::new(inner) }
    }

    /// Queues a message, or drops it if the outbox cannot accept it.
    pub(super) fn push(&self, message: QueuedMessage) -> PushResult {
        let mut inner = self.inner.lock();
        let accepting = matches!(inner.state, State::Connecting | State::Established);
        let fits = inner.messages.len() < self.messages_max
            && inner.bytes + message.cost() <= self.bytes_max
            && message.bytes.len() <= MESSAGE_MAX;
        if accepting && fits {
            inner.bytes += message.cost();
            inner.messages.push(message.shard, message.cost() as u64, message);
            return PushResult::Queued(inner.waker.take());
        }
        self.metrics.dropped.increment(1);
        PushResult::Dropped { notify: inner.reported.insert(message.member()) }
    }

    /// Starts queueing messages for a new connection attempt. Returns the attempt's number.
    pub(super) fn open(&self) -> u64 {
        let mut inner = self.inner.lock();
        inner.state = State::Connecting;
        inner.epoch += 1;
        inner.epoch
    }

    /// Starts sending after a successful connection attempt.
    pub(super) fn establish(&self) {
        self.inner.lock().established = true;
        self.metrics.connected.increment(1.0);
        self.change(State::Established);
    }

    /// Stops accepting messages. The stream ends once the queue is drained.
    pub(super) fn finish(&self) {
        self.change(State::Finishing);
    }

    /// Makes the next batch an empty one, in whose place the connection sends padding.
    pub(super) fn request_padding(&self) {
        let waker = {
            let mut inner = self.inner.lock();
            inner.wants_padding = true;
            inner.waker.take()
        };
        wake(waker);
    }

    fn change(&self, state: State) {
        let waker = {
            let mut inner = self.inner.lock();
            inner.state = state;
            inner.waker.take()
        };
        wake(waker);
    }

    /// Drops all queued messages after a connection broke or an attempt failed. `lost` lists the
    /// replicas whose messages may have been lost in flight.
    ///
    /// Returns the affected replicas that have not been reported as unreachable yet.
    pub(super) fn close(&self, lost: &[ShardMember]) -> Vec<ShardMember> {
        let (dropped, waker, notify) = {
            let mut inner = self.inner.lock();
            if inner.established {
                inner.established = false;
                self.metrics.connected.decrement(1.0);
            }
            inner.state = State::Closed;
            inner.epoch += 1;
            inner.bytes = 0;
            let dropped = Vec::from_iter(inner.messages.drain());
            let affected = lost.iter().copied().chain(dropped.iter().map(QueuedMessage::member));
            let notify = affected.filter(|member| inner.reported.insert(*member)).collect();
            (dropped, inner.waker.take(), notify)
        };
        self.metrics.dropped.increment(dropped.len() as u64);
        wake(waker);
        notify
    }

    /// Returns the next batch for connection attempt `epoch`, without waiting to fill the batch.
    /// `None` means that the connection must stop sending.
    pub(super) fn poll_batch(
        &self,
        epoch: u64,
        cx: &Context<'_>,
    ) -> Poll<Option<Vec<QueuedMessage>>> {
        let (batch, bytes) = {
            let mut inner = self.inner.lock();
            if inner.epoch != epoch {
                return Poll::Ready(None);
            }
            match inner.state {
                State::Closed => return Poll::Ready(None),
                State::Finishing if inner.messages.is_empty() => return Poll::Ready(None),
                State::Established if inner.wants_padding => {
                    inner.wants_padding = false;
                    return Poll::Ready(Some(Vec::new()));
                }
                State::Established | State::Finishing if !inner.messages.is_empty() => {}
                _ => {
                    inner.waker = Some(cx.waker().clone());
                    return Poll::Pending;
                }
            }
            let taken = inner.take_batch();
            let (messages, bytes) = (inner.messages.len(), inner.bytes);
            if messages <= self.messages_max / 2 && bytes <= self.bytes_max / 2 {
                inner.reported.clear();
            }
            taken
        };
        self.metrics.sent_messages.increment(batch.len() as u64);
        self.metrics.sent_bytes.increment(bytes as u64);
        Poll::Ready(Some(batch))
    }

    /// The queued messages and bytes, as counted against the limits.
    #[cfg(test)]
    pub(super) fn queued(&self) -> (usize, usize) {
        let inner = self.inner.lock();
        (inner.messages.len(), inner.bytes)
    }
}

impl Inner {
    /// Dequeues a batch of at least one message. Also returns the batch's size in bytes.
    fn take_batch(&mut self) -> (Vec<QueuedMessage>, usize) {
        let (mut batch, mut bytes) = (Vec::new(), 0);
        while batch.len() < BATCH_MESSAGES_MAX {
            let fits = |next: &QueuedMessage| {
                batch.is_empty() || bytes + next.bytes.len() <= BATCH_BYTES_MAX
            };
            let Some(message) = self.messages.pop_if(fits) else { break };
            bytes += message.bytes.len();
            batch.push(message);
        }
        self.bytes -= bytes + batch.len() * MESSAGE_OVERHEAD_BYTES;
        (batch, bytes)
    }
}

/// Call this outside the lock, because the woken task may run immediately.
fn wake(waker: Option<Waker>) {
    if let Some(waker) = waker {
        waker.wake();
    }
}

#[cfg(test)]
mod tests {
    use std::task::Waker;

    use bytes::Bytes;

    use super::*;
    use crate::transport::metrics::PeerMetrics;

    fn outbox(lane: Lane) -> Outbox {
        let name = "peer".parse().unwrap();
        Outbox::new(lane, PeerMetrics::new(&name).lanes[lane.index()].clone())
    }

    fn message(to: u64, len: usize) -> QueuedMessage {
        let id = |id| ReplicaId::new(id).unwrap();
        let (shard, bytes, traces) = (ShardId(0), Bytes::from(vec![0; len]).into(), Vec::new());
        QueuedMessage { shard, from: id(1), to: id(to), bytes, traces, space: None }
    }

    /// The sizes of the next batch, or `None` when there is none now.
    fn batch(outbox: &Outbox, epoch: u64) -> Option<Vec<usize>> {
        match outbox.poll_batch(epoch, &Context::from_waker(Waker::noop())) {
            Poll::Ready(batch) => Some(batch?.iter().map(|message| message.bytes.len()).collect()),
            Poll::Pending => None,
        }
    }

    #[test]
    fn batches_keep_order_and_bounds() {
        let outbox = outbox(Lane::Bulk);
        let epoch = outbox.open();
        let large = BATCH_BYTES_MAX + 1;
        for len in [1, BATCH_BYTES_MAX - 1, 1, large, 2] {
            assert!(matches!(outbox.push(message(2, len)), PushResult::Queued(_)));
        }
        for _ in 0..BATCH_MESSAGES_MAX + 1 {
            assert!(matches!(outbox.push(message(2, 0)), PushResult::Queued(_)));
        }
        assert_eq!(batch(&outbox, epoch), None, "not before the peer has accepted");
        outbox.establish();
        assert_eq!(batch(&outbox, epoch), Some(vec![1, BATCH_BYTES_MAX - 1]));
        assert_eq!(batch(&outbox, epoch), Some(vec![1]));
        assert_eq!(batch(&outbox, epoch), Some(vec![large]));
        let full = batch(&outbox, epoch).unwrap();
        assert_eq!((full.len(), full[0]), (BATCH_MESSAGES_MAX, 2));
        assert_eq!(batch(&outbox, epoch), Some(vec![0, 0]));
        assert_eq!(outbox.queued(), (0, 0));
    }

    #[test]
    fn a_shard_does_not_wait_for_the_backlog_of_another() {
        let outbox = outbox(Lane::Bulk);
        let epoch = outbox.open();
        outbox.establish();
        (0..8).for_each(|_| _ = outbox.push(message(2, BATCH_BYTES_MAX)));
        outbox.push(QueuedMessage { shard: ShardId(1), ..message(2, 4096) });
        assert_eq!(batch(&outbox, epoch), Some(vec![4096]));
    }

    #[test]
    fn a_full_outbox_reports_drops_once_until_drained() {
        let outbox = outbox(Lane::Control);
        let epoch = outbox.open();
        outbox.establish();
        let reported = |to| match outbox.push(message(to, 10)) {
            PushResult::Queued(_) => None,
            PushResult::Dropped { notify } => Some(notify),
        };
        for _ in 0..CONTROL_MESSAGES_MAX {
            assert_eq!(reported(2), None);
        }
        assert_eq!(
            [reported(2), reported(2), reported(3), reported(3)],
            [true, false, true, false].map(Some)
        );
        assert_eq!(outbox.queued().0, CONTROL_MESSAGES_MAX);
        while batch(&outbox, epoch).is_some() {}
        for _ in 0..CONTROL_MESSAGES_MAX {
            assert_eq!(reported(2), None);
        }
        assert_eq!(reported(2), Some(true), "reported again after the queue drained");
    }

    #[test]
    fn a_message_too_long_for_the_peer_is_dropped() {
        let outbox = outbox(Lane::Bulk);
        outbox.open();
        assert!(matches!(outbox.push(message(2, MESSAGE_MAX)), PushResult::Queued(_)));
        assert!(matches!(
            outbox.push(message(2, MESSAGE_MAX + 1)),
            PushResult::Dropped { notify: true }
        ));
    }

    #[test]
    fn a_lost_connection_drops_queued_messages_and_ends_its_stream() {
        let outbox = outbox(Lane::Bulk);
        let former = outbox.open();
        outbox.establish();
        outbox.push(message(2, 10));
        let (two, three) = (message(2, 0).member(), message(3, 0).member());
        assert_eq!(outbox.close(&[three]), [three, two]);
        assert!(matches!(outbox.push(message(2, 10)), PushResult::Dropped { notify: false }));
        let epoch = outbox.open();
        assert!(matches!(outbox.push(message(2, 20)), PushResult::Queued(_)));
        assert_eq!(outbox.close(&[]), [], "already reported");
        let next = outbox.open();
        outbox.push(message(2, 30));
        outbox.establish();
        for stale in [former, epoch] {
            let ended = outbox.poll_batch(stale, &Context::from_waker(Waker::noop()));
            assert_eq!(ended, Poll::Ready(None));
        }
        assert_eq!(batch(&outbox, next), Some(vec![30]));
    }

    #[test]
    fn finishing_drains_the_queue_and_drops_new_messages() {
        let outbox = outbox(Lane::Bulk);
        let epoch = outbox.open();
        outbox.establish();
        outbox.push(message(2, 10));
        outbox.finish();
        assert!(matches!(outbox.push(message(2, 20)), PushResult::Dropped { .. }));
        assert_eq!(batch(&outbox, epoch), Some(vec![10]));
        let ended = outbox.poll_batch(epoch, &Context::from_waker(Waker::noop()));
        assert_eq!(ended, Poll::Ready(None));
    }
}
