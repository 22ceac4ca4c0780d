//! The tables of snapshots. Each is created with its first row, so a store without snapshots has
//! none of them.
//!
//! | table | key | value |
//! | --- | --- | --- |
//! | `snapshots` | snapshot u64 | see [`crate::tables::snapshots`] |
//! | `preserved` | (branch u64, chunk u64, until u64) | as in `chunks`; see [`crate::chunk::history`] |
//! | `preserved_counts` | branch u64 | number of rows in `preserved`, u64, sealed; no row if 0 |
//! | `preserved_holes` | branch u64 | how many of those are hole rows, in the same form |
//! | `reclaim` | branch u64 | next chunk u64, then 1 if another scan must follow or 0 as u8; sealed |

use std::collections::BTreeMap;
use std::ops::{Bound, Range, RangeInclusive};

use nbd_model::{ChunkIndex, IdRanges, LogIndex, ShardId, VolumeId};
use nbd_planted::{Fault, is_planted};
use redb::{
    Key, ReadOnlyTable, ReadTransaction, ReadableDatabase as _, ReadableTable, Table,
    TableDefinition, Value, WriteTransaction,
};

use super::ended::EndedReader;
use super::{
    ChunkReader, CountChanges, Database, MetadataError, checkpointed, id_keys, put_counts_in,
    read_counts, rows_or_error,
};
use crate::chunk::history::{self, BranchEnd, Version};
use crate::chunk::meta::{CHUNK_META_BYTES, ChunkKey, ChunkMeta};
use crate::chunk::record::{seal, unseal};
use crate::tables::snapshots::{SnapshotChanges, SnapshotRecord, Snapshots};

type VersionKey = (u64, u64, u64);
type VersionValue = &'static [u8; CHUNK_META_BYTES];

const SNAPSHOTS: TableDefinition<u64, &[u8]> = TableDefinition::new("snapshots");
const PRESERVED: TableDefinition<VersionKey, VersionValue> = TableDefinition::new("preserved");
const PRESERVED_COUNTS: TableDefinition<u64, &[u8]> = TableDefinition::new("preserved_counts");
const PRESERVED_HOLES: TableDefinition<u64, &[u8]> = TableDefinition::new("preserved_holes");
const RECLAIM: TableDefinition<u64, &[u8]> = TableDefinition::new("reclaim");

/// No chunk has a lower key.
pub(crate) const FIRST_CHUNK: ChunkKey = (VolumeId(0), ChunkIndex(0));

/// How far reclaim has scanned the versions of a branch. Only this node's own; never sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ReclaimProgress {
    /// The chunk at which the scan continues.
    pub(crate) next: ChunkIndex,
    /// A snapshot was deleted during the scan, so another scan must follow. Starting over at once
    /// would never reach the last chunks if deletions are frequent.
    pub(crate) repeats: bool,
}

/// A read transaction on whole chunk histories.
pub(crate) struct HistoryReader {
    /// The shard's checkpointed index.
    pub(crate) applied: LogIndex,
    pub(crate) current: ChunkReader,
    preserved: Option<ReadOnlyTable<VersionKey, VersionValue>>,
    ended: EndedReader,
}

/// All rows of one chunk. In an ended branch, they are the rows that its reclaim will leave.
pub(crate) struct StoredHistory {
    pub(crate) key: ChunkKey,
    pub(crate) current: Option<ChunkMeta>,
    /// Oldest first.
    pub(crate) versions: Vec<Version>,
}

/// The table `preserved` in a write transaction. It is opened at its first use, and counts the
/// inserted and removed rows.
pub(crate) struct VersionTable<'txn> {
    txn: &'txn WriteTransaction,
    rows: Option<Table<'txn, VersionKey, VersionValue>>,
    counts: VersionCounts,
}

/// Changes to the number of preserved versions in each branch.
#[derive(Debug, Default)]
pub(crate) struct VersionCounts {
    pub(crate) rows: CountChanges,
    /// The rows without a slot.
    pub(crate) holes: CountChanges,
}

