//! Manifests: their content, their names and their order. A backup exists when its manifest does.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use futures_util::StreamExt as _;
use futures_util::stream::{self, BoxStream};
use jiff::Timestamp;
use nbd_api::VolumeSettings;
use serde::{Deserialize, Serialize};

use crate::error::catch_damage;
use crate::id::from_hex;
use crate::identity::Identity;
use crate::limits::SMALL_REQUESTS_MAX;
use crate::limits::format::{CHUNK_BYTES, SECTION_CHUNKS, VOLUME_BYTES_MAX};
use crate::map::Table;
use crate::piece::{Place, Role};
use crate::repository::{VolumeStore, read_sealed, seal};
use crate::retention::kept_by;
use crate::{Damage, Error, Group, Id, Job, Repository, Result, Snapshot, VolumeId};

const PARTIAL: &str = ".partial";

/// The manifest of a backup.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Backup {
    pub(crate) version: u64,
    pub id: Id,
    /// Orders the backups of a volume, whatever their times are. The numbers have gaps.
    pub sequence: u64,
    /// The name that the volume had at this backup.
    #[serde(rename = "name", default)]
    pub volume: String,
    /// The directory is the hash of this. The first release takes it for the name of the volume.
    #[serde(rename = "volume")]
    pub(crate) directory_name: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) identity: Option<Identity>,
    /// Whether a user has chosen the snapshot, which then does not belong to the repository.
    #[serde(default)]
    pub chosen: bool,
    /// Whether a job of the cluster has made the backup. The timers of earlier releases need this.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub by_job: bool,
    /// Which job that was. Earlier releases neither write nor read it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub job: Option<Job>,
    /// Where the next backup continues to read back packs.
    #[serde(default)]
    pub(crate) read_back: u32,
    /// The copied snapshot, which gives the backup its time and size.
    pub snapshot: Snapshot,
    /// Set if other volumes were backed up as of the same instant. Earlier releases ignore it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub group: Option<Group>,
    pub settings: Settings,
    /// The bytes in chunks that are not all zeroes.
    pub data_bytes: u64,
    /// The size of the packs that the backup needs. Other backups may need them too.
    pub stored_bytes: u64,
    /// The size of the packs that the backup uploaded.
    pub added_bytes: u64,
    /// The place of each section's index.
    pub(crate) sections: Table,
    /// Only a partial manifest has this, and such a manifest never leaves the crate.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) remaining: Option<Remaining>,
}

/// What a restore gives a volume besides its content.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Settings {
    pub description: String,
    pub labels: BTreeMap<String, String>,
    pub snapshot_schedule: Option<String>,
    pub iops_limit: Option<u64>,
    pub bandwidth_limit: Option<u64>,
}

impl From<VolumeSettings> for Settings {
    fn from(settings: VolumeSettings) -> Self {
        let VolumeSettings { description, labels, snapshot_schedule, iops_limit, bandwidth_limit } =
            settings;
        Self { description, labels, snapshot_schedule, iops_limit, bandwidth_limit }
    }
}

impl From<Settings> for VolumeSettings {
    fn from(saved: Settings) -> Self {
        let Settings { description, labels, snapshot_schedule, iops_limit, bandwidth_limit } =
            saved;
        Self { description, labels, snapshot_schedule, iops_limit, bandwidth_limit }
    }
}

/// The complete backups of a volume.
#[derive(Debug, Clone, Default)]
pub struct Listing {
    /// The oldest is first.
    pub backups: Vec<Backup>,
    /// The manifests that cannot be read.
    pub damaged: Vec<Damage>,
    /// The backups that [`Repository::keep`] has marked.
    pub kept: BTreeSet<Id>,
}

/// What an unfinished map describes. It says nothing about the chunks `from..base_from`.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Remaining {
    /// Before this chunk, the map describes the backup's snapshot.
    pub(crate) from: u64,
    /// From this chunk on, the map describes `base`, or else zeroes.
    pub(crate) base_from: u64,
    pub(crate) base: Option<Snapshot>,
}

