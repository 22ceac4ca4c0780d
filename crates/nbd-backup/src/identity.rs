//! Finds the directory of a cluster's volume. A directory is the identity of a volume's backups.
//!
//! In each cluster, a directory belongs to the volume that has made its last manifest there. A new
//! volume gets a new directory. Only a restored volume takes one over, if the owner is gone.
//! It must have no other past, to which a rollback could return.

use std::collections::BTreeMap;

use bytes::Bytes;
use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use tokio::sync::OnceCell;

use crate::error::catch_damage;
use crate::limits::FORMER_NAMES_MAX;
use crate::repository::VolumeStore;
use crate::{Backup, Damage, Id, Listing, Repository, Result, Snapshot, VolumeId};

/// How the snapshots begin that keep what a restore has replaced.
const REPLACED_PREFIX: &str = "before-restore-";

/// One volume of a cluster, whatever its name is.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Origin {
    pub id: String,
    /// A copy of a cluster repeats ids.
    pub created: Option<Timestamp>,
}

/// What a cluster knows about a volume.
#[derive(Debug, Clone)]
pub struct LiveVolume {
    pub name: String,
    pub origin: Origin,
    /// The time of its last backup, to the second.
    pub last_backup: Option<Timestamp>,
    /// The directory of the backup from which it was restored.
    pub restored_from: Option<VolumeId>,
}

/// Where the next backup of a volume goes.
#[derive(Debug, Clone)]
pub struct Home {
    pub directory: VolumeId,
    /// Whether the directory is new, and another volume with backups has had the name.
    pub is_namesake: bool,
    /// Set if the directory is new, and nothing can be read in one that may have been the volume's.
    pub unreadable: Option<Damage>,
    /// Whether a restored volume takes the directory over from a deleted one of its cluster.
    pub(crate) succeeds: bool,
    pub(crate) directory_name: String,
    pub(crate) identity: Identity,
    /// The highest sequence number of the other directories with this name. The store's clock may
    /// have stepped back, and the name must still mean the later backup.
    pub(crate) after: u64,
}

/// Finds the homes of one cluster's volumes. It searches the whole repository at most once.
#[derive(Debug)]
pub struct Homes<'a> {
    repository: &'a Repository,
    cluster: String,
    last_manifests: OnceCell<BTreeMap<VolumeId, Backup>>,
}

/// What a manifest records about its volume. The first release recorded only the name.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Identity {
    pub(crate) origin: Origin,
    /// The latest is last.
    pub(crate) former_names: Vec<String>,
    /// The first release put namesakes into one directory. Backups before this time are theirs.
    pub(crate) begins: Option<Timestamp>,
    /// A restored volume uses this directory only until it is known whether its original is gone.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) provisional: bool,
}

impl<'a> Homes<'a> {
    /// Makes no request.
    #[must_use]
    pub fn new(repository: &'a Repository, cluster: &str) -> Self {
        Self { repository, cluster: cluster.to_owned(), last_manifests: OnceCell::new() }
    }

