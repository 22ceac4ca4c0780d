//! The metadata database: redb in the file `meta.redb`, through our own disk trait.
//!
//! | table | key | value |
//! | --- | --- | --- |
//! | `format` | "version" | see [`mod@format`] |
//! | `shards` | shard u32 | see [`super::record`] |
//! | `members` | shard u32 | see [`crate::members`] |
//! | `volumes` | volume u64 | see [`super::record`] |
//! | `sessions` | (shard u32, session u128) | see [`crate::tables::session`] |
//! | `chunks` | (volume u64, chunk u64) | see [`super::meta`] |
//! | `counts` | volume u64 | number of rows in `chunks` with a slot, u64, sealed; no row if 0 |
//! | `slots` | region u32 | see [`super::slots`] |
//! | `unbacked` | region u32 | see [`super::unbacked`]; created when space is first returned |
//!
//! [`snapshots`] has the tables that only a store with snapshots contains. `claims`, [`redirects`],
//! [`deleted`], [`ended`], [`sources`] and [`timelines`] have further ones.
//!
//! Commits have two phases and include redb's allocator state ("quick repair"). This costs one more
//! sync per commit, but avoids a scan of the whole file after a crash.

mod claims;
pub(crate) mod deleted;
pub(crate) mod ended;
pub(crate) mod format;
pub(crate) mod redirects;
pub(crate) mod snapshots;
pub(crate) mod sources;
pub(crate) mod timelines;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::{Bound, Range, RangeInclusive};
use std::sync::Arc;

use nbd_log::io::{Disk, DiskFile, OpenMode};
use nbd_model::{
    ChunkIndex, FormatLevel, IdRanges, LogIndex, Redirect, SessionId, ShardId, UnsupportedLevel,
    VolumeId, VolumeInfo,
};
use parking_lot::RwLock;
use redb::{
    Builder, ReadOnlyTable, ReadTransaction, ReadableDatabase, ReadableTable, Table,
    TableDefinition, WriteTransaction,
};

use super::backend::Backend;
use super::gaps::Gap;
use super::meta::{CHUNK_META_BYTES, ChunkKey, ChunkMeta, Slot};
use super::owners::Owners;
use super::record::{SEAL_BYTES, ShardRecord, decode_volume, encode_volume, seal, unseal};
use super::slots::{REGION_BYTES, SlotMap};
use crate::limits::META_DB_CACHE_BYTES;
use crate::members::Members;
use crate::tables::session::Session;
use crate::tables::sessions::{SessionChanges, Sessions};
use crate::tables::snapshots::SnapshotRecord;
use crate::tables::volumes::{VolumeChanges, Volumes};

pub(crate) const DATABASE_FILE: &str = "meta.redb";
/// The temporary name of the database while it is being created.
const UNFINISHED_FILE: &str = "meta.new";

const SHARDS: TableDefinition<u32, &[u8]> = TableDefinition::new("shards");
const MEMBERS: TableDefinition<u32, &[u8]> = TableDefinition::new("members");
const VOLUMES: TableDefinition<u64, &[u8]> = TableDefinition::new("volumes");
const SESSIONS: TableDefinition<(u32, u128), &[u8]> = TableDefinition::new("sessions");
const CHUNKS: TableDefinition<(u64, u64), &[u8; CHUNK_META_BYTES]> = TableDefinition::new("chunks");
const COUNTS: TableDefinition<u64, &[u8]> = TableDefinition::new("counts");
const SLOTS: TableDefinition<u32, &[u8]> = TableDefinition::new("slots");
const UNBACKED: TableDefinition<u32, &[u8]> = TableDefinition::new("unbacked");

/// The change in the number of allocated chunks, for each volume.
pub(crate) type CountChanges = BTreeMap<VolumeId, i64>;

/// The chunk table, open for writing. Counts the inserted and removed rows that have a slot.
pub(crate) struct ChunkTable<'txn> {
    rows: Table<'txn, (u64, u64), &'static [u8; CHUNK_META_BYTES]>,
    counts: CountChanges,
}

impl ChunkTable<'_> {
    /// Closes the table and returns the changes to the chunk counts.
    pub(crate) fn close(self) -> CountChanges {
        self.counts
    }

    /// The first chunk of the range that has a row.
    pub(crate) fn first_within(
        &self,
        branch: VolumeId,
        chunks: &Range<ChunkIndex>,
    ) -> Result<Option<ChunkIndex>, MetadataError> {
        let first = self.rows.range(chunk_bounds(branch, chunks))?.next().transpose()?;
        Ok(first.map(|(key, _)| ChunkIndex(key.value().1)))
    }

    fn count(&mut self, volume: VolumeId, change: i64) {
        *self.counts.entry(volume).or_default() += change;
    }
}

