//! Leaves a snapshot on which the first backup in a new cluster can build.
//!
//! An unfinished volume gets no ordinary snapshot, and an open one may have a client's writes. So
//! the restore hands its fill to a new writer, because that entry of the log can take a snapshot.

use nbd_api::{BACKUP_LABEL, BeginFill, FillKind};

use super::bookmark::Bookmark;
use super::saved::SavedVolume;
use crate::backup::cluster_id;
use crate::backup::identity::{PROOF_LABEL, identity_of};
use crate::backup_image::BackupImage;
use crate::failure::Failure;
use crate::failure::FailureKind::{Conflict, NotAllowed, Unavailable};
use crate::snapshots::unique_name;
use crate::writer::{self, Writer};
use crate::{ManagedCluster, human};

/// Begins the name of the snapshot.
const PREFIX: &str = "backup-restored";

/// Call this once the volume equals the backup. Afterwards, `writer` can only end the fill.
/// Without a base, the next backup reads all data, so a refusal does not fail the restore.
pub(super) async fn leave(
    saved: &SavedVolume,
    writer: &mut Writer<'_>,
    bookmark: &mut Bookmark<'_>,
) -> Result<(), Failure> {
    let cluster = writer.cluster;
    let Some(image) = saved.original().filter(|it| !it.zeroes_damage()) else { return Ok(()) };
    let here = match cluster_id(cluster).await {
        Ok(id) if id == image.backup.snapshot.cluster => return Ok(()),
        Ok(id) => id,
        // The token of a project does not see the cluster.
        Err(failure) if failure.kind() == NotAllowed => return Ok(()),
        Err(failure) => return do_without(saved, cluster, failure),
    };
    // Without a job, no next backup may ever come and delete the snapshot.
    if !has_job(image).await {
        return Ok(());
    }
    let (name, heir) = (unique_name(PREFIX), writer::new_id());
    let mark = match bookmark.hand_over(saved.size, &heir).await {
        Ok(mark) => mark,
        Err(failure) => return do_without(saved, cluster, failure),
    };
    // A recovery loses only the end of the log. This shows that none came before the mark, so a
    // volume that still has the mark also has all writes.
    writer.confirm().await?;
    let begin = BeginFill::new(FillKind::Restore, &heir, &saved.image_id());
    let (replaces, keep_as) = (Some(writer.id.clone()), Some(name.clone()));
    match cluster.begin_fill(&writer.volume, BeginFill { replaces, keep_as, ..begin }).await {
        Ok(Some(volume)) if Bookmark::is_on(&volume, &mark) => writer.id = heir,
        Ok(_) => {
            return Err(Failure::new(Conflict, "the volume may have lost writes of the restore")
                .hint("repeat the command"));
        }
        Err(failure) => return do_without(saved, cluster, failure),
    }
    let proven = prove(saved, image, (&here, &name), cluster).await;
    proven.or_else(|failure| do_without(saved, cluster, failure))
}

/// Whether a job has made this backup, or another one of its volume.
async fn has_job(BackupImage { repository, backup, .. }: &BackupImage) -> bool {
    let listing = repository.list(repository.directory_of(backup));
    backup.by_job || listing.await.is_ok_and(|all| all.backups.iter().any(|it| it.by_job))
}

/// Labels the snapshot `name` in the cluster `here`, and deletes those of killed runs.
async fn prove(
    saved: &SavedVolume,
    BackupImage { repository, backup, .. }: &BackupImage,
    (here, name): (&str, &str),
    cluster: &ManagedCluster,
) -> Result<(), Failure> {
    for snapshot in cluster.snapshots(&saved.name).await? {
        if snapshot.name == name && snapshot.size == saved.size {
            let proof = repository.proof_of_base(backup.id, &identity_of(here, &snapshot));
            let labels = [(BACKUP_LABEL, repository.id()), (PROOF_LABEL, proof)];
            let labels = labels.map(|(label, id)| (label.to_owned(), Some(id.to_string())));
            cluster.label_snapshot(&snapshot, labels.into()).await?;
        } else if snapshot.name.starts_with(PREFIX) && !snapshot.labels.contains_key(PROOF_LABEL) {
            cluster.discard(&snapshot, false).await;
        }
    }
    Ok(())
}

fn do_without(
    saved: &SavedVolume,
    cluster: &ManagedCluster,
    failure: Failure,
) -> Result<(), Failure> {
    if failure.kind() == Unavailable {
        return Err(failure);
    }
    let (name, why) = (human::name(&saved.name), failure.without_notes());
    cluster.progress.warn(&format!("note: the next backup of {name} reads all its data: {why}"));
    Ok(())
}
