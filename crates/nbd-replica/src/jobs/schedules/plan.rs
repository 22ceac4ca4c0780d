//! Decides which automatic snapshots to take and to delete. Uses no clock and no I/O.
//!
//! A new *time slot* starts whenever one of the schedule's periods starts. Each slot gets one
//! snapshot, which is named after the start of the slot, so no leader takes it twice.
//!
//! "First" and "last" in the rules of a schedule follow the log.

use std::collections::BTreeMap;

use nbd_model::{Periods, Schedule, SnapshotInfo, TimeSlot};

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
    let automatic = snapshots.iter().filter(|it| it.is_automatic).collect();
    let mut expired = schedule.expired(automatic, |it| it.created_ms);
    expired.retain(|it| it.may_expire());
    expired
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