/// A failure of the metadata database.
#[derive(Debug, thiserror::Error)]
pub enum MetadataError {
    /// redb failed.
    #[error("the metadata database failed")]
    Database(#[source] Box<redb::Error>),
    /// A value fails its checksum or is invalid.
    #[error("a value in table {table} of the metadata database is damaged")]
    Damaged {
        /// The name of the table.
        table: &'static str,
    },
    /// The version is missing, or is from before the first release.
    #[error("the metadata database has the unknown format version {found}")]
    Version {
        /// The version in the file.
        found: u64,
    },
    /// A later release has prepared the data directory for a higher format level.
    #[error("the metadata database has format version {found}")]
    Newer {
        /// The version in the file.
        found: u64,
        /// The format level of that version, and the highest level of this program.
        source: UnsupportedLevel,
    },
}

macro_rules! from_redb {
    ($($error:ident),*) => {$(
        impl From<redb::$error> for MetadataError {
            fn from(error: redb::$error) -> Self {
                Self::Database(Box::new(error.into()))
            }
        }
    )*};
}
from_redb!(
    DatabaseError,
    TransactionError,
    TableError,
    StorageError,
    CommitError,
    SetDurabilityError
);

impl MetadataError {
    /// Whether the disk was too full for a write.
    #[must_use]
    pub fn is_out_of_space(&self) -> bool {
        let Self::Database(error) = self else { return false };
        matches!(&**error, redb::Error::Io(source) if nbd_log::io::is_out_of_space(source))
    }
}

impl From<io::Error> for MetadataError {
    fn from(error: io::Error) -> Self {
        redb::StorageError::Io(error).into()
    }
}

pub(crate) struct Database(redb::Database, Backend, RwLock<Arc<Owners>>);

/// A read transaction.
pub(crate) struct ChunkReader {
    chunks: ReadOnlyTable<(u64, u64), &'static [u8; CHUNK_META_BYTES]>,
    owners: Arc<Owners>,
}

/// The contents of the database, except chunks and allocation tables.
#[derive(Debug, Default)]
pub(crate) struct DatabaseContents {
    pub(crate) shards: Vec<(ShardId, ShardRecord)>,
    pub(crate) members: Vec<(ShardId, Members)>,
    pub(crate) volumes: Vec<VolumeInfo>,
    pub(crate) snapshots: Vec<SnapshotRecord>,
    pub(crate) sessions: Vec<(ShardId, SessionId, Session)>,
    pub(crate) redirects: Vec<(ShardId, Redirect)>,
}

/// The keys of `ids` in a table that is indexed by id.
fn id_keys(ids: &IdRanges) -> impl Iterator<Item = RangeInclusive<u64>> {
    ids.ranges().iter().map(|ids| ids.start().0..=ids.end().0)
}

fn decode_shard(shard: ShardId, value: &[u8]) -> Result<ShardRecord, MetadataError> {
    let record = unseal(&shard.0.to_le_bytes(), value).and_then(ShardRecord::decode);
    record.ok_or(MetadataError::Damaged { table: "shards" })
}

fn session_key(shard: ShardId, session: SessionId) -> Vec<u8> {
    let mut key = shard.0.to_le_bytes().to_vec();
    key.extend(session.0.to_le_bytes());
    key
}

impl Database {
    /// Opens the database, or creates an empty one for these shards. Refuses a database that is
    /// prepared for a level above `level_max`.
    pub(crate) fn open(
        disk: &dyn Disk,
        shards: impl Iterator<Item = ShardId>,
        level_max: FormatLevel,
    ) -> Result<Self, MetadataError> {
        if !disk.exists(DATABASE_FILE)? {
            // Create the file under a temporary name. A crash during redb's initialisation would
            // otherwise leave a database that cannot be opened.
            if disk.exists(UNFINISHED_FILE)? {
                disk.remove(UNFINISHED_FILE)?;
            }
            let new = Self::open_file(disk.open(UNFINISHED_FILE, OpenMode::CreateNew)?)?;
            new.initialise(shards)?;
            drop(new);
            disk.rename(UNFINISHED_FILE, DATABASE_FILE)?;
            disk.sync_dir("")?;
        }
        let this = Self::open_file(disk.open(DATABASE_FILE, OpenMode::Existing)?)?;
        this.check_format(level_max)?;
        this.load_claims()?;
        Ok(this)
    }

