//! The Prometheus metrics of the balancer, which are always enabled.
//!
//! | name | labels | meaning |
//! | --- | --- | --- |
//! | `balance_connections` | `backend` | client connections, including pending ones |
//! | `balance_backend_up` | `backend` | 1 if the latest attempt received a greeting, else 0 |
//! | `balance_attached_total` | `backend` | clients forwarded to the backend |
//! | `balance_received_bytes_total` | `backend` | bytes from clients to the backend |
//! | `balance_sent_bytes_total` | `backend` | bytes from the backend to clients |
//! | `balance_attach_seconds` | | time from accepting a client to the greeting |
//! | `balance_unserved_total` | | clients for which no backend was found in time |
//! | `balance_refused_total` | | clients rejected at the connection limit |

use std::time::Duration;

use metrics::{Counter, Gauge, Histogram, Unit, counter, gauge, histogram};
use metrics::{describe_counter, describe_gauge, describe_histogram};

pub(crate) struct BackendMetrics {
    connections: Gauge,
    up: Gauge,
    attached: Counter,
    received: Counter,
    sent: Counter,
}

/// The metrics without a `backend` label.
pub(crate) struct BalanceMetrics {
    attach: Histogram,
    unserved: Counter,
    refused: Counter,
}

/// Registers the help texts.
pub(crate) fn describe() {
    describe_gauge!("balance_connections", "Connections to a backend, including pending ones.");
    describe_gauge!("balance_backend_up", "1 if the backend passed its latest check, else 0.");
    describe_counter!("balance_attached_total", "Clients forwarded to a backend.");
    describe_counter!(
        "balance_received_bytes_total",
        Unit::Bytes,
        "Bytes moved from clients to a load balancer."
    );
    describe_counter!(
        "balance_sent_bytes_total",
        Unit::Bytes,
        "Bytes moved from a load balancer to clients."
    );
    describe_histogram!(
        "balance_attach_seconds",
        Unit::Seconds,
        "Time from a client's connection to its greeting."
    );
    describe_counter!("balance_unserved_total", "Clients for whom no load balancer was found.");
    describe_counter!("balance_refused_total", "Clients rejected at the connection limit.");
}

impl BackendMetrics {
    pub(crate) fn new(backend: &str) -> Self {
        let backend = backend.to_owned();
        let metrics = Self {
            connections: gauge!("balance_connections", "backend" => backend.clone()),
            up: gauge!("balance_backend_up", "backend" => backend.clone()),
            attached: counter!("balance_attached_total", "backend" => backend.clone()),
            received: counter!("balance_received_bytes_total", "backend" => backend.clone()),
            sent: counter!("balance_sent_bytes_total", "backend" => backend),
        };
        metrics.up(false);
        metrics.connections(0);
        metrics
    }

    #[expect(clippy::cast_precision_loss, reason = "gauges are floats; 2^53 is far away")]
    pub(crate) fn connections(&self, count: usize) {
        self.connections.set(count as f64);
    }

    pub(crate) fn up(&self, up: bool) {
        self.up.set(f64::from(u8::from(up)));
    }

    pub(crate) fn attached(&self) {
        self.attached.increment(1);
    }

    pub(crate) fn received(&self, bytes: u64) {
        self.received.increment(bytes);
    }

    pub(crate) fn sent(&self, bytes: u64) {
        self.sent.increment(bytes);
    }
}

impl std::fmt::Debug for BackendMetrics {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("BackendMetrics").finish_non_exhaustive()
    }
}

impl BalanceMetrics {
    pub(crate) fn new() -> Self {
        Self {
            attach: histogram!("balance_attach_seconds"),
            unserved: counter!("balance_unserved_total"),
            refused: counter!("balance_refused_total"),
        }
    }

    pub(crate) fn served(&self, after: Duration) {
        self.attach.record(after);
    }

    pub(crate) fn unserved(&self) {
        self.unserved.increment(1);
    }

    pub(crate) fn refused(&self) {
        self.refused.increment(1);
    }
}
