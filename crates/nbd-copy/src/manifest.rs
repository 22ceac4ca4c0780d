//! The files of a backup.
//!
//! ```text
//!   manifest.json       the volumes; exists only once the backup is complete
//!   unfinished.jsonl    one line for each copied volume, until then
//!   volumes/*.img       sparse raw images
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use nbd_api::{Labels, Timestamp, Volume, VolumeSettings};
use nbd_client::content::{ImageChecksum, resize};
use serde::{Deserialize, Serialize};

use super::endpoint::Endpoint;
use super::engine::PIECE;
use super::progress::Progress;

pub(super) const MANIFEST_FILE: &str = "manifest.json";
pub(super) const UNFINISHED_FILE: &str = "unfinished.jsonl";
pub(super) const IMAGES_DIR: &str = "volumes";

/// The version of the layout. A reader refuses other versions.
pub(super) const VERSION: u32 = 1;

/// The number of characters of a volume's name that appear in the name of its image.
const NAME_CHARS_MAX: usize = 64;

/// The content of [`MANIFEST_FILE`].
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Manifest {
    pub(super) version: u32,
    /// The name of the cluster. A restore ignores it.
    pub(super) cluster: String,
    pub(super) finished: Timestamp,
    pub(super) volumes: Vec<SavedVolume>,
}

/// One volume of a backup.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct SavedVolume {
    pub name: String,
    pub size: u64,
    pub(super) description: String,
    pub(super) labels: Labels,
    /// Earlier releases do not write this field and the limits, and ignore them.
    #[serde(default)]
    pub(super) snapshot_schedule: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) iops_limit: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) bandwidth_limit: Option<u64>,
    /// The name of the image in [`IMAGES_DIR`].
    pub(super) file: String,
    /// The [`ImageChecksum`] in hexadecimal digits.
    pub(super) checksum: String,
    /// When the volume was created. A rebuilt cluster gives out the same ids again, so only this
    /// time tells its volumes from the old ones.
    #[serde(default)]
    pub(super) created: Option<Timestamp>,
    /// When the copy began.
    pub copied: Timestamp,
    /// The number of attached client connections at that time, or 0 if a snapshot was copied.
    pub(super) attached: u32,
}

impl SavedVolume {
    pub(super) fn image(&self, dir: &Path) -> PathBuf {
        dir.join(IMAGES_DIR).join(&self.file)
    }

    pub(super) fn settings(&self) -> VolumeSettings {
        let Self { description, labels, snapshot_schedule, iops_limit, bandwidth_limit, .. } =
            self.clone();
        VolumeSettings { description, labels, snapshot_schedule, iops_limit, bandwidth_limit }
    }

    pub(super) fn with_settings(self, settings: VolumeSettings) -> Self {
        let VolumeSettings { description, labels, snapshot_schedule, iops_limit, bandwidth_limit } =
            settings;
        Self { description, labels, snapshot_schedule, iops_limit, bandwidth_limit, ..self }
    }

    /// Whether this is a copy of `volume`, which was neither replaced nor resized since.
    pub(super) fn is_copy_of(&self, volume: &Volume) -> bool {
        self.file == file_name(volume) && self.size == volume.size && self.created == volume.created
    }
}

/// A file name that is safe on all file systems. The id makes it unique, and the rest helps people.
pub(super) fn file_name(volume: &Volume) -> String {
    let safe = |text: &str| -> String {
        let safe = |c: char| if c.is_ascii_alphanumeric() { c } else { '_' };
        text.chars().take(NAME_CHARS_MAX).map(safe).collect()
    };
    format!("{}-{}.img", safe(&volume.name), safe(&volume.id))
}

/// Reads the volumes of a complete backup. Returns `None` if `dir` has no manifest.
pub(super) fn read_complete(dir: &Path) -> Result<Option<Vec<SavedVolume>>> {
    let path = dir.join(MANIFEST_FILE);
    let Some(text) = read_if_present(&path)? else { return Ok(None) };
    let parse = || {
        // Another version may have other fields, so check the version first.
        let version = serde_json::from_slice::<serde_json::Value>(&text)?["version"].clone();
        ensure!(version == VERSION, "it has version {version}; this nbdctl reads {VERSION}");
        let Manifest { volumes, .. } = serde_json::from_slice(&text)?;
        let mut names = BTreeSet::new();
        for SavedVolume { name, file, .. } in &volumes {
            ensure!(names.insert(name), "it lists volume {name:?} twice");
            ensure!(is_plain(file), "{file:?} is not the name of a file in {IMAGES_DIR}");
        }
        Ok(volumes)
    };
    parse().map(Some).with_context(|| format!("cannot use {}", path.display()))
}

/// Reads the copied volumes of an unfinished backup. Returns `None` if `dir` holds none.
pub(super) fn read_unfinished(dir: &Path) -> Result<Option<Vec<SavedVolume>>> {
    let Some(text) = read_if_present(&dir.join(UNFINISHED_FILE))? else { return Ok(None) };
    // A crash can cut a line short. A later line for the same name replaces an earlier one.
    let mut volumes = BTreeMap::new();
    for line in text.split(|byte| *byte == b'\n') {
        let saved = serde_json::from_slice::<SavedVolume>(line).ok();
        volumes.extend(saved.filter(|it| is_plain(&it.file)).map(|it| (it.name.clone(), it)));
    }
    Ok(Some(volumes.into_values().collect()))
}

/// Whether `file` stays within its directory. A manifest must not make a restore read other files.
fn is_plain(file: &str) -> bool {
    Path::new(file).file_name().is_some_and(|name| name == file)
}

fn read_if_present(path: &Path) -> Result<Option<Vec<u8>>> {
    match fs::read(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        read => read.map(Some).with_context(|| format!("read {}", path.display())),
    }
}

/// Computes the checksum of an image or a volume. Reads no holes.
pub(super) async fn checksum(source: &Endpoint, progress: &Progress) -> Result<String> {
    const BLOCK: u64 = ImageChecksum::BLOCK_BYTES;
    let size = source.size();
    let (mut sum, mut buffer) = (Box::<ImageChecksum>::default(), Vec::new());
    // `at` follows the regions. `summed` follows whole blocks, and can be ahead of `at`.
    let (mut at, mut summed) = (0, 0);
    progress.begin(size, 0);
    while at < size {
        for region in source.regions(at, size - at).await? {
            if region.zero {
                progress.advance(region.len);
            } else {
                summed = summed.max(at / BLOCK * BLOCK);
                let end = (at + region.len).next_multiple_of(BLOCK).min(size);
                while summed < end {
                    let len = (end - summed).min(PIECE);
                    resize(&mut buffer, usize::try_from(len)?);
                    buffer = source.read(summed, buffer).await?;
                    sum.add(summed, &buffer);
                    summed += len;
                    progress.advance(len);
                }
            }
            at += region.len;
        }
    }
    Ok(format!("{:032x}", sum.finish(size)))
}