impl VersionCounts {
    /// Counts a row with this value as inserted (1) or removed (-1).
    fn count(&mut self, branch: VolumeId, value: &[u8; CHUNK_META_BYTES], change: i64) {
        *self.rows.entry(branch).or_default() += change;
        if !ChunkMeta::has_slot(value) {
            *self.holes.entry(branch).or_default() += change;
        }
    }

    pub(crate) fn add(&mut self, other: Self) {
        for (sums, changes) in [(&mut self.rows, other.rows), (&mut self.holes, other.holes)] {
            changes
                .into_iter()
                .for_each(|(branch, change)| *sums.entry(branch).or_default() += change);
        }
    }
}

impl StoredHistory {
    /// Hides from other replicas how far the reclaim of an ended branch has come.
    fn after(mut self, end: Option<BranchEnd>) -> Self {
        if let Some(end) = end
            && let Some(current) = self.current.take()
        {
            self.versions.extend(end.preserve(current, self.versions.last()));
        }
        self
    }
}

impl ReclaimProgress {
    /// A scan that has not begun.
    pub(crate) const START: Self = Self { next: ChunkIndex(0), repeats: false };

    fn encode(self, branch: VolumeId) -> Vec<u8> {
        let body = [&self.next.0.to_le_bytes()[..], &[u8::from(self.repeats)]].concat();
        seal(&branch.0.to_le_bytes(), body)
    }

    fn decode(branch: VolumeId, value: &[u8]) -> Option<Self> {
        let (next, [repeats @ (0 | 1)]) =
            unseal(&branch.0.to_le_bytes(), value)?.split_first_chunk()?
        else {
            return None;
        };
        Some(Self { next: ChunkIndex(u64::from_le_bytes(*next)), repeats: *repeats == 1 })
    }
}

impl Database {
    /// A view of the newest durable transaction, with preserved versions.
    pub(crate) fn read_histories(&self, shard: ShardId) -> Result<HistoryReader, MetadataError> {
        let txn = self.0.begin_read()?;
        let (applied, current) = (checkpointed(&txn, shard)?, self.chunk_reader(&txn)?);
        let (preserved, ended) = (open_if_present(&txn, PRESERVED)?, EndedReader::new(&txn)?);
        Ok(HistoryReader { applied, current, preserved, ended })
    }

    /// The number of preserved versions in each branch. Omits branches that have none.
    pub(crate) fn preserved_counts(&self) -> Result<BTreeMap<VolumeId, u64>, MetadataError> {
        match open_if_present(&self.0.begin_read()?, PRESERVED_COUNTS)? {
            Some(table) => read_counts(&table, "preserved_counts"),
            None => Ok(BTreeMap::new()),
        }
    }

    /// The number of preserved hole rows in each branch. Omits branches that have none.
    pub(crate) fn preserved_holes(&self) -> Result<BTreeMap<VolumeId, u64>, MetadataError> {
        match open_if_present(&self.0.begin_read()?, PRESERVED_HOLES)? {
            Some(table) => read_counts(&table, "preserved_holes"),
            None => Ok(BTreeMap::new()),
        }
    }

    /// The branches whose reclaim is not finished.
    pub(crate) fn reclaims(&self) -> Result<BTreeMap<VolumeId, ReclaimProgress>, MetadataError> {
        let mut found = BTreeMap::new();
        let Some(table) = open_if_present(&self.0.begin_read()?, RECLAIM)? else {
            return Ok(found);
        };
        for row in table.iter()? {
            let (key, value) = row?;
            let branch = VolumeId(key.value());
            let progress = ReclaimProgress::decode(branch, value.value());
            found.insert(branch, progress.ok_or(MetadataError::Damaged { table: "reclaim" })?);
        }
        Ok(found)
    }
}

impl HistoryReader {
    /// The oldest preserved version of the chunk with `until >= index`.
    pub(crate) fn next_version(
        &self,
        key: ChunkKey,
        index: LogIndex,
    ) -> Result<Option<Version>, MetadataError> {
        self.preserved.as_ref().map_or(Ok(None), |rows| next_version(rows, key, index))
    }

