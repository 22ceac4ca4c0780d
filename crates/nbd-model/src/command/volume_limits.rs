//! The command that sets the limits of a volume. It needs [`crate::FormatLevel::GROWTH`].
//!
//! ```text
//! LimitVolume: | iops u64 | bandwidth u64 |    0 removes a limit, and all ones keep it
//! ```

use bytes::Bytes;

use super::{CommandHeader, CommandKind, encode_with_body, metadata_header};
use crate::ids::VolumeId;
use crate::volume_limits::{LimitSetter, LimitsChange, VolumeLimits};

const KEEP: u64 = u64::MAX;

/// Changes the limits of `volume`. `now_ms` is the modification time, in milliseconds since the
/// Unix epoch.
#[must_use]
pub fn encode_limit_volume(volume: VolumeId, change: LimitsChange, now_ms: u64) -> Bytes {
    encode_limit_volume_as(None, volume, change, now_ms)
}

/// Like [`encode_limit_volume`]. A `setter` needs [`crate::FormatLevel::HEALING`].
#[must_use]
pub fn encode_limit_volume_as(
    setter: Option<LimitSetter>,
    volume: VolumeId,
    change: LimitsChange,
    now_ms: u64,
) -> Bytes {
    let header = metadata_header(CommandKind::LimitVolume, 0);
    let length = setter.map_or(0, |setter| setter as u64);
    let body = change.applied_to(VolumeLimits { iops: KEEP, bandwidth: KEEP }).to_bytes();
    encode_with_body(&CommandHeader { volume, offset: now_ms, length, ..header }, &body)
}

/// Returns `None` if the body is malformed.
pub(super) fn decode_change(body: &[u8]) -> Option<LimitsChange> {
    let VolumeLimits { iops, bandwidth } = VolumeLimits::from_bytes(body)?;
    let [iops, bandwidth] = [iops, bandwidth].map(|value| (value != KEEP).then_some(value));
    Some(LimitsChange { iops, bandwidth })
}

pub(super) fn decode_setter(length: u64) -> Option<LimitSetter> {
    [LimitSetter::Cluster, LimitSetter::Project].into_iter().find(|it| *it as u64 == length)
}
