//! The list of this process's sessions, for operators and the control API.
//!
//! Each connection updates its own record through a [`Meter`]. The counters are atomics with one
//! writer. A per-record lock guards the back end's address. The list's lock is taken only to add or
//! remove a session and to read a page, never for a request.

mod http;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, AtomicUsize, Ordering};
use std::time::Instant;

use nbd_access::Principal;
use nbd_model::{NodeName, SessionId, ShardId, VolumeId};
use parking_lot::Mutex;

use crate::metrics::{ShardMetrics, float};
use crate::route::LeaderAddress;

/// The sessions attached through this process. Clones share the list.
#[derive(Debug, Clone, Default)]
pub struct Sessions {
    /// Keyed by connection number, and thus in order of arrival.
    records: Arc<Mutex<BTreeMap<u64, Arc<Record>>>>,
}

/// How a client's requests get to a replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ForwardingMode {
    /// Each request is kept until it is answered, and resent after a leader change.
    Replay,
    /// The kernel forwards the raw bytes.
    Splice,
}

/// The immutable properties of a session.
#[derive(Debug, Clone)]
pub(crate) struct SessionDetails {
    /// The connection's number in this process, as shown in log lines.
    pub(crate) connection: u64,
    pub(crate) client: SocketAddr,
    /// The owner of the client's certificate, if the client uses TLS.
    pub(crate) certificate: Option<Principal>,
    /// The volume's name, even if the client asked for the empty name.
    pub(crate) export: String,
    /// The first shard. [`Meter::shard`] follows splits.
    pub(crate) shard: ShardId,
    pub(crate) volume: VolumeId,
    /// The id in the shard's log. `None` in `splice` mode, where only the replica knows the id.
    pub(crate) session: Option<SessionId>,
    pub(crate) mode: ForwardingMode,
}

/// Where a session's requests go.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct BackendAddress {
    pub(crate) node: NodeName,
    /// `host:port` of the node's gRPC server, or of its NBD server in `splice` mode.
    pub(crate) address: String,
}

impl From<&LeaderAddress> for BackendAddress {
    fn from(leader: &LeaderAddress) -> Self {
        Self { node: leader.node.clone(), address: leader.grpc.clone() }
    }
}

#[derive(Debug)]
struct Record {
    details: SessionDetails,
    shard: AtomicU32,
    since: Instant,
    received_bytes: AtomicU64,
    sent_bytes: AtomicU64,
    requests_pending: AtomicUsize,
    backend: Mutex<CurrentBackend>,
}

/// Where a session is attached, and since when. `at` is `None` while it waits for a leader.
#[derive(Debug)]
struct CurrentBackend {
    at: Option<BackendAddress>,
    since: Instant,
}

impl Sessions {
    /// Lists a session until the returned meter is dropped.
    pub(crate) fn add(
        &self,
        details: SessionDetails,
        at: Option<BackendAddress>,
        metrics: Arc<ShardMetrics>,
    ) -> Meter {
        let since = Instant::now();
        let record = Arc::new(Record {
            shard: AtomicU32::new(details.shard.0),
            details,
            since,
            received_bytes: AtomicU64::new(0),
            sent_bytes: AtomicU64::new(0),
            requests_pending: AtomicUsize::new(0),
            backend: Mutex::new(CurrentBackend { at, since }),
        });
        self.records.lock().insert(record.details.connection, Arc::clone(&record));
        metrics.sessions.increment(1.0);
        let sessions = self.clone();
        Meter { record, sessions, metrics, received: 0, sent: 0, pending: 0 }
    }

    /// Returns the first `max` sessions with connection numbers above `after`, and the total count.
    fn page(&self, after: u64, max: usize) -> (Vec<Arc<Record>>, usize) {
        let records = self.records.lock();
        let above = (std::ops::Bound::Excluded(after), std::ops::Bound::Unbounded);
        let page = records.range(above).take(max).map(|(_, record)| Arc::clone(record)).collect();
        (page, records.len())
    }
}

/// Updates a session's record. Dropping the meter removes the session from the list.
#[derive(Debug)]
pub(crate) struct Meter {
    record: Arc<Record>,
    sessions: Sessions,
    metrics: Arc<ShardMetrics>,
    /// The totals last passed to [`Self::update`].
    received: u64,
    sent: u64,
    pending: usize,
}