    /// The stored content of the chunk for the snapshot at `index`; see [`history::state_at`].
    pub(crate) fn state_at(
        &self,
        key: ChunkKey,
        index: LogIndex,
    ) -> Result<Option<ChunkMeta>, MetadataError> {
        let next = self.next_version(key, index)?;
        let current = if next.is_none() { self.current.chunk(key)? } else { None };
        Ok(history::state_at(index, next, current))
    }

    /// The preserved versions from the chunk `first` through the chunk `last`, in order.
    pub(crate) fn versions(
        &self,
        first: ChunkKey,
        last: ChunkKey,
    ) -> Result<impl Iterator<Item = Result<(ChunkKey, Version), MetadataError>>, MetadataError>
    {
        let keys = row_key(first, LogIndex::ZERO)..=row_key(last, LogIndex(u64::MAX));
        let rows = self.preserved.as_ref().map(|rows| rows.range(keys)).transpose()?;
        Ok(rows.into_iter().flatten().map(|row| {
            let (key, value) = row?;
            decode_version(key.value(), value.value())
        }))
    }

    /// The preserved versions of a shard from the chunk `from` on, in order.
    pub(crate) fn shard_versions(
        &self,
        shard: ShardId,
        from: ChunkKey,
    ) -> impl Iterator<Item = Result<(ChunkKey, Version), MetadataError>> {
        let ranges = self.current.owners.ids_of(shard).ranges_from(from.0).to_vec();
        ranges.into_iter().flat_map(move |ids| {
            let first = from.max((*ids.start(), ChunkIndex(0)));
            rows_or_error(self.versions(first, (*ids.end(), ChunkIndex(u64::MAX))))
        })
    }

    /// The shard's chunks after `after` that have any version, in order. Reads each row once.
    pub(crate) fn shard_histories(
        &self,
        shard: ShardId,
        after: Option<ChunkKey>,
    ) -> impl Iterator<Item = Result<StoredHistory, MetadataError>> {
        let preserved = self.shard_versions(shard, key_after(after));
        self.join(self.current.shard_chunks(shard, after), preserved)
    }

    /// Like [`Self::shard_histories`], for the chunks of one branch from `first` through `last`.
    pub(crate) fn histories(
        &self,
        branch: VolumeId,
        (first, last): (ChunkIndex, ChunkIndex),
    ) -> Result<impl Iterator<Item = Result<StoredHistory, MetadataError>>, MetadataError> {
        let current = self.current.range(branch, &(first..last.next()))?;
        let current = current.map(move |row| row.map(|(chunk, meta)| ((branch, chunk), meta)));
        Ok(self.join(current, self.versions((branch, first), (branch, last))?))
    }

    /// Groups the ascending rows of both tables by their chunks.
    fn join(
        &self,
        current: impl Iterator<Item = Result<(ChunkKey, ChunkMeta), MetadataError>>,
        preserved: impl Iterator<Item = Result<(ChunkKey, Version), MetadataError>>,
    ) -> impl Iterator<Item = Result<StoredHistory, MetadataError>> {
        /// An error has no key, so it comes first.
        fn key_of<T>(row: &Result<(ChunkKey, T), MetadataError>) -> Option<ChunkKey> {
            row.as_ref().ok().map(|(key, _)| *key)
        }
        let (mut current, mut preserved) = (current.peekable(), preserved.peekable());
        let mut next = move || {
            let keys = [current.peek().map(key_of), preserved.peek().map(key_of)];
            let Some(key) = keys.into_iter().flatten().min() else { return Ok(None) };
            let current = current.next_if(|row| key_of(row) == key).transpose()?.map(|row| row.1);
            let versions = std::iter::from_fn(|| preserved.next_if(|row| key_of(row) == key));
            let versions = versions.map(|row| row.map(|row| row.1)).collect::<Result<_, _>>()?;
            let Some(key) = key else { return Ok(None) };
            Ok(Some(StoredHistory { key, current, versions }.after(self.end_of(key.0)?)))
        };
        std::iter::from_fn(move || next().transpose())
    }

    /// All versions of one chunk.
    pub(crate) fn history(&self, key: ChunkKey) -> Result<StoredHistory, MetadataError> {
        let (current, versions) = (self.current.chunk(key)?, self.versions_of(key)?);
        Ok(StoredHistory { key, current, versions }.after(self.end_of(key.0)?))
    }

