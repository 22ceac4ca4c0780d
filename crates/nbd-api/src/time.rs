//! Timestamps.

/// A point in time. JSON uses the format of RFC 3339: `2026-01-31T12:00:00.123Z`.
pub type Timestamp = jiff::Timestamp;

/// Converts milliseconds since the Unix epoch. Returns `None` for 0, which means unknown, and for
/// values out of range.
#[must_use]
pub fn from_millis(millis: u64) -> Option<Timestamp> {
    let millis = i64::try_from(millis).ok().filter(|millis| *millis != 0)?;
    Timestamp::from_millisecond(millis).ok()
}
