//! The timeouts of calls to nodes, and the thresholds of health.

use std::time::Duration;

/// After this time, a change stops asking for the first current map. Its own deadline comes on top.
pub(crate) const FIRST_MAP_WAIT_MAX: Duration = Duration::from_secs(5);

/// Maximum number of shards that one request calls concurrently.
pub const SHARDS_AT_ONCE: usize = 32;

/// Delay before a read-only call is also sent to the next contact. A healthy shard replies sooner,
/// even under load. Replacing a frozen leader takes longer, about one second.
pub const HEDGE_DELAY: Duration = Duration::from_millis(250);

/// Timeout of one attempt, after which the contact can be retried. This handles replicas that
/// freeze during a call.
pub const ATTEMPT_TIMEOUT: Duration = Duration::from_millis(1500);

/// Delay before the next round after all contacts have failed. An election takes a few hundred
/// milliseconds.
pub const RETRY_DELAY: Duration = Duration::from_millis(50);

/// How long a list waits for one shard, so that a shard without a majority does not block the
/// others' results. A failover takes less time.
pub const LIST_DEADLINE: Duration = Duration::from_secs(2);

/// Timeout for fetching a node's status.
pub const NODE_DEADLINE: Duration = Duration::from_secs(1);

/// How long a request about volumes waits for the nodes' part of their health. Shell completion
/// lists volumes, and gives up after half a second.
pub(crate) const QUICK_NODE_DEADLINE: Duration = Duration::from_millis(200);

/// So many requests about the volumes of one shard get the shard's health anew in each second.
/// People and most scripts stay below this rate.
pub const OWN_HEALTH_PER_SECOND: u32 = 10;

/// Further requests share a result that is at most this old. An election takes longer.
pub const SHARED_HEALTH_AGE_MAX: Duration = Duration::from_millis(100);

/// Earlier releases report only when their certificate ends. Health warns 30 days before that.
pub const CERTIFICATE_WARNING_MS: u64 = 30 * 86_400_000;

/// A shard is degraded if a voter lags by more than this many committed entries. A healthy replica
/// never has so many in flight.
pub const LAG_MAX: u64 = 10_000;

/// A voter that lags by more committed entries does not count when nodes are to be stopped. Writes
/// would wait until it has caught up.
pub const CAUGHT_UP_LAG_MAX: u64 = 1000;

/// A shard is degraded if a voter has fewer than this many bytes available for new data.
pub const WRITABLE_MIN: u64 = 64 << 20;

/// A disk is nearly full if less than this percentage of it is available for new data.
pub const WRITABLE_PERCENT_MIN: u64 = 5;

/// A node begins no checkpoint with less free disk space, unless it has its spare file.
pub(crate) const CHECKPOINT_BYTES_MIN: u64 = 1 << 20;

/// A disk hangs if one write has been running for this long. A checkpoint delays a write for less.
pub const HUNG_WRITE_MS: u64 = 5000;

/// A small write is slow if it takes this long. Nodes do not report shorter writes.
pub const SLOW_WRITE_MS: u64 = 100;
/// A write may take one more millisecond for each of this many bytes. Every disk is faster.
pub const SLOW_BYTES_PER_MS: u64 = 10_000;
/// A disk is slow only after this many slow writes, so that a single stall does not count.
pub const SLOW_WRITES_MIN: u64 = 5;
/// The slow writes must also take this long together, which is longer than a usual checkpoint.
pub const SLOW_TOTAL_MS_MIN: u64 = 5000;
/// Older writes do not count, so that the warning also ends on an idle node.
pub const SLOW_AGE_MS_MAX: u64 = 60_000;

/// A disk is slow after this many slow reads in a row. They span more time than a usual checkpoint.
pub const SLOW_READS_MIN: usize = 5;

/// A link is broken if it has been down for this long. A node retries at least once a second.
pub const LINK_DOWN_MS_MIN: u64 = 3000;
/// After a node starts, its peers need up to this long to end an old attempt and connect again.
pub const PEER_UPTIME_MS_MIN: u64 = 5000;

/// While other load balancers run, a silent one is listed for a day. Its machine may be gone for
/// good, and nothing else would end the warning.
pub(crate) const BALANCER_SILENT_MS_MAX: u64 = 86_400_000;

/// Clocks agree if they are at most this far apart. NTP keeps them far closer.
pub const CLOCK_SKEW_MS_MAX: i128 = 2000;

/// Timeout for fetching a node's diagnostics, which can have several megabytes.
pub const DIAGNOSTICS_DEADLINE: Duration = Duration::from_secs(3);

/// A family cannot be divided. Above this percentage of a node, it is hard to place.
pub(crate) const FAMILY_PERCENT_MAX: u64 = 25;

/// A new shard has a leader and all its replicas within this time after its split.
pub const SHARD_START_MAX: Duration = Duration::from_secs(5);

/// A split that has not ended after this time needs an operator.
pub(crate) const SPLIT_OVERDUE: Duration = Duration::from_secs(30);

const _: () = assert!(ATTEMPT_TIMEOUT.as_millis() > HEDGE_DELAY.as_millis());
