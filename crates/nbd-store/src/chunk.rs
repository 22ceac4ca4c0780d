//! The base layer: the chunks in the data file, as of the last checkpoint.
//!
//! - [`meta`]: the metadata of one chunk; [`record`]: the other records of the database.
//! - [`history`]: the versions of a chunk that snapshots need; [`counts`]: rows for each volume.
//! - [`slots`]: which slots are in use; [`unbacked`]: which have no disk space.
//! - [`gaps`]: the keys that a manifest does not list.
//! - [`database`]: the metadata database, redb on our own disk trait.
//!
//! [`Base`] combines these parts for readers. Its cache must follow the newest durable transaction;
//! see [`Base::update_cache`].

mod backend;
pub(crate) mod counts;
pub(crate) mod database;
pub(crate) mod gaps;
pub(crate) mod history;
pub(crate) mod meta;
pub(crate) mod owners;
pub(crate) mod record;
pub(crate) mod slots;
mod unbacked;

use std::fmt;
use std::io;
use std::sync::{Arc, OnceLock};

use nbd_log::io::DiskFile;
use nbd_model::limits::to_usize;
use nbd_model::{ChunkIndex, IdRanges, LogIndex, ShardId, SnapshotInfo, VolumeId, VolumeInfo};
use parking_lot::RwLock;
use quick_cache::sync::Cache;

use self::counts::Counts;
use self::database::{Database, MetadataError};
use self::meta::{ChunkKey, ChunkMeta};

/// Bytes of memory for one cache entry, including the overhead of the cache.
const CACHED_CHUNK_BYTES: usize = 192;

type ChunkCache = Cache<ChunkKey, Option<ChunkMeta>>;

/// What a read addresses: a volume or a snapshot.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Target {
    /// The id of the volume or snapshot.
    pub(crate) id: VolumeId,
    /// The id under which the chunks are stored.
    pub(crate) branch: VolumeId,
    /// The snapshot index, or `None` for a volume.
    pub(crate) index: Option<LogIndex>,
    /// `false` spares reads the search for a parent.
    pub(crate) may_inherit: bool,
}

impl Target {
    pub(crate) const fn volume(info: &VolumeInfo) -> Self {
        Self { id: info.id, branch: info.branch, index: None, may_inherit: info.has_inherited }
    }

    pub(crate) const fn snapshot(info: &SnapshotInfo) -> Self {
        Self { id: info.id, branch: info.branch, index: Some(info.index), may_inherit: true }
    }

    /// The current versions of a branch, which need not belong to a volume.
    pub(crate) const fn branch(branch: VolumeId) -> Self {
        Self { id: branch, branch, index: None, may_inherit: true }
    }
}

/// The flushed chunks of a node. Shared by all readers and the checkpointer.
pub(crate) struct Base {
    database: Database,
    data: Arc<dyn DiskFile>,
    /// A value of `None` means that the chunk is unallocated.
    cache: ChunkCache,
    /// The chunks of snapshots that a checkpoint covers, by snapshot id. Later checkpoints do not
    /// change them. Created at the first read of such a snapshot.
    snapshot_cache: OnceLock<ChunkCache>,
    /// Counts durable transactions. Readers hold this lock while they insert into the cache, so
    /// that metadata read before a commit is never cached after it.
    generation: RwLock<u64>,
    counts: Counts,
    preserved_counts: Counts,
    preserved_holes: Counts,
}

impl fmt::Debug for Base {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Base").field("data", &self.data).finish_non_exhaustive()
    }
}

impl Base {
    /// Opens the base layer with a metadata cache of `cache_bytes`.
    ///
    /// # Errors
    /// The database cannot be read.
    pub(crate) fn new(
        database: Database,
        data: Arc<dyn DiskFile>,
        cache_bytes: usize,
    ) -> Result<Self, MetadataError> {
        let cache = Cache::new((cache_bytes / CACHED_CHUNK_BYTES).max(64));
        let counts = Counts::new(database.counts()?);
        let preserved_counts = Counts::new(database.preserved_counts()?);
        let preserved_holes = Counts::new(database.preserved_holes()?);
        let (generation, snapshot_cache) = (RwLock::new(0), OnceLock::new());
        Ok(Self {
            database,
            data,
            cache,
            snapshot_cache,
            generation,
            counts,
            preserved_counts,
            preserved_holes,
        })
    }

