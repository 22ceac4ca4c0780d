//! Finds the age of each volume's last backup and standby copy, from labels.

use std::cmp::Reverse;

use metrics::gauge;
use nbd_api::claims::EMPTIED_BYTES;
use nbd_api::copies::{is_backup_waived, round_time};
use nbd_api::{CopyKind, DELETED_LABEL};
use nbd_front::unix_time_ms;
use nbd_model::{Fill, ShardId, VolumeInfo};
use nbd_replica_core::metrics::float;
use nbd_rpc::v1;
use nbd_service::units::parse_age;
use nbd_store::ShardReader;

use crate::limits::{BACKUP_AGE_MAX, COPIES_LISTED_MAX, LATEST_LISTED_MAX, MIRROR_AGE_MAX};

/// A time further in the future is wrong, and would hide each missed copy until then.
const CLOCK_ERROR_MS_MAX: u64 = 3_600_000;

/// One element for each kind of copy that a volume of the shard has or should have. **Blocks**,
/// because it looks at each such volume.
pub(crate) fn of(reader: &ShardReader, of_jobs: Option<&v1::JobVolumes>) -> Vec<v1::CopyAges> {
    let (volumes, now_ms) = (reader.copied_volumes(), unix_time_ms());
    let of_kind = |kind| {
        let (mut copies, mut overdue) = (Vec::new(), Vec::new());
        for volume in volumes.iter().filter(|it| kind != CopyKind::Backup || has_own_data(it)) {
            let (name, taken_ms) = (volume.name.to_string(), last_copy(reader, kind, volume));
            let is_excused = || match kind {
                CopyKind::Backup => {
                    is_backup_waived(&volume.labels) || of_jobs.is_some_and(|it| has(it, volume))
                }
                CopyKind::Mirror => taken_ms.is_none() && has_running_round(reader, volume),
            };
            let due_ms = overdue_since(kind, volume, taken_ms, now_ms).filter(|_| !is_excused());
            if let Some(due_ms) = due_ms {
                overdue.push(v1::OverdueCopy { volume: name.clone(), due_ms, taken_ms });
            }
            if let Some(taken_ms) = taken_ms {
                copies.push(v1::LastCopy { volume: name, taken_ms, overdue: due_ms.is_some() });
            }
        }
        (copies.len() + overdue.len() > 0).then(|| summarize(kind, copies, overdue, now_ms))
    };
    CopyKind::ALL.into_iter().filter_map(of_kind).collect()
}

/// Sets the gauges of a shard. A kind without an element in `all` gets 0.
pub(crate) fn set_gauges(shard: ShardId, all: &[v1::CopyAges]) {
    for kind in CopyKind::ALL.map(CopyKind::as_str) {
        let ages = all.iter().find(|ages| ages.kind == kind);
        let age_ms = ages.map_or(0, |ages| unix_time_ms().saturating_sub(ages.oldest_ms));
        let labels = [("shard", shard.to_string()), ("kind", kind.to_owned())];
        gauge!("volume_copies_age_seconds", &labels).set(float(age_ms / 1000));
        gauge!("volume_copies_overdue", &labels).set(float(ages.map_or(0, |ages| ages.overdue)));
    }
}

/// Nothing backs up a standby or an emptied claim.
fn has_own_data(volume: &VolumeInfo) -> bool {
    let is_emptied = volume.labels.contains_key(DELETED_LABEL) && volume.size == EMPTIED_BYTES;
    !is_emptied && !volume.fill.as_deref().is_some_and(Fill::is_standby)
}

fn has(of_jobs: &v1::JobVolumes, volume: &VolumeInfo) -> bool {
    let has_label = |(name, value): (&String, &String)| volume.labels.get(name) == Some(value);
    of_jobs.covered.iter().any(|set| set.labels.iter().all(has_label))
        || of_jobs.left.iter().any(|name| **name == *volume.name)
}

/// Whether a mirror writes this standby, or reads a snapshot of this source.
fn has_running_round(reader: &ShardReader, volume: &VolumeInfo) -> bool {
    if volume.fill.as_deref().is_some_and(Fill::is_standby) {
        return reader.sessions_of(volume.id) > 0;
    }
    reader.snapshots_of(volume.id).iter().any(|snapshot| {
        CopyKind::of_base(&snapshot.labels) == Some(CopyKind::Mirror)
            && reader.sessions_of(snapshot.id) > 0
    })
}

/// The time of the content of the volume's last copy.
fn last_copy(reader: &ShardReader, kind: CopyKind, volume: &VolumeInfo) -> Option<u64> {
    let taken = match &volume.fill {
        // A standby is as old as what a promotion would give it.
        Some(fill) if fill.is_standby() => {
            round_time(&reader.volume_snapshot(fill.snapshot?.0)?.labels)?
        }
        _ => kind.last(&volume.labels)?,
    };
    Some(u64::try_from(taken.as_millisecond()).unwrap_or(0))
}

/// Without a last copy, only a maximum age demands one.
fn overdue_since(
    kind: CopyKind,
    volume: &VolumeInfo,
    taken_ms: Option<u64>,
    now_ms: u64,
) -> Option<u64> {
    let default = match kind {
        CopyKind::Backup => BACKUP_AGE_MAX,
        CopyKind::Mirror => MIRROR_AGE_MAX,
    };
    let chosen = volume.labels.get(kind.max_age_label());
    let since_ms = taken_ms.or_else(|| chosen.map(|_| volume.created_ms))?;
    if since_ms.saturating_sub(now_ms) > CLOCK_ERROR_MS_MAX {
        return Some(volume.modified_ms);
    }
    let age = chosen.and_then(|text| parse_age(text)).unwrap_or(default);
    since_ms.checked_add(age.as_millis().try_into().ok()?).filter(|due_ms| *due_ms < now_ms)
}

fn summarize(
    kind: CopyKind,
    mut listed: Vec<v1::LastCopy>,
    mut latest: Vec<v1::OverdueCopy>,
    now_ms: u64,
) -> v1::CopyAges {
    let oldest_ms = listed.iter().map(|copy| copy.taken_ms).min().unwrap_or(now_ms);
    let (volumes, overdue) = (listed.len() as u64, latest.len() as u64);
    let lacking = latest.iter().find(|it| it.taken_ms.is_none()).map(|it| it.volume.clone());
    listed.sort_by_key(|copy| (!copy.overdue, copy.taken_ms));
    listed.truncate(COPIES_LISTED_MAX);
    latest.sort_by_key(|copy| Reverse(copy.due_ms));
    latest.truncate(LATEST_LISTED_MAX);
    let kind = kind.as_str().to_owned();
    v1::CopyAges { kind, volumes, overdue, oldest_ms, listed, lacking, latest }
}
