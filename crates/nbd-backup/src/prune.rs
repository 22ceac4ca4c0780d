//! Deletes expired manifests, and then the packs that no manifest needs.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use jiff::Timestamp;
use jiff::tz::TimeZone;
use nbd_model::Schedule;

use crate::error::catch_damage;
use crate::id::from_hex;
use crate::lease::Leased;
use crate::limits::SMALL_REQUESTS_MAX;
use crate::lock::Lock;
use crate::manifest::{ManifestName, indexes};
use crate::pack::Mark;
use crate::repository::VolumeStore;
use crate::{Backup, Deletions, Error, Id, JobFilter, Progress, Repository, Result, VolumeId};

/// A store rounds its times down by up to this much.
const STORE_CLOCK_STEP: Duration = Duration::from_secs(2);

/// Which backups a prune deletes. The default deletes none, but only unused packs.
#[derive(Debug, Clone, Default)]
pub struct PruneOptions {
    /// Deletes the backups that this schedule does not keep, but never the newest.
    pub keep: Option<Schedule>,
    /// Like `keep`, for this many of the newest backups.
    pub keep_last: usize,
    /// Like `keep`, for the first backup of this many years.
    pub keep_yearly: usize,
    /// Deletes all backups of a volume that runs have missed for this long.
    pub keep_deleted: Option<Duration>,
    /// The zone in which the rules count hours, days and longer periods. Default: UTC.
    pub time_zone: Option<TimeZone>,
    /// Further rules for the same backups. What one of them keeps, stays.
    pub also_keep: Vec<Self>,
    /// If set, the rules see only the backups of the cluster with this ID.
    pub cluster: Option<String>,
    /// If set, the rules see only the backups of jobs, or only the others.
    pub by_job: Option<bool>,
    /// If set, the rules see only the backups that this selects.
    pub job: Option<JobFilter>,
    /// No rule deletes these backups.
    pub spare: Vec<Id>,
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
    /// Those of them that stay only because they are being read.
    pub leased: Vec<Backup>,
    /// Those of them that stay only so that their group remains complete.
    pub grouped: Vec<Backup>,
    pub deleted_packs: u64,
    /// The size of the deleted packs.
    pub deleted_bytes: u64,
}

struct Prune<'a> {
    repository: &'a Repository,
    volume: &'a VolumeStore,
    /// A dry run does not hold it.
    lock: &'a Lock,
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
            let report = PruneReport::default();
            let prune = Prune { repository: self, volume, lock, options, progress, report };
            let run = |now| Box::pin(progress.unless_stopped(prune.run(now)));
            if options.dry_run {
                run(Timestamp::now()).await
            } else {
                lock.hold(progress, run).await
            }
        })
    }
}

