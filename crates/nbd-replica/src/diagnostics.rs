//! What a node reports about itself for health warnings and support bundles. The control API
//! judges these measurements. The node itself uses them only to decline leadership.

use std::collections::VecDeque;
use std::sync::{Arc, LazyLock, Weak};
use std::time::{Duration, Instant, UNIX_EPOCH};

use metrics::gauge;
use nbd_log::log::SegmentPool;
use nbd_replica_core::disk::write_times::{WriteTimes, millis};
use nbd_replica_core::transport::TransportHandle;
use nbd_rpc::limits::SLOW_READ_MS;
use nbd_rpc::v1;
use nbd_service::health::metrics_text;
use nbd_service::recent_log;
use nbd_service::telemetry::PrometheusHandle;
use nbd_service::workers::run_blocking;
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;
use tracing::debug;

use crate::config::Config;
use crate::limits::{METRICS_BYTES_MAX, PROBE_READ_INTERVAL, PROBE_READS_MAX};

/// Interval between updates of `log_write_pending_seconds`. Shorter than a scrape interval.
const GAUGE_INTERVAL: Duration = Duration::from_secs(2);

/// A probe read that has run this long counts as hung.
const STALLED_READ: Duration = Duration::from_millis(500);

/// Fewer slow reads in a row than a health warning needs, because a node loses little by them.
const SLOW_READS_MIN: usize = 2;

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
    pub(crate) reads: Arc<Mutex<ProbeReads>>,
    /// Weak, because a connection that outlasts the node must not keep its files open.
    pub(crate) log_files: Weak<SegmentPool>,
    pub(crate) transport: TransportHandle,
    pub(crate) metrics: PrometheusHandle,
}

/// The times of the reads of [`probe_reads`].
#[derive(Debug, Default)]
pub(crate) struct ProbeReads {
    pending_since: Option<Instant>,
    took_ms: VecDeque<u64>,
}

impl ProbeReads {
    /// Whether a read hangs, or the latest reads were all slow.
    pub(crate) fn are_slow(&self) -> bool {
        let is_slow = |took_ms: &&u64| **took_ms >= SLOW_READ_MS;
        self.pending_since.is_some_and(|since| since.elapsed() >= STALLED_READ)
            || self.took_ms.iter().rev().take_while(is_slow).count() >= SLOW_READS_MIN
    }
}

impl Diagnostics {
    pub(crate) fn facts(&self) -> v1::NodeFacts {
        let (pending_since, probe_reads_ms) = {
            let reads = self.reads.lock();
            (reads.pending_since, reads.took_ms.iter().copied().collect())
        };
        v1::NodeFacts {
            now_ms: millis(UNIX_EPOCH.elapsed().unwrap_or_default()),
            uptime_ms: millis(self.serving_since.elapsed()),
            write_pending_ms: millis(self.writes.pending()),
            long_writes: self.writes.long_writes(),
            probe_reads_ms,
            probe_pending_ms: pending_since.map_or(0, |since| millis(since.elapsed())),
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

/// Times a read of the disk now and then, until the node stops. The reads of clients would not do,
/// because they avoid a slow follower and a drained node.
pub(crate) async fn probe_reads(
    reads: Arc<Mutex<ProbeReads>>,
    files: Weak<SegmentPool>,
    stop: CancellationToken,
) {
    let probes = async {
        loop {
            tokio::time::sleep(PROBE_READ_INTERVAL).await;
            let (began, files) = (Instant::now(), files.clone());
            reads.lock().pending_since = Some(began);
            if let Some(Err(error)) =
                run_blocking(move || Some(files.upgrade()?.probe_read())).await
            {
                // The scrub finds and repairs unreadable blocks.
                debug!(%error, "a read that times the disk has failed");
            }
            let mut reads = reads.lock();
            reads.pending_since = None;
            if reads.took_ms.len() == PROBE_READS_MAX {
                reads.took_ms.pop_front();
            }
            reads.took_ms.push_back(millis(began.elapsed()));
        }
    };
    stop.run_until_cancelled(probes).await;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_are_slow_while_one_hangs_or_the_latest_were_slow() {
        let are_slow = |pending_since, took_ms: &[u64]| {
            ProbeReads { pending_since, took_ms: took_ms.iter().copied().collect() }.are_slow()
        };
        assert!(are_slow(Instant::now().checked_sub(STALLED_READ), &[1, 1]));
        assert!(are_slow(None, &[1, 100, 3000]));
        for took_ms in [&[][..], &[1, 3000], &[3000, 3000, 1]] {
            assert!(!are_slow(None, took_ms), "{took_ms:?}");
        }
    }
}