    /// Lists the shards without changing the database. Returns `None` if there is no database.
    pub(crate) fn shards(disk: &dyn Disk) -> Result<Option<BTreeSet<ShardId>>, MetadataError> {
        if !disk.exists(DATABASE_FILE)? {
            return Ok(None);
        }
        let this = Self::open_file(disk.open(DATABASE_FILE, OpenMode::Existing)?)?;
        let table = this.0.begin_read()?.open_table(SHARDS)?;
        let shards = table.iter()?.map(|row| Ok(ShardId(row?.0.value())));
        let shards = shards.collect::<Result<BTreeSet<_>, MetadataError>>()?;
        Ok(Some(&shards - &this.deleted_shards()?))
    }

    fn open_file(file: Arc<dyn DiskFile>) -> Result<Self, MetadataError> {
        let mut builder = Builder::new();
        builder.set_cache_size(META_DB_CACHE_BYTES);
        let backend = Backend::new(file);
        Ok(Self(builder.create_with_backend(backend.clone())?, backend, RwLock::default()))
    }

    /// Makes writes fail on a full disk instead of waiting.
    pub(crate) fn stop_waiting_for_space(&self) {
        self.1.stop_waiting_for_space();
    }

    /// Ends the double reads of startup; see [`super::backend`].
    pub(crate) fn started(&self) {
        self.1.started();
    }

    fn initialise(&self, shards: impl Iterator<Item = ShardId>) -> Result<(), MetadataError> {
        let txn = self.write()?;
        format::put_level(&txn, FormatLevel::FIRST)?;
        txn.open_table(SHARDS)?;
        txn.open_table(MEMBERS)?;
        txn.open_table(VOLUMES)?;
        txn.open_table(SESSIONS)?;
        txn.open_table(CHUNKS)?;
        txn.open_table(COUNTS)?;
        txn.open_table(SLOTS)?;
        for shard in shards {
            put_shard(&txn, shard, &ShardRecord::empty())?;
            put_members(&txn, shard, &Members::default())?;
        }
        txn.commit()?;
        Ok(())
    }

    /// A view of the newest durable transaction.
    pub(crate) fn read(&self) -> Result<ChunkReader, MetadataError> {
        let txn: ReadTransaction = self.0.begin_read()?;
        self.chunk_reader(&txn)
    }

    fn chunk_reader(&self, txn: &ReadTransaction) -> Result<ChunkReader, MetadataError> {
        Ok(ChunkReader { chunks: txn.open_table(CHUNKS)?, owners: self.owners() })
    }

    /// Begins a write transaction.
    pub(crate) fn write(&self) -> Result<WriteTransaction, MetadataError> {
        let mut txn = self.0.begin_write()?;
        txn.set_quick_repair(true);
        Ok(txn)
    }

    /// Reads the [`DatabaseContents`] of one shard or of all shards, in one transaction.
    pub(crate) fn contents(
        &self,
        only: Option<ShardId>,
    ) -> Result<DatabaseContents, MetadataError> {
        let txn = self.0.begin_read()?;
        let (first, last) = only.map_or((0, u32::MAX), |shard| (shard.0, shard.0));

        let mut contents = DatabaseContents::default();
        for row in txn.open_table(SHARDS)?.range(first..=last)? {
            let (key, value) = row?;
            let shard = ShardId(key.value());
            contents.shards.push((shard, decode_shard(shard, value.value())?));
        }
        for row in txn.open_table(MEMBERS)?.range(first..=last)? {
            let (key, value) = row?;
            let shard = ShardId(key.value());
            let members = unseal(&shard.0.to_le_bytes(), value.value())
                .and_then(Members::decode)
                .ok_or(MetadataError::Damaged { table: "members" })?;
            contents.members.push((shard, members));
        }
        // The lineage is of the same transaction, so a split cannot come between it and the rows.
        let ids: Vec<_> = match (only, contents.members.first()) {
            (Some(shard), Some((_, members))) => id_keys(&members.lineage.ids(shard)).collect(),
            _ => vec![0..=u64::MAX],
        };
        let volumes = txn.open_table(VOLUMES)?;
        for ids in ids {
            contents.snapshots.extend(snapshots::read_snapshots(&txn, ids.clone())?);
            for row in volumes.range(ids)? {
                let (key, value) = row?;
                let id = VolumeId(key.value());
                let info = unseal(&id.0.to_le_bytes(), value.value())
                    .and_then(|body| decode_volume(id, body))
                    .ok_or(MetadataError::Damaged { table: "volumes" })?;
                contents.volumes.push(info);
            }
        }
        contents.redirects = redirects::read_redirects(&txn, &(first..=last))?;
        for row in txn.open_table(SESSIONS)?.range((first, 0)..=(last, u128::MAX))? {
            let (key, value) = row?;
            let (shard, session) = key.value();
            let (shard, id) = (ShardId(shard), SessionId(session));
            let session = unseal(&session_key(shard, id), value.value())
                .and_then(Session::decode)
                .ok_or(MetadataError::Damaged { table: "sessions" })?;
            contents.sessions.push((shard, id, session));
        }
        Ok(contents)
    }

