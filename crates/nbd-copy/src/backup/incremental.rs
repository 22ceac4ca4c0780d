//! Backs up volumes into a repository.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::{Mutex, OnceLock};
use std::time::{Duration, Instant};

use nbd_api::copies::NO_BACKUP_LABEL;
use nbd_api::{CopyKind, LAST_BACKUP_LABEL, Labels, UpdateVolume, Volume, VolumeSettings};
use nbd_api_client::{RETRY_DELAY, requests};
use nbd_backup::store::StoreErrorKind;
use nbd_backup::{
    Backup, BackupOptions, BackupReport, Error, Homes, LiveVolume, PruneOptions, Repository,
    VolumeId,
};

use super::identity::{RESTORED_LABEL, live, origin, restored};
use super::source::VolumeSource;
use super::{JobRules, Selected, Selection, WhyUnfit, selected, skip, why_incomplete, why_unfit};
use crate::backup_image::BackupImage;
use crate::endpoint::Endpoint;
use crate::engine::lock;
use crate::failure::FailureKind::{NotAllowed, NotFound, Other, Unavailable};
use crate::failure::{Failure, FailureCause};
use crate::human;
use crate::managed::ManagedCluster;
use crate::repository::{as_successor, follow, prune};
use crate::{FailedVolumes, Outcome, check_complete, manifest, verify};

/// A new cluster gets its ID within this time.
const CLUSTER_ID_TIMEOUT: Duration = Duration::from_secs(10);

/// What is found out once for all volumes, so that the time grows only with their number.
#[derive(Debug)]
pub(super) struct Shared<'a> {
    cluster_id: String,
    pub(super) repository: &'a Repository,
    keep: Option<&'a PruneOptions>,
    /// Set if the cluster makes the backups by itself.
    job: Option<&'a JobRules>,
    homes: Homes<'a>,
    /// All volumes of the cluster, once a restored volume has needed them.
    all: OnceLock<Vec<LiveVolume>>,
    /// The shards for which a backup has waited in vain.
    silent_shards: Mutex<BTreeSet<u32>>,
}

/// Backs up one volume after the other.
pub(super) struct Run<'a> {
    pub(super) shared: &'a Shared<'a>,
    pub(super) selection: &'a Selection,
    pub(super) cluster: &'a ManagedCluster,
    pub(super) repository: &'a Repository,
    /// The list of [`Shared`], as it was when the present volume got its directory.
    all: Option<&'a [LiveVolume]>,
    /// One for each volume with a new backup.
    pub(super) reports: Vec<BackupReport>,
    pub(super) failed: FailedVolumes,
    /// The volumes that have left the job, once the deletions are recorded.
    pub(super) left: Option<Vec<Volume>>,
}

pub(super) async fn run(
    selection: &Selection,
    repository: &Repository,
    keep: Option<&PruneOptions>,
    together: bool,
    cluster: &ManagedCluster,
) -> Result<Outcome<BackupReport>, Failure> {
    let mut failed = FailedVolumes::default();
    let (mut volumes, mut missing) = selected(selection, cluster, &mut failed).await?;
    let started_at = Instant::now();
    // A shard may only be electing its leader.
    while !missing.is_empty() && started_at.elapsed() < cluster.options.retry_for {
        tokio::time::sleep(RETRY_DELAY).await;
        (volumes, missing) = selected(selection, cluster, &mut failed).await?;
    }
    let shared = Shared::new(repository, keep, None, cluster).await?;
    let mut run = Run { failed, ..shared.run(selection, cluster) };
    if together {
        // A group that lacks a volume would look complete.
        check_complete(&missing)?;
        run.failed.check("--together needs all volumes, so nothing was backed up")?;
        run.save_together(volumes).await?;
    } else {
        for selected in volumes {
            let name = selected.volume.name.clone();
            let Err(failure) = run.save(selected).await else { continue };
            cluster.add_failure(&mut run.failed, &name, failure, Some(repository)).await?;
        }
    }
    let recorded = run.record_deletions(&|_| false).await;
    let result = run.failed.check("remove the cause, and repeat the command");
    Ok(Outcome {
        done: run.reports,
        result: result.and_then(|()| check_complete(&missing)).and(recorded),
    })
}

