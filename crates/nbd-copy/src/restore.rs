//! Creates the volumes of a backup, and imports their data.
//!
//! - `saved`: finds the volumes in a repository or a directory of images.
//! - `groups`: keeps the backups of a group together, or warns.
//! - `volume`: plans and carries out the restore of one volume.
//! - `refill`: writes what differs into an existing volume.
//! - `bookmark`: records the progress for the next run.
//! - `base`: leaves a snapshot for the next backup.

mod base;
mod bookmark;
mod groups;
mod refill;
pub(crate) mod saved;
pub(crate) mod volume;

use std::path::PathBuf;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use nbd_backup::{Backup, Id, Leases, Repository};

use self::saved::{Image, SavedVolume};
use self::volume::{Applied, Restore, Step};
use super::failure::Failure;
use super::failure::FailureKind::{Conflict, Other, Unavailable};
use super::fill::Rival;
use super::repository::with_leases;
use super::{
    BackupChoice, BackupImage, Call, FailedVolumes, ManagedCluster, Outcome, Progress, Zeroed,
};
use crate::human;

/// What to restore.
#[derive(Debug, Clone, Default)]
pub struct Options {
    /// A directory of images, or what messages call the repository.
    pub source: PathBuf,
    /// `None` if the source is a directory of images.
    pub repository: Option<Repository>,
    /// If empty, all volumes.
    pub names: Vec<String>,
    /// Only the volumes that have all these labels in their backup.
    pub labels: Vec<(String, String)>,
    /// Without names, also restore the volumes that their cluster has deleted.
    pub with_deleted: bool,
    /// Restore the only volume under this name.
    pub new_name: Option<String>,
    pub choice: BackupChoice,
    /// Replace existing volumes that differ from the backup.
    pub overwrite: bool,
    /// Keep no snapshot of the content that is replaced.
    pub discard_current: bool,
    /// Keep existing volumes, and restore only the others.
    pub skip_existing: bool,
    /// Accept an unfinished directory of images, which lacks volumes.
    pub allow_unfinished: bool,
}

/// The volume that [`run_one`] gives the content of a backup.
#[derive(Debug, Clone)]
pub struct Target {
    pub name: String,
    /// Whether it is a new volume beside the original, whose access rules it then lacks.
    pub is_copy: bool,
    /// Replace an existing volume that differs from the backup.
    pub overwrite: bool,
}

/// How far [`run_one`] has come. The volume admits no client at either point.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Milestone {
    /// The first write follows. `is_resumed` says that an earlier run has begun the fill.
    Begun { is_resumed: bool },
    /// Only the end of the fill remains. The snapshot `saved_as` has the replaced content.
    Written { saved_as: Option<String> },
}

/// Stores a [`Milestone`] for the caller's successors. Its failure stops the restore.
pub type Journal = dyn Fn(Milestone) -> BoxFuture<'static, Result<(), Failure>> + Send + Sync;

/// A volume that was restored, kept or verified.
#[derive(Debug)]
pub struct Report {
    pub volume: String,
    /// The backup, if it is in a repository.
    pub id: Option<Id>,
    /// Whether an existing volume has stayed as it was.
    pub is_kept: bool,
    /// The name of the snapshot that has the replaced content.
    pub saved_as: Option<String>,
    pub zeroed: Vec<Zeroed>,
}

/// Creates the volumes of a backup.
pub fn run<'a>(options: &'a Options, cluster: &'a ManagedCluster) -> Call<'a, Outcome<Report>> {
    cluster.progress.call(with_leases(&cluster.progress, |it| restore(options, cluster, it)))
}

/// Restores one backup. It takes the volume from an unfinished run with the same backup, because
/// a frozen process would stay attached forever. The shard then refuses the writes of that run.
pub fn run_one<'a>(
    repository: &'a Repository,
    backup: &'a Backup,
    target: &'a Target,
    journal: &'a Journal,
    cluster: &'a ManagedCluster,
) -> Call<'a, Report> {
    let progress = &cluster.progress;
    progress.call(with_leases(progress, move |leases| async move {
        let image = BackupImage::leased(repository, backup, false, &leases).await?;
        let mut saved = SavedVolume::of_backup(&target.name, image);
        saved.prepare(target.is_copy.then_some(target.name.as_str()), progress);
        let options = Options { overwrite: target.overwrite, ..Options::default() };
        let (rival, journal) = (Rival::Replace, Some(journal));
        let restore = Restore { options: &options, cluster, progress, rival, journal };
        let step = restore.plan(&saved).await?;
        if matches!(step, Step::Replace(_)) && !target.overwrite {
            return Err(Failure::new(Conflict, "the volume exists, and differs from the backup")
                .hint("choose another name with --as, or replace it with --overwrite"));
        }
        let applied = restore.apply(&saved, step).await?;
        Ok(report(saved, applied, progress))
    }))
}

