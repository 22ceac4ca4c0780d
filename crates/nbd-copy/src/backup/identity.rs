//! What ties a volume of the cluster to its backups in a repository.

use nbd_api::{LAST_BACKUP_LABEL, Volume};
use nbd_backup::{Id, LiveVolume, Origin, Snapshot, VolumeId};
pub(crate) use nbd_model::label_names::RESTORED_LABEL;

/// On the snapshot that a restore leaves: the proof that it equals the restored backup.
pub(crate) const PROOF_LABEL: &str = "cinderblock/backup-proof";

pub(crate) fn origin(volume: &Volume) -> Origin {
    Origin { id: volume.id.clone(), created: volume.created }
}

/// What a manifest records about a snapshot.
pub(crate) fn identity_of(cluster_id: &str, snapshot: &nbd_api::Snapshot) -> Snapshot {
    let nbd_api::Snapshot { id, name, size, created, .. } = snapshot.clone();
    Snapshot {
        cluster: cluster_id.to_owned(),
        id,
        name,
        size,
        created: created.unwrap_or_default(),
    }
}

/// The value of [`RESTORED_LABEL`]. It names `volume` too, so a copy of the label has no effect.
/// It names the branch, because a rollback can undo the restore.
pub(crate) fn restored_label(
    volume: &Volume,
    repository: Id,
    directory: VolumeId,
    backup: Id,
) -> String {
    let created = volume.created.unwrap_or_default().as_millisecond();
    format!("{repository}-{directory}-{backup}-{}-{created}-{}", volume.id, volume.branch_or_id())
}

/// The directory and the backup of this repository from which `volume` was restored.
pub(super) fn restored(volume: &Volume, repository: Id) -> Option<(VolumeId, Id)> {
    let label = volume.labels.get(RESTORED_LABEL)?;
    let mut parts = label.split('-').skip(1);
    let directory: VolumeId = parts.next()?.parse().ok()?;
    let backup: Id = parts.next()?.parse().ok()?;
    (*label == restored_label(volume, repository, directory, backup)).then_some((directory, backup))
}

/// `volume`, as the repository with this ID sees it.
pub(super) fn live(volume: &Volume, repository: Id) -> LiveVolume {
    let restored_from = restored(volume, repository).map(|(directory, _)| directory);
    let last_backup = volume.labels.get(LAST_BACKUP_LABEL).and_then(|time| time.parse().ok());
    LiveVolume { name: volume.name.clone(), origin: origin(volume), last_backup, restored_from }
}