    /// The end of `branch`, if its rows in [`Self::current`] only wait for reclaim. Snapshots may
    /// read these rows, but other replicas must not see them as current versions.
    pub(crate) fn end_of(&self, branch: VolumeId) -> Result<Option<BranchEnd>, MetadataError> {
        Ok(self.ended.end_of(branch)?.filter(|_| !is_planted(Fault::EndedChunksSent)))
    }

    /// The preserved versions of one chunk, oldest first.
    pub(crate) fn versions_of(&self, key: ChunkKey) -> Result<Vec<Version>, MetadataError> {
        self.versions(key, key)?.map(|row| Ok(row?.1)).collect()
    }

    /// The shard's first chunk after `after` that has any version.
    pub(crate) fn next_in_shard(
        &self,
        shard: ShardId,
        after: Option<ChunkKey>,
    ) -> Result<Option<ChunkKey>, MetadataError> {
        let ids = self.current.owners.ids_of(shard);
        let mut from = key_after(after);
        while let Some(range) = ids.ranges_from(from.0).first()
            && let Some(next) = self.next_history(from.max((*range.start(), ChunkIndex(0))))?
        {
            if range.contains(&next.0) {
                return Ok(Some(next));
            }
            from = next;
        }
        Ok(None)
    }

    /// The first chunk at or after `from` that has any version. It may belong to a later branch or
    /// shard.
    pub(crate) fn next_history(&self, from: ChunkKey) -> Result<Option<ChunkKey>, MetadataError> {
        let current = self.current.chunks.range((from.0.0, from.1.0)..)?.next().transpose()?;
        let current = current.map(|(key, _)| key.value());
        let preserved = match &self.preserved {
            Some(rows) => rows.range(row_key(from, LogIndex::ZERO)..)?.next().transpose()?,
            None => None,
        };
        let preserved = preserved.map(|(key, _)| (key.value().0, key.value().1));
        let first = current.into_iter().chain(preserved).min();
        Ok(first.map(|(branch, chunk)| (VolumeId(branch), ChunkIndex(chunk))))
    }
}

impl<'txn> VersionTable<'txn> {
    pub(crate) fn new(txn: &'txn WriteTransaction) -> Self {
        Self { txn, rows: None, counts: VersionCounts::default() }
    }

    /// Closes the table and returns the changes to the counts of versions.
    pub(crate) fn close(self) -> VersionCounts {
        self.counts
    }

    /// The oldest preserved version of the chunk with `until >= index`.
    pub(crate) fn next_version(
        &mut self,
        key: ChunkKey,
        index: LogIndex,
    ) -> Result<Option<Version>, MetadataError> {
        next_version(self.rows()?, key, index)
    }

    /// The first chunk of the range that has a preserved version.
    pub(crate) fn first_within(
        &mut self,
        branch: VolumeId,
        chunks: &Range<ChunkIndex>,
    ) -> Result<Option<ChunkIndex>, MetadataError> {
        let key_of = |chunk| row_key((branch, chunk), LogIndex::ZERO);
        let first = self.rows()?.range(key_of(chunks.start)..key_of(chunks.end))?.next();
        Ok(first.transpose()?.map(|(key, _)| ChunkIndex(key.value().1)))
    }

    /// Stores a version. It replaces one with the same `until`.
    pub(crate) fn put(&mut self, key: ChunkKey, version: &Version) -> Result<(), MetadataError> {
        let (row, value) = (row_key(key, version.until), encode_version(key, version));
        let old = self.rows()?.insert(row, &value)?.map(|old| *old.value());
        old.inspect(|old| self.counts.count(key.0, old, -1));
        self.counts.count(key.0, &value, 1);
        Ok(())
    }

    /// Removes all preserved versions of a chunk, and returns them.
    pub(crate) fn remove_all(&mut self, key: ChunkKey) -> Result<Vec<ChunkMeta>, MetadataError> {
        let mut removed = Vec::new();
        while let Some(version) = self.next_version(key, LogIndex::ZERO)? {
            self.remove(key, version.until)?;
            removed.push(version.meta);
        }
        Ok(removed)
    }

