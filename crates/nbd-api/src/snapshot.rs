//! Snapshots: read-only states of volumes.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::{Labels, Timestamp};

/// The read-only state of a volume at one instant.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Snapshot {
    /// The snapshot's id: 16 hexadecimal digits. Ids are never reused.
    #[schema(example = "0000000000000002")]
    pub id: String,
    /// The name, unique among the snapshots of the volume. It cannot be changed.
    #[schema(example = "monday")]
    pub name: String,
    /// The name of the volume.
    #[schema(example = "vol1")]
    pub volume: String,
    /// The export name under which NBD clients read the snapshot.
    #[schema(example = "vol1@monday")]
    pub export: String,
    /// The shard that holds the snapshot.
    pub shard: u32,
    /// The size that the volume had, in bytes.
    pub size: u64,
    /// Name-value pairs for finding the snapshot.
    pub labels: Labels,
    /// Creation time.
    pub created: Option<Timestamp>,
    /// Whether the volume's schedule took the snapshot, and will delete it. False while the
    /// snapshot has the label `cinderblock/keep`.
    pub automatic: bool,
    /// Number of sessions.
    pub sessions: u32,
    /// Number of clones that need the snapshot.
    pub clone_count: u32,
    /// The names of the 10 oldest of these clones.
    pub clones: Vec<String>,
    /// The id of the snapshot's group. Absent if the snapshot was taken alone.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub group: Option<String>,
}

/// A request to take a snapshot.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct CreateSnapshot {
    /// 1 to 128 characters of `A-Z a-z 0-9 . _ : -`, without `..`. The names `ro`, `single` and
    /// `single:...` are reserved. Default: the time in UTC, such as `2026-01-31T12:00:00Z`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(example = "monday", pattern = "^[A-Za-z0-9._:-]{1,128}$")]
    pub name: Option<String>,
    /// Name-value pairs for finding the snapshot. The volume's labels are not copied.
    #[serde(default)]
    pub labels: Labels,
}

/// Changes to a snapshot's labels, as a JSON merge patch (RFC 7396).
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct UpdateSnapshot {
    /// Labels to set. A null value removes the label.
    #[serde(default)]
    pub labels: BTreeMap<String, Option<String>>,
}

/// What the snapshots of a volume amount to.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct SnapshotUse {
    /// Number of snapshots.
    pub count: u32,
    /// Disk space that only the snapshots use on each replica, in bytes, as of the last checkpoint.
    pub allocated: u64,
    /// The part of `allocated` in hidden snapshots of deleted volumes. If several clones need such
    /// snapshots, the space counts for only one of them. Absent if it is 0.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub inherited: u64,
    /// Number of the volume's hidden snapshots. They are not part of `count`, but of `allocated`.
    /// Absent if it is 0.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub hidden: u32,
}

fn is_zero<T: Default + PartialEq>(number: &T) -> bool {
    *number == T::default()
}
