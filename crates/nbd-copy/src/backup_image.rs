//! A backup in a repository, as the source of a copy.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};

use anyhow::Result;
use nbd_backup::{Backup, Error, Id, Lease, Leases, Reader, Repository};
use serde::Serialize;

use super::backup::identity::identity_of;
use super::difference::Ranges;
use super::endpoint::Region;
use super::engine::lock;
use super::failure::Failure;
use super::progress::Progress;
use crate::human;

/// The content of a backup. Each read authenticates its data.
#[derive(Debug)]
pub struct BackupImage {
    pub(super) id: Id,
    /// What messages call the backup.
    pub title: String,
    pub(super) repository: Repository,
    pub(super) backup: Backup,
    reader: Reader,
    _lease: Option<Arc<Lease>>,
    /// The damaged ranges so far, if they read as zeroes.
    zeroed: Option<Arc<Mutex<BTreeSet<Zeroed>>>>,
}

/// A snapshot from which few changes lead to a backup.
pub(super) struct Base {
    pub(super) snapshot: nbd_api::Snapshot,
    /// The chunks in which the backup may differ, up to its size.
    pub(super) differences: Ranges,
}

/// A damaged range that was read as zeroes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub struct Zeroed {
    offset: u64,
    length: u64,
}

impl BackupImage {
    /// Takes no lease, so a prune can delete the backup.
    pub fn new(repository: &Repository, backup: &Backup, zero_damaged: bool) -> Arc<Self> {
        Self::holding(None, repository, backup, zero_damaged)
    }

    /// Keeps prunes away from the backup while the image exists, if the store allows that.
    pub async fn leased(
        repository: &Repository,
        backup: &Backup,
        zero_damaged: bool,
        leases: &Leases,
    ) -> Result<Arc<Self>, Failure> {
        Ok(Self::holding(leases.take(repository, backup).await?, repository, backup, zero_damaged))
    }

    fn holding(
        lease: Option<Lease>,
        repository: &Repository,
        backup: &Backup,
        zero_damaged: bool,
    ) -> Arc<Self> {
        let (name, time) = (human::name(&backup.volume), backup.snapshot.created);
        Arc::new(Self {
            id: backup.id,
            title: format!("the backup of {name} from {time:.0}"),
            repository: repository.clone(),
            backup: backup.clone(),
            reader: repository.reader(backup).sequential(),
            _lease: lease.map(Arc::new),
            zeroed: zero_damaged.then(Arc::default),
        })
    }

    /// The same image without read-ahead, for a caller that needs only some chunks.
    pub(super) fn scattered(&self) -> Arc<Self> {
        Arc::new(Self {
            id: self.id,
            title: self.title.clone(),
            repository: self.repository.clone(),
            backup: self.backup.clone(),
            reader: self.repository.reader(&self.backup).scattered(),
            _lease: self._lease.clone(),
            zeroed: self.zeroed.clone(),
        })
    }

    /// Picks the one of `snapshots` whose backup is nearest to this one, and compares their maps.
    pub(super) async fn base(
        &self,
        cluster_id: &str,
        snapshots: &[nbd_api::Snapshot],
    ) -> Result<Option<Base>, Failure> {
        let Self { repository, backup, .. } = self;
        let source_of =
            |it: &Backup| snapshots.iter().find(|one| identity_of(cluster_id, one) == it.snapshot);
        let mut differences = Ranges::none(self.size());
        if let Some(snapshot) = source_of(backup) {
            return Ok(Some(Base { snapshot: snapshot.clone(), differences }));
        }
        let others = match repository.list(repository.directory_of(backup)).await {
            Err(Error::UnsupportedVersion { .. }) => return Ok(None),
            listing => listing?.backups,
        };
        let bases = others.iter().filter_map(|other| Some((other, source_of(other)?)));
        let nearest = bases.min_by_key(|(other, _)| other.sequence.abs_diff(backup.sequence));
        let Some((other, snapshot)) = nearest else { return Ok(None) };
        let other = repository.reader(other);
        self.reader.each_difference(&other, |range| differences.add(range)).await?;
        Ok(Some(Base { snapshot: snapshot.clone(), differences }))
    }

    pub(super) fn size(&self) -> u64 {
        self.reader.size()
    }

    pub(super) fn zeroes_damage(&self) -> bool {
        self.zeroed.is_some()
    }

    pub(super) async fn regions(&self, offset: u64, len: u64) -> Result<Vec<Region>> {
        let regions = self.reader.regions(offset, len).await.map_err(explain)?;
        Ok(regions.iter().map(|it| Region { len: it.len, zero: it.zero }).collect())
    }

    pub(super) async fn read(&self, offset: u64, buffer: Vec<u8>) -> Result<Vec<u8>> {
        let Some(zeroed) = &self.zeroed else {
            return Ok(self.reader.read(offset, buffer).await.map_err(explain)?);
        };
        let (data, ranges) = self.reader.read_or_zero(offset, buffer).await.map_err(explain)?;
        let ranges = ranges.iter().map(|it| Zeroed { offset: it.start, length: it.end - it.start });
        lock(zeroed).extend(ranges);
        Ok(data)
    }

    pub(super) fn has_zeroed(&self) -> bool {
        self.zeroed.as_ref().is_some_and(|zeroed| !lock(zeroed).is_empty())
    }

    /// Warns of each damaged range, and returns them in order.
    pub fn report_zeroed(&self, progress: &Progress) -> Vec<Zeroed> {
        let mut merged: Vec<Zeroed> = Vec::new();
        for range in self.zeroed.iter().flat_map(|zeroed| std::mem::take(&mut *lock(zeroed))) {
            match merged.last_mut() {
                Some(last) if range.offset <= last.offset + last.length => {
                    last.length = last.length.max(range.offset + range.length - last.offset);
                }
                _ => merged.push(range),
            }
        }
        for Zeroed { offset, length } in &merged {
            progress.warn(&format!(
                "warning: {length} bytes at offset {offset} are damaged in {}, and read as zeroes",
                self.title
            ));
        }
        merged
    }
}

fn explain(error: Error) -> Failure {
    match error {
        Error::Damaged(ref damage) if !damage.is_archived() => Failure::from(error)
            .hint("--at chooses another backup, and --zero-damaged copies the intact data"),
        error => error.into(),
    }
}
