//! Limits and timeouts of the control API.

use std::time::Duration;

pub use nbd_health::limits::*;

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

/// Default number of items per page.
pub const PAGE_DEFAULT: u32 = 100;
/// Maximum number of items per page. The replicas have the same limit.
pub const PAGE_MAX: u32 = 1000;

/// How long the console's start page waits for one shard. An election takes less time.
pub const OVERVIEW_DEADLINE: Duration = Duration::from_secs(1);

/// How long a revocation waits for a detached session to show its client. After a failover, front
/// ends attach again in less time.
pub(crate) const REATTACH_WAIT: Duration = Duration::from_secs(2);

/// How often a revocation looks for that client. Front ends retry at least every 200 ms.
pub(crate) const REATTACH_POLL: Duration = Duration::from_millis(100);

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

/// Longest `Idempotency-Key`.
pub const KEY_MAX: usize = 255;

/// The range of `replace_after_seconds`. The nodes have the same limits.
pub(crate) const REPLACE_AFTER_SECONDS: std::ops::RangeInclusive<u32> = 1..=365 * 86_400;

/// How long the request for a split may take. The voters first run checkpoints.
pub(crate) const SPLIT_DEADLINE: Duration = Duration::from_secs(28);

/// The time that a snapshot group gets beyond the deadline. Its three attempts can take 0.5 s, 1 s
/// and 2 s.
pub(crate) const GROUP_EXTRA_TIME: Duration = Duration::from_secs(4);

/// How long the request that gives up a shard may take. The new leader first waits for newer maps.
pub(crate) const GIVE_UP_DEADLINE: Duration = SPLIT_DEADLINE;

/// Maximum value of `requests` in a trace request.
pub const TRACED_MAX: u32 = 1000;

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