    /// The home of `volume`, which has these `snapshots`. A restored volume needs `all` volumes of
    /// the cluster, because it must not take the directory of one that still exists.
    ///
    /// # Errors
    /// The store fails.
    pub async fn find(
        &self,
        volume: &LiveVolume,
        snapshots: &[Snapshot],
        all: Option<&[LiveVolume]>,
    ) -> Result<Home> {
        let (repository, cluster) = (self.repository, self.cluster.as_str());
        let is_own = |last: &Backup| volume.has_made(last, snapshots);
        let last_in = async |id| repository.volume(id).last_manifest(Some(cluster)).await;

        // The last manifest of another volume of this cluster, which this one may succeed.
        let mut original = None;
        if let Some(id) = volume.restored_from {
            match last_in(id).await? {
                Some(last) if is_own(&last) => return Ok(self.continuing(volume, &last, true)),
                Some(_) if snapshots.iter().any(|it| it.name.starts_with(REPLACED_PREFIX)) => {}
                Some(last) => original = Some(last),
                // The backups of each cluster count apart, so this volume displaces none.
                None => {
                    if let Some(last) = repository.volume(id).last_manifest(None).await? {
                        return Ok(self.continuing(volume, &last, false));
                    }
                }
            }
        }
        // Most volumes still have their first name, and need no search.
        let mut own = last_in(repository.volume_id(&volume.name)).await?.filter(is_own);
        if own.is_none() {
            let search = || repository.last_manifests(cluster);
            let known = self.last_manifests.get_or_try_init(search).await?.iter();
            let found = known.filter(|(_, last)| is_own(last)).max_by_key(|(_, it)| it.sequence);
            // The search can be hours old.
            if let Some(id) = found.map(|(id, _)| *id) {
                own = last_in(id).await?.filter(is_own);
            }
        }
        let is_free =
            own.as_ref().is_none_or(|own| own.identity.as_ref().is_some_and(|it| it.provisional));
        if let (Some(last), Some(all)) = (&original, all)
            && is_free
            && all.iter().all(|it| !it.may_have_made(last))
        {
            return Ok(Home { succeeds: true, ..self.continuing(volume, last, false) });
        }
        let provisional = is_free && original.is_some() && all.is_none();
        if let Some(last) = own {
            let mut home = self.continuing(volume, &last, true);
            home.identity.provisional = provisional;
            return Ok(home);
        }

        let (mut directory_name, mut number) = (volume.name.clone(), 1);
        let (mut is_namesake, mut unreadable, mut after) = (false, None, 0);
        loop {
            let directory = repository.volume_id(&directory_name);
            let store = repository.volume(directory);
            let Some(newest) = store.list_manifests().await?.pop() else {
                let origin = volume.origin.clone();
                let identity =
                    Identity { origin, former_names: Vec::new(), begins: None, provisional };
                return Ok(Home {
                    directory,
                    is_namesake,
                    unreadable,
                    succeeds: false,
                    directory_name,
                    identity,
                    after,
                });
            };
            if let Some(last) = last_in(directory).await?.filter(is_own) {
                return Ok(self.continuing(volume, &last, true));
            }
            match catch_damage(store.read_manifest(newest).await)? {
                Ok(_) => is_namesake = true,
                Err(damage) => unreadable = Some(damage),
            }
            after = after.max(newest.sequence);
            number += 1;
            directory_name = format!("{}~{number}", volume.name);
        }
    }

    /// Marks the last backup of the deleted volume whose `home` a restored volume takes over,
    /// unless that is the `restored` backup. Its data is then nowhere else, and the next backup
    /// would let it expire. Returns the marked backup.
    ///
    /// # Errors
    /// The store fails.
    pub async fn keep_unrestored(&self, home: &Home, restored: Id) -> Result<Option<Id>> {
        if !home.succeeds {
            return Ok(None);
        }
        let backups = self.repository.list(home.directory).await?.backups;
        let last = backups.iter().rfind(|it| it.snapshot.cluster == self.cluster);
        let Some(id) = last.map(|it| it.id).filter(|id| *id != restored) else { return Ok(None) };
        // This needs no lock, because the backup is still the newest, which each rule keeps.
        let volume = self.repository.volume(home.directory);
        volume.store.put(&volume.keep_path(id), Bytes::new()).await?;
        Ok(Some(id))
    }

    /// The directory of `last`. `is_own` tells whether `volume` has made that manifest.
    fn continuing(&self, volume: &LiveVolume, last: &Backup, is_own: bool) -> Home {
        let (mut former_names, begins) = match &last.identity {
            Some(identity) => (identity.former_names.clone(), identity.begins),
            None => (Vec::new(), volume.origin.created.filter(|_| is_own)),
        };
        former_names.retain(|name| *name != last.volume);
        former_names.push(last.volume.clone());
        former_names.retain(|name| *name != volume.name);
        former_names.drain(..former_names.len().saturating_sub(FORMER_NAMES_MAX));
        Home {
            directory: self.repository.directory_of(last),
            is_namesake: false,
            unreadable: None,
            succeeds: false,
            after: 0,
            directory_name: last.directory_name.clone(),
            identity: Identity {
                origin: volume.origin.clone(),
                former_names,
                begins,
                provisional: false,
            },
        }
    }
}

impl LiveVolume {
    /// Whether `manifest`, of this volume's cluster, is known to be of this volume.
    fn has_made(&self, manifest: &Backup, snapshots: &[Snapshot]) -> bool {
        if let Some(identity) = &manifest.identity {
            return identity.origin == self.origin;
        }
        let base = manifest.remaining.as_ref().and_then(|it| it.base.as_ref());
        base.into_iter().chain([&manifest.snapshot]).any(|it| snapshots.contains(it))
            || self.name == manifest.volume
                && self.has_time_of(manifest)
                && self.may_have_made(manifest)
    }

