//! `nbdctl restore`: creates the volumes of a backup, and imports their data.
//!
//! - `saved`: finds the volumes in a repository or a directory of images.
//! - `volume`: plans and carries out the restore of one volume.

mod saved;
mod volume;

use std::path::PathBuf;
use std::sync::Arc;

use clap::builder::NonEmptyStringValueParser;
use serde_json::{Value, json};

use self::saved::{Image, SavedVolume};
use self::volume::{Restore, Step};
use super::backup_choice::BackupChoice;
use super::managed::{FailedVolumes, ManagedCluster};
use super::progress::Progress;
use super::repository::RepositoryFlags;
use super::{CopyFlags, print_json};
use crate::api::ApiFlags;
use crate::failure::{CONFLICT, FAILED, Failure};
use crate::human;

/// Starts the description of a volume while it is being restored.
pub(super) const UNFINISHED: &str = "Do not use: nbdctl restore is still writing image ";

/// Flags of `nbdctl restore`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
nbdctl verifies all data, and does so before it replaces a volume. Repeat the command to continue an
interrupted restore. Attach no client to a volume before it is restored.

If a volume exists and differs from the backup, nbdctl changes nothing, and the exit code is 3.

Examples:
  nbdctl restore s3://bucket/prod --key-file prod.key     # the newest backup of each volume
  nbdctl restore s3://bucket/prod db --at 2026-12-18 --as db2
  nbdctl restore /mnt/backups/monday
  nbdctl restore /mnt/backups/monday vol1 --overwrite
  nbdctl restore /mnt/backups/monday --check              # needs no cluster")]
pub(crate) struct Args {
    /// A repository, or a directory of images.
    #[arg(value_name = "REPO|DIR")]
    source: PathBuf,

    /// The volumes to restore. Default: all.
    #[arg(value_name = "VOLUME")]
    names: Vec<String>,

    /// Restore the volume under this name.
    #[arg(long = "as", value_name = "NAME", value_parser = NonEmptyStringValueParser::new())]
    new_name: Option<String>,

    #[command(flatten)]
    choice: BackupChoice,

    /// Replace existing volumes that differ from the backup. Their snapshots and schedules stay.
    #[arg(long)]
    overwrite: bool,

    /// Keep existing volumes, and restore only the others.
    #[arg(long, conflicts_with = "overwrite")]
    skip_existing: bool,

    /// Accept an unfinished directory of images, which lacks volumes.
    #[arg(long)]
    allow_unfinished: bool,

    /// Only read and verify the data.
    #[arg(long, conflicts_with_all = ["overwrite", "skip_existing", "zero_damaged"])]
    check: bool,

    #[command(flatten)]
    repository: RepositoryFlags,

    #[command(flatten)]
    pub(super) common: CopyFlags,
}

pub(super) async fn run(
    args: &Args,
    api_flags: &ApiFlags,
    progress: &Arc<Progress>,
) -> Result<(), Failure> {
    let mut failed = FailedVolumes::default();
    let volumes = saved::selected(args, &mut failed, progress).await?;
    if args.check {
        return check(args, api_flags, volumes, failed, progress).await;
    }
    let cluster = ManagedCluster::new(api_flags, &args.common, progress)?;
    let restore = Restore { args, api_flags, cluster, progress };
    let mut steps = Vec::new();
    for saved in volumes {
        match restore.plan(&saved).await {
            Ok(step) => steps.push((saved, step)),
            // A comparison can meet damage, which must not keep the other volumes away.
            Err(failure) if failure.code() == FAILED && matches!(saved.image, Image::Backup(_)) => {
                failed.add(&saved.name, failure, progress)?;
            }
            Err(failure) => return Err(failure),
        }
    }
    if !args.overwrite {
        refuse_replacing(&steps)?;
    }
    let (mut reports, mut kept) = (Vec::new(), 0);
    for (saved, step) in steps {
        if let Step::Keep(why) = step {
            progress.info(&format!("keeping {}, which {why}", human::name(&saved.name)));
            reports.push(report(&saved, "kept", progress));
            kept += 1;
        } else if let Err(failure) = restore.apply(&saved, step).await {
            if restore.cluster.is_mismatched() {
                return Err(failure);
            }
            failed.add(&saved.name, failure, progress)?;
        } else {
            reports.push(report(&saved, "restored", progress));
        }
    }
    let restored = human::counted(reports.len() as u64 - kept, "volume");
    progress.info(&format!("restored {restored} from {}, and kept {kept}", args.source.display()));
    let printed = print_json(api_flags, progress, &reports.into());
    failed.check("the restore is unfinished").and(printed)
}

async fn check(
    args: &Args,
    api_flags: &ApiFlags,
    volumes: Vec<SavedVolume>,
    mut failed: FailedVolumes,
    progress: &Arc<Progress>,
) -> Result<(), Failure> {
    let mut reports = Vec::new();
    for saved in volumes {
        match saved.verify(progress).await {
            Ok(()) => reports.push(report(&saved, "verified", progress)),
            Err(failure) => failed.add(&saved.name, failure, progress)?,
        }
    }
    let count = human::counted(reports.len() as u64, "image");
    let printed = print_json(api_flags, progress, &reports.into());
    failed.check("the backup is damaged")?;
    progress.info(&format!("verified {count} in {}", args.source.display()));
    printed
}

/// Lists the damaged ranges of a finished volume, and returns its entry in the JSON output.
fn report(saved: &SavedVolume, result: &str, progress: &Progress) -> Value {
    let (id, zeroed) = match &saved.image {
        Image::File { .. } => (None, Vec::new()),
        Image::Backup(image) => (Some(image.id), image.report_zeroed(progress)),
    };
    json!({"volume": saved.name, "id": id, "result": result, "zeroed": zeroed})
}

fn refuse_replacing(steps: &[(SavedVolume, Step)]) -> Result<(), Failure> {
    let mut failure = None;
    for (_, step) in steps {
        let Step::Replace(volume) = step else { continue };
        let first = || Failure::new(CONFLICT, "nothing was restored, because volumes exist");
        let note = format!("{} differs from the backup", human::name(&volume.name));
        failure = Some(failure.unwrap_or_else(first).note(note));
    }
    let hint = "--skip-existing keeps these volumes, and --overwrite replaces them";
    failure.map_or(Ok(()), |failure| Err(failure.hint(hint)))
}
