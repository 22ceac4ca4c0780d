//! Limits of the management of a node. The data path has its own in `nbd-replica-core`.

use std::time::Duration;

/// The default age at which a backup is overdue. A nightly job then has half a day to finish.
pub(crate) const BACKUP_AGE_MAX: Duration = Duration::from_secs(36 * 3600);

/// The default age at which a standby copy is overdue. A round usually takes seconds or minutes.
pub(crate) const MIRROR_AGE_MAX: Duration = Duration::from_secs(3600);

/// An import, restore or mirror that sends no request for this long probably hangs.
pub(crate) const FILL_IDLE_MAX: Duration = Duration::from_mins(15);

/// Volumes that a shard's status names for each kind of copy. The longest names then fit too.
pub(crate) const COPIES_LISTED_MAX: usize = 100;

/// Volumes that a shard's status names for each warning about copies.
pub(crate) const LATEST_LISTED_MAX: usize = 10;

/// The metrics in a diagnostics reply are cut here, so that the reply fits into one gRPC message.
pub(crate) const METRICS_BYTES_MAX: usize = 2 << 20;

/// Maximum number of load balancers whose reports a node keeps. Even the largest reports then fill
/// only half of a gRPC message.
pub(crate) const BALANCER_REPORTS_MAX: usize = 128;

const _: () = assert!(
    2 * BALANCER_REPORTS_MAX * nbd_rpc::limits::BALANCER_REPORT_BYTES_MAX
        <= nbd_rpc::MESSAGE_BYTES_MAX
);

/// The pause between two reads that time the disk. One small read in this time loads no disk.
pub(crate) const PROBE_READ_INTERVAL: Duration = Duration::from_secs(2);

/// The number of these reads that a node reports.
pub(crate) const PROBE_READS_MAX: usize = 8;
