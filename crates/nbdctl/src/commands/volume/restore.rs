//! `nbdctl volume restore`: lets the cluster restore a volume from one of its repositories.

use clap::builder::NonEmptyStringValueParser;
use nbd_api::repository::RestoreVolume;
use nbd_copy::At;

use crate::api::requests;
use crate::commands::operation;
use crate::failure::Failure;
use crate::output::CommandContext;

pub(super) const HELP: &str = "\
Examples:
  nbdctl repo backups offsite db
  nbdctl volume restore db --repo offsite --at 2027-01-03 --as db2 --wait
  nbdctl volume restore db --repo offsite --overwrite

The cluster does the work, so this machine needs no key. Ctrl-C ends only the wait.
`nbdctl restore` reads a repository that the cluster does not know.";

#[derive(Debug, clap::Args)]
pub(super) struct Args {
    /// The name of the volume in the repository.
    volume: String,
    /// The repository, by its name in `nbdctl repo list`.
    #[arg(long, alias = "repository")]
    repo: String,
    /// Use the backup with this ID, or the newest one up to this time: 2026-12-18 (the end of that
    /// day), 2026-12-18T04:30 or 2026-12-18T04:30+01:00. The default zone is UTC.
    #[arg(long, value_name = "TIME|ID", value_parser = At::parse)]
    at: Option<At>,
    /// Restore the volume under this name.
    #[arg(long = "as", value_name = "NAME", value_parser = NonEmptyStringValueParser::new())]
    new_name: Option<String>,
    /// Replace an existing volume. The snapshot before-restore-TIME keeps its content.
    #[arg(long)]
    overwrite: bool,
    /// Show the progress until the restore ends. If it fails, the exit code is 1.
    #[arg(long)]
    wait: bool,
}

pub(super) fn run(mut context: CommandContext, args: Args) -> Result<(), Failure> {
    let Args { volume, repo, at, new_name, overwrite, wait } = args;
    let (at, backup) = match at {
        None => (None, None),
        Some(At::Time(time)) => (Some(time.to_string()), None),
        Some(At::Id(id)) => (None, Some(id.to_string())),
    };
    let body = RestoreVolume { volume, at, backup, new_name, overwrite };
    let started = context.client.send(&requests::restore_volume(&repo, &body))?;
    operation::report_started(&mut context, &started, wait)
}
