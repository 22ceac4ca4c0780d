//! The volumes of a backup, in a directory of images or in a repository.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;

use nbd_api::{
    CopyKind, LAST_BACKUP_LABEL, LAST_MIRROR_LABEL, MIRROR_LABEL, STANDBY_OF_LABEL, VolumeSettings,
};
use nbd_backup::{Backup, Repository};

use super::Options;
use crate::backup_image::BackupImage;
use crate::endpoint::Endpoint;
use crate::failure::Failure;
use crate::failure::FailureKind::{Conflict, NotFound, Other};
use crate::file::LocalFile;
use crate::human;
use crate::manifest::{self, MANIFEST_FILE, UNFINISHED_FILE};
use crate::outcome::FailedVolumes;
use crate::progress::Progress;
use crate::verify;

/// A volume as the restore will leave it.
pub(super) struct SavedVolume {
    pub(super) name: String,
    pub(super) size: u64,
    pub(super) settings: VolumeSettings,
    pub(super) image: Image,
}

/// The data of a saved volume.
pub(super) enum Image {
    File { path: PathBuf, checksum: String, had_clients: bool },
    Backup(Arc<BackupImage>),
}

impl SavedVolume {
    /// Identifies the data.
    pub(super) fn image_id(&self) -> String {
        match &self.image {
            Image::File { checksum, .. } => checksum.clone(),
            Image::Backup(image) => image.id.to_string(),
        }
    }

    /// Reads all data, and fails if any is damaged.
    pub(super) async fn verify(&self, progress: &Arc<Progress>) -> Result<(), Failure> {
        match &self.image {
            Image::Backup(image) => {
                manifest::checksum(&Endpoint::Backup(Arc::clone(image)), progress).await?;
            }
            Image::File { path, .. } => {
                let file = Endpoint::File(Arc::new(LocalFile::open(path)?));
                if !self.equals(&file, progress).await? {
                    let path = path.display();
                    let message = format!("{path} is damaged: it does not match the manifest");
                    return Err(Failure::new(Other, message));
                }
            }
        }
        Ok(())
    }

    /// Whether `content` has the saved data.
    pub(super) async fn equals(
        &self,
        content: &Endpoint,
        progress: &Arc<Progress>,
    ) -> Result<bool, Failure> {
        Ok(match &self.image {
            _ if content.size() != self.size => false,
            Image::File { checksum, .. } => {
                manifest::checksum(content, progress).await? == *checksum
            }
            Image::Backup(image) => {
                verify::is_equal(&Endpoint::Backup(Arc::clone(image)), content, progress).await?
            }
        })
    }
}

impl Options {
    /// Whether the source is a directory of images, which may be unfinished.
    pub fn has_images(&self) -> bool {
        [MANIFEST_FILE, UNFINISHED_FILE].iter().any(|it| self.source.join(it).exists())
    }

    /// Fails if the options contradict each other or the source. Needs no open repository.
    pub fn check(&self) -> Result<(), Failure> {
        if self.new_name.is_some() && self.names.len() != 1 {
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

/// Whether a label records the backups or the standby of one volume. No other may inherit it.
pub(super) fn is_copy_record(label: &str) -> bool {
    [LAST_BACKUP_LABEL, LAST_MIRROR_LABEL, STANDBY_OF_LABEL].contains(&label)
        || label.starts_with(MIRROR_LABEL) && label != CopyKind::Mirror.max_age_label()
}

/// The volumes that the user asks for. Those with a damaged manifest are added to `failed`.
pub(super) async fn selected(
    options: &Options,
    failed: &mut FailedVolumes,
    progress: &Progress,
) -> Result<Vec<SavedVolume>, Failure> {
    options.check()?;
    let mut volumes = match &options.repository {
        Some(repository) => in_repository(options, repository, failed, progress).await?,
        None => in_directory(options)?,
    };
    for saved in &mut volumes {
        saved.settings.labels.retain(|label, _| !is_copy_record(label));
        if let Some(name) = &options.new_name {
            saved.name.clone_from(name);
        }
    }
    Ok(volumes)
}

async fn in_repository(
    options: &Options,
    repository: &Repository,
    failed: &mut FailedVolumes,
    progress: &Progress,
) -> Result<Vec<SavedVolume>, Failure> {
    let mut backups = Vec::new();
    for name in BTreeSet::from_iter(&options.names) {
        backups.push(options.choice.require(repository, name).await?);
    }
    if options.names.is_empty() {
        for volume in repository.volumes().await? {
            match options.choice.find(repository, volume).await {
                Ok(found) => backups.extend(found),
                Err(failure) => failed.add(&volume.to_string(), failure, progress)?,
            }
        }
        backups.sort_by(|a, b| a.volume.cmp(&b.volume));
    }
    if backups.is_empty() {
        failed.check("nothing was restored")?;
        return Err(options.choice.missing("the repository"));
    }
    let saved = |backup: Backup| SavedVolume {
        image: Image::Backup(BackupImage::new(repository, &backup, options.choice.zero_damaged)),
        name: backup.volume,
        size: backup.snapshot.size,
        settings: backup.settings.into(),
    };
    Ok(backups.into_iter().map(saved).collect())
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
    };
    Ok(volumes.into_iter().map(saved).collect())
}