    /// Whether the transaction has used the table through this value.
    pub(crate) const fn is_open(&self) -> bool {
        self.rows.is_some()
    }

    pub(crate) fn remove(&mut self, key: ChunkKey, until: LogIndex) -> Result<(), MetadataError> {
        let old = self.rows()?.remove(row_key(key, until))?.map(|old| *old.value());
        old.inspect(|old| self.counts.count(key.0, old, -1));
        Ok(())
    }

    fn rows(&mut self) -> Result<&mut Table<'txn, VersionKey, VersionValue>, MetadataError> {
        let rows = match self.rows.take() {
            Some(rows) => rows,
            None => self.txn.open_table(PRESERVED)?,
        };
        Ok(self.rows.insert(rows))
    }
}

/// The snapshots with these ids.
pub(super) fn read_snapshots(
    txn: &ReadTransaction,
    ids: RangeInclusive<u64>,
) -> Result<Vec<SnapshotRecord>, MetadataError> {
    let Some(table) = open_if_present(txn, SNAPSHOTS)? else { return Ok(Vec::new()) };
    let decode = |row: Result<_, redb::StorageError>| {
        let (key, value): (redb::AccessGuard<'_, u64>, redb::AccessGuard<'_, &[u8]>) = row?;
        decode_snapshot(VolumeId(key.value()), value.value())
    };
    table.range(ids)?.map(decode).collect()
}

/// Stores changed snapshots and removes deleted ones.
pub(crate) fn put_snapshots(
    txn: &WriteTransaction,
    changes: &SnapshotChanges,
) -> Result<(), MetadataError> {
    if changes.rows.is_empty() {
        return Ok(());
    }
    let mut table = txn.open_table(SNAPSHOTS)?;
    for (id, record) in &changes.rows {
        match record {
            Some(record) => put_snapshot(&mut table, record)?,
            None => _ = table.remove(id.0)?,
        }
    }
    Ok(())
}

/// Marks a snapshot as released, if it is stored; see [`SnapshotRecord::is_released`].
pub(crate) fn release_snapshot(txn: &WriteTransaction, id: VolumeId) -> Result<(), MetadataError> {
    let mut table = txn.open_table(SNAPSHOTS)?;
    let stored = table.get(id.0)?.map(|value| decode_snapshot(id, value.value())).transpose()?;
    let Some(record) = stored else { return Ok(()) };
    put_snapshot(&mut table, &SnapshotRecord { is_released: true, ..record })
}

/// Replaces the snapshots with these ids.
pub(crate) fn replace_snapshots(
    txn: &WriteTransaction,
    ids: &IdRanges,
    snapshots: &Snapshots,
) -> Result<(), MetadataError> {
    use redb::TableHandle as _;
    if snapshots.is_empty() && !txn.list_tables()?.any(|table| table.name() == SNAPSHOTS.name()) {
        return Ok(());
    }
    let mut table = txn.open_table(SNAPSHOTS)?;
    id_keys(ids).try_for_each(|keys| table.retain_in(keys, |_, _| false))?;
    snapshots.records().try_for_each(|record| put_snapshot(&mut table, record))
}

/// Stores the number of preserved versions in each branch, and how many of them are hole rows.
pub(crate) fn put_preserved_counts(
    txn: &WriteTransaction,
    rows: Vec<(VolumeId, u64)>,
    holes: Vec<(VolumeId, u64)>,
) -> Result<(), MetadataError> {
    let tables = [(PRESERVED_COUNTS, rows), (PRESERVED_HOLES, holes)];
    let mut changed = tables.into_iter().filter(|(_, counts)| !counts.is_empty());
    changed.try_for_each(|(table, counts)| put_counts_in(txn, table, counts))
}

/// Stores the progress of a reclaim. `None` means that the reclaim is finished.
pub(crate) fn put_reclaim(
    txn: &WriteTransaction,
    branch: VolumeId,
    progress: Option<ReclaimProgress>,
) -> Result<(), MetadataError> {
    let mut table = txn.open_table(RECLAIM)?;
    match progress {
        Some(progress) => _ = table.insert(branch.0, &*progress.encode(branch))?,
        None => _ = table.remove(branch.0)?,
    }
    Ok(())
}

