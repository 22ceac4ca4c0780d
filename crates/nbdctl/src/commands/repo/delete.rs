//! `nbdctl repo prune`, `forget` and `unlock`: the commands that delete objects.

use nbd_backup::{Id, PruneOptions, PruneReport};
use nbd_copy::{FailedVolumes, repository};
use nbd_model::Schedule;
use serde_json::{Value, json};

use super::{ListedVolume, Selection, Target, find_volume};
use crate::api::ApiFlags;
use crate::copying::{ProgressDisplay, parse_keep, print_json};
use crate::failure::Failure;
use crate::human;
use crate::output::terminal;
use crate::user_dirs::state_directory;

/// Flags of `nbdctl repo prune`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
A rule such as daily:14 keeps the first backup of each of the last 14 days that have one. The newest
backup of a volume always stays, even if the volume was deleted.

Examples:
  nbdctl repo prune s3://bucket/prod --keep 'daily:14 weekly:8' --dry-run
  nbdctl repo prune s3://bucket/prod             # only what failed runs have left")]
pub(super) struct PruneArgs {
    #[command(flatten)]
    selection: Selection,

    /// The backups to keep: hourly:N, daily:N, weekly:N and monthly:N. Default: all.
    #[arg(long, value_name = "SCHEDULE", value_parser = parse_keep)]
    keep: Option<Schedule>,

    /// Only show what would be deleted.
    #[arg(long)]
    dry_run: bool,
}

/// Flags of `nbdctl repo forget`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
The other backups stay complete. On a terminal, nbdctl asks for confirmation.

Examples:
  nbdctl repo forget s3://bucket/prod db 5f0c2b7e9a1d4c38b6e07d21f4a9c853
  nbdctl repo forget s3://bucket/prod old-db --all")]
pub(super) struct ForgetArgs {
    #[command(flatten)]
    repository: Target,

    /// The name of the volume.
    volume: String,

    /// The backups to delete.
    #[arg(value_name = "ID", required_unless_present = "all")]
    ids: Vec<Id>,

    /// Delete all backups of the volume.
    #[arg(long, conflicts_with = "ids")]
    all: bool,

    /// Do not ask for confirmation.
    #[arg(long, short)]
    yes: bool,
}

/// Flags of `nbdctl repo unlock`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
The lock of a killed backup or prune expires after 30 minutes. This command ends the wait. Make sure
first that the run has ended. On a terminal, nbdctl asks for confirmation.

Example:
  nbdctl repo unlock s3://bucket/prod db")]
pub(super) struct UnlockArgs {
    #[command(flatten)]
    selection: Selection,

    /// Do not ask for confirmation.
    #[arg(long, short)]
    yes: bool,
}

impl PruneArgs {
    pub(super) async fn run(
        &self,
        api_flags: &ApiFlags,
        progress: &ProgressDisplay,
    ) -> Result<(), Failure> {
        let (repository, volumes) = self.selection.open().await?;
        let options = PruneOptions { keep: self.keep, dry_run: self.dry_run, ..Default::default() };
        let state = state_directory().ok();
        let (mut reports, mut failed) = (Vec::new(), FailedVolumes::default());
        for ListedVolume { id, name, .. } in &volumes {
            match repository::prune(&repository, *id, name, &options, state.as_deref(), progress)
                .await
            {
                Ok(report) => reports.push(entry(name, &report)),
                Err(failure) => failed.add(name, failure, progress)?,
            }
        }
        let printed = print_json(api_flags, progress, &reports.into());
        failed.check("the prune is unfinished")?;
        printed
    }
}

impl ForgetArgs {
    pub(super) fn confirm(&self) -> Result<(), Failure> {
        let backups = match self.all {
            true => "all backups".to_owned(),
            false => human::counted(self.ids.len() as u64, "backup"),
        };
        terminal::confirm(&format!("Delete {backups} of {}?", human::name(&self.volume)), self.yes)
    }

    pub(super) async fn run(
        &self,
        api_flags: &ApiFlags,
        progress: &ProgressDisplay,
    ) -> Result<(), Failure> {
        let repository = self.repository.open().await?;
        let id = find_volume(&repository, &repository.volumes().await?, &self.volume)?;
        let options =
            PruneOptions { forget: self.ids.clone(), forget_all: self.all, ..Default::default() };
        let (name, state) = (&self.volume, state_directory().ok());
        let report =
            repository::prune(&repository, id, name, &options, state.as_deref(), progress).await?;
        print_json(api_flags, progress, &json!([entry(name, &report)]))
    }
}

impl UnlockArgs {
    pub(super) fn confirm(&self) -> Result<(), Failure> {
        terminal::confirm("No backup or prune may still be running. Remove the locks?", self.yes)
    }

    pub(super) async fn run(
        &self,
        api_flags: &ApiFlags,
        progress: &ProgressDisplay,
    ) -> Result<(), Failure> {
        let (repository, volumes) = self.selection.open().await?;
        let mut removed = 0;
        for volume in &volumes {
            removed += repository.unlock(volume.id).await?;
        }
        progress.info(&format!("removed {}", human::counted(removed as u64, "lock")));
        print_json(api_flags, progress, &json!({"removed": removed}))
    }
}

fn entry(volume: &str, report: &PruneReport) -> Value {
    json!({
        "volume": volume,
        "deleted": Vec::from_iter(report.deleted.iter().map(|backup| backup.id)),
        "kept": report.kept,
        "deleted_bytes": report.deleted_bytes,
    })
}
