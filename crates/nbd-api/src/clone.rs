//! The parents of volumes, and rollback. [`crate::CreateVolume`] also creates clones.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::Volume;

/// The snapshot from which a volume reads the blocks that it has not written itself. A volume has a
/// parent after it was cloned or rolled back, and until it is flattened.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Parent {
    /// The snapshot's id: 16 hexadecimal digits.
    #[schema(example = "0000000000000002")]
    pub id: String,
    /// The name of the snapshot's volume. Null if that volume was deleted.
    #[schema(example = "vol1")]
    pub volume: Option<String>,
    /// The snapshot's name. Null if the snapshot was deleted, or was taken only for a clone.
    #[schema(example = "monday")]
    pub snapshot: Option<String>,
    /// Whether the volume is being flattened.
    pub flattening: bool,
    /// The number of the volume's ancestors, including this one: at most 15. Null if the shard's
    /// leader runs an earlier release.
    #[serde(default)]
    #[schema(example = 1)]
    pub ancestors: Option<u32>,
}

/// A request to give a volume the content and the size of one of its snapshots.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct RollbackVolume {
    /// The name of the snapshot.
    #[schema(example = "monday", min_length = 1, max_length = 128)]
    pub snapshot: String,
    /// Allows the rollback while clients are attached, and disconnects them.
    #[serde(default)]
    pub force: bool,
    /// Takes no snapshot of the current content first. All changes since the newest snapshot are
    /// then lost.
    #[serde(default)]
    pub discard_current: bool,
}

/// The result of a rollback.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct RolledBack {
    /// The volume.
    #[serde(flatten)]
    pub volume: Volume,
    /// The snapshot that has the content from before the rollback, if there is one.
    #[schema(example = "before-rollback-2026-01-31T12:00:00Z")]
    pub saved_as: Option<String>,
    /// Whether an earlier request with the same key has done the rollback.
    pub repeated: bool,
}
