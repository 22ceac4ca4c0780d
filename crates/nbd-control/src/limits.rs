//! Limits and timeouts of the control API.

use std::time::Duration;

/// Maximum size of a request body, far above any useful request. A volume with 64 labels of maximum
/// length needs 25 KiB.
pub const BODY_BYTES_MAX: usize = 1 << 20;

/// Maximum size of a body that anybody may send, such as that of the login.
pub const ANONYMOUS_BODY_BYTES_MAX: usize = 8 << 10;

/// The longest address to which the login leads back. A form encodes a byte as up to three.
pub(crate) const NEXT_PAGE_BYTES_MAX: usize = ANONYMOUS_BODY_BYTES_MAX / 4;

/// An error names at most this many unknown fields. More are no typos, but the wrong document.
pub(crate) const UNKNOWN_FIELDS_MAX: usize = 10;

/// The most characters of an error's detail. It has room for two volume names of maximum length.
pub(crate) const DETAIL_CHARS_MAX: usize = 10_000;

/// The most characters of a request that an audit line or an error about one field repeats.
pub(crate) const QUOTE_CHARS_MAX: usize = 1024;

/// After this time, a change stops asking for the first current map. Its own deadline comes on top.
pub(crate) const FIRST_MAP_WAIT_MAX: Duration = Duration::from_secs(5);

/// Default number of items per page.
pub const PAGE_DEFAULT: u32 = 100;
/// Maximum number of items per page. The replicas have the same limit.
pub const PAGE_MAX: u32 = 1000;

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

/// How long the console's start page waits for one shard. An election takes less time.
pub const OVERVIEW_DEADLINE: Duration = Duration::from_secs(1);

/// How long a revocation waits for a detached session to show its client. After a failover, front
/// ends attach again in less time.
pub(crate) const REATTACH_WAIT: Duration = Duration::from_secs(2);

/// How often a revocation looks for that client. Front ends retry at least every 200 ms.
pub(crate) const REATTACH_POLL: Duration = Duration::from_millis(100);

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

/// The value of `Retry-After`, in seconds. A shard with a majority elects a leader within this
/// time.
pub const RETRY_AFTER_S: u32 = 1;

/// Maximum concurrent event streams. Half of the connections stay available for other requests.
pub const STREAMS_MAX: usize = nbd_service::http::HTTP_CONNECTIONS_MAX / 2;

/// Poll interval of a watched operation.
pub const WATCH_INTERVAL: Duration = Duration::from_millis(500);

/// Keep-alive interval of an event stream. Must be below the HTTP idle timeout.
pub const STREAM_KEEPALIVE: Duration = Duration::from_secs(10);

/// How often the token file is checked for changes.
pub const TOKENS_INTERVAL: Duration = Duration::from_millis(500);

/// Maximum number of tokens. Each request's token is compared with all of them.
pub const TOKENS_MAX: usize = 1000;

/// Largest token file. It holds [`TOKENS_MAX`] tokens as long as a browser's cookie.
pub(crate) const TOKEN_FILE_BYTES_MAX: u64 = 8 << 20;

/// How long a missing or broken token file must stay the same before it counts. Some editors remove
/// a file for a moment when they save it.
pub(crate) const TOKENS_SETTLE_TIME: Duration = Duration::from_millis(200);

/// A shorter token causes a warning. Even random hexadecimal digits then have less than 64 bits.
pub(crate) const TOKEN_BYTES_MIN: usize = 16;

/// Largest certificate signing request. One for a P-256 key has about 400 bytes.
pub const SIGNING_REQUEST_BYTES_MAX: usize = 16 << 10;

/// Earlier releases report only when their certificate ends. Health warns 30 days before that.
pub const CERTIFICATE_WARNING_MS: u64 = 30 * 86_400_000;

/// Longest `Idempotency-Key`.
pub const KEY_MAX: usize = 255;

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

/// The range of `replace_after_seconds`. The nodes have the same limits.
pub(crate) const REPLACE_AFTER_SECONDS: std::ops::RangeInclusive<u32> = 1..=365 * 86_400;

/// A family cannot be divided. Above this percentage of a node, it is hard to place.
pub(crate) const FAMILY_PERCENT_MAX: u64 = 25;

/// How long the request for a split may take. The voters first run checkpoints.
pub(crate) const SPLIT_DEADLINE: Duration = Duration::from_secs(28);

/// The time that a snapshot group gets beyond the deadline. Its three attempts can take 0.5 s, 1 s
/// and 2 s.
pub(crate) const GROUP_EXTRA_TIME: Duration = Duration::from_secs(4);

/// How long the request that gives up a shard may take. The new leader first waits for newer maps.
pub(crate) const GIVE_UP_DEADLINE: Duration = SPLIT_DEADLINE;

/// A new shard has a leader and all its replicas within this time after its split.
pub(crate) const SHARD_START_MAX: Duration = Duration::from_secs(5);

/// A split that has not ended after this time needs an operator.
pub(crate) const SPLIT_OVERDUE: Duration = Duration::from_secs(30);

/// Maximum value of `requests` in a trace request.
pub const TRACED_MAX: u32 = 1000;

const _: () = assert!(ATTEMPT_TIMEOUT.as_millis() > HEDGE_DELAY.as_millis());
const _: () = assert!(STREAM_KEEPALIVE.as_secs() < nbd_service::http::HTTP_IDLE_TIMEOUT.as_secs());
const _: () = assert!(SPLIT_DEADLINE.as_secs() < nbd_service::http::HTTP_IDLE_TIMEOUT.as_secs());
// The console shows a lost majority within 3 s, also if the lost nodes are silent.
const _: () = assert!(
    nbd_console::REFRESH_INTERVAL.as_millis()
        + OVERVIEW_DEADLINE.as_millis()
        + NODE_DEADLINE.as_millis()
        <= 3000
);

/// The longest life of an invitation: 30 days.
pub(crate) const INVITATION_SECONDS_MAX: u32 = 30 * 24 * 3600;

/// Requests to join in one second. Each costs a call to the leader of shard 0.
pub(crate) const ENROLMENTS_PER_SECOND_MAX: u32 = 10;

/// How long a revocation waits for running processes. A dead load balancer seems to run for 5 s.
pub(crate) const CONFIRMATION_WAIT: Duration = Duration::from_secs(8);
