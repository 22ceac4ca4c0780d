//! Plans and carries out the restore of one volume.
//!
//! A restore keeps its state in the cluster. The volume's fill names the backup until the data is
//! complete, so a repeated restore finds its own unfinished volumes from any machine.
//!
//! A restore never deletes a volume. It keeps the previous content in a snapshot, and returns to
//! that content if the backup turns out to be unusable.

use std::sync::Arc;
use std::time::Instant;

use nbd_access::{Labels, RULE_PREFIX, rule_labels};
use nbd_api::{
    BeginFill, FillKind, LAST_BACKUP_LABEL, Timestamp, UpdateVolume, Volume, VolumeDetails,
    VolumeSettings,
};
use nbd_model::limits::LABELS_MAX;

use super::bookmark::Bookmark;
use super::refill::{Refill, TEMPORARY};
use super::saved::{Image, SavedVolume, is_copy_record};
use super::{Journal, Milestone, Options, base};
use crate::failure::FailureKind::{Conflict, Unavailable};
use crate::failure::{Failure, FailureCause};
use crate::fill::{self, Rival};
use crate::managed::ManagedCluster;
use crate::progress::Progress;
use crate::snapshots::unique_name;
use crate::without_fill::RESTORE_MARK;
use crate::without_fill::restore::{Content, own_schedule, unfinished_description};
use crate::{human, standby, verify, writer};

const FENCE_HINT: &str =
    "`nbdctl volume fence` takes the volume from a device that has lost its connection";

