//! `nbdctl backup`: copies volumes into a repository or a directory.

use std::path::PathBuf;

use nbd_api::repository::StartBackup;
use nbd_backup::store::Location;
use nbd_backup::{Backup, BackupReport};
use nbd_copy::backup::{self, SavedVolume, Selection};
use nbd_copy::{Outcome, RateLimit};
use serde_json::{Value, json};

use super::job;
use super::operation::{self, Shown};
use crate::api::{ApiFlags, Settings, is_enrolled, requests};
use crate::copying::named::{self, Answer};
use crate::copying::{
    self, CopyFlags, KeepFlags, ProgressDisplay, RESUME_MESSAGE, RepositoryFlags, print_json,
};
use crate::failure::{FAILED, Failure, NOT_FOUND, UNAVAILABLE};
use crate::labels::Label;
use crate::output::CommandContext;
use crate::{human, output};

/// Words that other backup programs take as subcommands.
const SUBCOMMANDS: [&str; 20] = [
    "list", "ls", "show", "get", "info", "inspect", "describe", "status", "help", "check",
    "verify", "create", "start", "run", "stop", "restore", "delete", "remove", "rm", "prune",
];

/// Flags of `nbdctl backup`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
nbdctl copies a snapshot of each volume, so clients can keep writing. Repeat the command to continue
an interrupted backup.

With a name from `nbdctl repo list`, the cluster does the work, and Ctrl-C ends only the wait.

A repository gets the changes since its last backup, compressed and encrypted. The snapshot stays as
the base of the next backup. `nbdctl repo --help` has the settings for S3 and the exit codes.

With --images, a new or empty directory gets one sparse raw image for each volume. That backup is
complete once DIR/manifest.json exists. If no snapshot is possible, nbdctl copies the live volume,
and warns if it has clients.

Examples:
  nbdctl backup offsite db
  nbdctl backup s3://bucket/prod --label tier=gold --keep 'daily:14 weekly:8'
  nbdctl backup /mnt/repo db --key-file prod.key --limit-rate 50MiB
  nbdctl backup s3://bucket/prod --label app=shop --together
  nbdctl backup s3://bucket/prod db@monday       # an existing snapshot
  nbdctl backup /mnt/backups/monday --images     # raw images")]
pub(crate) struct Args {
    /// A repository by its name or location, or a new or empty directory whose parent exists.
    #[arg(value_name = "REPO|DIR")]
    target: PathBuf,

    /// The volumes to back up. VOLUME@NAME chooses a snapshot. Default: all volumes.
    #[arg(value_name = "VOLUME")]
    names: Vec<String>,

    /// Back up only the volumes with this label. Repeat the option to require several labels.
    #[arg(long = "label", short = 'l', value_name = "KEY=VALUE", conflicts_with = "names")]
    #[arg(visible_alias = "selector")]
    labels: Vec<Label>,

    /// Back up all these volumes as of one instant. Needs a repository, and at most 64 volumes.
    #[arg(long)]
    together: bool,

    #[command(flatten)]
    keep: KeepFlags,

    /// Write unencrypted raw images into a directory. This is the default if there is no key,
    /// except on a machine from `nbdctl init` or `join`.
    #[arg(long, conflicts_with_all = ["together", "full", "keep", "keep_deleted"])]
    images: bool,

    /// Read and store all data again, instead of the changes.
    #[arg(long)]
    full: bool,

    /// Read at most this many bytes a second from the cluster, such as 50MiB.
    #[arg(long, value_name = "RATE", value_parser = RateLimit::parse)]
    limit_rate: Option<RateLimit>,

    #[command(flatten)]
    repository: RepositoryFlags,

    #[command(flatten)]
    common: CopyFlags,
}

impl Args {
    /// The repository of the cluster that the target names, unless it is a directory in use.
    fn name_in_cluster(&self, api_flags: &ApiFlags) -> Result<Option<&str>, Failure> {
        let name = named::possible_name(&self.target);
        let has_images = self.target.is_dir() && !self.target.join("repository.json").exists();
        let Some(name) = name.filter(|_| !self.images && !has_images) else { return Ok(None) };
        // An outage must not turn the name into a directory of unencrypted images.
        let progress = &ProgressDisplay::new(true);
        let cluster = self.common.cluster(api_flags, None, progress)?;
        match copying::run(progress, RESUME_MESSAGE, cluster.ask(requests::repositories())) {
            Ok(page) => Ok(page.items.iter().any(|it| it.name == name).then_some(name)),
            Err(failure) if [UNAVAILABLE, FAILED].contains(&failure.code()) => Err(failure),
            // The control API of an earlier release lacks the route.
            Err(_) => Ok(None),
        }
    }

