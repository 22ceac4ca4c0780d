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

/// How long a client waits for a nearer server, once it has one. A healthy server answers within
/// milliseconds. A silent one adds this time to a reconnect.
pub(crate) const NEAREST_WAIT: Duration = Duration::from_millis(100);

/// The wait grows by this many round trips. An answer needs five with TLS, and the server asks the
/// leader up to six times.
pub(crate) const ANSWER_ROUND_TRIPS: u32 = 12;

/// A longer time to connect means a lost packet rather than a distant server.
pub(crate) const ROUND_TRIP_MAX: Duration = Duration::from_millis(300);

/// The servers that a client compares at once. Many devices can reconnect at the same moment.
pub(crate) const QUESTIONS_MAX: usize = 8;
