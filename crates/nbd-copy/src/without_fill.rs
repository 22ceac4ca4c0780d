//! How copies mark their volume below format level 7, which has no fills.
//!
//! A new feature may need the latest format level, and gets no such fallback.
//!
//! - `claim`: keeps concurrent imports out of a volume.
//! - `restore`: restores into a volume that only its description marks as unfinished.

pub(crate) mod claim;
pub(crate) mod restore;

use nbd_api::FillKind;

/// Starts the description of a volume while it is being restored. The image's id follows.
pub(crate) const RESTORE_MARK: &str = "Do not use: nbdctl restore is still writing image ";

/// Starts the description of a clone while it is being copied. The snapshot's id follows.
pub(crate) const CLONE_MARK: &str = "Do not use: nbdctl volume clone is still copying ";

/// The kind of the copy that has set this description for the time of its work.
pub(crate) fn marked_by(description: &str) -> Option<FillKind> {
    let marks = [(RESTORE_MARK, FillKind::Restore), (CLONE_MARK, FillKind::Copy)];
    marks.into_iter().find(|(mark, _)| description.starts_with(mark)).map(|(_, kind)| kind)
}
