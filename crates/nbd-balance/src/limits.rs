//! Limits and timeouts.

use std::time::Duration;

/// How long to wait for a backend's greeting before also trying the next backend. A healthy backend
/// needs 1 to 2 ms.
pub const STAGGER: Duration = Duration::from_millis(250);

/// Timeout for connecting and receiving the greeting. A slower backend is marked as down.
pub const GREETING_TIMEOUT: Duration = Duration::from_secs(2);

/// A client is disconnected if no backend is found within this time.
pub const SELECTION_TIMEOUT: Duration = Duration::from_secs(5);

/// Delay before the next round after all backends have failed.
pub const RETRY_DELAY: Duration = Duration::from_millis(100);

/// Delay between the health checks of a backend.
pub const HEALTH_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Maximum number of configured backends.
pub const BACKENDS_MAX: usize = 256;

/// Length of the NBD greeting: `NBDMAGIC`, `IHAVEOPT` and the flags.
pub const GREETING_BYTES: usize = 18;
