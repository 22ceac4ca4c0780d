//! Size limits and timeouts of connections between nodes.

use std::time::Duration;

/// Maximum size of a sent or received gRPC message. It also caps the allocation that a peer can
/// trigger.
///
/// A whole batch fits in 4 MiB. Raft messages are cut at 256 KiB or at one entry of 2 MiB, and
/// chunks are 64 KiB.
pub const MESSAGE_BYTES_MAX: usize = 4 << 20;

/// HTTP/2 window of one stream. 8 MiB holds two messages of [`MESSAGE_BYTES_MAX`]. The default of
/// 64 KiB would stall a sender after every 16 blocks.
pub const STREAM_WINDOW_BYTES: u32 = 8 << 20;

/// HTTP/2 window of one connection, large enough for two streams at full speed.
pub const CONNECTION_WINDOW_BYTES: u32 = 16 << 20;

/// Maximum HTTP/2 frame size. With 1 MiB instead of the default 16 KiB, a batch of entries needs
/// only a few frames.
pub const FRAME_BYTES_MAX: u32 = 1 << 20;

/// Timeout for establishing a TCP connection. A live host responds within milliseconds. A host that
/// is down, or whose packets a firewall drops, never responds.
pub const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// A caller's timeout for the TLS handshake. It allows for the thousands of relays that a new
/// leader must accept at once.
pub const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(2);

/// Interval between a caller's handshakes with a node to which it has plain connections.
pub const TLS_RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// How long a plain gRPC caller gets to send its call, and to read why it is refused.
pub const REFUSAL_LINGER: Duration = Duration::from_secs(2);

/// The most groups of plain connections that a process reports. An operator fixes these first.
pub const PLAIN_GROUPS_MAX: usize = 32;

/// Maximum length of the address and of the reason in a group of plain connections.
pub const PLAIN_TEXT_BYTES_MAX: usize = 224;

/// Maximum size of a load balancer's report.
pub const BALANCER_REPORT_BYTES_MAX: usize = 16 << 10;

/// Interval between the reports of a load balancer.
pub const BALANCER_REPORT_INTERVAL: Duration = Duration::from_secs(1);

/// A load balancer counts as running for this long after a report. This outlasts a reconnect.
pub const BALANCER_REPORT_LIFETIME: Duration = Duration::from_secs(5);

/// Idle time after which a client sends an HTTP/2 ping.
pub const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(1);

/// How long a client waits for the ping reply before closing the connection. Together with
/// [`KEEPALIVE_INTERVAL`], this detects a network partition or a frozen peer within 2 s.
pub const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(1);

/// A node's probe read of one block is slow if it takes this long. A healthy hard disk needs a
/// tenth of this.
pub const SLOW_READ_MS: u64 = 100;

/// Idle time after which a server sends an HTTP/2 ping. It can be long, because the server only
/// needs to free memory. Clients detect failures themselves.
pub const SERVER_KEEPALIVE_INTERVAL: Duration = Duration::from_secs(10);

/// How long a server waits for the ping reply before closing the connection.
pub const SERVER_KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(10);

/// Maximum polls in one [`run_inline`](crate::run_inline), so that a busy connection cannot hold
/// the calling thread. Sending to one peer takes two polls, and a group has at most 13 peers.
pub const INLINE_POLLS_MAX: usize = 32;

const _: () =
    assert!(PLAIN_GROUPS_MAX * (2 * PLAIN_TEXT_BYTES_MAX + 32) + 1024 <= BALANCER_REPORT_BYTES_MAX);
const _: () = assert!(STREAM_WINDOW_BYTES as usize >= 2 * MESSAGE_BYTES_MAX);
const _: () = assert!(CONNECTION_WINDOW_BYTES >= STREAM_WINDOW_BYTES);