    fn ask_cluster(&self, repository: &str, api_flags: &ApiFlags) -> Result<(), Failure> {
        let request = StartBackup {
            volumes: self.names.clone(),
            labels: job::selector(self.labels.clone())?,
            together: self.together,
            full: self.full || self.common.restart,
            verify: self.common.verify,
            limit_rate: self.limit_rate.as_ref().map(RateLimit::bytes_per_second),
            ..self.keep.request()
        };
        let mut context = CommandContext::new(api_flags)?;
        let started = context.client.send(&requests::start_backup(repository, &request))?;
        let shown = if self.common.quiet { Shown::Result } else { Shown::Progress };
        operation::watch(&mut context, &started.value()?.id, shown)
    }

    /// Whether the target gets images. A mistyped path of a repository looks like such a target.
    fn wants_images(&self, api_flags: &ApiFlags) -> Result<bool, Failure> {
        let (target, dir) = (&self.target, self.target.display());
        if self.images {
            let is_directory = matches!(Location::from_path(target)?, Location::Directory(_));
            if !is_directory {
                return Err(Failure::usage("--images needs a directory"));
            }
            return Ok(true);
        }
        if self.keep.get().is_some() || self.full || self.repository.means_repository(target)? {
            return Ok(false);
        }
        if self.together {
            return Err(Failure::usage("--together needs a repository")
                .hint("create one with `nbdctl repo init`, and give its key to --key-file"));
        }
        let hint = "check the path, or add --images for unencrypted images";
        // Only the scripts of older setups rely on this default.
        if Settings::load(api_flags)?.tls.as_deref().is_some_and(is_enrolled) {
            let message = format!("there is no repository at {dir}");
            if named::as_name(target).is_some() {
                let names = "`nbdctl repo list` shows the repositories, `nbdctl repo backups NAME` \
                             their backups, and `nbdctl backup NAME VOLUME` makes one";
                return Err(Failure::new(NOT_FOUND, message).hint(names).hint(hint));
            }
            return Err(Failure::new(NOT_FOUND, message).hint(hint));
        }
        let question = format!("{dir} is no repository. Write unencrypted images there?");
        output::terminal::confirm(&question, false).map_err(|failure| failure.hint(hint))?;
        Ok(true)
    }

    /// Asks at a terminal before a word that was meant as a subcommand becomes a directory.
    fn confirm_directory(&self) -> Result<(), Failure> {
        let dir = self.target.to_string_lossy();
        let question = format!(
            "nbdctl backup has no subcommands. Back up all volumes into the new directory ./{dir}?"
        );
        output::terminal::confirm(&question, !SUBCOMMANDS.contains(&&*dir) || self.target.exists())
            .map_err(|failure| failure.hint("see `nbdctl repo` and `nbdctl restore DIR --check`"))
    }
}

pub(crate) fn run(mut args: Args, api_flags: &ApiFlags) -> Result<(), Failure> {
    if let Some(name) = args.name_in_cluster(api_flags)? {
        return args.ask_cluster(name, api_flags);
    }
    args.confirm_directory()?;
    let wants_images = args.wants_images(api_flags)?;
    args.common.restart |= args.full;
    let Args { target, names, labels, together, keep, limit_rate, repository, common, .. } = args;
    let keep = keep.get();
    let progress = &ProgressDisplay::new(common.quiet);
    let cluster = &common.cluster(api_flags, limit_rate, progress)?;
    let labels = labels.into_iter().map(|label| (label.key, label.value)).collect();
    let selection = &Selection { names, labels };
    if nbd_backup::store::looks_remote(&target) && target.is_dir() {
        progress.warn(&format!("warning: {} is a directory on this machine", target.display()));
    }
    let interrupted = match common.restart {
        true => "interrupted; to resume, repeat the command without --full and --restart",
        false => RESUME_MESSAGE,
    };
    copying::run(progress, interrupted, async {
        if wants_images {
            let saved = backup::to_directory(selection, &target, cluster).await?;
            return print_json(api_flags, progress, &saved.iter().map(image_entry).collect());
        }
        let repository = &repository.open_after(&target, Answer::Unknown).await?;
        let save = if together { backup::together_to_repository } else { backup::to_repository };
        let Outcome { done, result } = save(selection, repository, keep.as_ref(), cluster).await?;
        let count = human::counted(done.len() as u64, "volume");
        progress.info(&format!("backed up {count} to {}", target.display()));
        let printed = print_json(api_flags, progress, &done.iter().map(entry).collect());
        result?;
        printed
    })
}

fn image_entry(saved: &SavedVolume) -> Value {
    json!({"volume": saved.name, "time": saved.copied, "size": saved.size})
}

fn entry(report: &BackupReport) -> Value {
    let Backup { volume, id, snapshot, group, .. } = &report.backup;
    json!({
        "volume": volume,
        "id": id,
        "time": snapshot.created,
        "size": snapshot.size,
        "snapshot": snapshot.name,
        "group": group.as_ref().map(|group| &group.id),
        "full": report.full.is_some(),
        "resumed": report.resumed,
        "read_bytes": report.read_bytes,
        "sent_bytes": report.uploaded_bytes,
    })
}
