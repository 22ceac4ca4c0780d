//! The quotas of projects, and their use.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// A project that has a quota or a volume.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ProjectUse {
    pub name: String,
    /// The most bytes that the sizes of its volumes may add up to.
    pub quota: Option<u64>,
    /// The most volumes that it may have.
    pub max_volumes: Option<u64>,
    /// The sum of the sizes of its volumes, which counts towards `quota`.
    pub provisioned: u64,
    pub volumes: u64,
    /// The disk space of its volumes and snapshots, counting one replica of each.
    pub used: u64,
}

/// A change of a project's quota. An absent field stays as it is, and `null` removes the limit.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, ToSchema)]
pub struct UpdateProject {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub quota: Option<Option<u64>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_volumes: Option<Option<u64>>,
}