    /// The number of allocated chunks in each volume. Omits empty volumes.
    pub(crate) fn counts(&self) -> Result<BTreeMap<VolumeId, u64>, MetadataError> {
        read_counts(&self.0.begin_read()?.open_table(COUNTS)?, "counts")
    }

    /// The shard's checkpointed index and a view of its chunks, from the same transaction.
    pub(crate) fn read_shard(
        &self,
        shard: ShardId,
    ) -> Result<(LogIndex, ChunkReader), MetadataError> {
        let txn = self.0.begin_read()?;
        Ok((checkpointed(&txn, shard)?, self.chunk_reader(&txn)?))
    }

    /// The allocator for a data file of `slots` slots.
    pub(crate) fn slot_map(&self, slots: u64) -> Result<SlotMap, MetadataError> {
        let txn = self.0.begin_read()?;
        let mut map = SlotMap::new(slots);
        for row in txn.open_table(SLOTS)?.iter()? {
            let (key, value) = row?;
            if !map.load(key.value(), &decode_region("slots", key.value(), value.value())?) {
                return Err(MetadataError::Damaged { table: "slots" });
            }
        }
        let unbacked = match txn.open_table(UNBACKED) {
            Ok(table) => table,
            Err(redb::TableError::TableDoesNotExist(_)) => return Ok(map),
            Err(error) => return Err(error.into()),
        };
        for row in unbacked.iter()? {
            let (key, value) = row?;
            let bitmap = decode_region("unbacked", key.value(), value.value())?;
            map.load_unbacked(key.value(), &bitmap);
        }
        Ok(map)
    }
}

fn checkpointed(txn: &ReadTransaction, shard: ShardId) -> Result<LogIndex, MetadataError> {
    let record = match txn.open_table(SHARDS)?.get(shard.0)? {
        Some(value) => decode_shard(shard, value.value())?,
        None => return Err(MetadataError::Damaged { table: "shards" }),
    };
    Ok(record.applied)
}

fn read_counts(
    rows: &ReadOnlyTable<u64, &'static [u8]>,
    table: &'static str,
) -> Result<BTreeMap<VolumeId, u64>, MetadataError> {
    let mut counts = BTreeMap::new();
    for row in rows.iter()? {
        let (key, value) = row?;
        let volume = VolumeId(key.value());
        let count = unseal(&volume.0.to_le_bytes(), value.value())
            .and_then(|body| body.try_into().ok())
            .map(u64::from_le_bytes)
            .ok_or(MetadataError::Damaged { table })?;
        counts.insert(volume, count);
    }
    Ok(counts)
}

fn decode_region(
    table: &'static str,
    region: u32,
    value: &[u8],
) -> Result<[u8; REGION_BYTES], MetadataError> {
    let bitmap = unseal(&region.to_le_bytes(), value).and_then(|bitmap| bitmap.try_into().ok());
    bitmap.ok_or(MetadataError::Damaged { table })
}

fn decode_chunk(key: ChunkKey, value: &[u8; CHUNK_META_BYTES]) -> Result<ChunkMeta, MetadataError> {
    ChunkMeta::decode(key, value).ok_or(MetadataError::Damaged { table: "chunks" })
}

const fn chunk_bounds(volume: VolumeId, chunks: &Range<ChunkIndex>) -> Range<(u64, u64)> {
    (volume.0, chunks.start.0)..(volume.0, chunks.end.0)
}

impl ChunkReader {
    /// The metadata of a chunk, or `None` if the chunk is unallocated.
    pub(crate) fn chunk(&self, key: ChunkKey) -> Result<Option<ChunkMeta>, MetadataError> {
        let Some(value) = self.chunks.get((key.0.0, key.1.0))? else { return Ok(None) };
        decode_chunk(key, value.value()).map(Some)
    }

