//! The volumes of a backup, in a directory of images or in a repository.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;

use nbd_access::RULE_PREFIX;
use nbd_api::claims::{KEPT_LABELS, KEPT_SCHEDULE_LABEL};
use nbd_api::kubernetes::CLAIM_LABEL;
use nbd_api::{
    CopyKind, DELETED_LABEL, LAST_BACKUP_LABEL, LAST_MIRROR_LABEL, Labels, MIRROR_LABEL,
    RESTORE_PROGRESS_LABEL, STANDBY_OF_LABEL, Volume, VolumeSettings,
};
use nbd_backup::{Backup, Deletions, Leases, Repository};
use nbd_service::units::parse_age;

use super::Options;
use super::groups::{align, warn_of_mix};
use crate::backup::identity::{RESTORED_LABEL, origin, restored_label};
use crate::backup_choice::{At, warn_of_namesake};
use crate::backup_image::BackupImage;
use crate::endpoint::Endpoint;
use crate::failure::Failure;
use crate::failure::FailureKind::{Conflict, NotFound, Other};
use crate::file::LocalFile;
use crate::manifest::{self, MANIFEST_FILE, UNFINISHED_FILE};
use crate::outcome::FailedVolumes;
use crate::progress::Progress;
use crate::remote::if_readable;
use crate::{human, verify};

/// A volume as the restore will leave it.
pub(crate) struct SavedVolume {
    pub(crate) name: String,
    pub(crate) size: u64,
    pub(crate) settings: VolumeSettings,
    pub(crate) image: Image,
    /// Whether `--as` has given it another name. It then is a new volume, like a clone.
    is_copy: bool,
}

/// The data of a saved volume.
pub(crate) enum Image {
    File { path: PathBuf, checksum: String, had_clients: bool },
    Backup(Arc<BackupImage>),
}

impl SavedVolume {
    pub(super) fn of_backup(name: &str, image: Arc<BackupImage>) -> Self {
        Self {
            name: name.to_owned(),
            size: image.backup.snapshot.size,
            settings: image.backup.settings.clone().into(),
            image: Image::Backup(image),
            is_copy: false,
        }
    }

    /// Drops the labels that the restored volume must not inherit. With a name, it becomes a copy.
    pub(super) fn prepare(&mut self, copy_name: Option<&str>, progress: &Progress) {
        // The deletion of a claim has stopped its schedule.
        let VolumeSettings { labels, snapshot_schedule, .. } = &mut self.settings;
        if labels.remove(DELETED_LABEL).is_some() && snapshot_schedule.is_none() {
            *snapshot_schedule = labels.remove(KEPT_SCHEDULE_LABEL);
        }
        labels.retain(|label, _| !KEPT_LABELS.contains(&label.as_str()));
        self.settings.labels.retain(|label, _| !is_copy_record(label));
        // Earlier releases stored and ignored an age that the cluster now refuses.
        let is_valid =
            |label: &str, age: &str| !CopyKind::is_max_age(label) || parse_age(age).is_some();
        self.settings.labels.retain(|label, value| is_valid(label, value));
        if let Some(name) = copy_name {
            (self.name, self.is_copy) = (name.to_owned(), true);
            self.settings.labels.retain(|label, _| !label.starts_with(RULE_PREFIX));
            self.settings.labels.remove(CLAIM_LABEL);
            self.leave_group(progress);
        }
    }

    /// A copy in the group of its original would fail the group's backups while it is unfinished.
    fn leave_group(&mut self, progress: &Progress) {
        let Image::Backup(image) = &self.image else { return };
        for label in image.backup.group_labels() {
            let Some(value) = self.settings.labels.remove(label) else { continue };
            let (name, label) = (human::name(&self.name), human::name(&format!("{label}={value}")));
            progress.warn(&format!(
                "note: the copy {name} lacks the label {label}, so it joins no group of backups"
            ));
        }
    }

    /// The backup in a repository, if the volume is restored under its own name.
    pub(super) fn original(&self) -> Option<&BackupImage> {
        match &self.image {
            Image::Backup(image) if !self.is_copy => Some(image),
            _ => None,
        }
    }

    /// Identifies the data.
    pub(crate) fn image_id(&self) -> String {
        match &self.image {
            Image::File { checksum, .. } => checksum.clone(),
            Image::Backup(image) => image.id.to_string(),
        }
    }

    /// The labels to set or remove, so that the next backup of `volume` continues those of the
    /// saved volume.
    pub(super) fn records(&self, volume: &Volume) -> Vec<(String, Option<String>)> {
        let Image::Backup(image) = &self.image else { return Vec::new() };
        let BackupImage { repository, backup, .. } = &**image;
        let is_original =
            backup.origin() == Some(&origin(volume)) && !volume.labels.contains_key(RESTORED_LABEL);
        if self.is_copy || is_original {
            return Vec::new();
        }
        let label =
            restored_label(volume, repository.id(), repository.directory_of(backup), backup.id);
        vec![(RESTORED_LABEL.to_owned(), Some(label))]
    }

