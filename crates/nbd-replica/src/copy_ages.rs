//! Finds the age of each volume's last backup and standby copy, from labels.

use std::time::Duration;

use metrics::gauge;
use nbd_api::CopyKind;
use nbd_api::copies::round_time;
use nbd_front::unix_time_ms;
use nbd_model::{ShardId, VolumeInfo};
use nbd_replica_core::metrics::float;
use nbd_rpc::v1;
use nbd_service::units::parse_age;
use nbd_store::ShardReader;

use crate::limits::{BACKUP_AGE_MAX, COPIES_LISTED_MAX, MIRROR_AGE_MAX};

/// A time further in the future is wrong, and would hide each missed copy until then.
const CLOCK_ERROR_MS_MAX: u64 = 3_600_000;

/// One element for each kind of copy that a volume of the shard has or should have. **Blocks**,
/// because it looks at each such volume.
pub(crate) fn of(reader: &ShardReader) -> Vec<v1::CopyAges> {
    let (volumes, now_ms) = (reader.copied_volumes(), unix_time_ms());
    let of_kind = |kind| {
        let (mut copies, mut lacking) = (Vec::new(), Vec::new());
        for volume in &volumes {
            match last_copy(reader, kind, volume, now_ms) {
                Some(copy) => copies.push(copy),
                None if volume.labels.contains_key(kind.max_age_label())
                    && is_overdue(kind, volume, volume.created_ms, now_ms) =>
                {
                    lacking.push(&*volume.name)
                }
                None => {}
            }
        }
        (copies.len() + lacking.len() > 0).then(|| summarize(kind, copies, &lacking, now_ms))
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
    volume @ VolumeInfo { name, labels, fill, .. }: &VolumeInfo,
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
    let overdue = is_overdue(kind, volume, taken_ms, now_ms);
    Some(v1::LastCopy { volume: name.to_string(), taken_ms, overdue })
}

fn is_overdue(kind: CopyKind, volume: &VolumeInfo, since_ms: u64, now_ms: u64) -> bool {
    let default = match kind {
        CopyKind::Backup => BACKUP_AGE_MAX,
        CopyKind::Mirror => MIRROR_AGE_MAX,
    };
    let chosen = volume.labels.get(kind.max_age_label()).and_then(|text| parse_age(text));
    let age = Duration::from_millis(now_ms.saturating_sub(since_ms));
    age > chosen.unwrap_or(default) || since_ms.saturating_sub(now_ms) > CLOCK_ERROR_MS_MAX
}

fn summarize(
    kind: CopyKind,
    mut listed: Vec<v1::LastCopy>,
    lacking: &[&str],
    now_ms: u64,
) -> v1::CopyAges {
    let oldest_ms = listed.iter().map(|copy| copy.taken_ms).min().unwrap_or(now_ms);
    let volumes = listed.len() as u64;
    let overdue = (listed.iter().filter(|copy| copy.overdue).count() + lacking.len()) as u64;
    listed.sort_by_key(|copy| (!copy.overdue, copy.taken_ms));
    listed.truncate(COPIES_LISTED_MAX);
    let (kind, lacking) = (kind.as_str().to_owned(), lacking.first().map(ToString::to_string));
    v1::CopyAges { kind, volumes, overdue, oldest_ms, listed, lacking }
}
