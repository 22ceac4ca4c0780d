//! The settings of a cluster, as its backup repositories hold them.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::UpdateCluster;
use crate::job::JobSettings;
use crate::receiver::AddReceiver;

/// It has the URLs of the receivers, but no certificate, no token, and no key of a repository.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SavedSettings {
    /// The name of the cluster.
    pub cluster: String,
    pub repositories: Vec<SavedRepository>,
    pub jobs: Vec<JobSettings>,
    /// By project.
    pub quotas: BTreeMap<String, SavedQuota>,
    pub receivers: Vec<AddReceiver>,
    pub defaults: SavedDefaults,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SavedRepository {
    pub name: String,
    pub location: String,
    pub id: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct SavedQuota {
    pub bytes: Option<u64>,
    pub volumes: Option<u64>,
}

/// The fields of [`UpdateCluster`], which would refuse those of a later release.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SavedDefaults {
    pub replace_after_seconds: Option<u64>,
    pub keep_deleted_seconds: Option<u64>,
    pub replicas: Option<u32>,
    pub auto_create: Option<bool>,
    pub default_size: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub copy_rate: Option<u64>,
}

impl From<SavedDefaults> for UpdateCluster {
    fn from(saved: SavedDefaults) -> Self {
        Self {
            // A pause belongs to the maintenance of the old cluster.
            placement: None,
            replace_after_seconds: saved.replace_after_seconds,
            keep_deleted_seconds: saved.keep_deleted_seconds,
            replicas: saved.replicas,
            auto_create: saved.auto_create,
            default_size: saved.default_size,
            copy_rate: saved.copy_rate,
        }
    }
}
