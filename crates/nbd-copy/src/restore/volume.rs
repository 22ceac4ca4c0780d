//! Plans and carries out the restore of one volume.
//!
//! A restore keeps its state in the cluster. A volume has a special description until its data is
//! complete, so a repeated restore finds its own unfinished volumes from any machine.
//!
//! To replace a volume, a restore deletes it through the control API, which refuses while clients
//! are attached. A volume with snapshots would lose them, so it is overwritten
//! instead. Without `--overwrite`, a restore replaces only a volume that still carries the claim of
//! an unfinished import.

use std::sync::Arc;
use std::time::Instant;

use nbd_access::{Labels, RULE_PREFIX, rule_labels};
use nbd_api::{CreateVolume, ResizeVolume, UpdateVolume, Volume, VolumeDetails, VolumeSettings};
use nbd_api_client::requests;
use nbd_model::limits::LABELS_MAX;

use super::saved::{Image, SavedVolume, is_copy_record};
use super::{Options, UNFINISHED};
use crate::failure::Failure;
use crate::failure::FailureKind::{Conflict, NotFound, Other, Unavailable};
use crate::managed::{DETACH_INTERVAL, DETACH_TIMEOUT, ManagedCluster, export_name};
use crate::progress::Progress;
use crate::snapshots::unique_name;
use crate::{ControlApi, claim, import, verify};
use crate::{human, standby, volume_ref};

/// Precedes the volume's own schedule in the description of an unfinished volume.
const PAUSED_SCHEDULE: &str = "; the restore has paused the snapshot schedule ";

const FENCE_HINT: &str =
    "`nbdctl volume fence` takes the volume from a device that has lost its connection";

/// What a restore does with one volume.
pub(super) enum Step {
    Create,
    /// An earlier restore has begun this volume, which had this content during the plan.
    Continue(Volume, Content),
    /// The volume differs from the backup.
    Replace(Volume),
    /// The volume equals the backup, but has no snapshot schedule.
    Schedule(Volume),
    /// The volume stays as it is, for the given reason.
    Keep(&'static str),
}

/// What a volume holds that an earlier restore has begun.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Content {
    /// The claim of an unfinished import. Only this is found without hashing the volume.
    Claimed,
    /// Only zeroes.
    Empty,
    /// The whole image. Only the description is missing.
    Complete,
    /// Data that somebody else has written.
    Foreign,
}

pub(super) struct Restore<'a> {
    pub(super) options: &'a Options,
    pub(super) cluster: &'a ManagedCluster,
    pub(super) progress: &'a Arc<Progress>,
}

/// The description of a volume while it is being restored.
fn unfinished_description(saved: &SavedVolume, schedule: Option<&str>) -> String {
    let paused = schedule.map(|it| format!("{PAUSED_SCHEDULE}{it}")).unwrap_or_default();
    format!("{UNFINISHED}{}{paused}", saved.image_id())
}

/// Fails if a restore has begun `volume` from another backup. A repository can get a newer one
/// between two runs, and the half-written volume must not pass as an existing one.
fn refuse_other_backup(saved: &SavedVolume, volume: &Volume) -> Result<(), Failure> {
    let begun = volume.description.strip_prefix(UNFINISHED).and_then(|it| it.split(';').next());
    match (begun, &saved.image) {
        (Some(id), Image::Backup(_)) if id != saved.image_id() => {
            let name = human::name(&volume.name);
            Err(Failure::new(Conflict, format!("{name} is half restored from another backup"))
                .hint(format!(
                    "restore it alone: --at {id} continues, and --overwrite starts over"
                )))
        }
        _ => Ok(()),
    }
}

fn foreign_data() -> Failure {
    Failure::new(Conflict, "the volume holds data that is not from the backup, so it was kept")
        .hint("--overwrite replaces it")
}

fn changed_meanwhile() -> Failure {
    Failure::new(Conflict, "somebody else has changed the volume during the restore")
        .hint("repeat the command to compare the volume with the backup")
}

fn is_unchanged(then: &Volume, now: &Volume) -> bool {
    now.id == then.id
        && now.branch == then.branch
        && now.created == then.created
        && now.description == then.description
}

/// Deletes `volume`. The call can be repeated after a lost response.
fn delete(api: &dyn ControlApi, volume: &Volume) -> Result<(), Failure> {
    let now = api.ask(&requests::volume(&volume.name));
    let deleted = now.and_then(|now| match is_unchanged(volume, &now) {
        true => api.send(&requests::delete_volume(&volume.name)).map(drop),
        false => Err(changed_meanwhile()),
    });
    deleted.or_else(|failure| if failure.kind() == NotFound { Ok(()) } else { Err(failure) })
}

fn still_attached() -> Failure {
    Failure::new(Conflict, "the volume has attached clients, so it was not replaced")
        .hint("detach them; `nbdctl session list` shows them")
        .hint(FENCE_HINT)
}

