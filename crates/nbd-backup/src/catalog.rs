//! Finds backups by the name of their volume. A name can have had several volumes.

use std::cmp::Reverse;

use jiff::Timestamp;

use crate::error::catch_damage;
use crate::repository::VolumeStore;
use crate::{Backup, Error, Repository, Result, VolumeId};

/// The names that the volumes of a repository have and had.
#[derive(Debug)]
pub struct Catalog {
    repository: Repository,
    /// Each directory, with its newest sound backup.
    directories: Vec<(VolumeId, Result<Option<Backup>>)>,
    /// The names that [`Self::search`] has found in older manifests.
    older_names: Vec<(VolumeId, String)>,
}

impl Repository {
    /// Reads the newest manifest of each volume.
    ///
    /// # Errors
    /// The store fails.
    pub async fn catalog(&self) -> Result<Catalog> {
        let newest = |volume: VolumeStore| async move {
            for name in volume.list_complete().await?.into_iter().rev() {
                if let Ok(backup) = catch_damage(volume.read_manifest(name).await)? {
                    return Ok(Some(backup));
                }
            }
            Ok(None)
        };
        let directories = self.survey(newest).await?;
        Ok(Catalog { repository: self.clone(), directories, older_names: Vec::new() })
    }
}

impl Catalog {
    /// The newest sound backup of each volume.
    pub fn newest(&self) -> impl Iterator<Item = &Backup> {
        self.directories.iter().filter_map(|(_, newest)| newest.as_ref().ok()?.as_ref())
    }

    /// The volumes that have or had this name. Each comes with the name of its newest backup.
    pub fn named<'a>(&'a self, name: &'a str) -> impl Iterator<Item = (VolumeId, &'a str)> {
        let first = self.repository.volume_id(name);
        self.directories.iter().filter_map(move |(id, newest)| match newest {
            Ok(Some(newest)) => {
                let mut former = newest.identity.iter().flat_map(|it| &it.former_names);
                let had_it = newest.volume == name || *id == first || former.any(|it| it == name);
                let had_it =
                    had_it || self.older_names.iter().any(|it| it.0 == *id && it.1 == name);
                had_it.then_some((*id, newest.volume.as_str()))
            }
            _ => (*id == first).then_some((*id, name)),
        })
    }

    /// Reads all manifests, unless `name` is known. The backup of a chosen snapshot can have a name
    /// that the newest manifest lacks.
    ///
    /// # Errors
    /// The store fails.
    pub async fn search(&mut self, name: &str) -> Result<()> {
        if self.named(name).next().is_some() {
            return Ok(());
        }
        for (id, newest) in &self.directories {
            if matches!(newest, Ok(Some(_))) {
                let listing = self.repository.list(*id).await?;
                if listing.backups.iter().any(|it| it.volume == name) {
                    self.older_names.push((*id, name.to_owned()));
                }
            }
        }
        Ok(())
    }

    /// The directories whose names are unknown because of an error.
    pub fn unreadable(&self) -> impl Iterator<Item = (VolumeId, &Error)> {
        self.directories.iter().filter_map(|(id, newest)| Some((*id, newest.as_ref().err()?)))
    }

    /// The backup that `name` means at the time `at`, and then one of each other volume that has
    /// had the name. The volume that last had a backup under the name comes first.
    ///
    /// # Errors
    /// The store fails, or a damaged manifest might be the wanted one.
    pub async fn find(&self, name: &str, at: Option<Timestamp>) -> Result<Vec<Backup>> {
        let (mut found, mut damaged) = (Vec::new(), Vec::new());
        for (id, present_name) in Vec::from_iter(self.named(name)) {
            let newest = match catch_damage(self.repository.find(id, at).await)? {
                Ok(Some(newest)) => newest,
                Ok(None) => continue,
                Err(damage) => {
                    let last = self.repository.volume(id).list_complete().await?.pop();
                    damaged.push((last.map(|name| name.sequence), damage));
                    continue;
                }
            };
            let is_plain = newest.volume == name
                && newest.identity.as_ref().is_none_or(|identity| identity.begins.is_none());
            let all = match is_plain {
                true => vec![newest.clone()],
                false => self.repository.list(id).await?.backups,
            };
            let named = all.iter().filter(|it| it.sequence <= newest.sequence && it.volume == name);
            let is_predecessor = newest.is_of_predecessor(&all);
            let (same, earlier): (Vec<_>, Vec<_>) =
                named.partition(|it| it.is_of_predecessor(&all) == is_predecessor);
            found.extend(earlier.last().map(|it| (Some(it.sequence), false, (*it).clone())));
            let has_name = present_name == name;
            let backup = same.last().filter(|_| !has_name).map_or(newest, |it| (*it).clone());
            found.push((same.last().map(|it| it.sequence), has_name, backup));
        }
        found.sort_by_key(|(named, has_name, it)| Reverse((*named, *has_name, it.sequence)));
        // Older damage must not hide the backups that have started anew because of it.
        let first = found.first().and_then(|(named, ..)| *named);
        if let Some((_, damage)) = damaged.into_iter().find(|(last, _)| *last >= first) {
            return Err(damage.into());
        }
        Ok(found.into_iter().map(|(_, _, backup)| backup).collect())
    }
}