impl Prune<'_> {
    /// `now` is the time by the store's clock.
    async fn run(mut self, now: Timestamp) -> Result<PruneReport> {
        let volume = self.volume;
        let ((names, marked), leased) = (volume.list_backups().await?, volume.leased(now).await?);
        let kept = self.choose(&names, &marked, &leased, now).await?;
        let kept_names: BTreeSet<_> = kept.iter().map(Backup::name).collect();
        let unwanted = names.iter().filter(|name| !kept_names.contains(name));
        let unwanted = unwanted.map(|name| volume.manifest_path(*name));
        let stale = marked.iter().filter(|id| names.iter().all(|name| name.id != **id));
        let unwanted = unwanted.chain(stale.map(|id| volume.keep_path(*id))).chain(leased.expired);
        let unwanted = Vec::from_iter(unwanted.map(|path| (path, 0)));
        self.delete(unwanted).await?;

        // A reader may have found its manifest just before the deletion. Its packs must wait.
        if volume.leased(now).await?.has_other_than(&kept) {
            return Ok(self.report);
        }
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

    /// Returns the manifests that stay. The backups in `marked` are marked to be kept.
    async fn choose(
        &mut self,
        names: &[ManifestName],
        marked: &BTreeSet<Id>,
        leased: &Leased,
        now: Timestamp,
    ) -> Result<Vec<Backup>> {
        let options = self.options;
        let PruneOptions { forget, forget_all, .. } = options;
        if let Some(id) = forget.iter().find(|id| names.iter().all(|name| name.id != **id)) {
            let advice = "`nbdctl repo list` shows its backups";
            return Err(Error::Invalid(format!("the volume has no backup {id}; {advice}")));
        }
        let is_forgotten = |id| *forget_all || forget.contains(&id);
        for id in names.iter().map(|name| name.id).filter(|id| is_forgotten(*id)) {
            if marked.contains(&id) {
                return Err(Error::Kept(id));
            } else if leased.contains(id) {
                return Err(Error::Leased(id));
            }
        }
        // A backup resumes only from the last manifest.
        let current = names.iter().filter(|name| !name.partial || names.last() == Some(name));
        let mut manifests = self.volume.read_manifests(current.copied().collect());
        let (mut kept, mut partial) = (Vec::new(), None);
        while let Some((name, manifest)) = manifests.next().await {
            if is_forgotten(name.id) {
                self.report.deleted.extend(catch_damage(manifest)?.ok().filter(|_| !name.partial));
            } else if name.partial {
                // No check would explain why a damaged one stops each prune.
                partial = catch_damage(self.with_indexes(manifest).await)?.ok();
            } else {
                kept.push(manifest?);
            }
        }

        let ended = self.ended_clusters(&kept, partial.as_ref(), now).await?;
        let has_ended = |it: &Backup| ended.contains(&it.snapshot.cluster) && options.sees(it);
        let mut expired = options.expired(&kept, |it| !has_ended(it));
        if let Some(newest) = kept.last().filter(|_| !expired.is_empty()) {
            // A broken backup must not displace the ones that still restore.
            let broken = self.volume.find_broken(&kept).await?;
            if let Some(damage) = broken.get(&newest.id) {
                return Err(damage.clone().into());
            }
            let spare = options.expired(&kept, |it| !broken.contains_key(&it.id));
            expired.retain(|id| broken.contains_key(id) || spare.contains(id));

            // After a failed run or a single backup, the rules would keep another group in each
            // volume. So they also apply to the complete groups alone, which all members share.
            let mut groups = self.repository.group_states(&kept).await?;
            for backup in kept.iter().filter(|it| broken.contains_key(&it.id) || has_ended(it)) {
                groups.complete.remove(&backup.id);
            }
            let mut old = groups.expired(&kept, options);
            // The damage can be in another volume. A run has just checked the group that it spares.
            let latest =
                kept.iter().rfind(|it| groups.complete.contains(&it.id) && options.sees(it));
            if let Some(latest) = latest
                && !options.spare.contains(&latest.id)
                && !old.is_subset(&groups.marked)
                && !self.repository.is_group_sound(latest).await?
            {
                old.clear();
            }
            for backup in kept.iter().filter(|it| !marked.contains(&it.id)) {
                let id = &backup.id;
                let stays =
                    groups.marked.contains(id) || groups.complete.contains(id) && !old.contains(id);
                if stays && expired.remove(id) {
                    self.report.grouped.push(backup.clone());
                }
            }
        }
        expired.extend(kept.iter().filter(|it| has_ended(it)).map(|it| it.id));
        expired.retain(|id| !marked.contains(id) && !options.spare.contains(id));
        let is_read = |it: &&Backup| leased.contains(it.id) && expired.remove(&it.id);
        self.report.leased = kept.iter().filter(is_read).cloned().collect();
        self.report.deleted.extend(kept.extract_if(.., |backup| expired.contains(&backup.id)));
        self.report.deleted.sort_by_key(|backup| backup.sequence);
        self.report.kept = kept.len();
        kept.extend(partial.filter(|it| !has_ended(it)));
        Ok(kept)
    }

    /// The clusters that have deleted the volume longer ago than `keep_deleted`.
    async fn ended_clusters(
        &self,
        backups: &[Backup],
        partial: Option<&Backup>,
        now: Timestamp,
    ) -> Result<BTreeSet<String>> {
        let mut ended = BTreeSet::new();
        let Some(time) = self.options.longest_keep_deleted() else { return Ok(ended) };
        let mut newest = BTreeMap::new();
        for backup in backups.iter().chain(partial) {
            newest.insert(&backup.snapshot.cluster, backup);
        }
        let now = now.checked_add(STORE_CLOCK_STEP).unwrap_or(now);
        let mut deletions = Deletions::new(self.repository);
        for (cluster, backup) in newest {
            let end = deletions.final_since(backup).await?.and_then(|it| it.checked_add(time).ok());
            if end.is_some_and(|end| end <= now) {
                ended.insert(cluster.clone());
            }
        }
        Ok(ended)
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
        let mut reads = volume.read_indexes(section, indexes(kept, section).into_keys().collect());
        while let Some((_, index)) = reads.next().await {
            let needed = index?.packs;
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
        let orphans = Vec::from_iter(unused.sizes.keys().copied());
        self.mark_orphans(section, orphans.clone()).await?;
        unused.marks.extend(orphans.into_iter().map(|pack| (pack, Mark::Orphan)));
        let pack = |(pack, size)| (volume.pack_path(section, pack), size);
        self.delete(unused.sizes.into_iter().map(pack).collect()).await?;
        let mark = |(pack, mark)| (volume.mark_path(section, pack, mark), 0);
        self.delete(unused.marks.into_iter().map(mark).collect()).await
    }

    /// Marks the packs that this prune will delete.
    ///
    /// The manifest of a failed run may still arrive. It names the run's own packs, and those of
    /// its base. The marks keep later backups from building on these packs, even if this prune
    /// stands still before it deletes them.
    async fn mark_orphans(&self, section: u64, packs: Vec<Id>) -> Result<()> {
        if !packs.is_empty() {
            self.lock.confirm().await?;
        }
        let mark = |pack: Id| async move {
            let path = self.volume.mark_path(section, pack, Mark::Orphan);
            self.volume.store.put(&path, Bytes::new()).await
        };
        let marks = stream::iter(packs).map(mark).buffer_unordered(SMALL_REQUESTS_MAX);
        Ok(marks.try_collect().await?)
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