    /// The allocated chunks within `chunks`, in order.
    pub(crate) fn range(
        &self,
        volume: VolumeId,
        chunks: &Range<ChunkIndex>,
    ) -> Result<
        impl Iterator<Item = Result<(ChunkIndex, ChunkMeta), MetadataError>> + use<>,
        MetadataError,
    > {
        let rows = self.chunks.range(chunk_bounds(volume, chunks))?;
        Ok(rows.map(move |row| {
            let (key, value) = row?;
            let chunk = ChunkIndex(key.value().1);
            Ok((chunk, decode_chunk((volume, chunk), value.value())?))
        }))
    }

    /// The shard's allocated chunks with keys greater than `after`, in order.
    pub(crate) fn shard_chunks(
        &self,
        shard: ShardId,
        after: Option<ChunkKey>,
    ) -> impl Iterator<Item = Result<(ChunkKey, ChunkMeta), MetadataError>> {
        let ranges = shard_keys(self.owners.ids_of(shard), after, None);
        let rows = ranges.flat_map(|bounds| rows_or_error(self.chunks.range::<(u64, u64)>(bounds)));
        rows.map(|row| {
            let (key, value) = row?;
            let (volume, chunk) = key.value();
            let key = (VolumeId(volume), ChunkIndex(chunk));
            Ok((key, decode_chunk(key, value.value())?))
        })
    }
}

/// A range of rows in the table of chunks.
type RowBounds = (Bound<(u64, u64)>, Bound<(u64, u64)>);

/// The chunk keys of `ids` in `(after, through]`, ascending. `None` means unbounded.
fn shard_keys(
    ids: Arc<IdRanges>,
    after: Option<ChunkKey>,
    through: Option<ChunkKey>,
) -> impl Iterator<Item = RowBounds> {
    let key = |(volume, chunk): ChunkKey| (volume.0, chunk.0);
    let left = ids.ranges_from(after.map_or(VolumeId(0), |(volume, _)| volume)).len();
    let bounds = (ids.ranges().len() - left..).map_while(move |at| {
        let range = ids.ranges().get(at)?;
        let (first, last) = ((range.start().0, 0), (range.end().0, u64::MAX));
        let start = match after.map(key) {
            Some(after) if after >= first => Bound::Excluded(after),
            _ => Bound::Included(first),
        };
        let end = through.map_or(last, key).min(last);
        (first <= end).then_some((start, Bound::Included(end)))
    });
    bounds.filter(is_forward)
}

/// The rows of a range, or else the error that has prevented reading it.
fn rows_or_error<T, E>(
    rows: Result<impl Iterator<Item = Result<T, E>>, E>,
) -> impl Iterator<Item = Result<T, E>> {
    let (rows, error) = rows.map_or_else(|error| (None, Some(error)), |rows| (Some(rows), None));
    rows.into_iter().flatten().chain(error.map(Err))
}

/// Whether the bounds can contain a key. redb rejects a reversed range.
fn is_forward(bounds: &RowBounds) -> bool {
    match *bounds {
        (Bound::Excluded(after), Bound::Included(last)) => after < last,
        (Bound::Included(first), Bound::Included(last)) => first <= last,
        _ => true,
    }
}

pub(crate) fn chunk_table(txn: &WriteTransaction) -> Result<ChunkTable<'_>, MetadataError> {
    Ok(ChunkTable { rows: txn.open_table(CHUNKS)?, counts: CountChanges::new() })
}

/// The metadata of a chunk, including the changes of the open transaction.
pub(crate) fn get_chunk(
    table: &ChunkTable<'_>,
    key: ChunkKey,
) -> Result<Option<ChunkMeta>, MetadataError> {
    let Some(value) = table.rows.get((key.0.0, key.1.0))? else { return Ok(None) };
    decode_chunk(key, value.value()).map(Some)
}

