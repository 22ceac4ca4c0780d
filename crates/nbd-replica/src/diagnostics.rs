//! What a node reports about itself for health warnings and support bundles. The node only
//! measures, and the control API judges.

use std::sync::{Arc, LazyLock, Weak};
use std::time::{Duration, Instant, UNIX_EPOCH};

use metrics::gauge;
use nbd_log::log::SegmentPool;
use nbd_replica_core::disk::write_times::{WriteTimes, millis};
use nbd_replica_core::transport::TransportHandle;
use nbd_rpc::v1;
use nbd_service::health::metrics_text;
use nbd_service::recent_log;
use nbd_service::telemetry::PrometheusHandle;
use tokio_util::sync::CancellationToken;

use crate::config::Config;
use crate::limits::METRICS_BYTES_MAX;

/// Interval between updates of `log_write_pending_seconds`. Shorter than a scrape interval.
const GAUGE_INTERVAL: Duration = Duration::from_secs(2);

/// Cloned machines can share any one of these parts. A container with a network of its own counts
/// as a machine, as it does for zones.
pub(crate) static MACHINE_ID: LazyLock<u64> = LazyLock::new(|| {
    let files = ["/etc/machine-id", "/proc/sys/kernel/random/boot_id"];
    let mut parts = files.map(|file| std::fs::read(file).unwrap_or_default()).concat();
    let network = std::fs::read_link("/proc/self/ns/net").unwrap_or_default();
    parts.extend(network.as_os_str().as_encoded_bytes());
    parts.extend(rustix::system::uname().nodename().to_bytes());
    xxhash_rust::xxh3::xxh3_64(&parts)
});

/// The sources of the reports. None of them waits for the disk or for a majority.
#[derive(Debug)]
pub(crate) struct Diagnostics {
    pub(crate) config: Config,
    pub(crate) serving_since: Instant,
    pub(crate) writes: Arc<WriteTimes>,
    /// Weak, because a connection that outlasts the node must not keep its files open.
    pub(crate) log_files: Weak<SegmentPool>,
    pub(crate) transport: TransportHandle,
    pub(crate) metrics: PrometheusHandle,
}

impl Diagnostics {
    pub(crate) fn facts(&self) -> v1::NodeFacts {
        v1::NodeFacts {
            now_ms: millis(UNIX_EPOCH.elapsed().unwrap_or_default()),
            uptime_ms: millis(self.serving_since.elapsed()),
            write_pending_ms: millis(self.writes.pending()),
            long_writes: self.writes.long_writes(),
            broken_links: self.transport.broken_links(),
        }
    }

    pub(crate) fn report(&self) -> v1::GetDiagnosticsReply {
        let mut metrics = metrics_text(&self.metrics);
        metrics.truncate(metrics.floor_char_boundary(METRICS_BYTES_MAX));
        v1::GetDiagnosticsReply {
            node: self.config.node.to_string(),
            settings: self.config.to_string(),
            metrics,
            log: recent_log::lines(),
        }
    }
}

/// Updates the gauge of the pending write until the node stops. This is a task of its own, because
/// the other gauges wait for the disk.
pub(crate) async fn watch_pending_write(writes: Arc<WriteTimes>, stop: CancellationToken) {
    let pending = gauge!("log_write_pending_seconds");
    while stop.run_until_cancelled(tokio::time::sleep(GAUGE_INTERVAL)).await.is_some() {
        pending.set(writes.pending());
    }
}
