//! Restores into a cluster below format level 7, which cannot keep clients away.
//!
//! A volume has a special description until its data is complete, so a repeated restore finds its
//! own unfinished volumes from any machine. Without `--overwrite`, a restore replaces only a volume
//! that still carries the claim of an unfinished import.

use std::time::Instant;

use nbd_api::{CreateVolume, Labels, ResizeVolume, UpdateVolume, Volume};
use nbd_api_client::requests;

use super::{RESTORE_MARK, claim};
use crate::failure::Failure;
use crate::failure::FailureKind::{Conflict, Other};
use crate::managed::{DETACH_INTERVAL, DETACH_TIMEOUT, export_name};
use crate::restore::saved::{Image, SavedVolume};
use crate::restore::volume::{Restore, name_for_previous, not_replaced, still_attached};
use crate::snapshots::unique_name;
use crate::{human, import, verify};

/// Precedes the volume's own schedule in the description of an unfinished volume.
const PAUSED_SCHEDULE: &str = "; the restore has paused the snapshot schedule ";

/// What a volume holds that an earlier restore has begun.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Content {
    /// The claim of an unfinished import. Only this is found without hashing the volume.
    Claimed,
    /// Only zeroes.
    Empty,
    /// The whole image. Only the description is missing.
    Complete,
    /// Data that somebody else has written.
    Foreign,
}

/// The description of a volume while it is being restored.
pub(crate) fn unfinished_description(saved: &SavedVolume, schedule: Option<&str>) -> String {
    let paused = schedule.map(|it| format!("{PAUSED_SCHEDULE}{it}")).unwrap_or_default();
    format!("{RESTORE_MARK}{}{paused}", saved.image_id())
}

fn foreign_data() -> Failure {
    Failure::new(Conflict, "the volume holds data that is not from the backup, so it was kept")
        .hint("--overwrite replaces it")
}

/// The schedule of `volume`, even if a restore has paused it.
pub(crate) fn own_schedule(volume: &Volume) -> Option<&str> {
    let paused = volume.description.split_once(PAUSED_SCHEDULE).map(|(_, schedule)| schedule);
    volume.snapshot_schedule.as_deref().or(paused)
}

impl Restore<'_> {
    /// Continues an earlier restore, or else starts over.
    pub(crate) async fn continue_marked(
        &self,
        saved: &SavedVolume,
        volume: &Volume,
        content: Content,
    ) -> Result<(), Failure> {
        if self.resume(saved, volume, content).await? {
            return Ok(());
        }
        if !self.options.overwrite {
            self.require_abandoned_import(volume).await?;
        }
        self.progress.info(&format!("cannot resume {}; starting over", human::name(&saved.name)));
        // Nothing has kept clients from writing to the volume.
        let keeps = self.options.overwrite && !self.options.discard_current;
        self.replace_marked(saved, volume, keeps.then(name_for_previous).as_deref()).await
    }

    /// Restores into the existing volume. The snapshot `keep_as` gets its present content.
    pub(crate) async fn replace_marked(
        &self,
        saved: &SavedVolume,
        volume: &Volume,
        keep_as: Option<&str>,
    ) -> Result<(), Failure> {
        let started_at = Instant::now();
        // A session without a connection counts, because its client may be in a failover.
        while self.unchanged(volume).await?.sessions > 0 {
            if started_at.elapsed() >= DETACH_TIMEOUT {
                return Err(still_attached());
            }
            tokio::time::sleep(DETACH_INTERVAL).await;
        }
        // This attach fails if a single writer holds the volume, and keeps single writers out.
        let _writer = self.cluster.attach(volume).await.map_err(|failure| {
            if failure.kind() == Other { not_replaced(failure) } else { failure }
        })?;
        let name = &volume.name;
        if let Some(snapshot) = keep_as {
            self.cluster.take_snapshot(name, snapshot, Labels::new()).await.map_err(|failure| {
                failure.hint("--discard-current replaces the volume without a snapshot")
            })?;
        }
        let description = Some(unfinished_description(saved, own_schedule(volume)));
        // A running schedule would replace good snapshots with snapshots of incomplete data.
        let snapshot_schedule = volume.snapshot_schedule.is_some().then(|| "none".to_owned());
        let update = UpdateVolume { description, snapshot_schedule, ..UpdateVolume::default() };
        let mut volume = self.cluster.update(name, update).await?;
        self.replace_labels(saved, &volume).await?;
        if volume.size != saved.size {
            let request = ResizeVolume { size: saved.size, force: true };
            volume = self.cluster.ask(requests::resize_volume(name, &request, None)).await?;
        }
        self.import(saved, &volume, true).await
    }

    pub(crate) async fn create_marked(&self, saved: &SavedVolume) -> Result<(), Failure> {
        let (size, description) = (Some(saved.size), unfinished_description(saved, None));
        let labels = saved.settings.labels.clone();
        let request =
            CreateVolume { size, description, labels, ..CreateVolume::named(&saved.name) };
        let create = requests::create_volume(&request, Some(&unique_name("nbdctl")));
        let volume = self.cluster.ask(create).await?;
        self.note_rules(&volume);
        drop(self.cluster.attach(&volume).await?);
        self.import(saved, &volume, false).await
    }

    /// Imports the image, and then gives the volume its real description.
    async fn import(
        &self,
        saved: &SavedVolume,
        volume: &Volume,
        overwrite: bool,
    ) -> Result<(), Failure> {
        let Self { options, cluster, progress, .. } = self;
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

    pub(crate) async fn content(
        &self,
        saved: &SavedVolume,
        volume: &Volume,
    ) -> Result<Content, Failure> {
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
            Content::Claimed | Content::Empty => match self.import(saved, volume, false).await {
                // The import has no record of the data, for example on another machine.
                Err(failure) if failure.kind() == Conflict => Ok(false),
                filled => filled.map(|()| true),
            },
        }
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
