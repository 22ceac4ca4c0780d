//! Decides which automatic snapshots to take and to delete. Uses no clock and no I/O.
//!
//! A new *time slot* starts whenever one of the schedule's periods starts. Each slot gets one
//! snapshot, which is named after the start of the slot, so no leader takes it twice.
//!
//! A rule such as `daily:14` keeps the first snapshot of each of the last 14 days that have one.
//! "First" and "last" follow the log, and the present time plays no part. A snapshot therefore
//! expires only because newer ones exist, and a wrong clock cannot delete them all.

use std::collections::{BTreeMap, BTreeSet};

use jiff::Timestamp;
use jiff::tz::Offset;
use nbd_model::{Period, Schedule, SnapshotInfo};

const HOUR_MS: i64 = 3_600_000;
const DAY_HOURS: i64 = 24;

/// The start of a time slot or a period, in hours since the Unix epoch.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct TimeSlot(i64);

/// The start of each period that contains some instant.
#[derive(Debug, Clone, Copy)]
pub(super) struct Periods([TimeSlot; Period::ALL.len()]);

impl Periods {
    /// `unix_ms` may have any value. Times beyond the calendar count as its last day.
    pub(super) fn at(unix_ms: u64) -> Self {
        let time = i64::try_from(unix_ms).ok().and_then(|ms| Timestamp::from_millisecond(ms).ok());
        let time = time.unwrap_or(Timestamp::MAX);
        let (hour, date) = (time.as_millisecond() / HOUR_MS, Offset::UTC.to_datetime(time).date());
        let days_ago = |days: i8| hour - hour % DAY_HOURS - i64::from(days) * DAY_HOURS;
        let start = |period| match period {
            Period::Hourly => hour,
            Period::Daily => days_ago(0),
            Period::Weekly => days_ago(date.weekday().to_monday_zero_offset()),
            Period::Monthly => days_ago(date.day() - 1),
        };
        Self(Period::ALL.map(start).map(TimeSlot))
    }

    const fn start(self, period: Period) -> TimeSlot {
        self.0[period as usize]
    }

    /// The slot of this instant. Returns `None` for [`Schedule::NONE`].
    pub(super) fn slot(self, schedule: Schedule) -> Option<TimeSlot> {
        schedule.rules().map(|(period, _)| self.start(period)).max()
    }
}

impl TimeSlot {
    /// The name of the slot's snapshot, such as `auto-2026-12-18T04`.
    pub(super) fn name(self) -> String {
        let start = Timestamp::from_millisecond(self.0 * HOUR_MS).unwrap_or(Timestamp::MAX);
        start.strftime("auto-%Y-%m-%dT%H").to_string()
    }
}

/// Whether a volume with these snapshots lacks the one for `slot`. Earlier slots do not matter, so
/// any number of missed slots leads to one snapshot.
pub(super) fn is_due(schedule: Schedule, slot: TimeSlot, snapshots: &[SnapshotInfo]) -> bool {
    let name = slot.name();
    // A snapshot of an earlier schedule can have another name.
    let is_in_slot = |it: &SnapshotInfo| Periods::at(it.created_ms).slot(schedule) == Some(slot);
    !snapshots.iter().rev().any(|it| *it.name == name || (it.is_automatic && is_in_slot(it)))
}

/// The automatic snapshots that no rule and no user keeps. `snapshots` are those of one volume,
/// oldest first. The newest automatic snapshot never expires.
pub(super) fn expired(schedule: Schedule, snapshots: &[SnapshotInfo]) -> Vec<&SnapshotInfo> {
    if schedule.is_none() {
        return Vec::new();
    }
    let automatic: Vec<_> = snapshots.iter().filter(|it| it.is_automatic).collect();
    let periods: Vec<_> = automatic.iter().map(|it| Periods::at(it.created_ms)).collect();
    let mut kept: BTreeSet<_> = automatic.last().map(|newest| newest.id).into_iter().collect();
    for (period, count) in schedule.rules() {
        let mut seen = BTreeSet::new();
        let all = automatic.iter().zip(&periods);
        let firsts: Vec<_> = all.filter(|(_, at)| seen.insert(at.start(period))).collect();
        kept.extend(firsts.into_iter().rev().take(count).map(|(first, _)| first.id));
    }
    automatic.into_iter().filter(|it| it.may_expire() && !kept.contains(&it.id)).collect()
}

/// The snapshots that may be deleted for lack of space: all automatic ones but the newest of each
/// volume and those that users keep. `snapshots` and the result are ordered oldest first.
pub(super) fn expendable(mut snapshots: Vec<SnapshotInfo>) -> Vec<SnapshotInfo> {
    snapshots.retain(|it| it.is_automatic);
    let newest: BTreeMap<_, _> = snapshots.iter().map(|it| (it.volume, it.id)).collect();
    snapshots.retain(|it| it.may_expire() && newest[&it.volume] != it.id);
    snapshots
}

#[cfg(test)]
mod tests;
