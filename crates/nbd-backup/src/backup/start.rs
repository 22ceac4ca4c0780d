//! Chooses the snapshot of a backup, and the map from which it starts.

use std::ops::RangeInclusive;

use jiff::Timestamp;

use super::read_back::Share;
use super::{BackupReport, Context, FullReason};
use crate::error::catch_damage;
use crate::limits::format::VERSION;
use crate::manifest::{ManifestName, Remaining};
use crate::{Backup, Id, Result, Snapshot};

/// The state of a backup before it reads anything.
pub(super) struct Start {
    pub(super) report: BackupReport,
    pub(super) remaining: Remaining,
    pub(super) partials: Vec<ManifestName>,
    pub(super) share: Share,
    pub(super) rank: Option<RangeInclusive<u64>>,
    /// The snapshots that must stay until the backup is complete.
    pub(super) old_snapshots: Vec<Snapshot>,
}

/// What a backup can build on. It stays true while the lock is held.
pub(super) struct Survey {
    names: Vec<ManifestName>,
    /// The manifest whose map the backup updates.
    origin: Option<Backup>,
    remaining: Remaining,
    /// Applies if there is no base.
    reason: FullReason,
    /// The cluster of the previous backup.
    cluster: Option<String>,
    share: Share,
    old_snapshots: Vec<Snapshot>,
    found_damage: bool,
    warnings: Vec<String>,
}

impl Survey {
    /// Also deletes the snapshots of killed runs.
    /// `now` is the time of the lock by the store's clock.
    pub(super) async fn take(context: Context<'_>, now: Timestamp) -> Result<Self> {
        let Context { volume, source, options, .. } = context;
        let own = source.snapshots().await?;
        let existing = [own.clone(), source.other_snapshots().await?].concat();
        let names = volume.list_manifests().await?;
        let mut warnings = Vec::new();
        let complete = Vec::from_iter(names.iter().filter(|name| !name.partial));
        let previous = read(context, complete.last().copied(), &mut warnings).await?;
        let partial = read(context, names.last().filter(|it| it.partial), &mut warnings).await?;
        // The newest backup can be of a chosen snapshot that is gone, or of another cluster.
        let mut proofs = source.proofs();
        proofs.retain(|(snapshot, _)| existing.contains(snapshot));
        let as_base = |mut backup: Backup| {
            if !existing.contains(&backup.snapshot) {
                // A restore may have left an equal snapshot.
                let equal =
                    proofs.iter().find(|(it, proof)| it.proof(&volume.key, backup.id) == *proof);
                backup.snapshot = equal?.0.clone();
            }
            Some(backup)
        };
        let mut base = previous.clone().and_then(as_base);
        let mut older = Vec::from(&complete[..complete.len().saturating_sub(1)]);
        while let Some(name) = older.pop().filter(|_| base.is_none() && !existing.is_empty()) {
            base = read(context, Some(name), &mut warnings).await?.and_then(as_base);
        }
        let found_damage = !warnings.is_empty();
        let reason = match (complete.last(), &previous) {
            // Only an interrupted full backup ignores a valid base.
            _ if options.full || base.is_some() => FullReason::Requested,
            (None, _) => FullReason::FirstBackup,
            (Some(_), None) => FullReason::BaseDamaged,
            (Some(_), Some(_)) => FullReason::BaseMissing,
        };

        // Killed runs leave snapshots, which must not pile up until the volume's limit.
        let chosen = options.snapshot.as_ref();
        let (old_snapshots, unnamed): (Vec<_>, Vec<_>) = own
            .into_iter()
            .filter(|_| chosen.is_none())
            .partition(|it| base.iter().chain(&partial).any(|named| named.snapshot == *it));
        if !unnamed.is_empty() {
            context.lock.confirm().await?;
            warnings.extend(context.delete_snapshots(&unnamed).await);
        }
        let existing = Vec::from_iter(existing.into_iter().filter(|it| !unnamed.contains(it)));

        let cluster = previous.as_ref().map(|previous| previous.snapshot.cluster.clone());
        let before = complete.iter().nth_back(1).map_or(0, |name| name.sequence);
        let share = previous.filter(|_| options.read_back).map(|it| Share::after(&it, before, now));
        let mut share = share.unwrap_or_default();
        let resumable = |it: &Backup| match chosen {
            Some(chosen) => it.snapshot == *chosen,
            None => old_snapshots.contains(&it.snapshot),
        };
        let origin = partial.filter(resumable).or(base).filter(|_| !options.full);
        if let Some(partial) = origin.as_ref().filter(|it| it.remaining.is_some()) {
            share = share.begun_by(partial);
        }
        let remaining = remaining(origin.as_ref(), &existing);
        Ok(Self {
            names,
            origin,
            remaining,
            reason,
            cluster,
            share,
            old_snapshots,
            found_damage,
            warnings,
        })
    }

    /// The partial manifest that the backup continues.
    pub(super) fn interrupted(&self) -> Option<&Backup> {
        self.origin.as_ref().filter(|origin| origin.remaining.is_some())
    }