    /// The number of allocated chunks in each volume.
    pub(crate) const fn counts(&self) -> &Counts {
        &self.counts
    }

    /// The number of preserved versions in each branch.
    pub(crate) const fn preserved_counts(&self) -> &Counts {
        &self.preserved_counts
    }

    /// The number of preserved versions in each branch that are hole rows, and thus have no slot.
    pub(crate) const fn preserved_holes(&self) -> &Counts {
        &self.preserved_holes
    }

    pub(crate) const fn database(&self) -> &Database {
        &self.database
    }

    /// The shard that owns the rows of `id` on this node.
    pub(crate) fn shard_of(&self, id: VolumeId) -> ShardId {
        self.database.owners().shard_of(id)
    }

    /// The ids whose rows `shard` owns on this node.
    pub(crate) fn ids_of(&self, shard: ShardId) -> Arc<IdRanges> {
        self.database.owners().ids_of(shard)
    }

    /// Whether `shard` has preserved versions.
    pub(crate) fn has_versions(&self, shard: ShardId) -> bool {
        self.preserved_counts.total(&self.ids_of(shard)) > 0
    }

    pub(crate) fn data(&self) -> &dyn DiskFile {
        &*self.data
    }

    /// Looks up a chunk in the cache. `None` is a miss, and `Some(None)` an unallocated chunk.
    pub(crate) fn cached(&self, volume: VolumeId, chunk: ChunkIndex) -> Option<Option<ChunkMeta>> {
        self.cache.get(&(volume, chunk))
    }

    /// Loads the metadata of `chunks`; may block. The result is at least as new as the caller's
    /// pin.
    pub(crate) fn load(
        &self,
        volume: VolumeId,
        chunks: impl IntoIterator<Item = ChunkIndex>,
    ) -> Result<Vec<(ChunkIndex, Option<ChunkMeta>)>, MetadataError> {
        // Read the generation first. If a checkpoint commits before the transaction opens, the
        // result is still current and merely not cached.
        let generation = *self.generation.read();
        let reader = self.database.read()?;
        let mut found = Vec::new();
        for chunk in chunks {
            if let Some(meta) = self.cache.get(&(volume, chunk)) {
                found.push((chunk, meta));
                continue;
            }
            let meta = reader.chunk((volume, chunk))?;
            let current = self.generation.read();
            if *current == generation {
                self.cache.insert((volume, chunk), meta);
            }
            drop(current);
            found.push((chunk, meta));
        }
        Ok(found)
    }

    /// Like [`Self::cached`], for a volume or a snapshot.
    pub(crate) fn cached_in(&self, target: Target, chunk: ChunkIndex) -> Option<Option<ChunkMeta>> {
        let Some(index) = target.index else { return self.cached(target.branch, chunk) };
        let found = self.snapshot_cache.get().and_then(|cache| cache.get(&(target.id, chunk)));
        // A snapshot shares each chunk that has not changed since.
        let shared = || self.cached(target.branch, chunk)?.filter(|meta| meta.last_index < index);
        found.or_else(|| shared().map(Some))
    }

    /// Like [`Self::load`], for a volume or a snapshot.
    pub(crate) fn load_in(
        &self,
        shard: ShardId,
        target: Target,
        chunks: impl IntoIterator<Item = ChunkIndex>,
    ) -> Result<Vec<(ChunkIndex, Option<ChunkMeta>)>, MetadataError> {
        let Some(index) = target.index else { return self.load(target.branch, chunks) };
        let generation = *self.generation.read();
        let reader = self.database.read_histories(shard)?;
        let mut found = Vec::new();
        for chunk in chunks {
            let key = (target.branch, chunk);
            let meta = reader.state_at(key, index)?;
            let (cache, key, cached) = if index <= reader.applied {
                let new = || Cache::new(to_usize(self.cache.capacity()));
                (self.snapshot_cache.get_or_init(new), (target.id, chunk), meta)
            } else {
                (&self.cache, key, reader.current.chunk(key)?)
            };
            let current = self.generation.read();
            if *current == generation {
                cache.insert(key, cached);
            }
            drop(current);
            found.push((chunk, meta));
        }
        Ok(found)
    }

