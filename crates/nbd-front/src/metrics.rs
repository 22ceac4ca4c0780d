//! The front end's Prometheus metrics, which are always on. Durations are histograms in seconds.
//!
//! | name | labels | meaning |
//! | --- | --- | --- |
//! | `nbd_connections` | | open connections, in handshake or attached |
//! | `nbd_connections_refused_total` | | connections closed because there were too many |
//! | `nbd_requests_seconds` | `op` | from a request's last byte to its reply being queued |
//! | `nbd_request_bytes_total` | `op` | bytes covered by requests that succeeded |
//! | `nbd_requests_refused_total` | | requests that broke a rule of the protocol or of the export |
//! | `nbd_requests_failed_total` | | valid requests that were answered with an error |
//! | `nbd_sessions` | `shard` | sessions attached to a volume of the shard now |
//! | `nbd_sessions_stalled` | `shard` | sessions whose requests wait for a leader now |
//! | `nbd_received_bytes_total` | `shard` | bytes received from their clients, after the handshake |
//! | `nbd_sent_bytes_total` | `shard` | bytes sent to their clients, after the handshake |
//! | `nbd_requests_pending` | `shard` | requests received and not answered yet |
//! | `nbd_local_reads_total` | `shard` | reads that a follower on this machine has answered |
//! | `nbd_failovers_total` | `shard` | times that a session was resumed at a different leader |
//! | `nbd_spare_relays_used_total` | `shard` | times that a session used a relay that was opened during the election |
//! | `nbd_stall_seconds` | `shard` | how long a client waited because its session's leader was lost or moved: from the loss, or its first request after it, to the first answer of the next attachment |
//!
//! In `splice` mode, a load balancer counts bytes but not requests. The replica that serves the
//! client then reports `nbd_requests_*`, failovers and stalls.

use std::sync::Arc;
use std::time::Duration;

use metrics::{Counter, Gauge, Histogram, Unit, counter, gauge, histogram};
use metrics::{describe_counter, describe_gauge, describe_histogram};
use nbd_model::ShardId;
use nbd_proto::CommandKind;

fn describe() {
    for (name, help) in [
        ("nbd_requests_seconds", "Time from a request's last byte to its reply being queued."),
        ("nbd_stall_seconds", "How long a client waited because its leader was lost or moved."),
    ] {
        describe_histogram!(name, Unit::Seconds, help);
    }
    for (name, help) in [
        ("nbd_connections_refused_total", "Connections closed because there were too many."),
        ("nbd_request_bytes_total", "Bytes covered by requests that succeeded."),
        ("nbd_requests_refused_total", "Requests invalid for the protocol or the export."),
        ("nbd_requests_failed_total", "Valid requests that were answered with an error."),
        ("nbd_received_bytes_total", "Bytes received from clients, after the handshake."),
        ("nbd_sent_bytes_total", "Bytes sent to clients, after the handshake."),
        ("nbd_local_reads_total", "Reads that a follower on this machine has answered."),
        ("nbd_failovers_total", "Times that a session was resumed at another leader."),
        ("nbd_spare_relays_used_total", "Relays that were opened during an election, and used."),
    ] {
        describe_counter!(name, help);
    }
    for (name, help) in [
        ("nbd_connections", "Open connections, in handshake or attached."),
        ("nbd_sessions", "Sessions attached to a volume of the shard now."),
        ("nbd_sessions_stalled", "Sessions that wait now because their leader was lost or moved."),
        ("nbd_requests_pending", "Requests received and not answered yet."),
    ] {
        describe_gauge!(name, help);
    }
}

/// Metrics of all connections and their requests.
pub(crate) struct NbdMetrics {
    pub(crate) connections: Gauge,
    pub(crate) connections_refused: Counter,
    pub(crate) refused: Counter,
    pub(crate) failed: Counter,
    /// Latency and bytes per [`CommandKind`], in the order of [`OPS`].
    requests: [(Histogram, Counter); OPS.len()],
}

