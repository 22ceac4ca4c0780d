//! Backups and standby copies. The labels that `nbdctl` sets tell the cluster their ages.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::{Labels, Timestamp};

/// On a volume: the time of the snapshot in its last backup (RFC 3339).
pub const LAST_BACKUP_LABEL: &str = "cinderblock/last-backup";

/// On a volume and its standby: the time of the last snapshot that both have (RFC 3339).
pub const LAST_MIRROR_LABEL: &str = "cinderblock/last-mirror";

/// On a volume with LUKS in it. Each copy of the volume inherits this label.
pub const ENCRYPTION_LABEL: &str = "cinderblock/encryption";

/// On a standby: its source.
pub const STANDBY_OF_LABEL: &str = "cinderblock/standby-of";

/// On an unfinished volume: how far its restore has come.
pub const RESTORE_PROGRESS_LABEL: &str = "cinderblock/restored-until";

/// On the base snapshot of backups: the ID of the repository.
pub const BACKUP_LABEL: &str = "cinderblock/backup";

/// On the base snapshot of a mirror, in both clusters.
pub const MIRROR_LABEL: &str = "cinderblock/mirror";

/// On a snapshot that a promotion may use: the time of its content (RFC 3339).
pub const COMPLETE_LABEL: &str = "cinderblock/mirror-complete";

/// Begins the writer IDs of mirrors: "mirror" in ASCII.
pub const MIRROR_WRITER_PREFIX: &str = "6d6972726f72";

/// On the volume of a [deleted claim](crate::claims), which stays for its snapshots.
pub const DELETED_LABEL: &str = "cinderblock/deleted";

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
            Self::Backup => "cinderblock/backup-max-age",
            Self::Mirror => "cinderblock/mirror-max-age",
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