    /// Evicts the selected chunks of snapshots. Must follow each commit that moves or removes a
    /// chunk outside a checkpoint.
    pub(crate) fn evict_snapshots(&self, is_selected: impl Fn(&ChunkKey) -> bool) {
        *self.generation.write() += 1;
        if let Some(cache) = self.snapshot_cache.get() {
            cache.retain(|key, _| !is_selected(key));
        }
    }

    /// Updates the cache after a commit: evicts the keys that `dropped` selects, and inserts
    /// `changed`. On return, the cache has no stale entries.
    ///
    /// Stale entries are harmless until then. The frozen overlay still hides the difference, and
    /// retired slots keep their data until all older pins are dropped.
    pub(crate) fn update_cache(
        &self,
        changed: impl IntoIterator<Item = (ChunkKey, Option<ChunkMeta>)>,
        dropped: Option<&dyn Fn(&ChunkKey) -> bool>,
    ) {
        *self.generation.write() += 1;
        if let Some(dropped) = dropped {
            self.cache.retain(|key, _| !dropped(key));
        }
        for (key, meta) in changed {
            self.cache.insert(key, meta);
        }
    }

    /// Reads the block-aligned range at `offset` of the data file; may block.
    pub(crate) fn read_data(&self, buf: &mut [u8], offset: u64) -> io::Result<()> {
        self.data.read_exact_at(buf, offset)
    }

    /// Reads the data file without the page cache. Used after a checksum mismatch, because the copy
    /// on disk may be intact.
    pub(crate) fn read_data_uncached(&self, buf: &mut [u8], offset: u64) -> io::Result<()> {
        self.data.evict_cached(offset, buf.len() as u64);
        self.read_data(buf, offset)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::chunk::meta::Slot;
    use nbd_log::io::{Disk, MemoryDisk, OpenMode};
    use nbd_model::ShardId;

    const KEY: ChunkKey = (VolumeId(1), ChunkIndex(5));

    fn commit(base: &Base, meta: Option<&ChunkMeta>) {
        let txn = base.database.write().unwrap();
        database::put_chunk(&mut database::chunk_table(&txn).unwrap(), KEY, meta).unwrap();
        txn.commit().unwrap();
    }

    #[test]
    fn metadata_read_before_a_commit_is_not_cached_after_it() {
        let disk = MemoryDisk::new(1);
        let database =
            Database::open(&disk, std::iter::once(ShardId(0)), nbd_model::FormatLevel::LATEST)
                .unwrap();
        let data = disk.open("data", OpenMode::CreateNew).unwrap();
        let base = Base::new(database, data, 1 << 16).unwrap();
        let (mut old, mut new) = (ChunkMeta::new(Slot(3)), ChunkMeta::new(Slot(4)));
        old.set_zero(0);
        new.set_zero(1);
        commit(&base, Some(&old));
        // The commit happens after the read transaction opens and before the lookup.
        let overtaken = std::iter::once_with(|| {
            commit(&base, Some(&new));
            base.update_cache([], Some(&|_: &ChunkKey| true));
            KEY.1
        });
        let found = base.load(KEY.0, overtaken).unwrap();
        assert_eq!(found, [(KEY.1, Some(old))], "the old metadata is valid under a pin");
        assert_eq!(base.cached(KEY.0, KEY.1), None);
        assert_eq!(base.load(KEY.0, [KEY.1]).unwrap(), [(KEY.1, Some(new))]);
        assert_eq!(base.cached(KEY.0, KEY.1), Some(Some(new)));
        base.update_cache([(KEY, None)], None);
        assert_eq!(base.cached(KEY.0, KEY.1), Some(None), "unallocated chunks are cached too");
    }
}