pub(super) fn open_if_present<K: Key + 'static, V: Value + 'static>(
    txn: &ReadTransaction,
    table: TableDefinition<'_, K, V>,
) -> Result<Option<ReadOnlyTable<K, V>>, MetadataError> {
    match txn.open_table(table) {
        Ok(table) => Ok(Some(table)),
        Err(redb::TableError::TableDoesNotExist(_)) => Ok(None),
        Err(error) => Err(error.into()),
    }
}

fn put_snapshot(
    table: &mut Table<'_, u64, &'static [u8]>,
    record: &SnapshotRecord,
) -> Result<(), MetadataError> {
    let id = record.info.id.0;
    table.insert(id, &*seal(&id.to_le_bytes(), record.encode()))?;
    Ok(())
}

fn decode_snapshot(id: VolumeId, value: &[u8]) -> Result<SnapshotRecord, MetadataError> {
    let body = unseal(&id.0.to_le_bytes(), value);
    let record = body.and_then(|body| SnapshotRecord::decode(id, body));
    record.ok_or(MetadataError::Damaged { table: "snapshots" })
}

fn key_after(after: Option<ChunkKey>) -> ChunkKey {
    after.map_or(FIRST_CHUNK, |(branch, chunk)| (branch, ChunkIndex(chunk.0.saturating_add(1))))
}

const fn row_key((branch, chunk): ChunkKey, until: LogIndex) -> VersionKey {
    (branch.0, chunk.0, until.0)
}

fn next_version(
    rows: &impl ReadableTable<VersionKey, VersionValue>,
    key: ChunkKey,
    index: LogIndex,
) -> Result<Option<Version>, MetadataError> {
    let last = row_key(key, LogIndex(u64::MAX));
    let keys = (Bound::Included(row_key(key, index)), Bound::Included(last));
    let Some(row) = rows.range::<VersionKey>(keys)?.next() else { return Ok(None) };
    let (key, value) = row?;
    Ok(Some(decode_version(key.value(), value.value())?.1))
}

fn encode_version(key: ChunkKey, version: &Version) -> [u8; CHUNK_META_BYTES] {
    let (branch, chunk, until) = row_key(key, version.until);
    version.meta.encode_under(&[branch, chunk, until])
}

fn decode_version(
    (branch, chunk, until): VersionKey,
    value: &[u8; CHUNK_META_BYTES],
) -> Result<(ChunkKey, Version), MetadataError> {
    let meta = ChunkMeta::decode_under(&[branch, chunk, until], value);
    let meta = meta.filter(|meta| meta.last_index.0 < until);
    let meta = meta.ok_or(MetadataError::Damaged { table: "preserved" })?;
    Ok(((VolumeId(branch), ChunkIndex(chunk)), Version { until: LogIndex(until), meta }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::chunk::meta::Slot;
    use crate::golden;

    const GOLDEN: &str = include_str!("../../../tests/golden/snapshots.txt");
    const KEY: ChunkKey = (VolumeId(5), ChunkIndex(6));

    #[test]
    fn golden_bytes() {
        let mut meta = ChunkMeta { last_index: LogIndex(77), ..ChunkMeta::new(Slot(0x0123)) };
        meta.set_data(0, 0xdead_beef);
        meta.set_zero(1);
        let version = Version { until: LogIndex(80), meta };
        let value = encode_version(KEY, &version);
        assert_eq!(value[..], golden::bytes(GOLDEN, "preserved"));
        assert_eq!(decode_version((5, 6, 80), &value).unwrap(), (KEY, version));
        assert!(decode_version((5, 6, 81), &value).is_err(), "the seal covers `until`");

        let progress = ReclaimProgress { next: ChunkIndex(0x0102), repeats: true };
        let value = progress.encode(KEY.0);
        assert_eq!(value, golden::bytes(GOLDEN, "reclaim"));
        assert_eq!(ReclaimProgress::decode(KEY.0, &value), Some(progress));
    }
}
