//! Backups and standby copies. The labels that `nbdctl` sets tell the cluster their ages.

pub use nbd_model::label_names::{
    BACKUP_LABEL, COMPLETE_LABEL, DELETED_LABEL, ENCRYPTION_LABEL, LAST_BACKUP_LABEL,
    LAST_MIRROR_LABEL, MIRROR_LABEL, RESTORE_PROGRESS_LABEL, STANDBY_OF_LABEL,
};
use nbd_model::label_names::{BACKUP_MAX_AGE_LABEL, MIRROR_MAX_AGE_LABEL};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::{Labels, Timestamp};

/// On a volume, with the value `true`: an admin of the cluster confirms that it needs no backups.
/// That ends the warnings about its backups. A job that covers the volume still backs it up.
pub const NO_BACKUP_LABEL: &str = "cinderblock/no-backup";

/// Begins the writer IDs of mirrors: "mirror" in ASCII.
pub const MIRROR_WRITER_PREFIX: &str = "6d6972726f72";

/// A way to keep the content of a volume outside its cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum CopyKind {
    /// A backup in a repository.
    Backup,
    /// A standby copy in another cluster.
    Mirror,
}

/// The ages of the last copies of one kind.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct CopyAges {
    /// The kind of the copies.
    pub kind: CopyKind,
    /// Number of volumes that have such a copy, in the reachable shards.
    pub volumes: u64,
    /// Number of volumes whose first or next copy is overdue.
    pub overdue: u64,
    /// Up to 100 volumes of each shard: the overdue ones first, and then by age.
    pub oldest: Vec<LastCopy>,
}

/// The last backup or standby copy of a volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct LastCopy {
    /// The name of the volume.
    #[schema(example = "vol1")]
    pub volume: String,
    /// The time of the copy's content.
    pub taken: Timestamp,
    /// Whether the copy is older than the volume allows.
    pub overdue: bool,
}

/// The time of the content, if a snapshot with these labels is a complete round of a mirror.
#[must_use]
pub fn round_time(labels: &Labels) -> Option<Timestamp> {
    labels.get(COMPLETE_LABEL)?.parse().ok()
}

/// Whether a volume with these labels is confirmed to need no backups.
#[must_use]
pub fn is_backup_waived(labels: &Labels) -> bool {
    labels.get(NO_BACKUP_LABEL).is_some_and(|value| value == "true")
}

impl CopyKind {
    /// Both kinds.
    pub const ALL: [Self; 2] = [Self::Backup, Self::Mirror];

    /// The name in JSON and metrics. It is also the `nbdctl` command that makes such a copy.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Backup => "backup",
            Self::Mirror => "mirror",
        }
    }

    /// What messages call such a copy.
    #[must_use]
    pub const fn noun(self) -> &'static str {
        match self {
            Self::Backup => "backup",
            Self::Mirror => "standby copy",
        }
    }

    /// The label of a volume that has the time of its last copy.
    #[must_use]
    pub const fn time_label(self) -> &'static str {
        match self {
            Self::Backup => LAST_BACKUP_LABEL,
            Self::Mirror => LAST_MIRROR_LABEL,
        }
    }

    /// The label of a volume that says how old its last copy may get.
    #[must_use]
    pub const fn max_age_label(self) -> &'static str {
        match self {
            Self::Backup => BACKUP_MAX_AGE_LABEL,
            Self::Mirror => MIRROR_MAX_AGE_LABEL,
        }
    }

    /// Whether `label` is the [`max_age_label`](Self::max_age_label) of a kind.
    #[must_use]
    pub fn is_max_age(label: &str) -> bool {
        Self::ALL.iter().any(|kind| kind.max_age_label() == label)
    }

    /// The time of the last copy of a volume with these labels.
    #[must_use]
    pub fn last(self, labels: &Labels) -> Option<Timestamp> {
        labels.get(self.time_label())?.parse().ok()
    }

    /// The kind of copy whose base is a snapshot with these labels.
    #[must_use]
    pub fn of_base(labels: &Labels) -> Option<Self> {
        let marked = |label, kind| labels.contains_key(label).then_some(kind);
        marked(BACKUP_LABEL, Self::Backup).or_else(|| marked(MIRROR_LABEL, Self::Mirror))
    }
}
