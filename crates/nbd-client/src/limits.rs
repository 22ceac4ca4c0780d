//! Limits of a connection.

use std::time::Duration;

/// Timeout for connecting and attaching the export. Allows for a leader election, which takes a
/// second or two.
pub const CONNECT_TIMEOUT: Duration = Duration::from_secs(15);

/// Timeout for the last bytes of a TLS connection. The callers of failed requests wait for it.
pub(crate) const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// Capacity of the request queue. Callers wait while the queue is full.
pub const REQUESTS_WAITING_MAX: usize = 64;

/// Initial size of the input buffer. Most read data bypasses this buffer. The buffer grows to hold
/// a block status chunk, whose size `nbd-proto` limits.
pub(crate) const INPUT_BYTES: usize = 64 * 1024;

/// Maximum number of buffers in one vectored write.
pub(crate) const WRITE_SLICES_MAX: usize = 32;