/// Stores the metadata of a chunk, or removes the chunk if `meta` is `None`.
pub(crate) fn put_chunk(
    table: &mut ChunkTable<'_>,
    key: ChunkKey,
    meta: Option<&ChunkMeta>,
) -> Result<(), MetadataError> {
    let row = (key.0.0, key.1.0);
    let old = match meta {
        Some(meta) => table.rows.insert(row, &meta.encode(key))?,
        None => table.rows.remove(row)?,
    };
    let had_slot = old.is_some_and(|old| ChunkMeta::has_slot(old.value()));
    let has_slot = meta.is_some_and(|meta| meta.slot != Slot::NONE);
    table.count(key.0, i64::from(has_slot) - i64::from(had_slot));
    Ok(())
}

/// Removes up to `max` chunks of the range that are older than entry `index`, and calls `removed`
/// for each. Returns the chunk at which to continue if more may remain.
pub(crate) fn remove_chunks(
    table: &mut ChunkTable<'_>,
    volume: VolumeId,
    chunks: &Range<ChunkIndex>,
    index: LogIndex,
    max: usize,
    mut removed: impl FnMut(ChunkIndex, ChunkMeta),
) -> Result<Option<ChunkIndex>, MetadataError> {
    // Select damaged values too, so that the loop below reports them.
    let is_older = |(_, chunk): (u64, u64), value: &[u8; CHUNK_META_BYTES]| {
        let meta = ChunkMeta::decode((volume, ChunkIndex(chunk)), value);
        meta.is_none_or(|meta| meta.last_index < index)
    };
    let (mut count, mut slots, mut last) = (0, 0, None);
    for row in table.rows.extract_from_if(chunk_bounds(volume, chunks), is_older)?.take(max) {
        let (key, value) = row?;
        let chunk = ChunkIndex(key.value().1);
        removed(chunk, decode_chunk((volume, chunk), value.value())?);
        slots += i64::from(ChunkMeta::has_slot(value.value()));
        (count, last) = (count + 1, Some(chunk));
    }
    table.count(volume, -slots);
    Ok(last.filter(|_| count == max).map(ChunkIndex::next))
}

/// Removes up to `max` chunks of `ids` in the `gaps`, and calls `removed` for each.
pub(crate) fn remove_absent(
    table: &mut ChunkTable<'_>,
    ids: &Arc<IdRanges>,
    gaps: &[Gap],
    mut max: usize,
    mut removed: impl FnMut(ChunkKey, ChunkMeta),
) -> Result<(), MetadataError> {
    let key = |(volume, chunk): (u64, u64)| (VolumeId(volume), ChunkIndex(chunk));
    let ChunkTable { rows, counts } = table;
    for bounds in gaps.iter().flat_map(|gap| shard_keys(Arc::clone(ids), gap.after, gap.through)) {
        for row in rows.extract_from_if::<(u64, u64), _>(bounds, |_, _| true)?.take(max) {
            let (at, value) = row?;
            max -= 1;
            let key = key(at.value());
            removed(key, decode_chunk(key, value.value())?);
            *counts.entry(key.0).or_default() -= i64::from(ChunkMeta::has_slot(value.value()));
        }
    }
    Ok(())
}

pub(crate) fn put_shard(
    txn: &WriteTransaction,
    shard: ShardId,
    record: &ShardRecord,
) -> Result<(), MetadataError> {
    let value = seal(&shard.0.to_le_bytes(), record.encode());
    txn.open_table(SHARDS)?.insert(shard.0, &*value)?;
    Ok(())
}

pub(crate) fn put_members(
    txn: &WriteTransaction,
    shard: ShardId,
    members: &Members,
) -> Result<(), MetadataError> {
    let value = seal(&shard.0.to_le_bytes(), members.encode());
    txn.open_table(MEMBERS)?.insert(shard.0, &*value)?;
    Ok(())
}

type VolumeTable<'txn> = Table<'txn, u64, &'static [u8]>;
type SessionTable<'txn> = Table<'txn, (u32, u128), &'static [u8]>;

fn put_volume(table: &mut VolumeTable<'_>, info: &VolumeInfo) -> Result<(), MetadataError> {
    let value = seal(&info.id.0.to_le_bytes(), encode_volume(info));
    table.insert(info.id.0, &*value)?;
    Ok(())
}

fn put_session(
    table: &mut SessionTable<'_>,
    shard: ShardId,
    id: SessionId,
    session: &Session,
) -> Result<(), MetadataError> {
    let value = seal(&session_key(shard, id), session.encode());
    table.insert((shard.0, id.0), &*value)?;
    Ok(())
}