/// The parts of a manifest's name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ManifestName {
    pub(crate) sequence: u64,
    pub(crate) id: Id,
    pub(crate) partial: bool,
}

impl Repository {
    /// Reads the manifests of a volume's complete backups.
    ///
    /// # Errors
    /// The store fails, or a manifest's format is too new.
    pub async fn list(&self, volume: VolumeId) -> Result<Listing> {
        let volume = self.volume(volume);
        let (mut names, kept) = volume.list_backups().await?;
        names.retain(|name| !name.partial);
        let mut manifests = volume.read_manifests(names);
        let mut listing = Listing { kept, ..Listing::default() };
        while let Some((_, manifest)) = manifests.next().await {
            match catch_damage(manifest)? {
                Ok(backup) => listing.backups.push(backup),
                // A prune has deleted it since the listing.
                Err(Damage { reason: Damage::MISSING, .. }) => {}
                Err(damage) => listing.damaged.push(damage),
            }
        }
        Ok(listing)
    }

    /// The newest complete backup, or the newest whose time is at most `at`.
    ///
    /// # Errors
    /// The store fails, or a damaged manifest might be the wanted one.
    pub async fn find(&self, volume: VolumeId, at: Option<Timestamp>) -> Result<Option<Backup>> {
        let volume = self.volume(volume);
        let mut names = volume.list_complete().await?;
        // Most callers want the newest, but thousands can lie after an early time.
        let mut count = 1;
        while !names.is_empty() {
            let mut newest = names.split_off(names.len().saturating_sub(count));
            newest.reverse();
            count = 2 * newest.len();
            let mut manifests = volume.read_manifests(newest);
            while let Some((name, manifest)) = manifests.next().await {
                match catch_damage(manifest)? {
                    Ok(it) if at.is_none_or(|at| it.time() <= at) => return Ok(Some(it)),
                    Ok(_) => {}
                    Err(damage) => {
                        // Reads that nobody polls must not keep their connections.
                        drop(manifests);
                        // A prune may have deleted it in favour of a newer one.
                        names = volume.list_complete().await?;
                        if names.contains(&name) {
                            return Err(damage.into());
                        }
                        break;
                    }
                }
            }
        }
        Ok(None)
    }

    /// The complete and sound backup with this ID. Reads no other manifest.
    ///
    /// # Errors
    /// The store fails.
    pub async fn find_id(&self, volume: VolumeId, id: Id) -> Result<Option<Backup>> {
        let volume = self.volume(volume);
        let name = volume.list_complete().await?.into_iter().find(|name| name.id == id);
        let Some(name) = name else { return Ok(None) };
        Ok(catch_damage(volume.read_manifest(name).await)?.ok())
    }
}

impl Backup {
    pub(crate) fn name(&self) -> ManifestName {
        ManifestName { sequence: self.sequence, id: self.id, partial: self.remaining.is_some() }
    }

    pub(crate) fn chunk_count(&self) -> u64 {
        self.snapshot.size.div_ceil(CHUNK_BYTES)
    }

    pub(crate) fn section_count(&self) -> u64 {
        self.chunk_count().div_ceil(SECTION_CHUNKS)
    }

    fn is_within_limits(&self) -> bool {
        self.snapshot.size <= VOLUME_BYTES_MAX
            && self.sections.iter().all(|(section, place)| {
                *section < self.section_count()
                    && Role::Index(*section).at(*place).is_within_limits()
            })
    }
}

impl ManifestName {
    fn parse(name: &str) -> Option<Self> {
        let stem = name.strip_suffix(PARTIAL);
        let (sequence, id) = stem.unwrap_or(name).split_once('-')?;
        let sequence = u64::from_be_bytes(from_hex(sequence)?);
        Some(Self { sequence, id: id.parse().ok()?, partial: stem.is_some() })
    }
}

impl VolumeStore {
    pub(crate) fn manifest_path(&self, name: ManifestName) -> String {
        let suffix = if name.partial { PARTIAL } else { "" };
        self.path(&format!("backups/{:016x}-{}{suffix}", name.sequence, name.id))
    }