    /// Starts with the interrupted, the chosen or a new snapshot.
    pub(super) async fn start(self, context: Context<'_>, now: Timestamp) -> Result<Start> {
        let (id, chosen) = (Id::random(), context.options.snapshot.as_ref());
        let snapshot = match (self.interrupted(), chosen) {
            (Some(partial), _) => partial.snapshot.clone(),
            (None, Some(chosen)) => chosen.clone(),
            (None, None) => context.source.take_snapshot(&format!("backup-{id}")).await?,
        };
        let complete = Vec::from_iter(self.names.iter().filter(|name| !name.partial));
        let rank = match chosen {
            Some(chosen) => rank(context, &complete, chosen).await?,
            None => None,
        };
        Ok(Start { rank, ..self.start_from(context, id, snapshot, now) })
    }

    /// If a backup was interrupted, `snapshot` must be its snapshot.
    pub(super) fn start_from(
        self,
        Context { options, .. }: Context<'_>,
        id: Id,
        snapshot: Snapshot,
        now: Timestamp,
    ) -> Start {
        let (added_bytes, resumed) =
            self.interrupted().map_or((0, false), |it| (it.added_bytes, true));
        let mut job = options.job.clone();
        if let (Some(job), Some(interrupted)) = (&mut job, self.interrupted()) {
            // The old snapshot must not take the period of the new backup that follows it.
            job.scheduled = interrupted.job.as_ref().and_then(|it| it.scheduled);
        }
        let Self { names, origin, remaining, reason, cluster, share, .. } = self;
        let (mut old_snapshots, mut warnings) = (self.old_snapshots, self.warnings);
        old_snapshots.retain(|old| *old != snapshot);
        if let Some(other) = cluster.filter(|cluster| *cluster != snapshot.cluster) {
            warnings.push(format!(
                "the previous backup came from another cluster, {other:?}; \
                 if that cluster still runs, give each one its own repository"
            ));
        }
        // This ranks the backup above the manifest of an earlier run that has yet to arrive.
        let now = u64::try_from(now.as_millisecond()).unwrap_or(0);
        let after = options.home.as_ref().map_or(0, |home| home.after);
        let backup = Backup {
            version: VERSION,
            id,
            sequence: names.last().map_or(after, |name| name.sequence).max(now),
            volume: options.volume.clone(),
            directory_name: options.directory_name().to_owned(),
            identity: options.home.as_ref().map(|home| home.identity.clone()),
            chosen: options.snapshot.is_some(),
            group: None,
            by_job: options.by_job || options.job.is_some(),
            job,
            read_back: share.end(),
            snapshot,
            settings: options.settings.clone(),
            data_bytes: 0,
            stored_bytes: 0,
            added_bytes,
            sections: origin.map(|origin| origin.sections).unwrap_or_default(),
            remaining: None,
        };
        let full = remaining.base.is_none().then_some(reason);
        let report = BackupReport {
            backup,
            full,
            resumed,
            read_bytes: 0,
            uploaded_bytes: 0,
            found_damage: self.found_damage,
            warnings,
        };
        let partials = names.into_iter().filter(|name| name.partial).collect();
        Start { report, remaining, partials, share, rank: None, old_snapshots }
    }
}

/// The sequence numbers that put a `chosen` snapshot before the backups of later snapshots.
/// Returns `None` if there is no such backup.
async fn rank(
    context: Context<'_>,
    complete: &[&ManifestName],
    chosen: &Snapshot,
) -> Result<Option<RangeInclusive<u64>>> {
    let mut end = None;
    for name in complete.iter().rev() {
        // A damaged manifest may be the later one.
        let manifest = catch_damage(context.volume.read_manifest(**name).await)?;
        if manifest.is_ok_and(|it| it.snapshot.created <= chosen.created) {
            return Ok(end.map(|end| name.sequence.saturating_add(1)..=end));
        }
        end = Some(name.sequence.saturating_sub(1));
    }
    Ok(end.map(|end| 0..=end))
}

/// What the map of `origin` describes, in terms of the snapshots that still exist.
fn remaining(origin: Option<&Backup>, snapshots: &[Snapshot]) -> Remaining {
    let Some(origin) = origin else { return Remaining { from: 0, base_from: 0, base: None } };
    match &origin.remaining {
        None => Remaining { from: 0, base_from: 0, base: Some(origin.snapshot.clone()) },
        Some(Remaining { from, base: Some(base), .. }) if !snapshots.contains(base) => {
            Remaining { from: *from, base_from: origin.chunk_count(), base: None }
        }
        Some(remaining) => remaining.clone(),
    }
}

/// A damaged manifest must not prevent new backups, so it is only a warning.
async fn read(
    context: Context<'_>,
    name: Option<&ManifestName>,
    warnings: &mut Vec<String>,
) -> Result<Option<Backup>> {
    let Some(name) = name else { return Ok(None) };
    let manifest = catch_damage(context.volume.read_manifest(*name).await)?;
    Ok(manifest.inspect_err(|damage| warnings.push(damage.to_string())).ok())
}
