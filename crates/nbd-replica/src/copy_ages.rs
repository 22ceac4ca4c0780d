//! Finds the age of each volume's last backup and standby copy, from labels.

use std::time::Duration;

use metrics::gauge;
use nbd_api::CopyKind;
use nbd_api::copies::round_time;
use nbd_front::unix_time_ms;
use nbd_model::{ShardId, VolumeInfo};
use nbd_replica_core::metrics::float;
use nbd_rpc::v1;
use nbd_service::HumanDuration;
use nbd_store::ShardReader;

use crate::limits::{BACKUP_AGE_MAX, COPIES_LISTED_MAX, MIRROR_AGE_MAX};

/// One element for each kind of copy that a volume of the shard has. **Blocks**, because it looks
/// at each such volume.
pub(crate) fn of(reader: &ShardReader) -> Vec<v1::CopyAges> {
    let (volumes, now_ms) = (reader.copied_volumes(), unix_time_ms());
    let of_kind = |kind| {
        let copies = volumes.iter().filter_map(|it| last_copy(reader, kind, it, now_ms));
        summarize(kind, copies.collect())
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

fn last_copy(
    reader: &ShardReader,
    kind: CopyKind,
    VolumeInfo { name, labels, fill, .. }: &VolumeInfo,
    now_ms: u64,
) -> Option<v1::LastCopy> {
    let taken = match fill {
        // A standby is as old as what a promotion would give it.
        Some(fill) if fill.is_standby() && kind == CopyKind::Mirror => {
            round_time(&reader.volume_snapshot(fill.snapshot?.0)?.labels)?
        }
        _ => kind.last(labels)?,
    };
    let taken_ms = u64::try_from(taken.as_millisecond()).unwrap_or(0);
    let default = match kind {
        CopyKind::Backup => BACKUP_AGE_MAX,
        CopyKind::Mirror => MIRROR_AGE_MAX,
    };
    let chosen = labels.get(kind.max_age_label()).and_then(|text| parse_age(text));
    let age = Duration::from_millis(now_ms.saturating_sub(taken_ms));
    let overdue = age > chosen.unwrap_or(default);
    Some(v1::LastCopy { volume: name.to_string(), taken_ms, overdue })
}

/// Also accepts days, which settings do not need.
fn parse_age(text: &str) -> Option<Duration> {
    match text.strip_suffix('d') {
        Some(days) => Duration::from_secs(86_400).checked_mul(days.parse().ok()?),
        None => text.parse().ok().map(HumanDuration::get),
    }
}

fn summarize(kind: CopyKind, mut listed: Vec<v1::LastCopy>) -> Option<v1::CopyAges> {
    let oldest_ms = listed.iter().map(|copy| copy.taken_ms).min()?;
    let volumes = listed.len() as u64;
    let overdue = listed.iter().filter(|copy| copy.overdue).count() as u64;
    listed.sort_by_key(|copy| (!copy.overdue, copy.taken_ms));
    listed.truncate(COPIES_LISTED_MAX);
    Some(v1::CopyAges { kind: kind.as_str().to_owned(), volumes, overdue, oldest_ms, listed })
}
