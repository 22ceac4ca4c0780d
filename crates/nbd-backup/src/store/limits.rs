//! The limits of requests to S3.

use std::time::Duration;

/// Allows for three lost SYN packets, or for one DNS server that does not answer.
pub(super) const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a server may send nothing. A download that makes progress has no time limit.
pub(super) const SILENCE_MAX: Duration = Duration::from_secs(30);

/// An upload gets time for this rate, because its progress is not visible. Several uploads then
/// fit through a link of 1 Mbit/s.
pub(super) const UPLOAD_BYTES_PER_SECOND_MIN: u64 = 16 * 1024;

/// How long to retry a server that has never answered. Its address is probably wrong.
pub(super) const FIRST_CONTACT_RETRY_TIME: Duration = Duration::from_secs(1);

/// How long to retry any other request. A server can restart in this time.
pub(super) const RETRY_TIME: Duration = Duration::from_secs(120);

/// Retries after that time, if the server delivers other objects. Three failures are no accident.
pub(super) const LAST_RETRIES: usize = 2;

/// The longest answer that is not an object. A page of 1,000 keys has at most 2 MiB.
pub(super) const ANSWER_BYTES_MAX: u64 = 8 * 1024 * 1024;

/// The XML of all listings that a service runs at once in one store: about 350,000 objects.
pub(super) const LISTING_BYTES_MAX: usize = 128 * 1024 * 1024;

/// The longest file of AWS profiles. It has room for thousands of them.
pub(super) const PROFILE_FILE_BYTES_MAX: u64 = 4 * 1024 * 1024;

/// How much of a server's message an error repeats: about three lines.
pub(super) const MESSAGE_CHARS_MAX: usize = 300;
