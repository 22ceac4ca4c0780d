//! Deletes expired manifests, and then the packs that no manifest needs.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use nbd_model::Schedule;

use crate::error::catch_damage;
use crate::id::from_hex;
use crate::limits::SMALL_REQUESTS_MAX;
use crate::lock::Lock;
use crate::manifest::{ManifestName, indexes};
use crate::pack::Mark;
use crate::repository::VolumeStore;
use crate::{Backup, Error, Id, Progress, Repository, Result, VolumeId};

/// Which backups a prune deletes. The default deletes none, but only unused packs.
#[derive(Debug, Clone, Default)]
pub struct PruneOptions {
    /// Deletes the backups that this schedule does not keep, but never the newest.
    pub keep: Option<Schedule>,
    /// Deletes these backups, even the newest or a damaged one.
    pub forget: Vec<Id>,
    /// Deletes all backups, also an interrupted one.
    pub forget_all: bool,
    /// Only reports, and takes no lock.
    pub dry_run: bool,
}

/// What a prune deleted, or would delete.
#[derive(Debug, Clone, Default)]
pub struct PruneReport {
    /// The complete backups, except those with a damaged manifest. The oldest is first.
    pub deleted: Vec<Backup>,
    /// The number of complete backups that stay.
    pub kept: usize,
    pub deleted_packs: u64,
    /// The size of the deleted packs.
    pub deleted_bytes: u64,
}

struct Prune<'a> {
    volume: &'a VolumeStore,
    /// A dry run does not hold it.
    lock: &'a Lock,
    /// The manifests at the start.
    names: Vec<ManifestName>,
    options: &'a PruneOptions,
    progress: &'a Progress,
    report: PruneReport,
}

impl Repository {
    /// Deletes backups of a volume, and frees their space. Downloads no chunks.
    ///
    /// # Errors
    /// The store fails, or another run has the lock. A backup that stays has a damaged manifest or
    /// index. Older backups would expire, but the newest one lacks a pack.
    pub fn prune<'a>(
        &'a self,
        volume: VolumeId,
        options: &'a PruneOptions,
        progress: &'a Progress,
    ) -> BoxFuture<'a, Result<PruneReport>> {
        Box::pin(async move {
            let volume = &self.volume(volume);
            let lock = &Lock::new(volume, self.holder);
            let (names, report) = Default::default();
            let prune = Prune { volume, lock, names, options, progress, report };
            let run = Box::pin(progress.unless_stopped(prune.run()));
            if options.dry_run { run.await } else { lock.hold(progress, |_| run).await }
        })
    }
}