    /// The names of all manifests, oldest first.
    pub(crate) async fn list_manifests(&self) -> Result<Vec<ManifestName>> {
        Ok(self.list_backups().await?.0)
    }

    /// Like [`Self::list_manifests`], but also returns the backups that are marked to be kept.
    pub(crate) async fn list_backups(&self) -> Result<(Vec<ManifestName>, BTreeSet<Id>)> {
        let (mut names, mut kept) = (Vec::new(), BTreeSet::new());
        for (name, object) in self.list("backups").await? {
            kept.extend(kept_by(&name));
            names.extend(ManifestName::parse(&name).map(|name| (name, object.modified)));
        }
        // Only a late request of an earlier run can repeat a number. That run's data is older.
        names.sort_by_key(|(name, time)| (name.sequence, !name.partial, Reverse(*time), name.id));
        Ok((names.into_iter().map(|(name, _)| name).collect(), kept))
    }

    pub(crate) async fn list_complete(&self) -> Result<Vec<ManifestName>> {
        Ok(self.list_manifests().await?.into_iter().filter(|name| !name.partial).collect())
    }

    pub(crate) async fn read_manifest(&self, name: ManifestName) -> Result<Backup> {
        let path = self.manifest_path(name);
        let mut backup: Backup =
            read_sealed(&*self.store, &self.key, &path, Role::Manifest).await?;
        if backup.name() != name || !backup.is_within_limits() {
            return Err(Damage { path, reason: Damage::MALFORMED }.into());
        }
        if backup.volume.is_empty() {
            backup.volume.clone_from(&backup.directory_name);
        }
        Ok(backup)
    }

    /// Fails if the manifest is gone.
    pub(crate) async fn rule_out_prune(&self, name: ManifestName) -> Result<()> {
        match self.get(&self.manifest_path(name), 0..1).await? {
            Err(Damage::MISSING) => Err(Error::Pruned),
            _ => Ok(()),
        }
    }

    /// Reads several manifests at once, and keeps their order.
    pub(crate) fn read_manifests(
        &self,
        names: Vec<ManifestName>,
    ) -> BoxStream<'_, (ManifestName, Result<Backup>)> {
        let read = move |name| async move { (name, self.read_manifest(name).await) };
        stream::iter(names).map(read).buffered(SMALL_REQUESTS_MAX).boxed()
    }

    pub(crate) async fn write_manifest(&self, backup: &Backup) -> Result<()> {
        let path = self.manifest_path(backup.name());
        Ok(self.store.put(&path, seal(&self.key, &path, Role::Manifest, backup)?).await?)
    }

    pub(crate) async fn delete_manifest(&self, name: ManifestName) -> Result<()> {
        Ok(self.store.delete(&self.manifest_path(name)).await?)
    }

    /// Those of `backups` whose damage shows in their indexes, or in the list of packs.
    pub(crate) async fn find_broken(&self, backups: &[Backup]) -> Result<BTreeMap<Id, Damage>> {
        let mut broken = BTreeMap::new();
        for section in sections(backups) {
            let list = self.list_packs(section).await?;
            let users = indexes(backups, section);
            let mut reads = self.read_indexes(section, users.keys().copied().collect());
            while let Some((place, index)) = reads.next().await {
                let index = catch_damage(index)?;
                if let Err(damage) =
                    index.and_then(|it| self.require_packs(section, &list, &it.packs))
                {
                    broken.extend(users[&place].iter().map(|id| (*id, damage.clone())));
                }
            }
        }
        Ok(broken)
    }
}

/// The sections in which any of `backups` has data.
pub(crate) fn sections(backups: &[Backup]) -> BTreeSet<u64> {
    backups.iter().flat_map(|backup| backup.sections.keys()).copied().collect()
}

/// The distinct indexes of a section, each with those of `backups` that use it.
pub(crate) fn indexes(backups: &[Backup], section: u64) -> BTreeMap<Place, Vec<Id>> {
    let mut users = BTreeMap::<_, Vec<_>>::new();
    for backup in backups {
        if let Some(index) = backup.sections.get(&section) {
            users.entry(*index).or_default().push(backup.id);
        }
    }
    users
}