/// Only reads and verifies the data of a backup.
pub fn check<'a>(options: &'a Options, progress: &'a Arc<Progress>) -> Call<'a, Outcome<Report>> {
    progress.call(with_leases(progress, move |leases| async move {
        let (mut done, mut failed) = (Vec::new(), FailedVolumes::default());
        for saved in saved::selected(options, &leases, &mut failed, progress).await? {
            progress.set_subject(&saved.name);
            match saved.verify(progress).await {
                Ok(()) => done.push(report(saved, Applied::Restored(None), progress)),
                Err(failure) => failed.add(&saved.name, failure, progress)?,
            }
        }
        Ok(Outcome { done, result: failed.check("the backup is damaged") })
    }))
}

async fn restore(
    options: &Options,
    cluster: &ManagedCluster,
    leases: Leases,
) -> Result<Outcome<Report>, Failure> {
    let (mut failed, progress) = (FailedVolumes::default(), &cluster.progress);
    let volumes = saved::selected(options, &leases, &mut failed, progress).await?;
    let restore = Restore { options, cluster, progress, rival: Rival::Yield, journal: None };
    let (mut steps, repository) = (Vec::new(), options.repository.as_ref());
    for saved in volumes {
        progress.set_subject(&saved.name);
        match restore.plan(&saved).await {
            Ok(step) => steps.push((saved, step)),
            // A comparison can meet damage, which must not keep the other volumes away.
            Err(failure) if failure.kind() == Other && matches!(saved.image, Image::Backup(_)) => {
                failed.add(&saved.name, failure, progress)?;
            }
            Err(failure) if failure.kind() == Unavailable => {
                cluster.add_failure(&mut failed, &saved.name, failure, repository).await?;
            }
            Err(failure) => return Err(failure),
        }
    }
    if !options.overwrite {
        refuse_replacing(&steps)?;
    }
    if options.skip_existing {
        groups::warn_of_skipped(&steps, progress);
    }
    let mut done = Vec::new();
    for (saved, step) in steps {
        progress.set_subject(&saved.name);
        match restore.apply(&saved, step).await {
            Ok(applied) => done.push(report(saved, applied, progress)),
            Err(failure) => {
                cluster.add_failure(&mut failed, &saved.name, failure, repository).await?
            }
        }
    }
    Ok(Outcome { done, result: failed.check("the restore is unfinished") })
}

/// Also tells the user of a kept volume, of the replaced content, and of damaged ranges.
fn report(saved: SavedVolume, applied: Applied, progress: &Progress) -> Report {
    let (is_kept, saved_as) = match applied {
        Applied::Restored(saved_as) => (false, saved_as),
        Applied::Kept(why) => {
            progress.info(&format!("keeping {}, which {why}", human::name(&saved.name)));
            (true, None)
        }
    };
    if let Some(name) = &saved_as {
        let export = human::name(&format!("{}@{name}", saved.name));
        progress.warn(&format!("the snapshot {export} keeps the previous content"));
    }
    let (id, zeroed) = match &saved.image {
        Image::File { .. } => (None, Vec::new()),
        Image::Backup(image) => (Some(image.id), image.report_zeroed(progress)),
    };
    Report { volume: saved.name, id, is_kept, saved_as, zeroed }
}

fn refuse_replacing(steps: &[(SavedVolume, Step)]) -> Result<(), Failure> {
    let mut failure = None;
    for (_, step) in steps {
        let Step::Replace(volume) = step else { continue };
        let first = || Failure::new(Conflict, "nothing was restored, because volumes exist");
        let note = format!("{} differs from the backup", human::name(&volume.name));
        failure = Some(failure.unwrap_or_else(first).note(note));
    }
    let hint = "--skip-existing keeps these volumes, and --overwrite replaces them";
    failure.map_or(Ok(()), |failure| Err(failure.hint(hint)))
}
