//! `nbdctl volume restore`: lets the cluster restore a volume from one of its repositories.

use clap::builder::NonEmptyStringValueParser;
use nbd_api::repository::{BackedUpVolume, RestoreVolume};
use nbd_api_client::ListScope;
use nbd_copy::At;

use crate::api::{requests, with_labels};
use crate::commands::operation;
use crate::failure::{Failure, NOT_FOUND};
use crate::human;
use crate::labels::Label;
use crate::output::CommandContext;

pub(super) const HELP: &str = "\
Examples:
  nbdctl repo backups offsite db
  nbdctl volume restore db --repo offsite --at 2027-01-03 --as db2 --wait
  nbdctl volume restore db --repo offsite --overwrite
  nbdctl volume restore --repo offsite -l kubernetes/namespace=shop -l kubernetes/claim=db

The cluster does the work, so this machine needs no key. Ctrl-C ends only the wait.
`nbdctl restore` reads a repository that the cluster does not know.";

#[derive(Debug, clap::Args)]
pub(super) struct Args {
    /// The name of the volume in the repository.
    #[arg(required_unless_present = "labels")]
    volume: Option<String>,
    /// Restore the one volume that has this label in its last backup. Repeat the option to require
    /// several labels.
    #[arg(long = "label", short = 'l', value_name = "KEY=VALUE", conflicts_with = "volume")]
    #[arg(visible_alias = "selector")]
    labels: Vec<Label>,
    /// The repository, by its name in `nbdctl repo list`.
    #[arg(long, alias = "repository")]
    repo: String,
    /// Use the backup with this ID, or the newest one up to this time: 2026-12-18 (the end of that
    /// day), 2026-12-18T04:30, 2026-12-18T04:30+01:00 or 2h (ago). The default zone is UTC.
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
    let Args { volume, labels, repo, at, new_name, overwrite, wait } = args;
    let volume = volume.map_or_else(|| labelled(&context, &repo, &labels), Ok)?;
    let (at, backup) = match at {
        None => (None, None),
        Some(At::Time(time)) => (Some(time.to_string()), None),
        Some(At::Id(id)) => (None, Some(id.to_string())),
    };
    let body = RestoreVolume { volume, at, backup, new_name, overwrite };
    let started = context.client.send(&requests::restore_volume(&repo, &body))?;
    operation::report_started(&mut context, &started, wait)
}

/// Never guesses: the newest volume of a claim that was created again may be empty.
fn labelled(context: &CommandContext, repo: &str, labels: &[Label]) -> Result<String, Failure> {
    let list = with_labels(requests::backed_up_volumes(repo), labels);
    let found = context.client.collect(&list, ListScope::All)?.items;
    match found.as_slice() {
        [] => Err(Failure::new(NOT_FOUND, "the repository has no volume with these labels")),
        [only] => Ok(only.volume.clone()),
        several => {
            let note = |failure: Failure, it: &BackedUpVolume| {
                let name = human::name(&it.volume);
                failure.note(format!("{name} has its last backup from {:.0}", it.last_backup))
            };
            let failure =
                Failure::usage("a restore takes one volume, but several have these labels");
            Err(several.iter().fold(failure, note).hint("name one of them instead"))
        }
    }
}