/// Stores changed volumes and removes deleted ones.
pub(crate) fn put_volumes(
    txn: &WriteTransaction,
    changes: &VolumeChanges,
) -> Result<(), MetadataError> {
    let mut table = txn.open_table(VOLUMES)?;
    for (id, info) in changes {
        match info {
            Some(info) => put_volume(&mut table, info)?,
            None => _ = table.remove(id.0)?,
        }
    }
    Ok(())
}

/// Replaces the volumes with these ids.
pub(crate) fn replace_volumes(
    txn: &WriteTransaction,
    ids: &IdRanges,
    volumes: &Volumes,
) -> Result<(), MetadataError> {
    let mut table = txn.open_table(VOLUMES)?;
    id_keys(ids).try_for_each(|keys| table.retain_in(keys, |_, _| false))?;
    volumes.iter().try_for_each(|info| put_volume(&mut table, info))
}

/// Stores changed sessions of `shard` and removes closed ones.
pub(crate) fn put_sessions(
    txn: &WriteTransaction,
    shard: ShardId,
    changes: &SessionChanges,
) -> Result<(), MetadataError> {
    let mut table = txn.open_table(SESSIONS)?;
    for (id, session) in changes {
        match session {
            Some(session) => put_session(&mut table, shard, *id, session)?,
            None => _ = table.remove((shard.0, id.0))?,
        }
    }
    Ok(())
}

/// Replaces all sessions of `shard`.
pub(crate) fn replace_sessions(
    txn: &WriteTransaction,
    shard: ShardId,
    sessions: &Sessions,
) -> Result<(), MetadataError> {
    let mut table = txn.open_table(SESSIONS)?;
    table.retain_in((shard.0, 0)..=(shard.0, u128::MAX), |_, _| false)?;
    sessions.iter().try_for_each(|(id, session)| put_session(&mut table, shard, id, session))
}

fn encode_count(volume: VolumeId, count: u64) -> Vec<u8> {
    seal(&volume.0.to_le_bytes(), count.to_le_bytes().to_vec())
}

/// Stores the number of allocated chunks in each volume.
pub(crate) fn put_counts(
    txn: &WriteTransaction,
    counts: impl IntoIterator<Item = (VolumeId, u64)>,
) -> Result<(), MetadataError> {
    put_counts_in(txn, COUNTS, counts)
}

fn put_counts_in(
    txn: &WriteTransaction,
    table: TableDefinition<'_, u64, &'static [u8]>,
    counts: impl IntoIterator<Item = (VolumeId, u64)>,
) -> Result<(), MetadataError> {
    let mut table = txn.open_table(table)?;
    for (volume, count) in counts {
        if count == 0 {
            table.remove(volume.0)?;
        } else {
            table.insert(volume.0, &*encode_count(volume, count))?;
        }
    }
    Ok(())
}

/// Stores the changed bitmaps of used slots and of unbacked slots.
pub(crate) fn put_regions(txn: &WriteTransaction, slots: &SlotMap) -> Result<(), MetadataError> {
    put_bitmaps(txn, SLOTS, slots.dirty_regions())?;
    put_bitmaps(txn, UNBACKED, slots.dirty_unbacked())
}