    /// Like [`Self::has_made`], but a doubt counts as yes.
    pub(crate) fn may_have_made(&self, manifest: &Backup) -> bool {
        if let Some(identity) = &manifest.identity {
            return identity.origin == self.origin;
        }
        self.origin.created.is_none_or(|created| created <= manifest.snapshot.created)
            && (self.name == manifest.volume || self.has_time_of(manifest))
    }

    fn has_time_of(&self, manifest: &Backup) -> bool {
        self.last_backup.map(Timestamp::as_second) == Some(manifest.snapshot.created.as_second())
    }
}

impl Backup {
    /// The volume from which the backup was made. The first release did not record it.
    #[must_use]
    pub fn origin(&self) -> Option<&Origin> {
        self.identity.as_ref().map(|identity| &identity.origin)
    }

    /// Whether this backup is of an earlier volume than the later ones of its `directory`.
    #[must_use]
    pub fn is_of_predecessor(&self, directory: &[Self]) -> bool {
        let later = directory.iter().rev().take_while(|it| it.sequence > self.sequence);
        let mut later = later.filter(|it| it.snapshot.cluster == self.snapshot.cluster);
        later.find_map(|it| it.identity.as_ref()).is_some_and(|identity| {
            self.origin() != Some(&identity.origin)
                && identity.begins.is_some_and(|begins| self.snapshot.created < begins)
        })
    }
}

impl Listing {
    /// The backups of the first release that may be the last ones of earlier volumes. A namesake
    /// began with a full backup. Only a backup with an identity tells the volumes apart.
    #[must_use]
    pub fn possible_predecessors(&self) -> Vec<&Backup> {
        let mut clusters = BTreeMap::<&str, Vec<&Backup>>::new();
        for backup in &self.backups {
            clusters.entry(backup.snapshot.cluster.as_str()).or_default().push(backup);
        }
        clusters.retain(|_, backups| backups.iter().all(|it| it.identity.is_none()));
        let is_full = |backup: &Backup| backup.added_bytes >= backup.stored_bytes;
        let pairs = clusters.values().flat_map(|backups| backups.windows(2));
        pairs.filter(|pair| is_full(pair[1])).map(|pair| pair[0]).collect()
    }

    /// The newest backup of another volume than that of `backup`, in a directory that the first
    /// release has mixed.
    #[must_use]
    pub fn namesake_of(&self, backup: &Backup) -> Option<&Backup> {
        let is_predecessor = backup.is_of_predecessor(&self.backups);
        self.backups.iter().rfind(|it| it.is_of_predecessor(&self.backups) != is_predecessor)
    }
}

impl Repository {
    /// Like [`Listing::namesake_of`]. Reads nothing if `backup` shows that there is none.
    ///
    /// # Errors
    /// The store fails.
    pub async fn namesake_of(&self, backup: &Backup) -> Result<Option<Backup>> {
        if backup.identity.as_ref().is_some_and(|it| it.begins.is_none()) {
            return Ok(None);
        }
        Ok(self.list(self.directory_of(backup)).await?.namesake_of(backup).cloned())
    }

    /// The last manifest that `cluster` has in each directory that can be read.
    pub(crate) async fn last_manifests(&self, cluster: &str) -> Result<BTreeMap<VolumeId, Backup>> {
        let cluster = cluster.to_owned();
        let read = move |volume: VolumeStore| {
            let cluster = cluster.clone();
            async move { volume.last_manifest(Some(&cluster)).await }
        };
        let found = self.survey(read).await?.into_iter();
        Ok(found.filter_map(|(id, last)| Some((id, last.ok()??))).collect())
    }
}

impl VolumeStore {
    /// The last sound manifest, complete or not. With `cluster`, only its manifests count.
    async fn last_manifest(&self, cluster: Option<&str>) -> Result<Option<Backup>> {
        for name in self.list_manifests().await?.into_iter().rev() {
            if let Ok(manifest) = catch_damage(self.read_manifest(name).await)?
                && cluster.is_none_or(|cluster| manifest.snapshot.cluster == cluster)
            {
                return Ok(Some(manifest));
            }
        }
        Ok(None)
    }
}
