//! `nbdctl restore`: creates the volumes of a backup.

use std::path::{Path, PathBuf};

use clap::builder::NonEmptyStringValueParser;
use nbd_api::command::Command;
use nbd_backup::Repository;
use nbd_copy::restore::{self, Options, Report};
use nbd_copy::{ManagedCluster, Outcome};
use serde_json::{Value, json};

use super::repo::settings;
use crate::api::{ApiFlags, requests};
use crate::copying::named::Answer;
use crate::copying::{
    self, ChoiceFlags, CopyFlags, ProgressDisplay, RESUME_MESSAGE, RepositoryFlags, print_json,
};
use crate::failure::Failure;
use crate::human;
use crate::labels::Label;

/// Flags of `nbdctl restore`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
nbdctl verifies all data that it reads. Clients wait until their volume is restored. Repeat the
command to continue an interrupted restore.

If a volume exists and differs from the backup, nbdctl changes nothing, and the exit code is 3.

Examples:
  nbdctl restore s3://bucket/prod --key-file prod.key     # the newest backup of each volume
  nbdctl restore offsite db --at 2026-12-18 --as db2
  nbdctl restore s3://bucket/prod --label kubernetes/namespace=shop
  nbdctl restore /mnt/backups/monday
  nbdctl restore /mnt/backups/monday vol1 --overwrite
  nbdctl restore /mnt/backups/monday --check              # needs no cluster")]
pub(crate) struct Args {
    /// A repository by its name or location, or a directory of images.
    #[arg(value_name = "REPO|DIR")]
    source: PathBuf,

    /// The volumes to restore. Default: all that were not deleted.
    #[arg(value_name = "VOLUME")]
    names: Vec<String>,

    /// Restore only the volumes that have this label in their backup. Repeat the option to require
    /// several labels.
    #[arg(long = "label", short = 'l', value_name = "KEY=VALUE", conflicts_with = "names")]
    #[arg(visible_alias = "selector")]
    labels: Vec<Label>,

    /// Without names, also restore the volumes that were deleted before the last run of `backup`.
    #[arg(long, conflicts_with = "names")]
    with_deleted: bool,

    /// Restore the volume under this name.
    #[arg(long = "as", value_name = "NAME", value_parser = NonEmptyStringValueParser::new())]
    new_name: Option<String>,

    #[command(flatten)]
    choice: ChoiceFlags,

    /// Replace existing volumes that differ from the backup. Their snapshots and schedules stay.
    /// The snapshot before-restore-TIME keeps their content.
    #[arg(long)]
    overwrite: bool,

    /// Keep no snapshot of the content that is replaced.
    #[arg(long, requires = "overwrite")]
    discard_current: bool,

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
    common: CopyFlags,
}

pub(crate) fn run(args: &Args, api_flags: &ApiFlags) -> Result<(), Failure> {
    let progress = &ProgressDisplay::new(args.common.quiet);
    let cluster = &args.common.cluster(api_flags, None, progress)?;
    let print = |done: &[Report], action| {
        print_json(api_flags, progress, &done.iter().map(|it| entry(it, action)).collect())
    };
    copying::run(progress, RESUME_MESSAGE, async {
        let (options, source) = (&open(args, api_flags).await?, args.source.display());
        if args.check {
            let Outcome { done, result } = restore::check(options, progress).await?;
            let (printed, count) = (print(&done, "verified"), done.len() as u64);
            result?;
            progress.info(&format!("verified {} in {source}", human::counted(count, "image")));
            return printed;
        }
        let Outcome { done, result } = restore::run(options, cluster).await?;
        let kept = done.iter().filter(|report| report.is_kept).count();
        let restored = human::counted((done.len() - kept) as u64, "volume");
        progress.info(&format!("restored {restored} from {source}, and kept {kept}"));
        let printed = print(&done, "restored");
        result?;
        if let Some(repository) = options.repository.as_ref().filter(|_| args.names.is_empty()) {
            // The volumes are back, so a failure here must not fail the command.
            let _ = mention_settings(repository, args, cluster, progress).await;
        }
        printed
    })
}

/// After the loss of a cluster, nothing else would show that the new one has no jobs.
async fn mention_settings(
    repository: &Repository,
    args: &Args,
    cluster: &ManagedCluster,
    progress: &ProgressDisplay,
) -> Result<(), Failure> {
    let all = settings::read(repository).await?;
    let Some(latest) = all.iter().max_by_key(|it| it.saved) else { return Ok(()) };
    if !cluster.ask(requests::jobs().once()).await?.items.is_empty() {
        return Ok(());
    }
    let name = human::name(&latest.settings.cluster);
    progress.warn(&format!("note: this cluster has no backup job. Cluster {name} had:"));
    settings::lines(&latest.settings).iter().for_each(|line| progress.warn(&format!("  {line}")));
    let key_file = args.repository.key_file.as_deref().unwrap_or_else(|| Path::new(""));
    let command = Command::new("repo settings", &[&args.source.to_string_lossy()])
        .option("--key-file", &key_file.to_string_lossy())
        .flag("--restore", true);
    progress.warn(&format!("To put these settings back: {}", command.line(None)));
    Ok(())
}

async fn open(args: &Args, api_flags: &ApiFlags) -> Result<Options, Failure> {
    let mut options = Options {
        source: args.source.clone(),
        repository: None,
        names: args.names.clone(),
        labels: args.labels.iter().map(|it| (it.key.clone(), it.value.clone())).collect(),
        with_deleted: args.with_deleted,
        new_name: args.new_name.clone(),
        choice: args.choice.get(),
        overwrite: args.overwrite,
        discard_current: args.discard_current,
        skip_existing: args.skip_existing,
        allow_unfinished: args.allow_unfinished,
    };
    options.check()?;
    if options.has_images() {
        return Ok(options);
    }
    let (flags, source) = (&args.repository, &args.source);
    let answer = flags.ask(source, api_flags).await?;
    if matches!(answer, Answer::Known(_)) || flags.means_repository(source)? {
        options.repository = Some(flags.open_after(source, answer).await?);
    }
    Ok(options)
}

fn entry(Report { volume, id, is_kept, saved_as, zeroed }: &Report, action: &str) -> Value {
    let result = if *is_kept { "kept" } else { action };
    json!({"volume": volume, "id": id, "result": result, "zeroed": zeroed, "saved_as": saved_as})
}