fn put_bitmaps(
    txn: &WriteTransaction,
    table: TableDefinition<'_, u32, &'static [u8]>,
    regions: Vec<(u32, [u8; REGION_BYTES])>,
) -> Result<(), MetadataError> {
    if regions.is_empty() {
        return Ok(());
    }
    let mut table = txn.open_table(table)?;
    for (region, bitmap) in regions {
        let mut body = Vec::with_capacity(REGION_BYTES + SEAL_BYTES);
        body.extend(bitmap);
        table.insert(region, &*seal(&region.to_le_bytes(), body))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use nbd_log::io::MemoryDisk;

    use super::*;

    const SHARD: ShardId = ShardId(2);

    fn chunk_in_slot(slot: u64) -> ChunkMeta {
        let mut meta = ChunkMeta::new(Slot(slot));
        meta.set_zero(0);
        meta
    }

    fn open(disk: &MemoryDisk) -> Result<Database, MetadataError> {
        Database::open(disk, std::iter::once(SHARD), FormatLevel::LATEST)
    }

    #[test]
    fn golden_bytes() {
        let golden = include_str!("../../tests/golden/records.txt");
        let count = encode_count(VolumeId(0x3_0000_0001), 1_234_567);
        assert_eq!(count, crate::golden::bytes(golden, "count"));
    }

    #[test]
    fn inserted_and_removed_chunks_are_counted() {
        let disk = MemoryDisk::new(1);
        let database = open(&disk).unwrap();
        let txn = database.write().unwrap();
        let mut table = chunk_table(&txn).unwrap();
        let (a, b) = (VolumeId::new(SHARD, 1), VolumeId::new(SHARD, 2));
        for chunk in 0..10 {
            put_chunk(&mut table, (a, ChunkIndex(chunk)), Some(&chunk_in_slot(chunk))).unwrap();
        }
        put_chunk(&mut table, (a, ChunkIndex(0)), Some(&chunk_in_slot(50))).unwrap();
        put_chunk(&mut table, (b, ChunkIndex(7)), Some(&chunk_in_slot(51))).unwrap();
        put_chunk(&mut table, (b, ChunkIndex(7)), None).unwrap();
        put_chunk(&mut table, (b, ChunkIndex(7)), None).unwrap();
        let all = ChunkIndex(0)..ChunkIndex(100);
        let mut removed = 0;
        let some = |table: &mut _, chunks: &_, max, removed: &mut i32| {
            remove_chunks(table, a, chunks, LogIndex(1), max, |_, _| *removed += 1).unwrap()
        };
        assert_eq!(some(&mut table, &all, 4, &mut removed), Some(ChunkIndex(4)));
        let rest = ChunkIndex(4)..ChunkIndex(100);
        assert_eq!(some(&mut table, &rest, 100, &mut removed), None);
        assert_eq!(removed, 10);
        put_chunk(&mut table, (a, ChunkIndex(3)), Some(&chunk_in_slot(1))).unwrap();
        put_chunk(&mut table, (b, ChunkIndex(3)), Some(&chunk_in_slot(2))).unwrap();
        let only_a = Gap { after: None, through: Some((a, ChunkIndex(u64::MAX))) };
        let ids = IdRanges::created_by(SHARD).into();
        remove_absent(&mut table, &ids, &[only_a], usize::MAX, |_, _| ()).unwrap();
        assert_eq!(table.close(), [(a, 0), (b, 1)].into());
    }

    // Bug: each step read all remaining rows, so emptying a shard took quadratic time.
    #[test]
    fn a_step_of_a_removal_reads_only_its_own_rows() {
        let database = open(&MemoryDisk::new(1)).unwrap();
        let txn = database.write().unwrap();
        let (mut table, volume) = (chunk_table(&txn).unwrap(), VolumeId::new(SHARD, 1));
        for chunk in 0..100 {
            put_chunk(&mut table, (volume, ChunkIndex(chunk)), Some(&chunk_in_slot(chunk)))
                .unwrap();
        }
        // Each row that is read in a gap leaves the table.
        let ids = IdRanges::created_by(SHARD).into();
        remove_absent(&mut table, &ids, &[Gap::ALL], 10, |_, _| ()).unwrap();
        let first = table.first_within(volume, &(ChunkIndex(0)..ChunkIndex(100))).unwrap();
        assert_eq!((first, table.close()), (Some(ChunkIndex(10)), [(volume, 90)].into()));
    }

    #[test]
    fn a_version_2_database_is_upgraded() {
        let disk = MemoryDisk::new(1);
        let volume = VolumeId::new(SHARD, 1);
        {
            let database = open(&disk).unwrap();
            let txn = database.write().unwrap();
            let mut table = chunk_table(&txn).unwrap();
            for chunk in [3, 5, 9] {
                put_chunk(&mut table, (volume, ChunkIndex(chunk)), Some(&chunk_in_slot(chunk)))
                    .unwrap();
            }
            table.close();
            txn.delete_table(COUNTS).unwrap();
            format::put_version(&txn, 2).unwrap();
            txn.commit().unwrap();
        }
        for _ in 0..2 {
            assert_eq!(open(&disk).unwrap().counts().unwrap(), [(volume, 3)].into());
        }
        let database = open(&disk).unwrap();
        let txn = database.write().unwrap();
        format::put_version(&txn, 1).unwrap();
        txn.commit().unwrap();
        drop(database);
        assert!(matches!(open(&disk).map(drop), Err(MetadataError::Version { found: 1 })));
    }
}