    pub(super) fn open(&self) -> Result<Endpoint, Failure> {
        Ok(match &self.image {
            Image::File { path, .. } => Endpoint::File(Arc::new(LocalFile::open(path)?)),
            Image::Backup(image) => Endpoint::Backup(Arc::clone(image)),
        })
    }

    /// Reads all data, and fails if any is damaged.
    pub(crate) async fn verify(&self, progress: &Arc<Progress>) -> Result<(), Failure> {
        match &self.image {
            Image::Backup(image) => {
                manifest::checksum(&Endpoint::Backup(Arc::clone(image)), progress).await?;
            }
            Image::File { path, .. } => {
                if !self.equals(&self.open()?, progress).await? {
                    let path = path.display();
                    let message = format!("{path} is damaged: it does not match the manifest");
                    return Err(Failure::new(Other, message));
                }
            }
        }
        Ok(())
    }

    /// Whether `content` has the saved data.
    pub(crate) async fn equals(
        &self,
        content: &Endpoint,
        progress: &Arc<Progress>,
    ) -> Result<bool, Failure> {
        Ok(match &self.image {
            _ if content.size() != self.size => false,
            Image::File { checksum, .. } => {
                if_readable(manifest::checksum(content, progress).await)?.as_ref() == Some(checksum)
            }
            Image::Backup(image) => {
                let backup = Endpoint::Backup(Arc::clone(image));
                if_readable(verify::is_equal(&backup, content, progress).await)? == Some(true)
            }
        })
    }
}

impl Options {
    /// Whether the source is a directory of images, which may be unfinished.
    pub fn has_images(&self) -> bool {
        [MANIFEST_FILE, UNFINISHED_FILE].iter().any(|it| self.source.join(it).exists())
    }

    pub(super) fn selects(&self, labels: &Labels) -> bool {
        self.labels.iter().all(|(name, value)| labels.get(name) == Some(value))
    }

    /// Fails if the options contradict each other or the source. Needs no open repository.
    pub fn check(&self) -> Result<(), Failure> {
        if self.new_name.is_some() && self.names.len() != 1 && self.labels.is_empty() {
            return Err(Failure::invalid("--as needs the name of exactly one volume to restore"));
        }
        if self.has_images() && self.choice.is_set() {
            let dir = self.source.display();
            let message =
                format!("--at and --zero-damaged need a repository, but {dir} has images");
            return Err(Failure::invalid(message));
        }
        Ok(())
    }
}

/// Whether a label records the copies of one volume. No other may inherit it.
pub(super) fn is_copy_record(label: &str) -> bool {
    [LAST_BACKUP_LABEL, LAST_MIRROR_LABEL, RESTORED_LABEL, STANDBY_OF_LABEL].contains(&label)
        || [RESTORE_PROGRESS_LABEL, nbd_api::copies::NO_BACKUP_LABEL].contains(&label)
        || label.starts_with(MIRROR_LABEL) && label != CopyKind::Mirror.max_age_label()
}

/// The volumes that the user asks for. Those with a damaged manifest are added to `failed`.
pub(super) async fn selected(
    options: &Options,
    leases: &Leases,
    failed: &mut FailedVolumes,
    progress: &Progress,
) -> Result<Vec<SavedVolume>, Failure> {
    options.check()?;
    let mut volumes = match &options.repository {
        Some(repository) => in_repository(options, repository, leases, failed, progress).await?,
        None => in_directory(options)?,
    };
    volumes.retain(|saved| options.selects(&saved.settings.labels));
    if volumes.is_empty() && !options.labels.is_empty() {
        return Err(Failure::new(NotFound, "the backup has no volume with these labels"));
    }
    if volumes.len() > 1 && options.new_name.is_some() {
        let failure = Failure::invalid("--as needs one volume, but several have these labels");
        let note = |failure: Failure, saved: &SavedVolume| failure.note(human::name(&saved.name));
        return Err(volumes.iter().fold(failure, note).hint("name one of them instead"));
    }
    warn_of_mix(&volumes, progress);
    for saved in &mut volumes {
        let copy_name = options.new_name.as_deref().filter(|name| *name != saved.name);
        saved.prepare(copy_name, progress);
    }
    Ok(volumes)
}

