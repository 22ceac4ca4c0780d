//! Snapshots: read-only states of volumes. They need [`FormatLevel::SNAPSHOTS`].

use std::sync::Arc;

use crate::cut::{CutId, CutState, GroupMember};
use crate::ids::{LogIndex, VolumeId};
pub use crate::label_names::KEEP_LABEL;
use crate::level::FormatLevel;
use crate::limits::SNAPSHOT_NAME_BYTES_MAX;
use crate::outcome::Labels;

/// The replicated metadata of a snapshot. Clones share the name and the labels.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SnapshotInfo {
    /// The id, from the shard's counter of volumes. Reads and sessions use it like a volume's id.
    pub id: VolumeId,
    /// The volume of which the snapshot was taken.
    pub volume: VolumeId,
    /// The id under which the content is stored. The first branch of a volume has the volume's id.
    pub branch: VolumeId,
    /// The entry that took the snapshot. The snapshot has the changes of all earlier entries.
    pub index: LogIndex,
    /// The name, unique among the snapshots of the volume.
    pub name: Arc<str>,
    /// The size of the volume at `index`, in bytes.
    pub size: u64,
    /// User-defined labels.
    pub labels: Arc<Labels>,
    /// The creation time by the requester's clock, in milliseconds since the Unix epoch; 0 if
    /// unknown.
    pub created_ms: u64,
    /// XXH3-128 of the idempotency key of the create request, or 0 without a key.
    pub key: u128,
    /// A hash of the volumes, name and labels of the create request, or 0 without a key.
    pub fingerprint: u64,
    /// Whether a schedule took the snapshot. Only then may the leader delete it by itself.
    pub is_automatic: bool,
    /// The snapshot from which the volume inherited chunks at `index`.
    pub parent: Option<VolumeId>,
    /// Whether the snapshot exists only as a parent. Clients cannot list or read it, its name is
    /// free, and its volume may be deleted.
    pub is_hidden: bool,
    /// Set if the snapshot was taken at one instant with those of other volumes.
    pub group: Option<GroupMember>,
}

impl SnapshotInfo {
    /// The ID of the snapshot's group.
    #[must_use]
    pub fn group_id(&self) -> Option<CutId> {
        self.group.map(|member| member.cut.id)
    }

    /// Whether the snapshot waits for its cut. It reserves its name, but clients cannot see it.
    #[must_use]
    pub fn is_pending(&self) -> bool {
        self.group.is_some_and(|member| member.state != CutState::Confirmed)
    }

    /// Whether the leader may delete the snapshot by itself.
    #[must_use]
    pub fn may_expire(&self) -> bool {
        self.is_automatic && !self.labels.contains_key(KEEP_LABEL)
    }
}

/// Whether a shard at `level` may give this name to a new volume. With snapshots, `@` separates the
/// names of a volume and its snapshot. Older volumes keep their names.
#[must_use]
pub fn is_new_volume_name(name: &str, level: FormatLevel) -> bool {
    level < FormatLevel::SNAPSHOTS || !name.contains('@')
}

/// The rule of [`is_snapshot_name`], for error messages.
pub const SNAPSHOT_NAME_RULE: &str = "a snapshot's name has 1 to 128 characters of A-Z a-z 0-9 . _ \
    : -, contains no '..', is not 'ro' or 'single', and does not start with 'single:'";

/// Whether a snapshot may have this name: 1 to 128 characters of `A-Z a-z 0-9 . _ : -`.
///
/// A name must not be ambiguous after the `@` of an export name. It therefore contains no `..`, is
/// not `ro` or `single`, and does not start with `single:`.
#[must_use]
pub fn is_snapshot_name(name: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"._:-".contains(&byte);
    let is_reserved =
        name.contains("..") || matches!(name, "ro" | "single") || name.starts_with("single:");
    (1..=SNAPSHOT_NAME_BYTES_MAX).contains(&name.len())
        && name.bytes().all(is_allowed)
        && !is_reserved
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_checked() {
        for name in ["monday", "auto-2026-12-18T04:00", "v1.2_b", "root", &"n".repeat(128)] {
            assert!(is_snapshot_name(name), "{name}");
        }
        for name in ["", "a b", "a@b", "é", "a..b", "ro", "single", "single:1", &"n".repeat(129)] {
            assert!(!is_snapshot_name(name), "{name}");
        }
    }
}
