//! The backup repositories that the cluster knows, their backups, and restores from them.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::enrolment::Secret;
use crate::{Labels, Timestamp};

/// A request to let the cluster use a repository.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct AddRepository {
    pub name: String,
    /// `s3://BUCKET/PREFIX`, or an absolute path on the machines of the control APIs.
    pub location: String,
    /// The text of the key file.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key: Option<Secret>,
    /// The settings and credentials of S3 under the names of their variables, such as
    /// `AWS_ENDPOINT_URL`. Variables that name a file are refused.
    #[serde(default)]
    pub variables: BTreeMap<String, Secret>,
    /// The certificates, as PEM, of a private CA of the S3 server.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ca_certificates: Option<String>,
    /// Gives a known repository new credentials or a new location.
    #[serde(default)]
    pub replace: bool,
    /// Creates the repository with `key`, if the location has none. A bucket must exist, and so
    /// must the parent of a directory.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub create: bool,
}

/// All that opens a repository of the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct RepositoryAccess {
    pub location: String,
    /// The ID that the repository at this location must have.
    pub id: String,
    /// The text of the key file.
    pub key: Secret,
    /// The settings and credentials of S3 under the names of their variables.
    pub variables: BTreeMap<String, Secret>,
    /// The certificates, as PEM, of a private CA of the S3 server.
    pub ca_certificates: Option<String>,
}

/// A repository, without its secrets.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Repository {
    pub name: String,
    pub location: String,
    /// The ID that is stored in the repository.
    pub id: String,
    /// The running control APIs that could open it at their last attempt.
    pub reached_by: Vec<String>,
    /// What the operator should know, such as why a control API cannot open it.
    #[serde(default)]
    pub warnings: Vec<String>,
    /// Whether this request has created it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub created: bool,
}

/// The backups that a repository has under one volume name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct BackedUpVolume {
    pub volume: String,
    /// The time of the content of the newest backup.
    pub last_backup: Timestamp,
    /// The size of the volume in that backup.
    pub size: u64,
}

/// One backup of a volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Backup {
    pub id: String,
    pub volume: String,
    /// The time of its content.
    pub taken: Timestamp,
    /// Backups of several volumes with the same group show one instant.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub group: Option<String>,
    /// The size of the volume.
    pub size: u64,
}

/// A request to back up volumes now. Without `volumes` and `labels`, it covers all.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct StartBackup {
    /// `VOLUME@NAME` chooses a snapshot.
    #[serde(default)]
    pub volumes: Vec<String>,
    /// Covers the volumes that have all these labels.
    #[serde(default)]
    pub labels: Labels,
    /// Backs up all volumes as of one instant.
    #[serde(default)]
    pub together: bool,
    /// Reads and stores all data again.
    #[serde(default)]
    pub full: bool,
    /// Downloads each new backup, and compares it with its snapshot.
    #[serde(default)]
    pub verify: bool,
    /// Which backups stay, among those that no job has made. Default: all.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keep: Option<String>,
    /// The IANA time zone in which `keep` counts periods. Default: UTC.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub time_zone: Option<String>,
    /// How long such backups of a deleted volume stay. Default: forever.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keep_deleted_seconds: Option<u64>,
    /// The most bytes to read from volumes in a second.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub limit_rate: Option<u64>,
}

/// A request to restore a volume. Without `at` and `backup`, the newest backup is used.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct RestoreVolume {
    /// The name of the volume in the repository.
    pub volume: String,
    /// The newest backup up to this time or day, as `nbdctl restore --at` takes it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub at: Option<String>,
    /// The ID of a backup.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backup: Option<String>,
    /// The name of the restored volume. Default: `volume`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub new_name: Option<String>,
    /// Replaces an existing volume. A snapshot keeps its content.
    #[serde(default)]
    pub overwrite: bool,
}
