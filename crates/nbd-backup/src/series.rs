//! A value of a cluster that changes. No object changes, so each version has its own.

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::error::catch_damage;
use crate::id::from_hex;
use crate::piece::Role;
use crate::repository::{read_sealed, seal};
use crate::{Id, Repository, Result};

/// The objects `DIRECTORY/CLUSTER-SEQUENCE-ID` of one cluster. Only the last one counts.
pub(crate) struct Series<'a> {
    repository: &'a Repository,
    role: Role,
    prefix: String,
    /// The oldest is first.
    paths: Vec<(u64, String)>,
}

impl<'a> Series<'a> {
    /// The series of each cluster.
    pub(crate) async fn all(
        repository: &'a Repository,
        directory: &str,
        role: Role,
    ) -> Result<Vec<Self>> {
        let parse = |path: String| {
            let [cluster, number, id] = Vec::from_iter(path.split('-')).try_into().ok()?;
            id.parse::<Id>().ok()?;
            Some((format!("{cluster}-"), from_hex(number).map(u64::from_be_bytes)?, path))
        };
        let objects = repository.store.list(directory).await?.into_iter();
        let mut found = Vec::from_iter(objects.filter_map(|object| parse(object.path)));
        found.sort_unstable();
        let series = |versions: &[(String, u64, String)]| Self {
            repository,
            role,
            prefix: versions[0].0.clone(),
            paths: versions.iter().map(|(_, number, path)| (*number, path.clone())).collect(),
        };
        Ok(found.chunk_by(|a, b| a.0 == b.0).map(series).collect())
    }

    /// The series of the cluster with this ID, which may be empty.
    pub(crate) async fn of(
        repository: &'a Repository,
        directory: &str,
        role: Role,
        cluster: &str,
    ) -> Result<Self> {
        let prefix = format!("{directory}/{}-", repository.key.hash("cluster", cluster));
        let mut all = Self::all(repository, directory, role).await?.into_iter();
        let found = all.find(|series| series.prefix == prefix);
        Ok(found.unwrap_or(Self { repository, role, prefix, paths: Vec::new() }))
    }

    /// `None` if there is no version.
    pub(crate) async fn read<T: DeserializeOwned>(&self) -> Result<Option<T>> {
        let Some((_, path)) = self.paths.last() else { return Ok(None) };
        let Repository { store, key, .. } = self.repository;
        read_sealed(&**store, key, path, self.role).await.map(Some)
    }

    /// Like [`Self::read`], but a damaged version counts as none.
    pub(crate) async fn read_if_sound<T: DeserializeOwned>(&self) -> Result<Option<T>> {
        Ok(catch_damage(self.read().await)?.ok().flatten())
    }

    /// Writes a new version, and deletes the older ones.
    pub(crate) async fn replace(self, value: &(impl Serialize + Sync)) -> Result<()> {
        let Repository { store, key, .. } = self.repository;
        let number = self.paths.last().map_or(0, |(number, _)| number.saturating_add(1));
        let path = format!("{}{number:016x}-{}", self.prefix, Id::random());
        store.put(&path, seal(key, &path, self.role, value)?).await?;
        // The credentials may forbid deletions.
        for (_, path) in self.paths.iter().rev() {
            if store.delete(path).await.is_err() {
                break;
            }
        }
        Ok(())
    }
}