/// What a restore does with one volume.
pub(super) enum Step {
    Create,
    /// An earlier restore has begun this volume, and has given it a fill.
    Continue(Volume),
    /// An earlier restore has marked this volume, which had this content during the plan.
    ContinueMarked(Volume, Content),
    /// The volume differs from the backup. With `--overwrite`, it may not have been compared.
    Replace(Volume),
    /// The volume equals the backup, but has no snapshot schedule.
    Schedule(Volume),
    /// The volume stays as it is, for the given reason.
    Keep(&'static str),
}

/// What has become of a volume.
pub(super) enum Applied {
    /// With the name of the snapshot that has the previous content.
    Restored(Option<String>),
    /// For the given reason.
    Kept(&'static str),
}

const IS_EQUAL: &str = "equals the backup";

pub(crate) struct Restore<'a> {
    pub(crate) options: &'a Options,
    pub(crate) cluster: &'a ManagedCluster,
    pub(crate) progress: &'a Arc<Progress>,
    /// What to do about another run that still writes the same backup into the volume.
    pub(super) rival: Rival,
    pub(super) journal: Option<&'a Journal>,
}

/// Fails if a restore has begun `volume` from another backup. A repository can get a newer one
/// between two runs, and the half-written volume must not pass as an existing one.
fn refuse_other_backup(saved: &SavedVolume, volume: &Volume) -> Result<(), Failure> {
    let marked = volume.description.strip_prefix(RESTORE_MARK).and_then(|it| it.split(';').next());
    let fill = volume.fill.as_ref().filter(|fill| fill.kind == FillKind::Restore);
    match (fill.map(|fill| fill.source.as_str()).or(marked), &saved.image) {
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

fn changed_meanwhile() -> Failure {
    Failure::new(Conflict, "somebody else has changed the volume during the restore")
        .hint("repeat the command to compare the volume with the backup")
}

fn is_unchanged(then: &Volume, now: &Volume) -> bool {
    let source = |volume: &Volume| volume.fill.as_ref().map(|fill| fill.source.clone());
    now.id == then.id
        && source(now) == source(then)
        && now.branch == then.branch
        && now.created == then.created
        && now.description == then.description
}

pub(crate) fn still_attached() -> Failure {
    Failure::new(Conflict, "the volume has attached clients, so it was not replaced")
        .hint("detach them; `nbdctl session list` shows them")
        .hint(FENCE_HINT)
}

/// Passes on why the cluster protects a volume. Its hints name flags that a restore lacks.
pub(crate) fn not_replaced(refusal: Failure) -> Failure {
    let names_fence = refusal.cause() == Some(FailureCause::WriterHolds);
    let message = format!("the volume was not replaced: {}", refusal.without_notes());

    let failure = Failure::new(Conflict, message);
    if names_fence { failure } else { failure.hint(FENCE_HINT) }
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

/// The name of the snapshot that keeps what a restore replaces.
pub(crate) fn name_for_previous() -> String {
    format!("before-restore-{:.3}", Timestamp::now())
}

fn is_alike(saved: &SavedVolume, volume: &Volume) -> bool {
    volume.size == saved.size
        && plain_labels(&volume.labels).eq(plain_labels(&saved.settings.labels))
}

fn has_same_settings(saved: &SavedVolume, volume: &Volume) -> bool {
    is_alike(saved, volume) && volume.description == saved.settings.description
}

/// Refuses a volume that could not take the backup's place.
fn check_replaceable(saved: &SavedVolume, volume: &Volume) -> Result<(), Failure> {
    if standby::source_of(volume).is_some() {
        return Err(Failure::new(Conflict, "the volume is a standby, so it was not replaced")
            .hint("run `nbdctl volume promote` first, or choose another name with --as"));
    }
    let own = volume.labels.keys().filter(|name| is_own_label(name));
    if plain_labels(&saved.settings.labels).count() + own.count() > LABELS_MAX {
        let message = format!(
            "the volume was not replaced: its access rules and the saved labels exceed the limit \
             of {LABELS_MAX} labels"
        );
        return Err(Failure::new(Conflict, message).hint("`nbdctl volume revoke` removes a rule"));
    }
    Ok(())
}

impl Restore<'_> {
    /// Decides what to do with a volume. Changes nothing.
    pub(super) async fn plan(&self, saved: &SavedVolume) -> Result<Step, Failure> {
        let Some(details) = self.cluster.details(&saved.name).await? else {
            return Ok(Step::Create);
        };
        let volume = details.volume;
        if fill::is_begun(&volume, FillKind::Restore, &saved.image_id()) {
            return Ok(Step::Continue(volume));
        }
        let is_marked = volume.description.starts_with(&unfinished_description(saved, None));
        if is_marked && volume.fill.is_none() && is_alike(saved, &volume) {
            let content = self.content(saved, &volume).await?;
            if content != Content::Foreign {
                return Ok(Step::ContinueMarked(volume, content));
            }
        }
        if !self.options.overwrite {
            refuse_other_backup(saved, &volume)?;
        }
        if self.options.skip_existing {
            return Ok(Step::Keep("exists"));
        }
        // The replacement compares too, and a base snapshot spares it most of the download.
        let is_idle = details.sessions == 0 && details.holder.is_none();
        let may_have_base = details.snapshots.count > 0 && matches!(saved.image, Image::Backup(_));
        let is_replaceable = standby::source_of(&volume).is_none();
        if self.options.overwrite && is_idle && may_have_base && is_replaceable {
            return Ok(Step::Replace(volume));
        }
        self.compare(saved, volume).await
    }

    async fn compare(&self, saved: &SavedVolume, volume: Volume) -> Result<Step, Failure> {
        // A standby reads as its last complete round.
        let is_readable = volume
            .fill
            .as_ref()
            .is_none_or(|fill| fill.kind == FillKind::Standby && fill.snapshot.is_some());
        if is_readable && has_same_settings(saved, &volume) {
            let content = self.cluster.attach_to_read(&volume).await?;
            if saved.equals(&content, self.progress).await? {
                return Ok(match missing_schedule(saved, &volume) {
                    None => Step::Keep(IS_EQUAL),
                    Some(_) if self.options.overwrite => Step::Schedule(volume),
                    Some(_) => Step::Keep("equals the backup; --overwrite adds its schedule"),
                });
            }
        }
        Ok(Step::Replace(volume))
    }

    pub(super) async fn apply(&self, saved: &SavedVolume, step: Step) -> Result<Applied, Failure> {
        if let Step::Keep(why) = step {
            return Ok(Applied::Kept(why));
        }
        // Only the checksum of a whole image shows damage. A repository detects it in each read.
        if let Image::File { had_clients, .. } = saved.image {
            saved.verify(self.progress).await?;
            if had_clients {
                let name = human::name(&saved.name);
                self.progress.warn(&format!(
                    "warning: {name} had attached clients during the backup; check its file system"
                ));
            }
        }
        let common = &self.cluster.options;
        common.nbd.require(common.retry_for).await?;
        self.progress.next_copy();
        match step {
            Step::Continue(volume) | Step::Replace(volume) => {
                return self.replace(saved, &volume).await;
            }
            Step::ContinueMarked(volume, content) => {
                self.continue_marked(saved, &volume, content).await?;
            }
            Step::Schedule(volume) => self.finish(saved, &volume).await?,
            Step::Create => self.create(saved).await?,
            Step::Keep(_) => {}
        }
        Ok(Applied::Restored(None))
    }

    async fn create(&self, saved: &SavedVolume) -> Result<(), Failure> {
        let (Self { cluster, progress, .. }, started_at) = (self, Instant::now());
        let (size, labels) = (Some(saved.size), saved.settings.labels.clone());
        // Scripts wait until this description is gone.
        let description = Some(unfinished_description(saved, None));
        let begin = BeginFill::new(FillKind::Restore, &writer::new_id(), &saved.image_id());
        let begin = BeginFill { size, description, labels, ..begin };
        let Some(volume) = cluster.create_filled(&saved.name, &begin, None).await? else {
            return self.create_marked(saved).await;
        };
        self.note_rules(&volume);
        let mut bookmark = Bookmark::new(cluster, saved, &volume.labels, &begin.writer);
        let (mut writer, source) =
            (cluster.attach_filler(volume, &begin.writer).await?, saved.open()?);
        let filled = async {
            self.reach(Milestone::Begun { is_resumed: false }).await?;
            bookmark.copy(&source, &writer.endpoint).await?;
            if cluster.options.verify {
                verify::require_equal(&source, &writer.endpoint, progress).await?;
            }
            self.finish(saved, &writer.confirm().await?.volume).await?;
            self.reach(Milestone::Written { saved_as: None }).await?;
            base::leave(saved, &mut writer, &mut bookmark).await?;
            writer.end_fill(None).await
        };
        if let Err(failure) = filled.await {
            return Err(writer.explain(failure).await);
        }
        bookmark.remove().await;
        self.summarize(saved, started_at);
        Ok(())
    }

    async fn replace(&self, saved: &SavedVolume, planned: &Volume) -> Result<Applied, Failure> {
        let (cluster, started_at) = (self.cluster, Instant::now());
        let volume = self.unchanged(planned).await?.volume;
        check_replaceable(saved, &volume)?;
        let was_whole = volume.fill.is_none();
        // An import keeps no snapshot, so the volume has the last copy of what it has not reached.
        let is_last_copy = volume
            .fill
            .as_ref()
            .is_none_or(|fill| fill.kind == FillKind::Import && fill.snapshot.is_none());
        let name = match is_last_copy {
            true => name_for_previous(),
            false => unique_name(TEMPORARY),
        };
        let keeps_previous = is_last_copy && !self.options.discard_current;
        let begin = BeginFill::new(FillKind::Restore, &writer::new_id(), &saved.image_id());
        let begin = BeginFill { keep_as: Some(name.clone()), ..begin };
        let is_begun = fill::is_begun(&volume, FillKind::Restore, &saved.image_id());
        let rival = if is_begun { self.rival } else { Rival::Yield };
        let mut bookmark = Bookmark::new(cluster, saved, &volume.labels, &begin.writer);
        bookmark.inherit(saved, &volume).await;
        let writer = match cluster.fill(&volume, begin, rival).await {
            Ok(Some(writer)) => writer,
            Ok(None) => {
                return self.replace_unfilled(saved, volume, keeps_previous.then_some(name)).await;
            }
            Err(failure) if failure.kind() != Conflict || !was_whole || cluster.is_mismatched() => {
                return Err(failure);
            }
            Err(failure) => {
                let has_clients = self.unchanged(planned).await?.sessions > 0;
                return Err(if has_clients { still_attached() } else { not_replaced(failure) });
            }
        };
        let snapshots = match cluster.snapshots(&volume.name).await {
            Ok(snapshots) => snapshots,
            Err(failure) => return Err(writer.explain(failure).await),
        };
        // A resumed restore still has the snapshot of the first run.
        let kept_id = writer.volume.fill.as_ref().and_then(|fill| fill.snapshot.as_ref());
        let kept = snapshots.iter().find(|it| Some(&it.id) == kept_id).cloned();
        let kept = kept.filter(|_| keeps_previous || !was_whole);
        let mut refill =
            Refill::new(self, saved, (writer, bookmark), snapshots, (&name, !keeps_previous))?;
        let saved_as = if keeps_previous { Some(name) } else { kept.clone().map(|it| it.name) };
        let completed = async {
            self.reach(Milestone::Begun { is_resumed: is_begun }).await?;
            refill.is_in_journal = self.journal.is_some();
            self.complete(saved, &mut refill, was_whole, saved_as.as_ref()).await
        };
        let is_changed = match completed.await {
            Ok(Some(is_changed)) => is_changed,
            Ok(None) => {
                refill.tidy(false).await;
                return Ok(Applied::Kept(IS_EQUAL));
            }
            Err(failure) => return Err(give_up(&refill, was_whole, kept, failure).await),
        };
        refill.tidy(keeps_previous && is_changed).await;
        self.summarize(saved, started_at);
        Ok(Applied::Restored(saved_as.filter(|_| is_changed)))
    }

    /// Gives the volume the saved data and settings, and ends its fill. Returns whether the data
    /// has changed, or `None` if not even a setting has.
    async fn complete(
        &self,
        saved: &SavedVolume,
        refill: &mut Refill<'_>,
        was_whole: bool,
        saved_as: Option<&String>,
    ) -> Result<Option<bool>, Failure> {
        let mut may_roll_back = true;
        loop {
            let base = refill.run(may_roll_back).await?;
            let is_changed = refill.has_changed || base.is_some() || !was_whole;
            let now = refill.writer.confirm().await?.volume;
            let is_equal = !is_changed
                && has_same_settings(saved, &now)
                && missing_schedule(saved, &now).is_none();
            if !is_equal {
                self.replace_labels(saved, &now).await?;
                self.finish(saved, &now).await?;
            }
            let saved_as = saved_as.filter(|_| is_changed).cloned();
            self.reach(Milestone::Written { saved_as }).await?;
            // An interrupted run has created the volume, so it has no content to return to.
            let is_new = !was_whole && now.fill.as_ref().is_some_and(|it| it.snapshot.is_none());
            if is_new && base.is_none() {
                base::leave(saved, &mut refill.writer, &mut refill.bookmark).await?;
            }
            match refill.writer.end_fill(base.as_ref().map(|base| base.id.as_str())).await {
                Ok(_) => return Ok((!is_equal).then_some(is_changed)),
                // The snapshot has too many ancestors, or was deleted.
                Err(failure) if base.is_some() && failure.kind() != Unavailable => {}
                Err(failure) => return Err(failure),
            }
            self.reach(Milestone::Begun { is_resumed: true }).await?;
            refill.refresh().await?;
            may_roll_back = false;
        }
    }

    /// Replaces a volume that can have no fill. The snapshot `keep_as` gets its present content.
    async fn replace_unfilled(
        &self,
        saved: &SavedVolume,
        volume: Volume,
        keep_as: Option<String>,
    ) -> Result<Applied, Failure> {
        match self.compare(saved, volume).await? {
            Step::Keep(why) => Ok(Applied::Kept(why)),
            Step::Replace(volume) => {
                // Nothing returns to the previous content here, so damage must show first.
                if matches!(saved.image, Image::Backup(_)) {
                    saved.verify(self.progress).await?;
                }
                self.replace_marked(saved, &volume, keep_as.as_deref()).await?;
                Ok(Applied::Restored(keep_as))
            }
            step => Box::pin(self.apply(saved, step)).await,
        }
    }

    async fn reach(&self, milestone: Milestone) -> Result<(), Failure> {
        let Some(journal) = self.journal else { return Ok(()) };
        journal(milestone).await
    }

    fn summarize(&self, saved: &SavedVolume, started_at: Instant) {
        let title = match &saved.image {
            Image::File { path, .. } => path.display().to_string(),
            Image::Backup(image) => image.title.clone(),
        };
        let done = format!("imported {title} into {}", human::name(&saved.name));
        self.progress.info(&self.progress.summary(&done, saved.size, 0, started_at));
    }

    pub(crate) fn note_rules(&self, created: &Volume) {
        if rule_labels(&created.labels).next().is_some() {
            self.progress.warn(&format!("note: restored the {}", human::rules_line(created)));
        }
    }

    /// Gives `volume` the labels of the backup, beside its own.
    pub(crate) async fn replace_labels(
        &self,
        saved: &SavedVolume,
        volume: &Volume,
    ) -> Result<(), Failure> {
        let wanted = &saved.settings.labels;
        let lost = plain_labels(&volume.labels).filter(|(name, it)| wanted.get(*name) != Some(it));
        let lost = Vec::from_iter(lost.map(|(name, it)| human::name(&format!("{name}={it}"))));
        if !lost.is_empty() {
            let (name, lost) = (human::name(&volume.name), lost.join(", "));
            self.progress
                .warn(&format!("warning: {name} gets the labels of its backup, and loses {lost}"));
        }
        let removed = plain_labels(&volume.labels).filter(|(name, _)| !wanted.contains_key(*name));
        let set = plain_labels(wanted).filter(|(name, it)| volume.labels.get(*name) != Some(it));
        // Together, the old and the new labels could exceed the limit of one request.
        let changes: [std::collections::BTreeMap<_, _>; 2] = [
            removed.map(|(name, _)| (name.clone(), None)).collect(),
            set.map(|(name, value)| (name.clone(), Some(value.clone()))).collect(),
        ];
        for labels in changes.into_iter().filter(|labels| !labels.is_empty()) {
            let update = UpdateVolume { labels, ..UpdateVolume::default() };
            self.cluster.update(&volume.name, update).await?;
        }
        Ok(())
    }

    /// Sets the schedule, the limits and the real description. An earlier schedule would take a
    /// snapshot of incomplete data, and earlier limits would slow the import.
    pub(crate) async fn finish(&self, saved: &SavedVolume, volume: &Volume) -> Result<(), Failure> {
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
        // Health then notices if no job backs the volume up.
        if let Some(image) =
            saved.original().filter(|_| !now.labels.contains_key(LAST_BACKUP_LABEL))
        {
            let time = format!("{:.0}", image.backup.snapshot.created);
            let labels = [(LAST_BACKUP_LABEL.to_owned(), Some(time))].into();
            let update = UpdateVolume { labels, ..UpdateVolume::default() };
            self.add_setting(volume, update, "time of the last backup").await?;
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

    /// Fails if the volume was replaced, rolled back or completed. The plan can be hours old.
    pub(crate) async fn unchanged(&self, then: &Volume) -> Result<VolumeDetails, Failure> {
        let now = self.cluster.details(&then.name).await?;
        now.filter(|now| is_unchanged(then, &now.volume)).ok_or_else(changed_meanwhile)
    }
}

/// Leaves the volume in the best state after `failure`, and says which. After an outage, a repeated
/// command can continue. Any other failure would recur, so the volume gets the content of `kept`.
async fn give_up(
    refill: &Refill<'_>,
    was_whole: bool,
    kept: Option<nbd_api::Snapshot>,
    failure: Failure,
) -> Failure {
    let (writer, name) = (&refill.writer, &refill.writer.volume.name);
    // An end whose response was lost may have taken effect, and a second one would seem to succeed.
    let is_held = writer.confirm().await.is_ok();
    let ended = match kept {
        // The next attempt continues only in a volume that has stayed closed.
        _ if refill.is_in_journal && failure.kind() == Unavailable => false,
        _ if is_held && was_whole && !refill.has_changed => writer.end_fill(None).await.is_ok(),
        Some(kept) if is_held && failure.kind() != Unavailable => {
            writer.end_fill(Some(&kept.id)).await.is_ok()
        }
        _ => false,
    };
    if !ended {
        return writer.explain(failure).await;
    }
    refill.tidy(was_whole && refill.has_changed).await;
    failure.note(format!("{} has the content from before the restore", human::name(name)))
}
