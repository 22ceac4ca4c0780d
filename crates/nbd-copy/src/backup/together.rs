//! Backs up several volumes into a repository as of one instant.

use std::time::Instant;

use async_trait::async_trait;
use nbd_api::{CreateSnapshotGroup, SnapshotGroup};
use nbd_api_client::requests;
use nbd_backup::{
    BackupOptions, BackupReport, GroupError, GroupSource, Member, Snapshot, SourceError, VolumeId,
    back_up_together,
};
use nbd_model::limits::SNAPSHOT_VOLUMES_MAX;

use super::identity::origin;
use super::incremental::{Run, explain};
use super::source::VolumeSource;
use super::{IS_STANDBY, Selected, refusal, skip, why_incomplete};
use crate::FailureKind::{NotFound, Other};
use crate::repository::{as_successor, follow};
use crate::snapshots::unique_name;
use crate::{Failure, ManagedCluster, human};

/// The volumes of a group.
struct Volumes<'a> {
    cluster: &'a ManagedCluster,
    parts: Vec<Part<'a>>,
}

struct Part<'a> {
    source: VolumeSource<'a>,
    directory: VolumeId,
    options: BackupOptions,
}

impl Run<'_> {
    /// Backs up one group, and then applies `--keep`. Only a complete group is reported, recorded
    /// in the cluster, or displaces older backups.
    pub(super) async fn save_together(&mut self, selected: Vec<Selected>) -> Result<(), Failure> {
        let (shared, cluster) = (self.shared, self.cluster);
        let mut found = Vec::new();
        for Selected { volume: listed, snapshot } in selected {
            if snapshot.is_some() {
                let message = "--together takes its own snapshots: name only volumes";
                return Err(Failure::invalid(message));
            }
            let volume = cluster.details(&listed.name).await?.map(|details| details.volume);
            let Some(volume) = volume.filter(|it| origin(it) == origin(&listed)) else {
                return Err(Failure::new(NotFound, "it was deleted or renamed").of(&listed.name));
            };
            // The other volumes would form a complete group, and displace the true ones.
            if let Some(why) = why_incomplete(&volume).filter(|why| *why != IS_STANDBY) {
                return Err(refusal(why).of(&volume.name));
            }
            match shared.why_unfit()(&volume) {
                Some(why) => skip(self.selection, &volume, why, &cluster.progress)
                    .map_err(|failure| failure.of(&volume.name))?,
                None => found.push(volume),
            }
            if found.len() > SNAPSHOT_VOLUMES_MAX {
                return Err(Failure::invalid(format!(
                    "a group has at most {SNAPSHOT_VOLUMES_MAX} volumes: select fewer with a label"
                )));
            }
        }
        if found.is_empty() {
            return Ok(());
        }
        let mut volumes = Volumes { cluster, parts: Vec::new() };
        for volume in &found {
            let source = shared.source(volume, cluster);
            let prepared = self.prepare(volume, None, &source).await;
            let (directory, options) = prepared.map_err(|failure| failure.of(&volume.name))?;
            volumes.parts.push(Part { source, directory, options });
        }
        let reports = self.store_group(&volumes).await?;
        for (volume, report) in found.iter().zip(&reports) {
            self.record(volume, &report.backup).await;
        }
        self.reports.extend(reports);
        for Part { source, directory, .. } in &volumes.parts {
            if let Err(failure) = self.apply_keep(source.volume, *directory).await {
                self.failed.add(&source.volume.name, failure, &cluster.progress)?;
            }
        }
        Ok(())
    }

    /// Makes the backups, and verifies them on request.
    async fn store_group(&self, volumes: &Volumes<'_>) -> Result<Vec<BackupReport>, Failure> {
        let reports = self.copy_group(volumes).await?;
        let mut needs_repair = false;
        for (part, report) in volumes.parts.iter().zip(&reports) {
            needs_repair |= self.needs_repair(&part.source, &report.backup).await?;
        }
        if !needs_repair {
            return Ok(reports);
        }
        // A new backup of only the damaged volume would show another instant.
        let reports = self.copy_group(volumes).await?;
        for (part, report) in volumes.parts.iter().zip(&reports) {
            self.verify(&part.source, &report.backup).await?;
        }
        Ok(reports)
    }

    async fn copy_group(&self, volumes: &Volumes<'_>) -> Result<Vec<BackupReport>, Failure> {
        let (progress, parts) = (&self.cluster.progress, &volumes.parts);
        let (mut holders, mut members) = (Vec::new(), Vec::new());
        for part in parts {
            holders.push(as_successor(self.repository, part.directory, self.state_directory()));
        }
        for (Part { source, options, .. }, (repository, _proof)) in parts.iter().zip(&holders) {
            members.push(Member { repository, source, options });
        }
        let (counters, started_at) = (nbd_backup::Progress::default(), Instant::now());
        progress.set_subject(&human::counted(members.len() as u64, "volume"));
        let made =
            follow(progress, &counters, back_up_together(&members, volumes, &counters)).await;
        let mut reports = made.map_err(|GroupError { member, error }| {
            let failure = explain(error).note("this run has made no complete group");
            match member.and_then(|at| parts.get(at)) {
                Some(part) => failure.of(&part.options.volume),
                None => failure,
            }
        })?;
        for (part, report) in parts.iter().zip(&mut reports) {
            self.announce(report, &part.options, started_at);
        }
        if let Some(group) = reports.first().and_then(|report| report.backup.group.as_ref()) {
            progress.info(&format!("these backups form the group {}", human::name(&group.id)));
        }
        Ok(reports)
    }
}

impl Volumes<'_> {
    async fn take_group(&self, name: &str) -> Result<SnapshotGroup, Failure> {
        let mut body = CreateSnapshotGroup { name: name.to_owned(), ..Default::default() };
        for Part { source, .. } in &self.parts {
            let volume = source.volume;
            body.labels = source.before_snapshot(name).await.map_err(|it| it.of(&volume.name))?;
            body.volumes.push(volume.name.clone());
            body.volume_ids.insert(volume.name.clone(), volume.id.clone());
        }
        let request = requests::take_snapshot_group(&body, Some(&unique_name("nbdctl")));
        self.cluster.ask(request).await
    }

    /// The snapshots in the order of the volumes, if all of them are fit for a backup.
    async fn accept(&self, group: &SnapshotGroup) -> Result<Vec<Snapshot>, Failure> {
        let mut snapshots = Vec::new();
        for Part { source, .. } in &self.parts {
            let name = &source.volume.name;
            let taken = group.snapshots.iter().find(|it| it.volume == *name).cloned();
            let missing = || Failure::new(Other, "the new group lacks its snapshot").of(name);
            let snapshot = source.introduce(taken.ok_or_else(missing)?);
            let checked = source.after_snapshot(&snapshot).await;
            // The volume's turn may be hours away.
            source.detach(&snapshot).await;
            checked.map_err(|failure| failure.of(name))?;
            snapshots.push(snapshot);
        }
        Ok(snapshots)
    }
}

#[async_trait]
impl GroupSource for Volumes<'_> {
    async fn take_snapshots(&self, name: &str) -> Result<(String, Vec<Snapshot>), SourceError> {
        let group = self.take_group(name).await?;
        let accepted = self.accept(&group).await;
        if accepted.is_err() {
            for snapshot in &group.snapshots {
                self.cluster.discard(snapshot, false).await;
            }
        }
        Ok((group.id, accepted?))
    }
}
