//! Makes a backup: starts from an earlier map, updates it section by section, writes the manifest.

mod chunk_set;
mod compaction;
mod plan;
mod read;
mod read_back;
mod section;
mod start;
mod together;

use std::ops::RangeInclusive;
use std::time::Duration;
use std::{fmt, mem, slice};

use futures_util::future::BoxFuture;
use jiff::Timestamp;
use serde::Serialize;
use tokio::sync::mpsc;
use tokio::time::Instant;

use self::plan::Plan;
use self::read::Batch;
use self::read_back::Share;
use self::section::Section;
use self::start::{Start, Survey};
pub use self::together::{GroupError, Member, back_up_together};
use crate::limits::format::{CHUNK_BYTES, SECTION_CHUNKS, VOLUME_BYTES_MAX};
use crate::limits::{CHECKPOINT_INTERVAL, READS_MAX, UPLOADS_MAX};
use crate::lock::Lock;
use crate::manifest::{ManifestName, Remaining};
use crate::repository::VolumeStore;
use crate::{Backup, Error, Home, Job, Progress, Repository, Result, Settings, Snapshot, Source};

/// What to back up, and how.
#[derive(Debug, Clone)]
pub struct BackupOptions {
    /// The name of the volume.
    pub volume: String,
    /// From [`Homes::find`](crate::Homes::find). Without it, only the name identifies the volume.
    pub home: Option<Home>,
    pub settings: Settings,
    /// Copies this snapshot instead of a new one, and deletes no snapshot.
    pub snapshot: Option<Snapshot>,
    /// Downloads a share of the inherited packs, and replaces the damaged ones.
    pub read_back: bool,
    /// Reads everything, and shares no pack with earlier backups.
    pub full: bool,
    /// The time between two partial manifests.
    pub checkpoint_interval: Duration,
    /// Uploads one pack at a time, which saves 32 MiB.
    pub saves_memory: bool,
    /// Records that a job of the cluster makes the backup.
    pub by_job: bool,
    /// Records which job that is, and implies `by_job`.
    pub job: Option<Job>,
}

/// The outcome of a complete backup.
#[derive(Debug, Clone)]
pub struct BackupReport {
    pub backup: Backup,
    /// Why the backup was not incremental.
    pub full: Option<FullReason>,
    /// Whether this run finished an interrupted backup. The snapshot is then older than the run.
    pub resumed: bool,
    /// The bytes that this run read from the source.
    pub read_bytes: u64,
    /// The size of the packs that this run uploaded.
    pub uploaded_bytes: u64,
    /// Whether this run found damage in earlier backups.
    pub found_damage: bool,
    /// Damage in earlier backups, a change of the cluster, and snapshots that could not be deleted.
    pub warnings: Vec<String>,
}

/// Why a backup read the whole volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum FullReason {
    Requested,
    FirstBackup,
    BaseMissing,
    BaseDamaged,
}

/// What the steps of a backup work with.
#[derive(Clone, Copy)]
struct Context<'a> {
    volume: &'a VolumeStore,
    lock: &'a Lock,
    source: &'a dyn Source,
    options: &'a BackupOptions,
    progress: &'a Progress,
}

/// A backup under way.
struct Run<'a> {
    context: Context<'a>,
    /// Its backup is the manifest so far.
    report: BackupReport,
    /// What the map described at the start of this run.
    remaining: Remaining,
    /// The next manifest replaces these.
    partials: Vec<ManifestName>,
    /// The inherited packs to read back.
    share: Share,
    /// The sequence numbers between two backups, if the snapshot is older than the newest one.
    rank: Option<RangeInclusive<u64>>,
    last_checkpoint: Instant,
    /// Whether the store may have a manifest that names the snapshot.
    snapshot_is_named: bool,
}

impl BackupOptions {
    /// The options of an incremental backup.
    #[must_use]
    pub fn new(volume: &str, settings: Settings) -> Self {
        Self {
            volume: volume.to_owned(),
            home: None,
            settings,
            snapshot: None,
            read_back: false,
            full: false,
            checkpoint_interval: CHECKPOINT_INTERVAL,
            saves_memory: false,
            by_job: false,
            job: None,
        }
    }

    fn directory_name(&self) -> &str {
        self.home.as_ref().map_or(&self.volume, |home| &home.directory_name)
    }
}

impl fmt::Display for FullReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Requested => "a full backup was requested",
            Self::FirstBackup => "this is the first backup of the volume",
            Self::BaseMissing => "the volume does not have the snapshot of the previous backup",
            Self::BaseDamaged => "the manifest of the previous backup is damaged",
        })
    }
}

