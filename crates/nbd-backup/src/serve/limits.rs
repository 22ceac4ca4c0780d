//! The limits of the NBD server.

use std::time::Duration;

/// Enough for 16 copies by nbdcopy, which opens four connections.
pub(super) const CONNECTIONS_MAX: usize = 64;

/// Frees the place of a client that attaches nothing. A handshake needs only a few round trips.
pub(super) const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(30);

/// The unsent replies of one connection. The largest read must fit.
pub(super) const REPLY_BYTES_MAX: u32 = 32 * 1024 * 1024;

/// Each request counts as at least this much, so a connection runs at most 32 at once.
pub(super) const REPLY_BYTES_MIN: u32 = REPLY_BYTES_MAX / 32;

/// Avoids a busy loop while the process has no free file descriptor.
pub(super) const ACCEPT_PAUSE: Duration = Duration::from_secs(1);

/// The writes that a device keeps in memory. The largest default journal of ext4 has this size.
pub(super) const OVERLAY_BYTES_MAX: usize = 1 << 30;
