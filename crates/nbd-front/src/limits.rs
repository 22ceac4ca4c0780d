//! The limits of the front end. A client that reaches a limit gets back-pressure, not errors: the
//! process stops reading from the client until capacity is free.

use std::time::Duration;

/// Maximum in-flight requests per connection. The Linux client keeps 128 in flight by default; fio
/// and qemu stay below. More would only queue here instead of in the client.
pub const REQUESTS_IN_FLIGHT_MAX: usize = 128;

/// Maximum in-flight mutations per connection. A write becomes one mutation per MiB, at most 33.
/// Equals the session's result window, beyond which the state machine cannot detect duplicates.
pub const MUTATIONS_IN_FLIGHT_MAX: usize = 256;

/// The parts of a trim or write-zeroes have this length. Only extended headers allow a longer one.
pub const RANGE_PART_BYTES: u64 = 4 << 30;

/// Maximum queued events of an attachment that answer no request: its end, a trace request, and a
/// grant of credit between two revocations.
pub const NOTIFICATIONS_MAX: usize = 5;

/// Bytes of unsent replies and in-flight reads at which a connection stops decoding requests. One
/// read of the maximum size (32 MiB) is always allowed.
pub const OUTPUT_BYTES_MAX: usize = 2 << 20;

/// Replaces [`OUTPUT_BYTES_MAX`] for large reads while memory is plentiful and the client reads its
/// replies. With only two reads of 1 MiB in flight, the disk and the leader are often idle.
pub const READ_WINDOW_BYTES_MAX: usize = 8 << 20;

/// Size of a socket read for request headers. 64 KiB holds 15 writes of 4 KiB. Larger payloads are
/// read directly into their own buffers.
pub const INPUT_READ_BYTES: usize = 64 << 10;

/// Cached reads up to this length run on the connection's task (about 10 us of copying). Longer
/// reads go to the blocking pool, so that they do not delay other connections on the same worker.
/// A leader answers relayed reads up to this length without a share of its byte budget.
pub const INLINE_READ_BYTES_MAX: u64 = 128 << 10;

/// Bytes of unused read buffers that a leader keeps while it has relays. Enough for the output of
/// four busy relays.
pub const SPARE_BYTES_MAX: usize = 4 * OUTPUT_BYTES_MAX;

/// Maximum number of unused read buffers, which keeps the search for a length short.
pub const SPARE_BUFFERS_MAX: usize = 64;

/// Maximum number of requests that a leader may ask a connection to trace.
pub const TRACED_MAX: u32 = 1000;

/// Maximum length of a front end's process name, which must fit into the `Hello` of a relay.
pub const PROCESS_NAME_BYTES_MAX: usize = nbd_relay::HELLO_TEXT_BYTES_MAX;

/// Time a client has to send the next option of the handshake, counted from the last one
/// (CVE-2024-7409).
pub const HANDSHAKE_DEADLINE: Duration = Duration::from_secs(10);

/// Time for the whole handshake. Enough to describe each of 10,000 listed exports.
pub const HANDSHAKE_MAX: Duration = Duration::from_secs(60);

/// Timeout for a shard to resolve a volume; covers several failovers. The client then gets the
/// reason, before [`HANDSHAKE_DEADLINE`] or its own timeout expires.
pub const RESOLVE_MAX: Duration = Duration::from_secs(8);

/// How long a resuming writer waits to hear whether a volume has its whole export name. Outlasts a
/// failover after a crash.
pub const EXACT_NAME_MAX: Duration = Duration::from_secs(1);

/// How long a node looks in its own shards for a clone whose name belongs to another shard. The
/// node refuses the name afterwards.
pub const CLONE_SEARCH_MAX: Duration = Duration::from_secs(2);

/// How long a handshake asks again before it reports another writer or a low format level. The
/// session of a client that has just left may still be open. A new shard may still raise its level.
pub const REFUSAL_DELAY: Duration = Duration::from_secs(1);

/// The pause between these questions. Each one can cost a log entry.
pub const REFUSAL_RETRY: Duration = Duration::from_millis(100);

/// Timeout for a single writer's report to the leader. A late report would extend the right of a
/// client whose machine has fallen silent since.
pub const WRITER_REPORT_MAX: Duration = Duration::from_secs(2);

/// Minimum time between two look-ups of a volume's size by one connection. A client that keeps
/// sending bad requests thus costs the leader at most 100 look-ups a second.
pub const SIZE_LOOKUP_INTERVAL_MIN: Duration = Duration::from_millis(10);

/// Timeout for a shard to list its volumes. Covers several failovers, and is well below
/// [`HANDSHAKE_DEADLINE`].
pub const LIST_MAX: Duration = Duration::from_secs(3);

/// How long a client may stay below [`SLOW_CLIENT_RATE_MIN`] while other requests wait for its
/// memory. The client is then disconnected. 5 s allows for retransmissions and keeps the wait
/// tolerable.
pub const SLOW_CLIENT_TIMEOUT: Duration = Duration::from_secs(5);

/// Minimum rate of payloads and replies while the byte budget is contended, in bytes per second. A
/// network slower than 1 MiB/s is unsuitable for a block device under load.
pub const SLOW_CLIENT_RATE_MIN: u64 = 1 << 20;

/// Reply bytes that a client must read to count as making progress.
pub const OUTPUT_PROGRESS_BYTES: u64 = 256 << 10;

/// Interval between checks of a stalled connection.
pub const STALL_POLL: Duration = Duration::from_millis(500);

/// After this long without a leader, or without reading from the client, the connection probes the
/// client before forwarding requests to a leader. Equals the threshold for a process pause.
pub const ABSENCE_MIN: Duration = nbd_net::PAUSE_MIN;

/// If a write's payload took this long to arrive, the connection probes the client, which may have
/// repeated the write elsewhere. 5 s is long for a payload, and well below clients' retry timeouts.
pub const OLD_PAYLOAD_MIN: Duration = Duration::from_secs(5);

/// How long a probe waits for the reset of a disconnected client: a few round trips. The probe
/// delays the requests of a connected client by the same time.
pub const RESET_MAX: Duration = Duration::from_millis(100);

/// How long a closing connection waits for the client to read its last replies and close.
pub const LINGER: Duration = Duration::from_secs(1);

/// Whether `bytes` in `elapsed` is too slow for a connection that others wait for.
#[must_use]
pub fn is_slow(bytes: u64, elapsed: Duration) -> bool {
    elapsed >= SLOW_CLIENT_TIMEOUT
        && u128::from(bytes) * 1000 < u128::from(SLOW_CLIENT_RATE_MIN) * elapsed.as_millis()
}

const _: () = assert!(MUTATIONS_IN_FLIGHT_MAX as u64 == nbd_model::limits::SESSION_WINDOW);
const _: () = assert!(MUTATIONS_IN_FLIGHT_MAX > 33, "one maximal write must fit the window");
