//! Chooses the snapshot of a backup, and the map from which it starts.

use jiff::Timestamp;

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
    /// The snapshots that must stay until the backup is complete.
    pub(super) old_snapshots: Vec<Snapshot>,
}

impl Start {
    /// `now` is the time of the lock by the store's clock.
    pub(super) async fn find(context: Context<'_>, now: Timestamp) -> Result<Self> {
        let Context { volume, source, options, .. } = context;
        let snapshots = source.snapshots().await?;
        let names = volume.list_manifests().await?;
        let mut warnings = Vec::new();
        let newest = names.iter().rfind(|name| !name.partial);
        let previous = read(context, newest, &mut warnings).await?;
        let partial = read(context, names.last().filter(|it| it.partial), &mut warnings).await?;
        let reason = match (newest, &previous) {
            _ if options.full => FullReason::Requested,
            (None, _) => FullReason::FirstBackup,
            (Some(_), None) => FullReason::BaseDamaged,
            (Some(_), Some(it)) if !snapshots.contains(&it.snapshot) => FullReason::BaseMissing,
            // Only an interrupted full backup ignores a valid base.
            (Some(_), Some(_)) => FullReason::Requested,
        };

        // Killed runs leave snapshots, which must not pile up until the volume's limit.
        let (mut old_snapshots, unnamed): (Vec<_>, Vec<_>) = snapshots
            .into_iter()
            .partition(|it| previous.iter().chain(&partial).any(|named| named.snapshot == *it));
        if !unnamed.is_empty() {
            context.lock.confirm().await?;
            warnings.extend(context.delete_snapshots(&unnamed).await);
        }

        let cluster = previous.as_ref().map(|previous| previous.snapshot.cluster.clone());
        let usable = |it: &Backup| !options.full && old_snapshots.contains(&it.snapshot);
        let origin = partial.into_iter().chain(previous).find(usable);
        let remaining = remaining(origin.as_ref(), &old_snapshots);
        let id = Id::random();
        let interrupted = origin.as_ref().filter(|origin| origin.remaining.is_some());
        let (snapshot, added_bytes, resumed) = match interrupted {
            Some(partial) => (partial.snapshot.clone(), partial.added_bytes, true),
            None => (source.take_snapshot(&format!("backup-{id}")).await?, 0, false),
        };
        old_snapshots.retain(|old| *old != snapshot);
        if let Some(other) = cluster.filter(|cluster| *cluster != snapshot.cluster) {
            warnings.push(format!(
                "the previous backup came from another cluster, {other:?}; \
                 if that cluster still runs, give each one its own repository"
            ));
        }
        // This ranks the backup above the manifest of an earlier run that has yet to arrive.
        let now = u64::try_from(now.as_millisecond()).unwrap_or(0);
        let backup = Backup {
            version: VERSION,
            id,
            sequence: names.last().map_or(0, |name| name.sequence).max(now),
            volume: options.volume.clone(),
            snapshot,
            settings: options.settings.clone(),
            data_bytes: 0,
            stored_bytes: 0,
            added_bytes,
            sections: origin.map(|origin| origin.sections).unwrap_or_default(),
            remaining: None,
        };
        let full = remaining.base.is_none().then_some(reason);
        let report =
            BackupReport { backup, full, resumed, read_bytes: 0, uploaded_bytes: 0, warnings };
        let partials = names.into_iter().filter(|name| name.partial).collect();
        Ok(Self { report, remaining, partials, old_snapshots })
    }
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