/// Passes on why the cluster protects a volume. Its hints name flags that a restore lacks.
fn not_replaced(refusal: Failure) -> Failure {
    let message = format!("the volume was not replaced: {}", refusal.without_notes());
    Failure::new(Conflict, message).hint(FENCE_HINT)
}

/// The schedule of `volume`, even if a restore has paused it.
fn own_schedule(volume: &Volume) -> Option<&str> {
    let paused = volume.description.split_once(PAUSED_SCHEDULE).map(|(_, schedule)| schedule);
    volume.snapshot_schedule.as_deref().or(paused)
}

/// The schedule that `volume` still has to get. Its own comes before that of the backup, because
/// another one could delete its snapshots.
fn missing_schedule<'a>(saved: &'a SavedVolume, volume: &'a Volume) -> Option<&'a str> {
    let schedule = own_schedule(volume).or(saved.settings.snapshot_schedule.as_deref());
    schedule.filter(|_| volume.snapshot_schedule.is_none())
}

/// Whether an existing volume keeps this label. The access rules of the backup may have been
/// revoked.
fn is_own_label(name: &str) -> bool {
    name.starts_with(RULE_PREFIX) || is_copy_record(name)
}

/// The labels that a restore compares and replaces.
fn plain_labels(labels: &Labels) -> impl Iterator<Item = (&String, &String)> {
    labels.iter().filter(|(name, _)| !is_own_label(name))
}

/// The labels that `volume` has after its replacement.
fn merged_labels(saved: &SavedVolume, volume: &Volume) -> Result<Labels, Failure> {
    let own = volume.labels.iter().filter(|(name, _)| is_own_label(name));
    let labels = plain_labels(&saved.settings.labels).chain(own);
    let labels = Labels::from_iter(labels.map(|(name, value)| (name.clone(), value.clone())));
    if labels.len() > LABELS_MAX {
        let message = format!(
            "the volume was not replaced: its access rules and the saved labels exceed the limit \
             of {LABELS_MAX} labels"
        );
        return Err(Failure::new(Conflict, message).hint("`nbdctl volume revoke` removes a rule"));
    }
    Ok(labels)
}

