//! Backs up volumes into a repository.

use std::path::Path;
use std::time::{Duration, Instant};

use nbd_api::{LAST_BACKUP_LABEL, UpdateVolume, Volume, VolumeSettings};
use nbd_api_client::{RETRY_DELAY, requests};
use nbd_backup::store::StoreErrorKind;
use nbd_backup::{Backup, BackupOptions, BackupReport, Error, PruneOptions, Repository};
use nbd_model::Schedule;

use super::source::VolumeSource;
use super::{Selection, selected, skip, why_unfit};
use crate::backup_image::BackupImage;
use crate::endpoint::Endpoint;
use crate::failure::Failure;
use crate::failure::FailureKind::Other;
use crate::human;
use crate::managed::ManagedCluster;
use crate::repository::{as_successor, follow, prune};
use crate::{FailedVolumes, Outcome, check_complete, verify};

/// A new cluster gets its ID within this time.
const CLUSTER_ID_TIMEOUT: Duration = Duration::from_secs(10);

struct Run<'a> {
    selection: &'a Selection,
    cluster: &'a ManagedCluster,
    cluster_id: String,
    repository: &'a Repository,
    keep: Option<Schedule>,
    /// One for each volume with a new backup.
    reports: Vec<BackupReport>,
}

pub(super) async fn run(
    selection: &Selection,
    repository: &Repository,
    keep: Option<Schedule>,
    cluster: &ManagedCluster,
) -> Result<Outcome<BackupReport>, Failure> {
    let progress = &cluster.progress;
    let (volumes, missing) = selected(selection, cluster).await?;
    let cluster_id = cluster_id(cluster).await?;
    let mut run = Run { selection, cluster, cluster_id, repository, keep, reports: Vec::new() };
    let mut failed = FailedVolumes::default();
    for Volume { name, .. } in &volumes {
        match run.save(name).await {
            Ok(()) => {}
            Err(failure) if cluster.is_mismatched() => return Err(failure),
            Err(failure) => failed.add(name, failure, progress)?,
        }
    }
    let result = failed.check("remove the cause, and repeat the command");
    Ok(Outcome { done: run.reports, result: result.and_then(|()| check_complete(&missing)) })
}

/// The ID of the cluster. It is empty if the cluster has none; only their random names then tell
/// its snapshots from those of other clusters.
async fn cluster_id(cluster: &ManagedCluster) -> Result<String, Failure> {
    let started_at = Instant::now();
    loop {
        let about = cluster.ask(requests::cluster()).await?;
        match about.id {
            Some(id) => return Ok(id),
            None if started_at.elapsed() < CLUSTER_ID_TIMEOUT => {}
            None => return check_complete(&about.missing_shards).map(|()| String::new()),
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

/// Adds the way out to the failures that a repeated backup would meet again.
fn explain(error: Error) -> Failure {
    let failure = Failure::from(error.clone());
    match error {
        Error::Store(cause) if cause.kind() == StoreErrorKind::Full => {
            failure.hint("`nbdctl repo prune` deletes what failed runs have left; see its --keep")
        }
        Error::Source(_) if failure.kind() == Other => {
            failure.hint("the next run may resume the same snapshot; --restart takes a new one")
        }
        _ => failure,
    }
}

impl Run<'_> {
    /// Backs up the present content of a volume, and then applies `--keep`.
    async fn save(&mut self, name: &str) -> Result<(), Failure> {
        let (selection, progress) = (self.selection, &self.cluster.progress);
        // The list of volumes can be hours old.
        let Some(volume) = self.cluster.details(name).await?.map(|details| details.volume) else {
            progress.warn(&format!("{} was deleted", human::name(name)));
            return Ok(());
        };
        if let Some(why) = why_unfit(&volume) {
            return skip(selection, &volume, why, progress);
        }
        let settings = VolumeSettings::from(volume).into();
        let full = self.cluster.options.restart;
        let options = BackupOptions { full, ..BackupOptions::new(name, settings) };
        let mut report = self.copy(&options).await?;
        if report.resumed {
            // That was the snapshot of the interrupted run, which may be days old.
            let present = self.copy(&options).await?;
            report.read_bytes += present.read_bytes;
            report.uploaded_bytes += present.uploaded_bytes;
            report.backup = present.backup;
        }
        self.record(&report.backup).await;
        self.reports.push(report);
        if self.keep.is_some() {
            let options = PruneOptions { keep: self.keep, ..PruneOptions::default() };
            let (id, state) = (self.repository.volume_id(name), self.state_directory());
            prune(self.repository, id, name, &options, state, progress).await.map_err(
                |failure| failure.note("the backup is complete; only --keep has failed"),
            )?;
        }
        Ok(())
    }

    fn state_directory(&self) -> Option<&Path> {
        self.cluster.options.state_directory.as_deref().ok()
    }

    /// Backs up one snapshot.
    async fn copy(&self, options: &BackupOptions) -> Result<BackupReport, Failure> {
        let Self { cluster, cluster_id, repository, .. } = self;
        let (progress, name) = (&cluster.progress, human::name(&options.volume));
        let source = VolumeSource::new(cluster, cluster_id, &options.volume, repository.id());
        let (counters, started_at) = (nbd_backup::Progress::default(), Instant::now());
        let (repository, _proof) =
            as_successor(repository, repository.volume_id(&options.volume), self.state_directory());
        let backup = repository.backup(&source, options, &counters);
        let report = follow(progress, &counters, backup).await.map_err(explain)?;
        for warning in &report.warnings {
            progress.warn(&format!("warning: {name}: {warning}"));
        }
        let kind = match report.full {
            _ if report.resumed => "resumed".to_owned(),
            Some(why) => format!("read in full: {why}"),
            None => "incremental".to_owned(),
        };
        progress.info(&format!(
            "backed up {name} as of {:.0}: read {}, sent {} in {} ({kind})",
            report.backup.snapshot.created,
            human::amount(report.read_bytes),
            human::amount(report.uploaded_bytes),
            human::time(started_at.elapsed().as_secs())
        ));
        if cluster.options.verify {
            self.verify(&source, &report.backup).await?;
        }
        Ok(report)
    }

    async fn verify(&self, source: &VolumeSource<'_>, backup: &Backup) -> Result<(), Failure> {
        let progress = &self.cluster.progress;
        progress.info("verifying");
        let image = Endpoint::Backup(BackupImage::new(self.repository, backup, false));
        let snapshot = source.attach(&backup.snapshot).await?;
        let failure = match verify::is_equal(&image, &snapshot, progress).await {
            Ok(true) => return Ok(()),
            Ok(false) => Failure::new(Other, "the backup differs from its snapshot"),
            Err(error) => Failure::from(error).without_notes(),
        };
        Err(failure.hint(format!("do not rely on backup {}; make another with --full", backup.id)))
    }

    /// Tells the cluster the time of the backup, which is good even if that fails.
    async fn record(&self, Backup { volume, snapshot, .. }: &Backup) {
        let labels = [(LAST_BACKUP_LABEL.to_owned(), Some(format!("{:.0}", snapshot.created)))];
        let update = UpdateVolume { labels: labels.into(), ..UpdateVolume::default() };
        if let Err(failure) = self.cluster.update(volume, update).await {
            let name = human::name(volume);
            let warning = format!("warning: cannot set {LAST_BACKUP_LABEL} on {name}: {failure}");
            self.cluster.progress.warn(&warning);
        }
    }
}
