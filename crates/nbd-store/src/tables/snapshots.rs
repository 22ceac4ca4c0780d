//! The snapshots of a shard's volumes, and the format of their records.
//!
//! ```text
//! 0            8           16         24               32           40
//! +------------+-----------+----------+----------------+------------+
//! | branch u64 | index u64 | size u64 | created ms u64 | volume u64 | ...
//! +------------+-----------+----------+----------------+------------+
//! then the tagged tail: 1 name
//!                       2 labels, if there are any
//!                       3 key u128 and fingerprint u64, if the request had a key
//!                       4 an empty value, if the snapshot is released
//!                       5 an empty value, if a schedule took the snapshot
//!                       6 the parent u64, if there is one
//!                       7 an empty value, if the snapshot is hidden
//!                       8 if a cut took the snapshot: its ID u64, size u8, first volume u64 and
//!                         first shard u32, then the snapshot's state u8
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Bound, RangeInclusive};
use std::sync::Arc;

use nbd_model::cut::{Cut, CutId, CutSnapshot, CutState, GroupMember};
use nbd_model::input::Input;
use nbd_model::labels::{put_labels, take_labels};
use nbd_model::outcome::shared_labels;
use nbd_model::tail::{put_field, take_field};
use nbd_model::{Labels, LogIndex, SnapshotInfo, VolumeId, is_snapshot_name};
use nbd_planted::{Fault, is_planted};

use super::paired_with;
use crate::chunk::history::References;

const TAG_NAME: u8 = 1;
const TAG_LABELS: u8 = 2;
const TAG_KEY: u8 = 3;
const TAG_RELEASED: u8 = 4;
const TAG_AUTOMATIC: u8 = 5;
const TAG_PARENT: u8 = 6;
const TAG_HIDDEN: u8 = 7;
const TAG_GROUP: u8 = 8;

/// One row of the table.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct SnapshotRecord {
    pub(crate) info: SnapshotInfo,
    /// An unfinished checkpoint covers the deletion, and may have freed or overwritten the content.
    /// The snapshot cannot be read, but commands still find it until its deletion is replayed.
    pub(crate) is_released: bool,
}

/// The changes between two freezes.
#[derive(Debug, Default)]
pub(crate) struct SnapshotChanges {
    /// The new state of each changed snapshot, or `None` if the snapshot was deleted.
    pub(crate) rows: BTreeMap<VolumeId, Option<SnapshotRecord>>,
    /// The branches that lost a reference, so that reclaim must check their versions.
    pub(crate) released: BTreeSet<VolumeId>,
}

/// The snapshot table. Hidden snapshots have no name or key in it. Pending ones reserve both.
#[derive(Debug, Default)]
pub(crate) struct Snapshots {
    by_id: BTreeMap<VolumeId, SnapshotRecord>,
    /// By volume, then by name.
    by_name: BTreeMap<VolumeId, BTreeMap<Arc<str>, VolumeId>>,
    /// By branch and index.
    by_index: BTreeMap<(VolumeId, LogIndex), VolumeId>,
    /// Only the snapshots that were created with an idempotency key.
    by_key: BTreeSet<(u128, VolumeId)>,
    /// The snapshots that have a parent, after that parent.
    children: BTreeSet<(VolumeId, VolumeId)>,
    /// The hidden snapshots, after their volume.
    hidden: BTreeSet<(VolumeId, VolumeId)>,
    /// The pending snapshots, after their volume.
    pending: BTreeSet<(VolumeId, VolumeId)>,
    /// The indexes of all snapshots that are not released.
    references: References,
    changes: SnapshotChanges,
}

impl SnapshotRecord {
    /// Encodes the record without its seal.
    pub(crate) fn encode(&self) -> Vec<u8> {
        let info = &self.info;
        let fixed = [info.branch.0, info.index.0, info.size, info.created_ms, info.volume.0];
        let mut out: Vec<u8> = fixed.into_iter().flat_map(u64::to_le_bytes).collect();
        put_field(&mut out, TAG_NAME, info.name.as_bytes());
        if !info.labels.is_empty() {
            let mut labels = Vec::new();
            put_labels(&mut labels, &info.labels);
            put_field(&mut out, TAG_LABELS, &labels);
        }
        if info.key != 0 {
            let value = [&info.key.to_le_bytes()[..], &info.fingerprint.to_le_bytes()].concat();
            put_field(&mut out, TAG_KEY, &value);
        }
        if self.is_released {
            put_field(&mut out, TAG_RELEASED, &[]);
        }
        if info.is_automatic {
            put_field(&mut out, TAG_AUTOMATIC, &[]);
        }
        if let Some(parent) = info.parent {
            put_field(&mut out, TAG_PARENT, &parent.0.to_le_bytes());
        }
        if info.is_hidden {
            put_field(&mut out, TAG_HIDDEN, &[]);
        }
        if let Some(GroupMember { cut, state }) = info.group {
            put_field(&mut out, TAG_GROUP, &[cut.to_bytes(), vec![state as u8]].concat());
        }
        out
    }

