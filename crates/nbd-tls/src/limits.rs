//! The limits of this crate, each with its reason.

use std::time::Duration;

/// How often a process reads its TLS directory. A revocation takes effect within about this time.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// How long changed files must stay the same before they count. A copy is usually complete by then.
pub(crate) const SETTLE_TIME: Duration = Duration::from_millis(200);

/// The largest file of a TLS directory. It holds a revocation list of about 100,000 certificates.
pub(crate) const FILE_BYTES_MAX: u64 = 8 << 20;

/// The longest name of a certificate's owner. X.509 allows 64 characters of up to 4 bytes.
pub(crate) const NAME_BYTES_MAX: usize = 256;

/// Bytes that are encrypted for one system call: eight full records. They fit into the CPU cache.
/// With more, glibc returns their memory after each call, and the page faults outweigh the gain.
/// A stream holds at most this much encrypted output, and only while its socket is full.
pub(crate) const SEND_BYTES_MAX: usize = 128 << 10;

/// The most encrypted bytes that one system call reads. Each thread has one buffer of this size.
/// It holds what one call has sent, and the overhead of the records.
pub(crate) const RECEIVE_BYTES_MAX: usize = SEND_BYTES_MAX + (4 << 10);

/// The fewest encrypted bytes that a system call asks for: one full record with its overhead.
pub(crate) const RECEIVE_BYTES_MIN: usize = 17 << 10;

/// How long a refused peer gets to read the alert. A close with unread input resets the connection,
/// and the peer would report the reset instead of the reason.
pub(crate) const ALERT_LINGER: Duration = Duration::from_millis(250);

/// The most certificates of clients, and of servers, whose verification is remembered. A cluster
/// has fewer processes. Beyond this number, handshakes only take longer.
pub(crate) const VERIFIED_CERTIFICATES_MAX: usize = 256;

/// Warnings begin at most this long before a certificate ends. A yearly renewal comes earlier.
pub(crate) const WARNING_TIME_MAX: Duration = Duration::from_hours(30 * 24);

/// The shortest warning for a certificate that no process renews. A person needs time to get one.
pub(crate) const MANUAL_WARNING_TIME_MIN: Duration = Duration::from_hours(14 * 24);