impl Repository {
    /// Backs up a new snapshot of `source`, or finishes an interrupted backup. The snapshot stays
    /// as the base of the next backup.
    ///
    /// # Errors
    /// The store or the source fails, or another run has the lock.
    pub fn backup<'a>(
        &'a self,
        source: &'a dyn Source,
        options: &'a BackupOptions,
        progress: &'a Progress,
    ) -> BoxFuture<'a, Result<BackupReport>> {
        Box::pin(async move {
            let volume = &self.volume(self.volume_id(options.directory_name()));
            let lock = &Lock::new(volume, self.holder);
            let context = Context { volume, lock, source, options, progress };
            lock.hold(progress, |now| Box::pin(context.back_up(now))).await
        })
    }
}

impl Context<'_> {
    async fn back_up(self, now: Timestamp) -> Result<BackupReport> {
        let start = Survey::take(self, now).await?.start(self, now).await?;
        self.run(start).await
    }

    async fn run(self, start: Start) -> Result<BackupReport> {
        let Start { report, remaining, partials, share, rank, old_snapshots } = start;
        let mut run = Run {
            context: self,
            snapshot_is_named: report.resumed,
            report,
            remaining,
            partials,
            share,
            rank,
            last_checkpoint: Instant::now(),
        };
        if let Err(error) = run.complete().await {
            if !run.snapshot_is_named && !run.report.backup.chosen {
                self.delete_snapshots(&[run.report.backup.snapshot]).await;
            }
            return Err(error);
        }
        run.report.warnings.extend(self.delete_snapshots(&old_snapshots).await);
        Ok(run.report)
    }

    /// Returns a warning for each failure. The next backup tries again.
    async fn delete_snapshots(self, snapshots: &[Snapshot]) -> Vec<String> {
        let mut warnings = Vec::new();
        for snapshot in snapshots {
            if let Err(error) = self.source.delete_snapshot(snapshot).await {
                let name = &snapshot.name;
                warnings.push(format!("cannot delete the old snapshot {name:?}: {error:#}"));
            }
        }
        warnings
    }
}