    /// Returns `None` if `body` is malformed.
    pub(crate) fn decode(id: VolumeId, body: &[u8]) -> Option<Self> {
        let mut rest = Input(body);
        let (branch, index) = (VolumeId(rest.u64()?), LogIndex(rest.u64()?));
        let (size, created_ms, volume) = (rest.u64()?, rest.u64()?, VolumeId(rest.u64()?));
        let name = std::str::from_utf8(take_field(&mut rest, TAG_NAME)?).ok()?;
        let labels = match take_field(&mut rest, TAG_LABELS) {
            Some(value) => read_whole(value, take_labels)?,
            None => Labels::new(),
        };
        let (key, fingerprint) = match take_field(&mut rest, TAG_KEY) {
            Some(value) => read_whole(value, |value| Some((value.u128()?, value.u64()?)))?,
            None => (0, 0),
        };
        let is_released = take_mark(&mut rest, TAG_RELEASED)?;
        let is_automatic = take_mark(&mut rest, TAG_AUTOMATIC)?;
        let parent = match take_field(&mut rest, TAG_PARENT) {
            Some(value) => Some(VolumeId(read_whole(value, |value| value.u64())?)),
            None => None,
        };
        let is_hidden = take_mark(&mut rest, TAG_HIDDEN)?;
        let group = match take_field(&mut rest, TAG_GROUP) {
            Some(value) => Some(read_whole(value, take_member)?),
            None => None,
        };
        if !rest.0.is_empty() || !is_snapshot_name(name) {
            return None;
        }
        let (name, labels) = (name.into(), shared_labels(labels));
        let info = SnapshotInfo {
            id,
            volume,
            branch,
            index,
            name,
            size,
            labels,
            created_ms,
            key,
            fingerprint,
            is_automatic,
            parent,
            is_hidden,
            group,
        };
        Some(Self { info, is_released })
    }
}

fn take_member(rest: &mut Input<'_>) -> Option<GroupMember> {
    Some(GroupMember { cut: Cut::decode(rest)?, state: CutState::from_u8(rest.u8()?)? })
}

fn is_visible(info: &SnapshotInfo) -> bool {
    !info.is_hidden && (!info.is_pending() || is_planted(Fault::PendingVisible))
}

/// Whether the next field has `tag`. Returns `None` if that field has a value.
fn take_mark(rest: &mut Input<'_>, tag: u8) -> Option<bool> {
    take_field(rest, tag).map_or(Some(false), |value| value.is_empty().then_some(true))
}