impl Prune<'_> {
    async fn run(mut self) -> Result<PruneReport> {
        let volume = self.volume;
        self.names = volume.list_manifests().await?;
        let kept = self.choose().await?;
        let kept_names: BTreeSet<_> = kept.iter().map(Backup::name).collect();
        let unwanted = self.names.iter().filter(|name| !kept_names.contains(name));
        let unwanted = unwanted.map(|name| (volume.manifest_path(*name), 0)).collect();
        self.delete(unwanted).await?;

        for directory in volume.store.list_directories(&volume.path("packs")).await? {
            if let Some([section]) = from_hex(&directory) {
                self.sweep(section.into(), &kept).await?;
            }
        }
        if !self.options.dry_run {
            self.lock.confirm().await?;
            for directory in ["packs", "backups"] {
                volume.store.delete_unfinished(&volume.path(directory)).await?;
            }
        }
        Ok(self.report)
    }

    /// Returns the manifests that stay.
    async fn choose(&mut self) -> Result<Vec<Backup>> {
        let names = &self.names;
        let PruneOptions { keep, forget, forget_all, .. } = self.options;
        if let Some(id) = forget.iter().find(|id| names.iter().all(|name| name.id != **id)) {
            let advice = "`nbdctl repo list` shows its backups";
            return Err(Error::Invalid(format!("the volume has no backup {id}; {advice}")));
        }
        // A backup resumes only from the last manifest.
        let current = names.iter().filter(|name| !name.partial || names.last() == Some(name));
        let mut manifests = self.volume.read_manifests(current.copied().collect());
        let (mut kept, mut partial) = (Vec::new(), None);
        while let Some((name, manifest)) = manifests.next().await {
            if *forget_all || forget.contains(&name.id) {
                self.report.deleted.extend(catch_damage(manifest)?.ok().filter(|_| !name.partial));
            } else if name.partial {
                // No check would explain why a damaged one stops each prune.
                partial = catch_damage(self.with_indexes(manifest).await)?.ok();
            } else {
                kept.push(manifest?);
            }
        }

        let keep = keep.unwrap_or(Schedule::NONE);
        let mut expired = expired_among(keep, kept.iter());
        if let Some(newest) = kept.last().filter(|_| !expired.is_empty()) {
            // A broken backup must not displace the ones that still restore.
            let broken = self.volume.find_broken(&kept).await?;
            if let Some(damage) = broken.get(&newest.id) {
                return Err(damage.clone().into());
            }
            let spare = expired_among(keep, kept.iter().filter(|it| !broken.contains_key(&it.id)));
            expired.retain(|id| broken.contains_key(id) || spare.contains(id));
        }
        self.report.deleted.extend(kept.extract_if(.., |backup| expired.contains(&backup.id)));
        self.report.deleted.sort_by_key(|backup| backup.sequence);
        self.report.kept = kept.len();
        kept.extend(partial);
        Ok(kept)
    }

    /// Passes `manifest` on if all its indexes can be read.
    async fn with_indexes(&self, manifest: Result<Backup>) -> Result<Backup> {
        let backup = manifest?;
        for (section, place) in &backup.sections {
            self.volume.read_index(*section, *place).await?;
        }
        Ok(backup)
    }

    /// Deletes the packs of a section that none of `kept` needs.
    async fn sweep(&mut self, section: u64, kept: &[Backup]) -> Result<()> {
        let volume = self.volume;
        let mut unused = volume.list_packs(section).await?;
        for place in indexes(kept, section).into_keys() {
            let needed = volume.read_index(section, place).await?.packs;
            unused.sizes.retain(|pack, _| !needed.contains_key(pack));
            unused.marks.retain(|(pack, _)| !needed.contains_key(pack));
        }
        let bytes = unused.sizes.values().sum();
        self.report.deleted_packs += unused.sizes.len() as u64;
        self.report.deleted_bytes += bytes;
        self.progress.add_work(bytes);
        if self.options.dry_run {
            return Ok(());
        }
        let orphans = self.mark_orphans(section, unused.sizes.keys().copied().collect()).await?;
        unused.marks.extend(orphans.into_iter().map(|pack| (pack, Mark::Orphan)));
        let pack = |(pack, size)| (volume.pack_path(section, pack), size);
        self.delete(unused.sizes.into_iter().map(pack).collect()).await?;
        let mark = |(pack, mark)| (volume.mark_path(section, pack, mark), 0);
        self.delete(unused.marks.into_iter().map(mark).collect()).await
    }

    /// Marks those of `packs` that the manifest of a failed run may name, and returns them.
    ///
    /// That manifest may still arrive. It names the run's own packs, and those of the newest
    /// backup. The marks keep later backups from building on these packs, even if this prune stands
    /// still before it deletes them.
    async fn mark_orphans(&self, section: u64, mut packs: BTreeSet<Id>) -> Result<BTreeSet<Id>> {
        let PruneOptions { forget, forget_all, .. } = self.options;
        let newest = self.names.iter().rfind(|name| !name.partial);
        let forgets_base = *forget_all || newest.is_some_and(|name| forget.contains(&name.id));
        let superseded: &[Backup] = if forgets_base { &[] } else { &self.report.deleted };
        for place in indexes(superseded, section).into_keys() {
            let index = catch_damage(self.volume.read_index(section, place).await)?;
            let named = index.unwrap_or_default().packs;
            packs.retain(|pack| !named.contains_key(pack));
        }
        if !packs.is_empty() {
            self.lock.confirm().await?;
        }
        let mark = |pack: Id| async move {
            let path = self.volume.mark_path(section, pack, Mark::Orphan);
            self.volume.store.put(&path, Bytes::new()).await
        };
        let marks = stream::iter(packs.clone()).map(mark).buffer_unordered(SMALL_REQUESTS_MAX);
        marks.try_collect::<()>().await?;
        Ok(packs)
    }

    /// Deletes objects, each given by its path and its share of the progress.
    async fn delete(&self, objects: Vec<(String, u64)>) -> Result<()> {
        if self.options.dry_run || objects.is_empty() {
            return Ok(());
        }
        // The choice is right if no backup ran until now. It then stays right, because later
        // backups use only new packs and those of a kept manifest.
        self.lock.confirm().await?;
        let delete = |(path, bytes): (String, u64)| async move {
            self.volume.store.delete(&path).await?;
            self.progress.advance(bytes);
            Ok(())
        };
        stream::iter(objects).map(delete).buffer_unordered(SMALL_REQUESTS_MAX).try_collect().await
    }
}

/// `backups` are in the order of their sequence numbers, so their times do not decide which is the
/// newest. Each cluster counts apart, because its volume may share only the name.
fn expired_among<'a>(keep: Schedule, backups: impl Iterator<Item = &'a Backup>) -> BTreeSet<Id> {
    let (mut clusters, mut newest) = (BTreeMap::<_, Vec<_>>::new(), 0);
    for backup in backups {
        clusters.entry(&backup.snapshot.cluster).or_default().push(backup);
        newest = backup.sequence;
    }
    let unix_ms = |it: &&Backup| u64::try_from(it.snapshot.created.as_millisecond()).unwrap_or(0);
    let expired = clusters.into_values().flat_map(|backups| keep.expired(backups, unix_ms));
    expired.filter(|backup| backup.sequence != newest).map(|backup| backup.id).collect()
}