impl Run<'_> {
    async fn complete(&mut self) -> Result<()> {
        let backup = &mut self.report.backup;
        if backup.snapshot.size > VOLUME_BYTES_MAX {
            return Err(Error::Invalid("a repository holds volumes of at most 64 TiB".to_owned()));
        }
        let count = backup.section_count();
        backup.sections.retain(|section, _| *section < count);
        for number in 0..count {
            self.copy_section(number).await?;
        }
        self.write_manifest(None).await
    }

    async fn copy_section(&mut self, number: u64) -> Result<()> {
        let Context { volume, source, options, progress, .. } = self.context;
        let snapshot = self.report.backup.snapshot.clone();
        let (mut section, plan) = progress.unless_stopped(self.prepare(number)).await?;
        let sizes = plan.read.runs().map(|run| read::byte_count(&run, snapshot.size));
        progress.add_work(sizes.sum());

        let (sender, batches) = mpsc::channel(READS_MAX);
        tokio::try_join!(
            read::read_chunks(source, &snapshot, &plan.read, sender),
            self.store_batches(&mut section, &plan, batches),
        )?;
        self.save(&mut section).await?;
        if section.uploaded_bytes() > 0 {
            volume.require_packs(number, &volume.list_packs(number).await?, section.packs())?;
        }
        let backup = &mut self.report.backup;
        backup.data_bytes =
            snapshot.size.min(backup.data_bytes + section.chunk_count() * CHUNK_BYTES);
        backup.stored_bytes += section.packs().values().copied().map(u64::from).sum::<u64>();
        // Unchanged sections have no batches, but reading them back can take days.
        let next = (number + 1) * SECTION_CHUNKS;
        if next < backup.chunk_count()
            && self.last_checkpoint.elapsed() >= options.checkpoint_interval
        {
            self.checkpoint(&mut section, &plan, next).await?;
        }
        Ok(())
    }

    /// Loads the section's earlier map, and decides which chunks to read.
    async fn prepare(&mut self, number: u64) -> Result<(Section, Plan)> {
        let Context { volume, source, options, .. } = self.context;
        let backup = &self.report.backup;
        let uploads_max = if options.saves_memory { 1 } else { UPLOADS_MAX };
        let mut section = Section::new(volume, number, uploads_max);
        let mut losses = section.load(backup.sections.get(&number).copied()).await?;
        for damage in losses.packs.values() {
            volume.mark_damaged(damage).await;
        }
        // An interrupted run has read back each section that it began. Only its marks tell a later
        // run of the damage, so they must not fail.
        if number * SECTION_CHUNKS >= self.remaining.from {
            for damage in section.read_back(self.share, &mut losses).await? {
                volume.put_damage_mark(&damage).await?;
            }
        }
        let plan = Plan::new(source, &backup.snapshot, &self.remaining, number, &losses.chunks);
        let plan = section.apply(plan.await?, losses.packs.keys().copied().collect()).await?;
        if let Some(damage) = losses.packs.values().next() {
            let count = losses.packs.len();
            self.report.found_damage = true;
            self.report.warnings.push(format!(
                "{damage} (damaged objects: {count}); this backup read the data again, \
                 and `nbdctl repo check` shows which older backups are affected"
            ));
        }
        Ok((section, plan))
    }

    async fn store_batches(
        &mut self,
        section: &mut Section,
        plan: &Plan,
        mut batches: mpsc::Receiver<Batch>,
    ) -> Result<()> {
        let Context { options, progress, .. } = self.context;
        let mut next = section.number * SECTION_CHUNKS;
        loop {
            let batch = match progress.unless_stopped(async { Ok(batches.recv().await) }).await {
                Ok(Some(batch)) => batch,
                Ok(None) => return Ok(()),
                Err(stopped) => {
                    return self.checkpoint(section, plan, next).await.and(Err(stopped));
                }
            };
            for (chunk, content) in &batch.chunks {
                section.set(*chunk, content.as_ref()).await?;
                next = chunk + 1;
            }
            self.report.read_bytes += batch.read_bytes;
            progress.advance(batch.read_bytes);
            if self.last_checkpoint.elapsed() >= options.checkpoint_interval {
                self.checkpoint(section, plan, next).await?;
            }
        }
    }

    /// Records that all chunks before `from` are stored.
    async fn checkpoint(&mut self, section: &mut Section, plan: &Plan, from: u64) -> Result<()> {
        // A resumed run may repair chunks that were done. A manifest cannot describe that state.
        if from <= self.remaining.from {
            return Ok(());
        }
        self.save(section).await?;
        let base_from = from.max(self.remaining.base_from).max(plan.unknown_end);
        let base = self.remaining.base.clone();
        self.write_manifest(Some(Remaining { from, base_from, base })).await?;
        self.last_checkpoint = Instant::now();
        Ok(())
    }

    async fn save(&mut self, section: &mut Section) -> Result<()> {
        let counted = section.uploaded_bytes();
        match section.save().await? {
            Some(index) => self.report.backup.sections.insert(section.number, index),
            None => self.report.backup.sections.remove(&section.number),
        };
        let added = section.uploaded_bytes() - counted;
        self.report.uploaded_bytes += added;
        self.report.backup.added_bytes = self.report.backup.added_bytes.saturating_add(added);
        Ok(())
    }

    async fn write_manifest(&mut self, remaining: Option<Remaining>) -> Result<()> {
        let Context { volume, lock, .. } = self.context;
        let backup = &mut self.report.backup;
        let exhausted = || {
            let directory = volume.path("backups");
            Error::Invalid(format!("the last object in {directory} is no manifest; remove it"))
        };
        backup.sequence = backup.sequence.checked_add(1).ok_or_else(exhausted)?;
        if let Some(rank) = self.rank.as_ref().filter(|_| remaining.is_none()) {
            let time = u64::try_from(backup.snapshot.created.as_millisecond()).unwrap_or(0);
            backup.sequence = time.max(*rank.start()).min(*rank.end());
        }
        backup.remaining = remaining;
        lock.confirm().await?;
        self.snapshot_is_named = true;
        volume.write_manifest(backup).await?;
        // The process may have stood still before the write, while a prune deleted its packs.
        if let Err(error) = lock.confirm().await {
            // A sound manifest must stay, because a prune may have kept only this one.
            if !volume.find_broken(slice::from_ref(backup)).await?.is_empty() {
                volume.delete_manifest(backup.name()).await?;
            }
            return Err(error);
        }
        for name in mem::take(&mut self.partials) {
            // The next backup or prune deletes what stays.
            let _ = volume.delete_manifest(name).await;
        }
        self.partials.extend(Some(backup.name()).filter(|name| name.partial));
        Ok(())
    }
}
