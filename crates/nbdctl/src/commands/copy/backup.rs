//! `nbdctl backup`: copies volumes out of the cluster.
//!
//! - `incremental`: into a repository; `source` gives it the snapshots of a volume.
//! - `directory`: into a directory of raw images.

mod directory;
mod incremental;
mod source;

use std::path::PathBuf;
use std::sync::Arc;

use nbd_api::{DELETED_LABEL, Volume};
use nbd_model::Schedule;

use super::managed::{ManagedCluster, volume_url};
use super::progress::Progress;
use super::rate::RateLimit;
use super::repository::{RepositoryFlags, parse_keep};
use super::restore::UNFINISHED;
use super::{CopyFlags, clone};
use crate::api::{ApiFlags, ListScope, Url};
use crate::failure::{CONFLICT, Failure, NOT_FOUND};
use crate::labels::{self, Label};
use crate::{human, output, standby};

/// The size of a deleted CSI claim. A rollback rescues the claim, but keeps its label.
const EMPTIED_BYTES: u64 = 4096;

/// During a round, a standby mixes old and new data.
const IS_STANDBY: &str = "it is a standby, so back up its source";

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

A repository from `nbdctl repo init` gets the changes since its last backup, compressed and
encrypted. The snapshot stays as the base of the next backup. `nbdctl repo --help` has the settings
for S3 and the exit codes.

Without a key, a new or empty directory gets one sparse raw image for each volume. That backup is
complete once DIR/manifest.json exists. If no snapshot is possible, nbdctl copies the live volume,
and warns if it has clients.

Examples:
  nbdctl backup s3://bucket/prod --label tier=gold --keep 'daily:14 weekly:8'
  nbdctl backup /mnt/repo db --key-file prod.key --limit-rate 50MiB
  nbdctl backup /mnt/backups/monday              # raw images")]
pub(crate) struct Args {
    /// A repository, or a new or empty directory whose parent exists.
    #[arg(value_name = "REPO|DIR")]
    target: PathBuf,

    /// The volumes to back up. Default: all.
    #[arg(value_name = "VOLUME")]
    names: Vec<String>,

    /// Back up only the volumes with this label. Repeat the option to require several labels.
    #[arg(long = "label", short = 'l', value_name = "KEY=VALUE", conflicts_with = "names")]
    labels: Vec<Label>,

    /// After the backup of a volume, delete those of its backups that this schedule does not keep.
    #[arg(long, value_name = "SCHEDULE", value_parser = parse_keep)]
    keep: Option<Schedule>,

    /// Read and store all data again, instead of the changes.
    #[arg(long)]
    full: bool,

    /// Read at most this many bytes a second from the cluster, such as 50MiB.
    #[arg(long, value_name = "RATE", value_parser = RateLimit::parse)]
    pub(super) limit_rate: Option<RateLimit>,

    #[command(flatten)]
    repository: RepositoryFlags,

    #[command(flatten)]
    pub(super) common: CopyFlags,
}

impl Args {
    /// Whether this run ignores the progress of an earlier one.
    pub(super) fn starts_over(&self) -> bool {
        self.full || self.common.restart
    }

    /// Asks at a terminal before a word that was meant as a subcommand becomes a directory.
    pub(super) fn confirm_directory(&self) -> Result<(), Failure> {
        let dir = self.target.to_string_lossy();
        let question = format!(
            "nbdctl backup has no subcommands. Back up all volumes into the new directory ./{dir}?"
        );
        output::terminal::confirm(&question, !SUBCOMMANDS.contains(&&*dir) || self.target.exists())
            .map_err(|failure| failure.hint("see `nbdctl repo` and `nbdctl restore DIR --check`"))
    }
}

pub(super) async fn run(
    args: &Args,
    api_flags: &ApiFlags,
    progress: &Arc<Progress>,
) -> Result<(), Failure> {
    let cluster = ManagedCluster::new(api_flags, &args.common, progress)?;
    if args.keep.is_some() || args.full || args.repository.means_repository(&args.target)? {
        incremental::run(args, api_flags, &cluster).await
    } else {
        directory::run(args, api_flags, &cluster).await
    }
}

/// The volumes that the user asks for, and the shards that did not list theirs.
fn selected(args: &Args, cluster: &ManagedCluster<'_>) -> Result<(Vec<Volume>, Vec<u32>), Failure> {
    let mut volumes: Vec<Volume> = Vec::new();
    for name in &args.names {
        if volumes.iter().all(|volume| volume.name != *name) {
            volumes.push(cluster.client.fetch(&volume_url(name))?);
        }
    }
    let mut missing = Vec::new();
    if args.names.is_empty() {
        let url = labels::select(Url::new("/volumes"), &args.labels);
        missing = cluster.client.pages(&url, ListScope::All, |page| {
            volumes.extend(page);
            Ok(())
        })?;
    }
    // A job with a mistyped label must not succeed night after night.
    if volumes.is_empty() && missing.is_empty() && !args.labels.is_empty() {
        return Err(Failure::new(NOT_FOUND, "no volume matches --label")
            .hint("`nbdctl volume list` shows the labels"));
    }
    Ok((volumes, missing))
}

/// Why the present content of a volume must not count as its backup.
fn why_unfit(volume: &Volume) -> Option<&'static str> {
    if standby::source_of(volume).is_some() {
        Some(IS_STANDBY)
    } else if volume.labels.contains_key(DELETED_LABEL) && volume.size == EMPTIED_BYTES {
        Some("it was deleted, and only holds snapshots")
    } else if volume.description.starts_with(clone::UNFINISHED) {
        Some("it is an unfinished copy")
    } else {
        volume.description.starts_with(UNFINISHED).then_some("its restore is unfinished")
    }
}

/// Leaves out a volume. Fails if the user has named it.
fn skip(args: &Args, volume: &Volume, why: &str, progress: &Progress) -> Result<(), Failure> {
    if !args.names.is_empty() {
        return Err(refusal(why));
    }
    progress.warn(&format!("skipping {}: {why}", human::name(&volume.name)));
    Ok(())
}

fn refusal(why: &str) -> Failure {
    Failure::new(CONFLICT, format!("cannot back up the volume: {why}"))
}