/// Decodes a value that must have no bytes left.
fn read_whole<T>(value: &[u8], read: impl FnOnce(&mut Input<'_>) -> Option<T>) -> Option<T> {
    let mut rest = Input(value);
    read(&mut rest).filter(|_| rest.0.is_empty())
}

impl SnapshotChanges {
    /// Merges the changes of an older freeze whose checkpoint failed. Newer changes win.
    pub(crate) fn merge_older(&mut self, older: Self) {
        for (id, row) in older.rows {
            self.rows.entry(id).or_insert(row);
        }
        self.released.extend(older.released);
    }

    /// The ids of the deleted snapshots.
    pub(crate) fn deleted(&self) -> impl Iterator<Item = VolumeId> {
        self.rows.iter().filter(|(_, row)| row.is_none()).map(|(id, _)| *id)
    }
}

impl Snapshots {
    /// The snapshot with this id, unless it is hidden or pending.
    pub(crate) fn get(&self, id: VolumeId) -> Option<&SnapshotInfo> {
        self.info(id).filter(|info| is_visible(info))
    }

    pub(crate) fn info(&self, id: VolumeId) -> Option<&SnapshotInfo> {
        self.by_id.get(&id).map(|record| &record.info)
    }

    /// The row with this id, even if it is hidden or released.
    pub(crate) fn record(&self, id: VolumeId) -> Option<&SnapshotRecord> {
        self.by_id.get(&id)
    }

    /// The snapshots whose parent is `parent`.
    pub(crate) fn children(&self, parent: VolumeId) -> impl Iterator<Item = VolumeId> {
        paired_with(&self.children, parent)
    }

    /// The hidden snapshots of `volume`.
    pub(crate) fn hidden_of(&self, volume: VolumeId) -> impl Iterator<Item = &SnapshotInfo> {
        paired_with(&self.hidden, volume).filter_map(|id| self.info(id))
    }

    /// The number of snapshots that are neither hidden nor pending.
    pub(crate) fn visible(&self) -> usize {
        self.by_id.len() - self.hidden.len() - self.pending.len()
    }

    /// The snapshot with this id, unless it is released. It may be hidden.
    pub(crate) fn readable(&self, id: VolumeId) -> Option<&SnapshotInfo> {
        self.by_id.get(&id).filter(|record| !record.is_released).map(|record| &record.info)
    }

    /// The snapshot that has this name. It may be pending.
    pub(crate) fn by_name(&self, volume: VolumeId, name: &str) -> Option<&SnapshotInfo> {
        self.info(*self.by_name.get(&volume)?.get(name)?)
    }

    /// The snapshots that were created with this key, ordered by id. They may be pending.
    pub(crate) fn by_key(&self, key: u128) -> impl Iterator<Item = &SnapshotInfo> {
        let keys = (key, VolumeId(0))..=(key, VolumeId(u64::MAX));
        self.by_key.range(keys).filter_map(|(_, id)| self.info(*id))
    }

    /// The snapshots of `volume`, ordered by name.
    pub(crate) fn of_volume(&self, volume: VolumeId) -> impl Iterator<Item = &SnapshotInfo> {
        let ids = self.by_name.get(&volume).into_iter().flat_map(BTreeMap::values);
        ids.filter_map(|id| self.get(*id))
    }

    /// The snapshot that `volume` has from `cut`, pending or visible.
    pub(crate) fn of_cut(&self, volume: VolumeId, cut: CutId) -> Option<CutSnapshot> {
        let named = self.by_name.get(&volume)?.values().copied();
        // The check of a cut delays writes, so it should not search all snapshots of the volume.
        let ids = self.pending_of(volume).chain(named);
        ids.filter_map(|id| CutSnapshot::of(self.info(id)?)).find(|it| it.cut.id == cut)
    }

    /// The pending snapshots, ordered by volume.
    pub(crate) fn pending(&self) -> impl Iterator<Item = CutSnapshot> {
        self.pending.iter().filter_map(|(_, id)| CutSnapshot::of(self.info(*id)?))
    }

    /// The ids of the pending snapshots of `volume`.
    pub(crate) fn pending_of(&self, volume: VolumeId) -> impl Iterator<Item = VolumeId> {
        paired_with(&self.pending, volume)
    }

    /// The snapshots with higher ids than `after`, oldest first.
    pub(crate) fn created_after(&self, after: VolumeId) -> impl Iterator<Item = &SnapshotInfo> {
        let records = self.by_id.range((Bound::Excluded(after), Bound::Unbounded));
        records.map(|(_, record)| &record.info).filter(|info| is_visible(info))
    }

    /// The newest readable snapshot of `branch` whose index is in `span`.
    pub(crate) fn newest_within(
        &self,
        branch: VolumeId,
        span: &RangeInclusive<LogIndex>,
    ) -> Option<&SnapshotInfo> {
        let found = self.by_index.range((branch, *span.start())..=(branch, *span.end()));
        found.rev().find_map(|(_, id)| self.readable(*id))
    }

    /// The oldest readable snapshot of `branch` whose index is above `index`.
    pub(crate) fn oldest_after(&self, branch: VolumeId, index: LogIndex) -> Option<&SnapshotInfo> {
        let mut found = self.by_index.range((branch, index)..=(branch, LogIndex(u64::MAX)));
        found.find_map(|(_, id)| self.readable(*id).filter(|info| info.index > index))
    }

    /// The number of snapshots of `volume`, including hidden and pending ones.
    pub(crate) fn count_of(&self, volume: VolumeId) -> usize {
        self.by_name.get(&volume).map_or(0, BTreeMap::len) + self.hidden_of(volume).count()
    }

    pub(crate) fn len(&self) -> usize {
        self.by_id.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.by_id.is_empty()
    }

    /// All rows, oldest first.
    pub(crate) fn records(&self) -> impl Iterator<Item = &SnapshotRecord> {
        self.by_id.values()
    }

    pub(crate) const fn references(&self) -> &References {
        &self.references
    }

    /// Adds a checkpointed snapshot. Returns `false` if its id, name or index is a duplicate.
    #[must_use]
    pub(crate) fn load(&mut self, record: SnapshotRecord) -> bool {
        let info = &record.info;
        let is_known = self.by_id.contains_key(&info.id)
            || !info.is_hidden && self.by_name(info.volume, &info.name).is_some()
            || self.by_index.contains_key(&(info.branch, info.index));
        if is_known {
            return false;
        }
        if info.is_hidden {
            self.hidden.insert((info.volume, info.id));
        } else {
            self.by_name.entry(info.volume).or_default().insert(Arc::clone(&info.name), info.id);
            self.pending.extend(info.is_pending().then_some((info.volume, info.id)));
        }
        self.children.extend(info.parent.map(|parent| (parent, info.id)));
        self.by_index.insert((info.branch, info.index), info.id);
        if info.key != 0 && !info.is_hidden {
            self.by_key.insert((info.key, info.id));
        }
        if !record.is_released {
            self.references.insert(info.branch, info.index);
        }
        self.by_id.insert(info.id, record);
        true
    }

    /// Adds a new snapshot.
    pub(crate) fn insert(&mut self, info: SnapshotInfo) {
        let record = SnapshotRecord { info, is_released: false };
        self.changes.rows.insert(record.info.id, Some(record.clone()));
        assert!(self.load(record), "ids, names and indexes of snapshots are unique");
    }

    /// Replaces the labels of a snapshot, and returns its new state.
    pub(crate) fn set_labels(&mut self, id: VolumeId, labels: Arc<Labels>) -> Option<SnapshotInfo> {
        let record = self.by_id.get_mut(&id)?;
        record.info.labels = labels;
        self.changes.rows.insert(id, Some(record.clone()));
        Some(record.info.clone())
    }

    /// Advances the snapshot of a cut.
    pub(crate) fn set_cut_state(&mut self, id: VolumeId, state: CutState) {
        let Some(record) = self.by_id.get_mut(&id) else { return };
        let Some(member) = record.info.group.as_mut().filter(|it| it.state != state) else {
            return;
        };
        member.state = state;
        if state == CutState::Confirmed {
            self.pending.remove(&(record.info.volume, id));
        }
        self.changes.rows.insert(id, Some(record.clone()));
    }

    /// Records that the content or size of `volume` has changed. Each write calls this.
    #[inline]
    pub(crate) fn note_change(&mut self, volume: VolumeId) {
        if !self.pending.is_empty() {
            self.mark_changed(volume);
        }
    }

    #[cold]
    fn mark_changed(&mut self, volume: VolumeId) {
        let pending = self.pending_of(volume).filter_map(|id| CutSnapshot::of(self.info(id)?));
        for unchecked in Vec::from_iter(pending.filter(|it| it.state == CutState::Taken)) {
            self.set_cut_state(unchecked.id, CutState::Changed);
        }
    }

    /// Hides a snapshot, and frees its name and key.
    pub(crate) fn hide(&mut self, id: VolumeId) {
        let Some(record) = self.by_id.get_mut(&id).filter(|it| !it.info.is_hidden) else { return };
        record.info.is_hidden = true;
        let info = &record.info;
        let names = self.by_name.entry(info.volume).or_default();
        names.remove(&info.name);
        if names.is_empty() {
            self.by_name.remove(&info.volume);
        }
        self.by_key.remove(&(info.key, id));
        self.pending.remove(&(info.volume, id));
        self.hidden.insert((info.volume, id));
        self.changes.rows.insert(id, Some(record.clone()));
    }

    pub(crate) fn remove(&mut self, id: VolumeId) {
        let Some(SnapshotRecord { info, .. }) = self.take(id) else { return };
        self.changes.rows.insert(id, None);
        self.changes.released.insert(info.branch);
    }

    /// Takes a snapshot out for another shard. Its row and its versions stay.
    pub(crate) fn take(&mut self, id: VolumeId) -> Option<SnapshotRecord> {
        let record = self.record(id)?.clone();
        self.hide(id);
        let SnapshotRecord { info, .. } = self.by_id.remove(&id)?;
        self.hidden.remove(&(info.volume, id));
        info.parent.inspect(|parent| _ = self.children.remove(&(*parent, id)));
        self.by_index.remove(&(info.branch, info.index));
        self.references.remove(info.branch, info.index);
        self.changes.rows.remove(&id);
        Some(record)
    }

    /// Whether a branch has lost a reference since the last freeze.
    pub(crate) fn has_released(&self) -> bool {
        !self.changes.released.is_empty()
    }

    /// Returns the changes since the last call.
    pub(crate) fn take_changes(&mut self) -> SnapshotChanges {
        std::mem::take(&mut self.changes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GOLDEN: &str = include_str!("../../tests/golden/snapshots.txt");

    fn record() -> SnapshotRecord {
        let info = SnapshotInfo {
            id: VolumeId(9),
            volume: VolumeId(1),
            branch: VolumeId(2),
            index: LogIndex(77),
            name: "mo".into(),
            size: 4096,
            labels: shared_labels([("a".to_owned(), "b".to_owned())].into()),
            created_ms: 0x0a0b,
            key: 0x0102,
            fingerprint: 0x0304,
            is_automatic: false,
            parent: None,
            is_hidden: false,
            group: None,
        };
        SnapshotRecord { info, is_released: true }
    }

    #[test]
    fn golden_bytes() {
        let body = record().encode();
        assert_eq!(body, crate::golden::bytes(GOLDEN, "snapshot"));
        assert_eq!(SnapshotRecord::decode(VolumeId(9), &body), Some(record()));
        let mut automatic = record();
        automatic.info.is_automatic = true;
        assert_eq!(automatic.encode(), [&body[..], &[5, 0, 0]].concat());
        assert_eq!(SnapshotRecord::decode(VolumeId(9), &automatic.encode()), Some(automatic));
    }

    #[test]
    fn the_parent_and_the_hidden_mark_end_the_record() {
        let mut hidden = record();
        (hidden.info.parent, hidden.info.is_hidden) = (Some(VolumeId(3)), true);
        let tail = [&[6, 8, 0, 3][..], &[0; 7], &[7, 0, 0]].concat();
        assert_eq!(hidden.encode(), [record().encode(), tail].concat());
        assert_eq!(SnapshotRecord::decode(VolumeId(9), &hidden.encode()), Some(hidden));
    }

    #[test]
    fn the_member_of_a_group_keeps_its_bytes() {
        let (id, first_shard) = (CutId::new(7).unwrap(), nbd_model::ShardId(2));
        let cut = Cut { id, size: 3, first: VolumeId(1), first_shard };
        let mut member = record();
        member.info.group = Some(GroupMember { cut, state: CutState::Confirmed });
        let tail = [&[8, 22, 0, 7][..], &[0; 7], &[3, 1], &[0; 7], &[2, 0, 0, 0, 4]].concat();
        assert_eq!(member.encode(), [record().encode(), tail].concat());
        assert_eq!(SnapshotRecord::decode(VolumeId(9), &member.encode()), Some(member));
    }

    #[test]
    fn truncated_records_and_unknown_tags_are_refused() {
        let mut body = record().encode();
        // A record may end after each of its fields.
        let decodes = |len: &usize| SnapshotRecord::decode(VolumeId(9), &body[..*len]).is_some();
        assert_eq!(Vec::from_iter((0..body.len()).filter(decodes)), [45, 54, 81]);
        put_field(&mut body, 99, &[]);
        assert_eq!(SnapshotRecord::decode(VolumeId(9), &body), None);
    }

    #[test]
    fn a_released_snapshot_keeps_its_name_but_no_reference() {
        let (mut snapshots, SnapshotInfo { id, volume, branch, .. }) =
            (Snapshots::default(), record().info);
        assert!(snapshots.load(record()) && !snapshots.load(record()));
        assert!(snapshots.by_name(volume, "mo").is_some() && snapshots.readable(id).is_none());
        assert!(snapshots.references().is_empty());
        snapshots.remove(id);
        assert_eq!((snapshots.count_of(volume), snapshots.by_key(0x0102).count()), (0, 0));
        assert_eq!(snapshots.take_changes().released, [branch].into());
    }
}
