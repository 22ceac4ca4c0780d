//! `nbdctl repo prune`, `forget` and `unlock`: the commands that delete objects.

use std::collections::BTreeMap;

use jiff::tz::TimeZone;
use nbd_backup::{Backup, Id, JobFilter, PruneOptions, PruneReport, Repository, VolumeId};
use nbd_copy::{FailedVolumes, repository};
use serde_json::{Value, json};

use super::{LIST_HINT, ListedVolume, Selection, Target, find_volumes, unclear_name};
use crate::api::ApiFlags;
use crate::copying::{KeepFlags, ProgressDisplay, print_json};
use crate::failure::{CONFLICT, Failure, NOT_FOUND};
use crate::human;
use crate::output::terminal;
use crate::user_dirs::state_directory;

/// Flags of `nbdctl repo prune`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
A rule such as daily:14 keeps the first backup of each of the last 14 days that have one. The newest
backup of a volume stays, even if the volume was deleted, unless --keep-deleted is set.

The rules apply to the backups of all jobs and all clusters, unless you select some. `repo list`
shows the job and the cluster of each backup.

Examples:
  nbdctl repo prune s3://bucket/prod --keep 'daily:14 weekly:8' --dry-run
  nbdctl repo prune s3://bucket/prod --job archive --keep yearly:7
  nbdctl repo prune s3://bucket/prod             # only what failed runs have left")]
pub(super) struct PruneArgs {
    #[command(flatten)]
    selection: Selection,

    #[command(flatten)]
    keep: KeepFlags,

    /// Apply the rules only to the backups of this job, even if it was removed. Its time zone
    /// becomes the default of --time-zone.
    #[arg(long, value_name = "NAME")]
    job: Option<String>,

    /// Apply the rules only to the backups of jobs that did not record their names.
    #[arg(long, conflicts_with = "job")]
    unknown_job: bool,

    /// Apply the rules only to the backups that no job has made, such as those of a timer.
    #[arg(long, conflicts_with_all = ["job", "unknown_job"])]
    no_job: bool,

    /// Apply the rules only to the backups of the cluster with this ID.
    #[arg(long, value_name = "ID")]
    cluster_id: Option<String>,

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

    /// The name or the identity of the volume.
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
The lock or lease of a killed run expires after 30 minutes. This command ends the wait. Make sure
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
        let (repository, volumes) = self.selection.open_with(false, api_flags).await?;
        let named = self.job.clone().map(JobFilter::Named);
        let mut options = PruneOptions {
            job: named.or_else(|| self.unknown_job.then_some(JobFilter::Unknown)),
            by_job: self.no_job.then_some(false),
            cluster: self.cluster_id.clone(),
            dry_run: self.dry_run,
            ..self.keep.get().unwrap_or_default()
        };
        let is_restricted = options.job.is_some() || self.no_job || self.cluster_id.is_some();
        let mut backups = volumes.iter().flat_map(|volume| &volume.listing.backups);
        if is_restricted && !backups.any(|backup| options.sees(backup)) {
            progress.warn(
                "warning: no backup matches the given job or cluster, so none expires; \
                 `nbdctl repo list REPO` shows the job and the cluster of each backup",
            );
        }
        // Without a valid zone for each volume, nothing is deleted.
        let zones = volumes.iter().map(|volume| self.time_zone(&options, &volume.listing.backups));
        let zones = zones.collect::<Result<Vec<_>, _>>()?;
        let state = state_directory().ok();
        let (mut reports, mut failed) = (Vec::new(), FailedVolumes::default());
        for (ListedVolume { id, name, listing, .. }, zone) in volumes.iter().zip(zones) {
            options.time_zone = zone;
            if options.has_rules() {
                options.spare = listing.possible_predecessors().iter().map(|it| it.id).collect();
            }
            for backup in &options.spare {
                progress.info(&format!(
                    "{}: backup {backup} may be the last of an earlier volume with this name; \
                     it stays until the next backup, or `nbdctl repo forget`",
                    human::name(name)
                ));
            }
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

    /// The zone of `--time-zone`, or else the one that the newest backup of `--job` records.
    fn time_zone(
        &self,
        options: &PruneOptions,
        backups: &[Backup],
    ) -> Result<Option<TimeZone>, Failure> {
        if self.job.is_none() || options.time_zone.is_some() || !options.has_rules() {
            return Ok(options.time_zone.clone());
        }
        let job = backups.iter().rfind(|it| options.sees(it)).and_then(|it| it.job.as_ref());
        let Some(name) = job.and_then(|job| job.settings["time_zone"].as_str()) else {
            return Ok(None);
        };
        TimeZone::get(name).map(Some).map_err(|_| {
            let message = format!("nothing was deleted: this machine lacks the time zone {name:?}");
            Failure::new(NOT_FOUND, message)
                .hint("the job counts its days in that zone; install tzdata, or give --time-zone")
        })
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
        let repository = self.repository.open(api_flags).await?;
        let (name, state, mut reports) = (&self.volume, state_directory().ok(), Vec::new());
        for (volume, forget) in self.find(&repository).await? {
            let options = PruneOptions { forget, forget_all: self.all, ..Default::default() };
            let pruned =
                repository::prune(&repository, volume, name, &options, state.as_deref(), progress);
            reports.push(entry(name, &pruned.await?));
        }
        print_json(api_flags, progress, &reports.into())
    }

    /// The volumes that lose backups, each with the IDs of these.
    async fn find(&self, repository: &Repository) -> Result<BTreeMap<VolumeId, Vec<Id>>, Failure> {
        let (all, name) = (repository.volumes().await?, &self.volume);
        let mut volumes = find_volumes(&mut repository.catalog().await?, &all, name).await?;
        if !self.all && volumes.len() > 1 {
            let mut found = BTreeMap::<_, Vec<_>>::new();
            for id in &self.ids {
                let volume = repository.locate(*id).await?;
                let Some(volume) = volume.filter(|it| volumes.iter().any(|(id, _)| id == it))
                else {
                    let message = format!("the volume has no backup {id}");
                    return Err(Failure::new(NOT_FOUND, message).hint(LIST_HINT));
                };
                found.entry(volume).or_default().push(*id);
            }
            return Ok(found);
        }
        // A name that is ambiguous or out of date must not cost another volume all its backups.
        if self.all && (volumes.len() > 1 || volumes[0].1 != *name) {
            return Err(unclear_name(name, &volumes));
        }
        if self.all {
            let listing = repository.list(volumes[0].0).await?;
            if listing.backups.last().is_some_and(|it| listing.namesake_of(it).is_some()) {
                let message =
                    format!("nothing was deleted: {name:?} has backups of an earlier volume too");
                return Err(Failure::new(CONFLICT, message)
                    .hint("give the IDs of the backups; `nbdctl repo list REPO` shows them"));
            }
        }
        Ok([(volumes.remove(0).0, self.ids.clone())].into())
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
        let (repository, volumes) = self.selection.open(api_flags).await?;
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