async fn in_repository(
    options: &Options,
    repository: &Repository,
    leases: &Leases,
    failed: &mut FailedVolumes,
    progress: &Progress,
) -> Result<Vec<SavedVolume>, Failure> {
    let names = Vec::from_iter(BTreeSet::from_iter(options.names.iter().map(String::as_str)));
    let mut backups = match names.is_empty() {
        true => of_all_volumes(options, repository, failed, progress).await?,
        false => options.choice.require(repository, &names, progress).await?,
    };
    if backups.is_empty() {
        failed.check("nothing was restored")?;
        if options.labels.is_empty() {
            return Err(options.choice.missing("the repository"));
        }
    }
    // A backup may be from before a rename.
    let names = match names.is_empty() {
        true => Vec::from_iter(backups.iter().map(|backup| backup.volume.clone())),
        false => Vec::from_iter(names.into_iter().map(str::to_owned)),
    };
    if options.choice.at.is_none() {
        align(options, repository, &mut backups, progress).await?;
    }
    let mut volumes = Vec::new();
    for (name, backup) in names.iter().zip(backups) {
        let image = BackupImage::leased(repository, &backup, options.choice.zero_damaged, leases);
        volumes.push(SavedVolume::of_backup(name, image.await?));
    }
    Ok(volumes)
}

/// The chosen backup of each volume that existed at the chosen time. Names the others.
async fn of_all_volumes(
    options: &Options,
    repository: &Repository,
    failed: &mut FailedVolumes,
    progress: &Progress,
) -> Result<Vec<Backup>, Failure> {
    let (mut backups, mut deletions) = (Vec::new(), Deletions::new(repository));
    // The newest backups of the volumes that had none at the chosen time.
    let mut later = Vec::<Backup>::new();
    for volume in repository.volumes().await? {
        let backup = match options.choice.find(repository, volume).await {
            Ok(Some(backup)) => backup,
            Ok(None) if matches!(options.choice.at, Some(At::Time(_))) => {
                later.extend(repository.find(volume, None).await?);
                continue;
            }
            Ok(None) => continue,
            Err(failure) => {
                failed.add(&volume.to_string(), failure, progress)?;
                continue;
            }
        };
        let is_deleted = match options.choice.at {
            _ if options.with_deleted => false,
            None => deletions.since(&backup).await?.is_some(),
            Some(At::Time(time)) => deletions.since(&backup).await?.is_some_and(|it| it <= time),
            Some(At::Id(_)) => false,
        };
        if !is_deleted {
            backups.push(backup);
        } else if options.selects(&backup.settings.labels) {
            let (name, id, time) =
                (human::name(&backup.volume), backup.id, backup.snapshot.created);
            progress.warn(&format!(
                "skipping the deleted volume {name}, whose last backup is {id} of {time:.0}; \
                 name it, or add --with-deleted"
            ));
        }
    }
    backups.sort_by_key(|backup| (backup.volume.clone(), Reverse(backup.sequence)));
    backups.dedup_by(|older, newer| {
        let is_namesake = older.volume == newer.volume;
        if is_namesake {
            warn_of_namesake(&older.volume, older, progress);
        }
        is_namesake
    });
    // Other backups need no lease and no warning.
    backups.retain(|backup| options.selects(&backup.settings.labels));
    if !matches!(options.choice.at, Some(At::Id(_))) {
        for backup in &backups {
            let mixed = repository.namesake_of(backup).await?;
            for other in later.iter().filter(|it| it.volume == backup.volume).chain(&mixed) {
                warn_of_namesake(&backup.volume, other, progress);
            }
        }
    }
    Ok(backups)
}

fn in_directory(options: &Options) -> Result<Vec<SavedVolume>, Failure> {
    let dir = options.source.display();
    let mut volumes = match manifest::read_complete(&options.source)? {
        Some(volumes) => volumes,
        None => match manifest::read_unfinished(&options.source)? {
            Some(volumes) if options.allow_unfinished => volumes,
            Some(volumes) => {
                let count = human::counted(volumes.len() as u64, "volume");
                let hint = format!(
                    "--allow-unfinished restores its {count}; continue the backup only if the \
                     original cluster still has its volumes"
                );
                let message = format!("the backup in {dir} is unfinished");
                return Err(Failure::new(Conflict, message).hint(hint));
            }
            None => {
                let message = format!("there is no backup in {dir}: {MANIFEST_FILE} is missing");
                return Err(Failure::new(NotFound, message));
            }
        },
    };
    if let Some(name) = options.names.iter().find(|name| volumes.iter().all(|it| it.name != **name))
    {
        return Err(Failure::new(NotFound, format!("the backup has no volume {name:?}")));
    }
    volumes.retain(|saved| options.names.is_empty() || options.names.contains(&saved.name));
    let saved = |listed: manifest::SavedVolume| SavedVolume {
        settings: listed.settings(),
        image: Image::File {
            path: listed.image(&options.source),
            checksum: listed.checksum,
            had_clients: listed.attached > 0,
        },
        name: listed.name,
        size: listed.size,
        is_copy: false,
    };
    Ok(volumes.into_iter().map(saved).collect())
}