impl Restore<'_> {
    /// Decides what to do with a volume. Changes nothing.
    pub(super) async fn plan(&self, saved: &SavedVolume) -> Result<Step, Failure> {
        let Some(details) = self.cluster.details(&saved.name).await? else {
            return Ok(Step::Create);
        };
        let volume = details.volume;
        let is_alike = volume.size == saved.size
            && plain_labels(&volume.labels).eq(plain_labels(&saved.settings.labels));
        let is_begun =
            is_alike && volume.description.starts_with(&unfinished_description(saved, None));
        if is_begun {
            let content = self.content(saved, &volume).await?;
            if content != Content::Foreign {
                return Ok(Step::Continue(volume, content));
            }
        }
        if !self.options.overwrite {
            refuse_other_backup(saved, &volume)?;
        }
        if self.options.skip_existing {
            return Ok(Step::Keep("exists"));
        }
        if is_alike && volume.description == saved.settings.description {
            let content = self.cluster.attach_to_read(&volume).await?;
            if saved.equals(&content, self.progress).await? {
                return Ok(match missing_schedule(saved, &volume) {
                    None => Step::Keep("equals the backup"),
                    Some(_) if self.options.overwrite => Step::Schedule(volume),
                    Some(_) => Step::Keep("equals the backup; --overwrite adds its schedule"),
                });
            }
        }
        Ok(Step::Replace(volume))
    }

    pub(super) async fn apply(&self, saved: &SavedVolume, step: Step) -> Result<(), Failure> {
        // A damaged image or an unreachable server must not cost an existing volume.
        // A repository detects damage during the copy, so a new volume needs only one download.
        if matches!(saved.image, Image::File { .. }) || matches!(step, Step::Replace(_)) {
            saved.verify(self.progress).await?;
        }
        let common = &self.cluster.options;
        volume_ref::require_server(&common.nbd, common.retry_for).await?;
        if matches!(saved.image, Image::File { had_clients: true, .. }) {
            let name = human::name(&saved.name);
            self.progress.warn(&format!(
                "warning: {name} had attached clients during the backup; check its file system"
            ));
        }
        match &step {
            Step::Continue(volume, content) => {
                if self.resume(saved, volume, *content).await? {
                    return Ok(());
                }
                if !self.options.overwrite {
                    self.require_abandoned_import(volume).await?;
                }
                self.progress
                    .info(&format!("cannot resume {}; starting over", human::name(&saved.name)));
                self.replace(saved, volume).await
            }
            Step::Replace(volume) => {
                // Attaching proves that the NBD server belongs to the same cluster.
                drop(self.cluster.attach_to_read(volume).await?);
                self.replace(saved, volume).await
            }
            Step::Schedule(volume) => self.finish(saved, volume).await,
            Step::Create => self.create(saved, saved.settings.labels.clone(), None).await,
            Step::Keep(_) => Ok(()),
        }
    }

    async fn replace(&self, saved: &SavedVolume, volume: &Volume) -> Result<(), Failure> {
        let started_at = Instant::now();
        loop {
            // The control API deletes by name.
            let now = self.unchanged(volume).await?;
            if standby::source_of(&now.volume).is_some() {
                return Err(Failure::new(
                    Conflict,
                    "the volume is a standby, so it was not replaced",
                )
                .hint("run `nbdctl volume promote` first, or choose another name with --as"));
            }
            let labels = merged_labels(saved, &now.volume)?;
            // A session without a connection counts, because its client may be in a failover.
            if now.snapshots.count > 0 && now.sessions == 0 {
                return self.overwrite(saved, &now.volume).await;
            }
            // Snapshots prevent the deletion, but it still closes the sessions of lost clients.
            let (planned, patience) = (volume.clone(), self.cluster.options.retry_for);
            match self.cluster.retry(patience, move |api| delete(api, &planned)).await {
                Ok(()) => return self.create(saved, labels, own_schedule(&now.volume)).await,
                Err(failure) if failure.kind() != Conflict => return Err(failure),
                Err(_) if started_at.elapsed() < DETACH_TIMEOUT => {
                    tokio::time::sleep(DETACH_INTERVAL).await;
                }
                Err(_) if now.sessions > 0 => return Err(still_attached()),
                Err(failure) => return Err(not_replaced(failure)),
            }
        }
    }

    /// Restores into the existing volume, which has no clients.
    async fn overwrite(&self, saved: &SavedVolume, volume: &Volume) -> Result<(), Failure> {
        // This attach fails if a single writer holds the volume, and keeps single writers out.
        let _writer = self.cluster.attach(volume).await.map_err(|failure| {
            if failure.kind() == Other { not_replaced(failure) } else { failure }
        })?;
        let removed = plain_labels(&volume.labels)
            .filter(|(name, _)| !saved.settings.labels.contains_key(*name));
        let labels = removed.map(|(name, _)| (name.clone(), None)).collect();
        let description = Some(unfinished_description(saved, own_schedule(volume)));
        self.cluster
            .update(&volume.name, UpdateVolume { description, labels, ..Default::default() })
            .await?;
        // Together, the old and the new labels could exceed the limit of one request.
        let labels = plain_labels(&saved.settings.labels)
            .map(|(name, value)| (name.clone(), Some(value.clone())));
        // A running schedule would replace good snapshots with snapshots of incomplete data.
        let snapshot_schedule = volume.snapshot_schedule.is_some().then(|| "none".to_owned());
        let update =
            UpdateVolume { labels: labels.collect(), snapshot_schedule, ..UpdateVolume::default() };
        let mut volume = self.cluster.update(&volume.name, update).await?;
        if volume.size != saved.size {
            let request = ResizeVolume { size: saved.size, force: true };
            volume =
                self.cluster.ask(requests::resize_volume(&volume.name, &request, None)).await?;
        }
        self.fill(saved, &volume, true).await
    }

    async fn create(
        &self,
        saved: &SavedVolume,
        labels: Labels,
        schedule: Option<&str>,
    ) -> Result<(), Failure> {
        let (size, description) = (Some(saved.size), unfinished_description(saved, schedule));
        let request =
            CreateVolume { size, description, labels, ..CreateVolume::named(&saved.name) };
        // After a deletion, only this process still knows the volume's access rules and schedule.
        let create = requests::create_volume(&request, Some(&unique_name("nbdctl")));
        let volume = self.cluster.ask(create).await?;
        if rule_labels(&volume.labels).next().is_some() {
            self.progress.warn(&format!("note: restored the {}", human::rules_line(&volume)));
        }
        drop(self.cluster.attach(&volume).await?);
        self.fill(saved, &volume, false).await
    }

    /// Imports the image, and then gives the volume its real description.
    async fn fill(
        &self,
        saved: &SavedVolume,
        volume: &Volume,
        overwrite: bool,
    ) -> Result<(), Failure> {
        let Self { options, cluster, progress } = self;
        self.unchanged(volume).await?;
        let name = export_name(&saved.name)?;
        let raw = |file| import::Options::raw(file, name, overwrite);
        progress.next_copy();
        let known = Some(cluster.reference(volume));
        match &saved.image {
            Image::File { path, .. } => {
                import::write_file(&raw(path.clone()), known, cluster).await?;
            }
            Image::Backup(image) => {
                let (raw, source) = (raw(options.source.clone()), import::Source::backup(image));
                import::write(&raw, source, known, cluster).await?;
            }
        }
        self.finish(saved, volume).await
    }

    /// Sets the schedule, the limits and the real description. An earlier schedule would take a
    /// snapshot of incomplete data, and earlier limits would slow the import.
    async fn finish(&self, saved: &SavedVolume, volume: &Volume) -> Result<(), Failure> {
        let now = self.unchanged(volume).await?.volume;
        if let Some(schedule) = missing_schedule(saved, &now) {
            let snapshot_schedule = Some(schedule.to_owned());
            let update = UpdateVolume { snapshot_schedule, ..UpdateVolume::default() };
            self.add_setting(volume, update, &format!("snapshot schedule {schedule}")).await?;
        }
        // The pattern has no `..`, so a new setting cannot be forgotten here.
        let VolumeSettings {
            description,
            labels: _,
            snapshot_schedule: _,
            iops_limit,
            bandwidth_limit,
        } = &saved.settings;
        let iops_limit = iops_limit.filter(|_| now.iops_limit.is_none());
        let bandwidth_limit = bandwidth_limit.filter(|_| now.bandwidth_limit.is_none());
        if iops_limit.is_some() || bandwidth_limit.is_some() {
            let update = UpdateVolume { iops_limit, bandwidth_limit, ..UpdateVolume::default() };
            self.add_setting(volume, update, "limits").await?;
        }
        let labels = std::collections::BTreeMap::from_iter(saved.records(&now));
        if !labels.is_empty() {
            let update = UpdateVolume { labels, ..UpdateVolume::default() };
            self.add_setting(volume, update, "link to its backups").await?;
        }
        let description = Some(description.clone());
        self.cluster
            .update(&volume.name, UpdateVolume { description, ..UpdateVolume::default() })
            .await
            .map(drop)
    }

    /// Only warns after a refusal: a cluster that is too old for a setting must still get the data.
    async fn add_setting(
        &self,
        volume: &Volume,
        update: UpdateVolume,
        setting: &str,
    ) -> Result<(), Failure> {
        match self.cluster.update(&volume.name, update).await {
            Ok(_) => {}
            Err(failure) if failure.kind() == Unavailable => return Err(failure),
            Err(failure) => self.progress.warn(&format!(
                "warning: {} is restored without its {setting}: {failure}",
                human::name(&volume.name)
            )),
        }
        Ok(())
    }

    async fn content(&self, saved: &SavedVolume, volume: &Volume) -> Result<Content, Failure> {
        let content = self.cluster.attach(volume).await?;
        if claim::is_present(&content).await? {
            return Ok(Content::Claimed);
        }
        Ok(if saved.equals(&content, self.progress).await? {
            Content::Complete
        } else if verify::is_zero(&content, 0, content.size()).await? {
            Content::Empty
        } else {
            Content::Foreign
        })
    }

    /// Completes a volume that an earlier restore has begun. Returns whether that was possible.
    ///
    /// A volume that the plan has hashed is not hashed again. Data that arrived since then is safe:
    /// a complete volume is not written, and an import refuses a volume that is no longer empty.
    async fn resume(
        &self,
        saved: &SavedVolume,
        volume: &Volume,
        planned: Content,
    ) -> Result<bool, Failure> {
        self.unchanged(volume).await?;
        let is_hashed = planned != Content::Claimed;
        let content = if is_hashed { planned } else { self.content(saved, volume).await? };
        match content {
            Content::Complete => self.finish(saved, volume).await.map(|()| true),
            Content::Foreign => Ok(false),
            Content::Claimed | Content::Empty => match self.fill(saved, volume, false).await {
                // The import has no record of the data, for example on another machine.
                Err(failure) if failure.kind() == Conflict => Ok(false),
                filled => filled.map(|()| true),
            },
        }
    }

    /// Fails if the volume was replaced, rolled back or completed. The plan can be hours old.
    async fn unchanged(&self, then: &Volume) -> Result<VolumeDetails, Failure> {
        let now = self.cluster.details(&then.name).await?;
        now.filter(|now| is_unchanged(then, &now.volume)).ok_or_else(changed_meanwhile)
    }

    /// Fails unless the volume carries the claim of an import that no longer runs.
    async fn require_abandoned_import(&self, volume: &Volume) -> Result<(), Failure> {
        // An import that is still attached could complete after its claim was read.
        let started_at = Instant::now();
        while self.unchanged(volume).await?.attached.is_some_and(|clients| clients > 0) {
            if started_at.elapsed() >= DETACH_TIMEOUT {
                return Err(still_attached());
            }
            tokio::time::sleep(DETACH_INTERVAL).await;
        }
        let content = self.cluster.attach(volume).await?;
        if claim::is_present(&content).await? { Ok(()) } else { Err(foreign_data()) }
    }
}