impl Meter {
    /// Sets the byte totals since the handshake and the number of in-flight requests.
    pub(crate) fn update(&mut self, received: u64, sent: u64, pending: usize) {
        if received != self.received {
            self.received(received - self.received);
            self.received = received;
        }
        if sent != self.sent {
            self.sent(sent - self.sent);
            self.sent = sent;
        }
        if pending != self.pending {
            self.record.requests_pending.store(pending, Ordering::Relaxed);
            let gauge = &self.metrics.requests_pending;
            gauge.increment(float(pending as u64) - float(self.pending as u64));
            self.pending = pending;
        }
    }

    /// Adds bytes received from the client.
    pub(crate) fn received(&self, bytes: u64) {
        self.record.received_bytes.fetch_add(bytes, Ordering::Relaxed);
        self.metrics.received_bytes.increment(bytes);
    }

    /// Adds bytes sent to the client.
    pub(crate) fn sent(&self, bytes: u64) {
        self.record.sent_bytes.fetch_add(bytes, Ordering::Relaxed);
        self.metrics.sent_bytes.increment(bytes);
    }

    pub(crate) fn shard(&self) -> ShardId {
        ShardId(self.record.shard.load(Ordering::Relaxed))
    }

    /// Lists and counts the session in another shard from now on.
    pub(crate) fn move_to(&mut self, shard: ShardId, metrics: &Arc<ShardMetrics>) {
        self.record.shard.store(shard.0, Ordering::Relaxed);
        self.leave_gauges();
        self.metrics = Arc::clone(metrics);
        metrics.sessions.increment(1.0);
        metrics.requests_pending.increment(float(self.pending as u64));
    }

    fn leave_gauges(&self) {
        self.metrics.sessions.decrement(1.0);
        self.metrics.requests_pending.decrement(float(self.pending as u64));
    }

    /// Records the session's back end, or `None` while it waits for a leader.
    pub(crate) fn attached(&self, at: Option<BackendAddress>) {
        let mut backend = self.record.backend.lock();
        if backend.at != at {
            *backend = CurrentBackend { at, since: Instant::now() };
        }
    }
}

impl Drop for Meter {
    fn drop(&mut self) {
        self.sessions.records.lock().remove(&self.record.details.connection);
        self.leave_gauges();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    pub(super) fn details(connection: u64) -> SessionDetails {
        SessionDetails {
            connection,
            client: "10.0.0.9:4711".parse().unwrap(),
            certificate: None,
            export: "vol1".to_owned(),
            shard: ShardId(2),
            volume: VolumeId(3),
            session: Some(SessionId(0xabc)),
            mode: ForwardingMode::Replay,
        }
    }

    pub(super) fn add(sessions: &Sessions, connection: u64) -> Meter {
        let metrics = Arc::new(ShardMetrics::new(ShardId(2)));
        sessions.add(details(connection), None, metrics)
    }

    #[test]
    fn sessions_are_listed_in_pages_as_long_as_they_last() {
        let sessions = Sessions::default();
        let mut meters: Vec<_> = (1..=7).map(|number| add(&sessions, number)).collect();
        meters.remove(2);
        let page = |after, max| {
            let (records, total) = sessions.page(after, max);
            assert_eq!(total, 6);
            records.iter().map(|record| record.details.connection).collect::<Vec<_>>()
        };
        assert_eq!(page(0, 3), [1, 2, 4]);
        assert_eq!(page(4, 3), [5, 6, 7]);
        assert_eq!(page(7, 3), [0; 0]);
        drop(meters);
        assert_eq!(sessions.page(0, 9).1, 0);
    }

    #[test]
    fn a_record_shows_the_latest_update() {
        let sessions = Sessions::default();
        let mut meter = add(&sessions, 1);
        meter.update(100, 20, 3);
        meter.update(150, 20, 1);
        let (records, _) = sessions.page(0, 1);
        let record = &records[0];
        assert_eq!(record.received_bytes.load(Ordering::Relaxed), 150);
        assert_eq!(record.sent_bytes.load(Ordering::Relaxed), 20);
        assert_eq!(record.requests_pending.load(Ordering::Relaxed), 1);
    }
}
