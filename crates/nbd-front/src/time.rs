//! The wall clock.

use std::time::SystemTime;

/// Milliseconds since 1970, or 0 if the clock is set to an earlier time.
#[must_use]
pub fn unix_time_ms() -> u64 {
    let elapsed = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    u64::try_from(elapsed.as_millis()).unwrap_or(u64::MAX)
}
