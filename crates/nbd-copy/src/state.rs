//! Whether a volume has its whole content.

use nbd_api::{FillKind, Volume};

use crate::{standby, without_fill};

/// What copies have left a volume as.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum VolumeState {
    Whole,
    /// During its rounds, a standby has a mix of old and new data.
    Standby,
    /// A copy of this kind has yet to complete it.
    Unfinished(FillKind),
}

impl VolumeState {
    /// An import without a fill counts as whole, because only the volume's data has its claim.
    pub(crate) fn of(volume: &Volume) -> Self {
        if standby::source_of(volume).is_some() {
            return Self::Standby;
        }
        let filled = volume.fill.as_ref().map(|fill| fill.kind);
        let kind = filled.or_else(|| without_fill::marked_by(&volume.description));
        kind.map_or(Self::Whole, Self::Unfinished)
    }
}
