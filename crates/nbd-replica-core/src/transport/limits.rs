//! Limits of the transport. Messages that exceed a limit are dropped, which is safe because Raft
//! retransmits.

use std::time::Duration;

use nbd_rpc::MESSAGE_BYTES_MAX;

/// Maximum number of queued control messages (heartbeats, responses, votes) per peer. 100 shards at
/// 20 heartbeats a second fill the queue in two seconds, when the connection times out anyway.
pub const CONTROL_MESSAGES_MAX: usize = 4096;

/// Maximum bytes of queued control messages per peer. One message has 50 to 100 bytes.
pub const CONTROL_BYTES_MAX: usize = 4 << 20;

/// Maximum number of queued bulk messages per peer.
pub const BULK_MESSAGES_MAX: usize = 65_536;

/// Maximum bytes of queued bulk messages per peer. A leader has at most 16 MiB of appends in flight
/// per follower, so this covers four busy shards. Messages share the memory of their entries with
/// the log cache.
pub const BULK_BYTES_MAX: usize = 64 << 20;

/// Memory charged for each queued message on top of its length, so that empty messages count too.
pub const MESSAGE_OVERHEAD_BYTES: usize = 64;

/// Maximum size of a batch, equal to one HTTP/2 frame. A larger message is sent alone.
pub const BATCH_BYTES_MAX: usize = 1 << 20;

/// Maximum number of messages in a batch.
pub const BATCH_MESSAGES_MAX: usize = 256;

/// Maximum size of a message: the largest entry plus its envelope, with a margin.
pub const MESSAGE_MAX: usize = 3 << 20;

/// Messages below this size are copied out of their frame. Otherwise one delayed heartbeat could
/// pin a whole frame of entries in memory.
pub const COPY_BYTES_MAX: usize = 4 << 10;

/// Pieces of a message up to this size are copied into their frame. A piece that is not copied
/// needs a system call of its own, which costs about as much as copying this size.
pub const COPIED_PIECE_BYTES_MAX: usize = 32 << 10;

/// The sender's own thread writes messages up to this total size to their sockets. Larger ones
/// would delay the sender, and gain from being sent by several threads.
pub const INLINE_SEND_BYTES_MAX: usize = 256 << 10;

/// Initial reconnect backoff. It doubles up to [`RECONNECT_WAIT_MAX`], and jitter shortens each
/// wait by up to half.
pub const RECONNECT_WAIT_MIN: Duration = Duration::from_millis(50);

/// Maximum reconnect backoff. A recovered peer is detected within this time, or sooner if it
/// connects first.
pub const RECONNECT_WAIT_MAX: Duration = Duration::from_secs(1);

/// Timeout for connecting to a peer and having the stream accepted.
pub const ACCEPT_TIMEOUT: Duration = Duration::from_secs(3);

/// Timeout for a caller's hello frame.
pub const HELLO_TIMEOUT: Duration = Duration::from_secs(3);

/// Keepalive timeout of the bulk lane. It exceeds the default because pings queue behind megabytes
/// of entries. The control lane detects a dead peer and then closes the bulk lane too.
pub const BULK_KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(5);

/// Interval between the paddings of a control lane. A leader whose link drops large packets is
/// replaced after this time and an election.
pub const PADDING_INTERVAL: Duration = Duration::from_secs(1);

/// The receiver answers one of this many paddings with its own. Both nodes then notice a fault in
/// one direction, also if the other node cannot report it.
pub const PADDINGS_PER_ANSWER: u64 = 5;

/// Timeout for flushing queued messages at shutdown.
pub const FLUSH_TIMEOUT: Duration = Duration::from_millis(500);

/// The reported reason of a broken link is cut here, because it can quote the peer.
pub const REASON_BYTES_MAX: usize = 500;

/// Maximum number of incoming streams: two lanes for each of 128 nodes.
pub const INCOMING_STREAMS_MAX: usize = 256;

/// Maximum Protobuf and gRPC overhead per message in a batch: tags, lengths and numbers.
const ENVELOPE_BYTES_MAX: usize = 64;

/// Maximum number of trace notes per message.
pub const TRACES_MAX: usize = 64;

/// Maximum encoded size of a trace note.
const TRACE_BYTES_MAX: usize = 64;

/// Maximum encoded size of a message's trace notes. Longer input is not decoded, because a decoded
/// note can take twenty times its encoded size.
pub const TRACES_BYTES_MAX: usize = TRACES_MAX * TRACE_BYTES_MAX;

/// Maximum Raft overhead per entry.
const ENTRY_ENVELOPE_BYTES_MAX: usize = 1024;

const _: () = assert!(
    nbd_consensus::limits::ENTRY_BYTES_MAX + ENTRY_ENVELOPE_BYTES_MAX <= MESSAGE_MAX,
    "every message of one entry can be sent"
);
const _: () = assert!(
    nbd_consensus::limits::MESSAGE_BYTES_MAX + ENTRY_ENVELOPE_BYTES_MAX as u64
        <= MESSAGE_MAX as u64,
    "every message of several entries can be sent"
);
const _: () = assert!(
    MESSAGE_MAX + ENVELOPE_BYTES_MAX + TRACES_BYTES_MAX <= MESSAGE_BYTES_MAX
        && BATCH_BYTES_MAX + BATCH_MESSAGES_MAX * (ENVELOPE_BYTES_MAX + TRACES_BYTES_MAX)
            <= MESSAGE_BYTES_MAX,
    "every batch must fit the receiver's message limit"
);
const _: () = assert!(BULK_BYTES_MAX >= 2 * MESSAGE_MAX && CONTROL_BYTES_MAX >= MESSAGE_MAX);