/// The ID of the cluster. It is empty if the cluster has none; only their random names then tell
/// its snapshots from those of other clusters.
pub(crate) async fn cluster_id(cluster: &ManagedCluster) -> Result<String, Failure> {
    let started_at = Instant::now();
    loop {
        let about = cluster.ask(requests::cluster()).await?;
        match about.id {
            Some(id) => return Ok(id),
            None if started_at.elapsed() < CLUSTER_ID_TIMEOUT => {}
            None if started_at.elapsed() < cluster.options.retry_for
                && !about.missing_shards.is_empty() => {}
            None => return check_complete(&about.missing_shards).map(|()| String::new()),
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

/// Adds the way out to the failures that a repeated backup would meet again.
pub(super) fn explain(error: Error) -> Failure {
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

impl<'a> Shared<'a> {
    pub(super) async fn new(
        repository: &'a Repository,
        keep: Option<&'a PruneOptions>,
        job: Option<&'a JobRules>,
        cluster: &ManagedCluster,
    ) -> Result<Self, Failure> {
        let cluster_id = cluster_id(cluster).await?;
        let homes = Homes::new(repository, &cluster_id);
        let (all, silent_shards) = Default::default();
        Ok(Self { cluster_id, repository, keep, job, homes, all, silent_shards })
    }

    pub(super) fn run<'b>(
        &'b self,
        selection: &'b Selection,
        cluster: &'b ManagedCluster,
    ) -> Run<'b> {
        let ((all, reports, failed, left), repository) = (Default::default(), self.repository);
        Run { shared: self, selection, cluster, repository, all, reports, failed, left }
    }

    /// Whether a control API makes the backups, and another one may continue them.
    fn is_in_service(&self) -> bool {
        self.job.is_some() || self.repository.has_holder()
    }

    pub(super) fn why_unfit(&self) -> WhyUnfit {
        // Only labels say that a claim was deleted, and a project can set them.
        if self.job.is_some() { why_incomplete } else { why_unfit }
    }

    pub(super) fn source<'b>(
        &'b self,
        volume: &'b Volume,
        cluster: &'b ManagedCluster,
    ) -> VolumeSource<'b> {
        VolumeSource::new(cluster, &self.cluster_id, volume, self.repository.id(), self.why_unfit())
    }

    /// Restricts `rules` to the backups that this job, or else `nbdctl backup`, has made in this
    /// cluster. The rules for all other backups are unknown here. `labels` are the volume's.
    fn for_own_backups(&self, rules: PruneOptions, labels: &Labels) -> PruneOptions {
        PruneOptions {
            cluster: Some(self.cluster_id.clone()),
            by_job: Some(self.job.is_some()),
            job: self.job.map(JobRules::filter),
            also_keep: self.job.map(|job| job.also_keep(labels)).unwrap_or_default(),
            ..rules
        }
    }
}