const OPS: [&str; 7] = ["read", "write", "flush", "trim", "cache", "write_zeroes", "block_status"];

const fn op_index(kind: CommandKind) -> Option<usize> {
    match kind {
        CommandKind::Read => Some(0),
        CommandKind::Write => Some(1),
        CommandKind::Flush => Some(2),
        CommandKind::Trim => Some(3),
        CommandKind::Cache => Some(4),
        CommandKind::WriteZeroes => Some(5),
        CommandKind::BlockStatus => Some(6),
        _ => None,
    }
}

impl std::fmt::Debug for NbdMetrics {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("NbdMetrics").finish_non_exhaustive()
    }
}

impl NbdMetrics {
    /// Registers these metrics, and the descriptions of all front-end metrics.
    pub(crate) fn new() -> Self {
        describe();
        Self {
            connections: gauge!("nbd_connections"),
            connections_refused: counter!("nbd_connections_refused_total"),
            refused: counter!("nbd_requests_refused_total"),
            failed: counter!("nbd_requests_failed_total"),
            requests: OPS.map(|op| {
                let seconds = histogram!("nbd_requests_seconds", "op" => op);
                (seconds, counter!("nbd_request_bytes_total", "op" => op))
            }),
        }
    }

    /// Counts a request that succeeded.
    pub(crate) fn request(&self, kind: CommandKind, len: u64, elapsed: Duration) {
        if let Some(index) = op_index(kind) {
            let (seconds, bytes) = &self.requests[index];
            seconds.record(elapsed);
            bytes.increment(len);
        }
    }
}

/// Metrics of one shard's sessions.
pub(crate) struct ShardMetrics {
    pub(crate) sessions: Gauge,
    stalled: Gauge,
    pub(crate) received_bytes: Counter,
    pub(crate) sent_bytes: Counter,
    pub(crate) requests_pending: Gauge,
    pub(crate) local_reads: Counter,
    pub(crate) failovers: Counter,
    pub(crate) spare_relays_used: Counter,
    pub(crate) stall: Histogram,
}

impl std::fmt::Debug for ShardMetrics {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ShardMetrics").finish_non_exhaustive()
    }
}

impl ShardMetrics {
    /// Registers the metrics with the process's recorder.
    pub(crate) fn new(shard: ShardId) -> Self {
        let shard = shard.to_string();
        Self {
            sessions: gauge!("nbd_sessions", "shard" => shard.clone()),
            stalled: gauge!("nbd_sessions_stalled", "shard" => shard.clone()),
            received_bytes: counter!("nbd_received_bytes_total", "shard" => shard.clone()),
            sent_bytes: counter!("nbd_sent_bytes_total", "shard" => shard.clone()),
            requests_pending: gauge!("nbd_requests_pending", "shard" => shard.clone()),
            local_reads: counter!("nbd_local_reads_total", "shard" => shard.clone()),
            failovers: counter!("nbd_failovers_total", "shard" => shard.clone()),
            spare_relays_used: counter!("nbd_spare_relays_used_total", "shard" => shard.clone()),
            stall: histogram!("nbd_stall_seconds", "shard" => shard),
        }
    }
}

/// Counts a session in `nbd_sessions_stalled` until it is dropped.
#[derive(Debug)]
pub(crate) struct StalledSession(Arc<ShardMetrics>);

impl StalledSession {
    pub(crate) fn new(metrics: &Arc<ShardMetrics>) -> Self {
        metrics.stalled.increment(1.0);
        Self(Arc::clone(metrics))
    }
}

impl Drop for StalledSession {
    fn drop(&mut self) {
        self.0.stalled.decrement(1.0);
    }
}

/// Converts a count to a gauge value.
#[expect(clippy::cast_precision_loss, reason = "gauges are floats; counts stay below 2^53")]
pub(crate) const fn float(count: u64) -> f64 {
    count as f64
}
