//! Timeouts and sizes, with the reason for each number. The others are those of devices.

use std::time::Duration;

use nbd_proto::limits::REQUEST_PAYLOAD_BYTES_MAX;

/// The memory for the requests and replies of one client. One of the largest requests can arrive
/// while a server handles another.
pub const CLIENT_BYTES_MAX: u64 = 2 * (REQUEST_PAYLOAD_BYTES_MAX + REQUEST_BYTES);

/// What each request counts beside its data. It covers the longest error, and limits a client to
/// about 4,000 requests.
pub(crate) const REQUEST_BYTES: u64 = 16 << 10;

/// The most bytes of one read from a socket, apart from a payload that has its own buffer.
pub(crate) const INPUT_BYTES: usize = 64 << 10;

/// The most buffers of one write to a socket.
pub(crate) const WRITE_SLICES_MAX: usize = 64;

/// How long a handshake waits for the cluster. libvirt does not repeat the start of a machine that
/// has failed at boot.
pub const HANDSHAKE_WAIT: Duration = Duration::from_secs(60);

/// How long a client may be silent in its handshake.
pub(crate) const OPTION_TIMEOUT: Duration = Duration::from_secs(60);

/// How long the load balancer of this host must answer before clients return to it.
pub const RETURN_AFTER: Duration = Duration::from_secs(60);

/// How often it is asked in that time.
pub(crate) const RETURN_CHECKS: u32 = 6;

/// The longest time for which an idle client stays away after its connections have kept ending. Its
/// volume is safe for the cluster's writer timeout of 30 s.
pub(crate) const IDLE_PAUSE_MAX: Duration = Duration::from_secs(10);

/// The pause after a failed `accept`, which mostly means that no file descriptor is free.
pub(crate) const ACCEPT_DELAY: Duration = Duration::from_millis(100);

/// How long a private forwarder waits for a client after its parent has ended. qemu may run as a
/// daemon, and be about to reconnect.
pub(crate) const ORPHAN_WAIT: Duration = Duration::from_secs(10);
