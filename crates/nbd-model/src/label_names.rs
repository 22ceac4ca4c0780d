//! The labels of volumes and snapshots that the product itself reads. They are stored, so no text
//! may change.

/// Begins all these labels.
pub const RESERVED_PREFIX: &str = "cinderblock/";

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

/// On the volume of a deleted claim, which stays for its snapshots.
pub const DELETED_LABEL: &str = "cinderblock/deleted";

/// On a deleted claim: the time until which it keeps its data (RFC 3339).
pub const KEPT_UNTIL_LABEL: &str = "cinderblock/kept-until";

/// On a deleted claim: its branch at the deletion. A rollback thus rescues the volume.
pub const KEPT_BRANCH_LABEL: &str = "cinderblock/kept-branch";

/// On a deleted claim: the snapshot schedule that the deletion has stopped.
pub const KEPT_SCHEDULE_LABEL: &str = "cinderblock/kept-schedule";

/// On a deleted claim: the CSI driver has begun to empty it.
pub const EMPTYING_LABEL: &str = "cinderblock/emptying";

/// Marks the volumes and snapshots of the CSI driver.
pub const CREATED_BY_LABEL: &str = "cinderblock/created-by";

/// On a standby without a fill, while a round is open: the writer IDs that may continue it,
/// separated by spaces.
pub const ROUND_LABEL: &str = "cinderblock/mirror-round";

/// On a complete snapshot: the id of the equal snapshot in the other cluster. On a part of a round:
/// the id of the snapshot whose beginning it has.
pub const ORIGIN_LABEL: &str = "cinderblock/mirror-origin";

/// On a restored volume: the directory whose backups it continues, and the restored backup.
pub const RESTORED_LABEL: &str = "cinderblock/restored-from";

/// A hash of the CSI request that created the volume or group. It identifies a retry.
pub const REQUEST_LABEL: &str = "cinderblock/request";

/// The number of ancestors with which a clone or snapshot of the CSI driver began.
pub const ANCESTORS_LABEL: &str = "cinderblock/ancestors";

/// A snapshot with this label is never deleted automatically, whatever the label's value.
pub const KEEP_LABEL: &str = "cinderblock/keep";

/// The start of the labels that have the time of a volume's last backup or standby copy.
pub const LAST_COPY_PREFIX: &str = "cinderblock/last-";

/// The end of the labels that demand such a copy.
pub const MAX_AGE_SUFFIX: &str = "-max-age";

/// The label of each rule begins with this text.
pub const RULE_PREFIX: &str = "cinderblock/access/";

/// On a volume: how old its last backup may be.
pub const BACKUP_MAX_AGE_LABEL: &str = "cinderblock/backup-max-age";

/// On a volume: how old its last standby copy may be.
pub const MIRROR_MAX_AGE_LABEL: &str = "cinderblock/mirror-max-age";
