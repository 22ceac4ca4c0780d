//! The command that sets the schedule of a volume. It needs [`crate::FormatLevel::SNAPSHOTS`].
//!
//! ```text
//! ConfigureVolume: | hourly u8 | daily u8 | weekly u8 | monthly u8 |
//! ```

use bytes::Bytes;

use super::{CommandHeader, CommandKind, encode_with_body, metadata_header};
use crate::ids::VolumeId;
use crate::schedule::Schedule;

/// Replaces the schedule of `volume`. [`Schedule::NONE`] removes it. `now_ms` is the modification
/// time, in milliseconds since the Unix epoch.
#[must_use]
pub fn encode_configure_volume(volume: VolumeId, schedule: Schedule, now_ms: u64) -> Bytes {
    let header = metadata_header(CommandKind::ConfigureVolume, 0);
    encode_with_body(&CommandHeader { volume, offset: now_ms, ..header }, &schedule.to_bytes())
}
