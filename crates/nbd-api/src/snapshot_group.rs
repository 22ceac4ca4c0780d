//! Snapshots of several volumes at one instant.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::{Labels, Snapshot, Timestamp};

/// Snapshots that show several volumes at the same instant.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct SnapshotGroup {
    /// The group's id: 16 hexadecimal digits.
    #[schema(example = "5f0c9a7e21d4b386")]
    pub id: String,
    /// The name that each of the snapshots has.
    #[schema(example = "monday")]
    pub name: String,
    /// Creation time.
    pub created: Option<Timestamp>,
    /// Number of snapshots that were taken.
    pub volume_count: u32,
    /// Whether `snapshots` has all of them.
    pub complete: bool,
    /// The snapshots that still exist, by the name of the volume.
    pub snapshots: Vec<Snapshot>,
}

/// A request for snapshots of 1 to 64 volumes. It needs either `volumes` or `selector`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct CreateSnapshotGroup {
    /// The name of each snapshot, with the rules for a single snapshot.
    #[schema(example = "monday", pattern = "^[A-Za-z0-9._:-]{1,128}$")]
    pub name: String,
    /// The names of the volumes.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schema(max_items = 64)]
    pub volumes: Vec<String>,
    /// Selects the volumes that have all of these labels.
    #[serde(default, skip_serializing_if = "Labels::is_empty")]
    pub selector: Labels,
    /// The expected id for some or all names in `volumes`. If a name now belongs to another
    /// volume, the request fails with 404.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub volume_ids: BTreeMap<String, String>,
    /// The labels of each snapshot.
    #[serde(default)]
    pub labels: Labels,
}