impl Run<'_> {
    /// Backs up the present content of a volume or its chosen snapshot, and then applies `--keep`.
    pub(super) async fn save(&mut self, selected: Selected) -> Result<(), Failure> {
        let shard = selected.volume.shard;
        let saved = self.store_and_prune(selected).await;
        if saved.as_ref().is_err_and(|failure| failure.kind() == Unavailable) {
            lock(&self.shared.silent_shards).insert(shard);
        }
        saved
    }

    async fn store_and_prune(
        &mut self,
        Selected { volume: listed, snapshot }: Selected,
    ) -> Result<(), Failure> {
        let Self { shared, selection, cluster, repository, .. } = *self;
        let (name, progress) = (&listed.name, &cluster.progress);
        let is_silent = lock(&shared.silent_shards).contains(&listed.shard);
        if is_silent
            && let Err(failure) = cluster.send(requests::volume(name).once()).await
            && failure.kind() == Unavailable
        {
            return Err(failure);
        }
        // The list of volumes can be hours old.
        let volume = cluster.details(name).await?.map(|details| details.volume);
        let Some(volume) = volume.filter(|it| snapshot.is_none() || origin(it) == origin(&listed))
        else {
            progress.warn(&format!("{} was deleted", human::name(name)));
            return Ok(());
        };
        if let Some(why) = shared.why_unfit()(&volume) {
            return skip(selection, &volume, why, progress);
        }
        let source = shared.source(&volume, cluster);
        let report = match self.store(&volume, snapshot, &source).await {
            Ok(report) => report,
            Err(failure) => {
                let why = source.unfit.get().ok_or(failure)?;
                return skip(selection, &volume, why, progress);
            }
        };
        self.record(&volume, &report.backup).await;
        let directory = repository.directory_of(&report.backup);
        self.reports.push(report);
        self.apply_keep(&volume, directory).await
    }

    pub(super) async fn apply_keep(
        &mut self,
        volume: &Volume,
        directory: VolumeId,
    ) -> Result<(), Failure> {
        let Self { shared, cluster, repository, .. } = *self;
        let (name, progress) = (&volume.name, &cluster.progress);
        if let Some(keep) = shared.keep.filter(|keep| keep.has_rules()) {
            // A run can back up several snapshots of one volume, and reports them all.
            let reported = self.reports.iter().map(|it| &it.backup);
            let spare = reported.filter(|it| it.volume == *name).map(|it| it.id).collect();
            let rules = PruneOptions { spare, ..keep.clone() };
            let options = shared.for_own_backups(rules, &volume.labels);
            let state = self.state_directory();
            let pruned = prune(repository, directory, name, &options, state, progress).await;
            if let Err(failure) = pruned {
                let failure = failure.note("the backup is complete; only --keep has failed");
                if failure.kind() != NotAllowed {
                    return Err(failure);
                }
                // A policy that forbids deletions must not cost the other volumes their backups.
                self.failed.report(name, &failure, progress);
            }
        }
        Ok(())
    }

    /// Finds the directory of `volume`, and the options of its backup.
    pub(super) async fn prepare(
        &mut self,
        volume: &Volume,
        chosen: Option<nbd_api::Snapshot>,
        source: &VolumeSource<'_>,
    ) -> Result<(VolumeId, BackupOptions), Failure> {
        let (shared, cluster, name) = (self.shared, self.cluster, human::name(&volume.name));
        let snapshot = chosen.map(|chosen| source.introduce(chosen));
        if let Some(snapshot) = &snapshot {
            // Another cluster can have a snapshot with this name and id.
            drop(cluster.attach_to_read(volume).await?);
            source.require_whole(snapshot).await?;
        }
        let live = live(volume, self.repository.id());
        if live.restored_from.is_some()
            && shared.all.get().is_none()
            && let Some(all) = self.list_all().await?
        {
            shared.all.get_or_init(|| self.as_live(&all));
        }
        self.all = shared.all.get().map(Vec::as_slice);
        let home = shared.homes.find(&live, &source.list().await?, self.all).await?;
        if let Some((_, backup)) = restored(volume, self.repository.id())
            && let Some(last) = shared.homes.keep_unrestored(&home, backup).await?
        {
            cluster.progress.warn(&format!(
                "note: {name} was restored from an older backup of a deleted volume; the last one \
                 stays until `nbdctl repo keep REPO {last} --undo`"
            ));
        }
        if home.is_namesake {
            let note = format!("note: another volume had the name {name}; its backups count apart");
            cluster.progress.warn(&note);
        }
        if let Some(damage) = &home.unreadable {
            cluster.progress.warn(&format!("warning: {name}: {damage}; its backups start anew"));
        }
        let (directory, settings) = (home.directory, VolumeSettings::from(volume.clone()).into());
        let options = BackupOptions {
            home: Some(home),
            snapshot,
            read_back: true,
            saves_memory: shared.is_in_service(),
            by_job: shared.job.is_some(),
            job: shared.job.and_then(JobRules::named_job).cloned(),
            full: cluster.options.restart,
            ..BackupOptions::new(&volume.name, settings)
        };
        Ok((directory, options))
    }

    /// Makes a backup of `volume` in its directory, and verifies it on request.
    async fn store(
        &mut self,
        volume: &Volume,
        chosen: Option<nbd_api::Snapshot>,
        source: &VolumeSource<'_>,
    ) -> Result<BackupReport, Failure> {
        let (directory, ref options) = self.prepare(volume, chosen, source).await?;
        let mut report = self.copy(source, directory, options).await?;
        let again = async |report: &mut BackupReport| {
            let later = self.copy(source, directory, options).await?;
            report.read_bytes += later.read_bytes;
            report.uploaded_bytes += later.uploaded_bytes;
            report.found_damage |= later.found_damage;
            report.backup = later.backup;
            Ok::<_, Failure>(())
        };
        if report.resumed && !report.backup.chosen {
            // That was the snapshot of the interrupted run, which may be days old.
            again(&mut report).await?;
        }
        if self.needs_repair(source, &report.backup).await? {
            again(&mut report).await?;
            self.verify(source, &report.backup).await?;
        }
        Ok(report)
    }

    /// Verifies `backup` on request. Returns whether it has damage that another backup repairs.
    pub(super) async fn needs_repair(
        &self,
        source: &VolumeSource<'_>,
        backup: &Backup,
    ) -> Result<bool, Failure> {
        if !self.cluster.options.verify {
            return Ok(false);
        }
        let Err(failure) = self.verify(source, backup).await else { return Ok(false) };
        if failure.kind() != Other || !self.mark_all_damage(backup).await? {
            return Err(failure);
        }
        let (name, damage) = (human::name(&backup.volume), failure.without_notes());
        self.cluster.progress.warn(&format!("warning: {name}: {damage}; repairing it"));
        Ok(true)
    }

    /// All volumes of the cluster, unless a shard does not answer.
    async fn list_all(&self) -> Result<Option<Vec<Volume>>, Failure> {
        let page = self.cluster.collect(requests::volumes()).await?;
        Ok(page.missing_shards.is_empty().then_some(page.items))
    }

    fn as_live(&self, volumes: &[Volume]) -> Vec<LiveVolume> {
        volumes.iter().map(|volume| live(volume, self.repository.id())).collect()
    }

    /// The volumes that can be undeleted, unless a shard does not answer.
    async fn list_kept(&self) -> Result<Option<Vec<LiveVolume>>, Failure> {
        let page = match self.cluster.collect(requests::deleted_volumes()).await {
            // An earlier release keeps none.
            Err(failure) if failure.kind() == NotFound => return Ok(Some(Vec::new())),
            page => page?,
        };
        let kept = page.items.iter().map(|it| live(&it.volume, self.repository.id()));
        Ok(page.missing_shards.is_empty().then(|| kept.collect()))
    }

    /// Records which volumes are gone, and lets their backups expire on request. They stay while
    /// their name belongs to a volume that has left the job, and `is_uncovered`.
    pub(super) async fn record_deletions(
        &mut self,
        is_uncovered: &(dyn Fn(&Volume) -> bool + Sync),
    ) -> Result<(), Failure> {
        let shared = self.shared;
        // Clusters without an ID cannot be told apart.
        if !self.selection.names.is_empty() || shared.cluster_id.is_empty() {
            return Ok(());
        }
        let (repository, progress) = (self.repository, &self.cluster.progress);
        let recorded = async {
            let mut census = repository.census(&shared.cluster_id).await?;
            // A volume that is deleted or undeleted meanwhile must be in one of the lists.
            let Some(before) = self.list_kept().await? else { return Ok(None) };
            let Some(mut volumes) = self.list_all().await? else { return Ok(None) };
            let Some(after) = self.list_kept().await? else { return Ok(None) };
            census.add_kept([before, after].concat());
            let all = self.as_live(&volumes);
            volumes.retain(is_uncovered);
            let own = shared.for_own_backups(PruneOptions::default(), &Labels::new());
            let lapsed = census.lapsed(&self.as_live(&volumes), &own).await?;
            volumes.retain(|volume| lapsed.contains(&volume.name));
            let mut deleted = census.record(&all).await?;
            deleted.retain(|(_, name, _)| !lapsed.contains(name));
            Ok::<_, Failure>(Some((deleted, volumes)))
        };
        let recorded = recorded.await.map_err(|failure| {
            failure.note("the backups are complete; only the record of deleted volumes has failed")
        })?;
        let Some((deleted, left)) = recorded else { return Ok(()) };
        self.left = Some(left);
        let Some(time) = shared.keep.and_then(|keep| keep.keep_deleted) else { return Ok(()) };
        let rules = PruneOptions { keep_deleted: Some(time), ..PruneOptions::default() };
        // Another timer or unknown job, with another time, may be in charge of the other volumes.
        // A named job sees only its own backups, also those of a volume that has lost its labels.
        let is_named = shared.job.and_then(JobRules::named_job).is_some();
        let labels = if is_named { &[][..] } else { &self.selection.labels[..] };
        for (directory, name, settings) in deleted {
            if labels.iter().any(|(label, value)| settings.labels.get(label) != Some(value)) {
                continue;
            }
            let options = shared.for_own_backups(rules.clone(), &settings.labels);
            let state = self.state_directory();
            let pruned = prune(repository, directory, &name, &options, state, progress).await;
            // The job's next run deletes what is locked now.
            let waits = |it: &Failure| is_named && it.cause() == Some(FailureCause::Locked);
            if let Some(failure) = pruned.err().filter(|it| !waits(it)) {
                self.failed.add(&name, failure, progress)?;
            }
        }
        Ok(())
    }

    /// A control API has none, because its locks must have the same holder on each machine.
    pub(super) fn state_directory(&self) -> Option<&Path> {
        self.cluster
            .options
            .state_directory
            .as_deref()
            .ok()
            .filter(|_| !self.shared.is_in_service())
    }

    /// Backs up one snapshot.
    async fn copy(
        &self,
        source: &VolumeSource<'_>,
        directory: VolumeId,
        options: &BackupOptions,
    ) -> Result<BackupReport, Failure> {
        let (counters, started_at) = (nbd_backup::Progress::default(), Instant::now());
        let (repository, _proof) = as_successor(self.repository, directory, self.state_directory());
        self.cluster.progress.set_subject(&options.volume);
        let backup = repository.backup(source, options, &counters);
        let mut report =
            follow(&self.cluster.progress, &counters, backup).await.map_err(explain)?;
        self.announce(&mut report, options, started_at);
        Ok(report)
    }

    /// Completes the report of a new backup, and shows it.
    pub(super) fn announce(
        &self,
        report: &mut BackupReport,
        options: &BackupOptions,
        started_at: Instant,
    ) {
        report.found_damage |= options.home.as_ref().is_some_and(|home| home.unreadable.is_some());
        let (progress, name) = (&self.cluster.progress, human::name(&options.volume));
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
    }

    pub(super) async fn verify(
        &self,
        source: &VolumeSource<'_>,
        backup: &Backup,
    ) -> Result<(), Failure> {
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

    /// Reads all of `backup`, which marks each damaged pack. Returns whether there was one.
    async fn mark_all_damage(&self, backup: &Backup) -> Result<bool, Failure> {
        let image = BackupImage::new(self.repository, backup, true);
        manifest::checksum(&Endpoint::Backup(image.clone()), &self.cluster.progress).await?;
        Ok(image.has_zeroed())
    }

    /// Tells the cluster the time of the backup, which is good even if that fails.
    pub(super) async fn record(&self, volume: &Volume, backup: &Backup) {
        let (live, time) = (live(volume, self.repository.id()), backup.snapshot.created);
        let mut update = UpdateVolume::default();
        if !backup.chosen || live.last_backup < Some(time) {
            update.labels.insert(LAST_BACKUP_LABEL.to_owned(), Some(format!("{time:.0}")));
        }
        if self.shared.job.is_some() && volume.labels.contains_key(NO_BACKUP_LABEL) {
            // The volume has a job again, so its next departure must be noticed.
            update.labels.insert(NO_BACKUP_LABEL.to_owned(), None);
        }
        let age_label = CopyKind::Backup.max_age_label();
        let age = self.shared.job.and_then(|job| job.max_age.clone());
        if age.is_some() && !volume.labels.contains_key(age_label) {
            update.labels.insert(age_label.to_owned(), age);
        }
        // The original still existed. This copy must not take its place after its deletion either.
        // Without the whole list, a later run decides.
        let directory = self.repository.directory_of(backup);
        if self.all.is_some() && live.restored_from.is_some_and(|it| it != directory) {
            update.labels.insert(RESTORED_LABEL.to_owned(), None);
        }
        let volume = &volume.name;
        if let Err(failure) = self.cluster.update(volume, update).await {
            let name = human::name(volume);
            let warning = format!("warning: cannot set {LAST_BACKUP_LABEL} on {name}: {failure}");
            self.cluster.progress.warn(&warning);
        }
    }
}
