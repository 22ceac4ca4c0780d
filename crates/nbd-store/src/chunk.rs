//! The base layer: the chunks in the data file, as of the last checkpoint.
//!
//! - [`meta`]: the metadata of one chunk; [`record`]: the other records of the database.
//! - [`slots`]: which slots are in use; [`unbacked`]: which have no disk space.
//! - [`database`]: the metadata database, redb on our own disk trait.
//!
//! [`Base`] combines these parts for readers. Its cache must follow the newest durable transaction;
//! see [`Base::update_cache`].

mod backend;
pub(crate) mod database;
pub(crate) mod meta;
pub(crate) mod record;
pub(crate) mod slots;
mod unbacked;

use std::collections::BTreeMap;
use std::fmt;
use std::io;
use std::sync::Arc;

use nbd_log::io::DiskFile;
use nbd_model::{ChunkIndex, ShardId, VolumeId};
use parking_lot::RwLock;
use quick_cache::sync::Cache;

use self::database::{CountChanges, Database, MetadataError};
use self::meta::{ChunkKey, ChunkMeta};

/// Bytes of memory for one cache entry, including the overhead of the cache.
const CACHED_CHUNK_BYTES: usize = 192;

/// The flushed chunks of a node. Shared by all readers and the checkpointer.
pub(crate) struct Base {
    database: Database,
    data: Arc<dyn DiskFile>,
    /// A value of `None` means that the chunk is unallocated.
    cache: Cache<ChunkKey, Option<ChunkMeta>>,
    /// Counts durable transactions. Readers hold this lock while they insert into the cache, so
    /// that metadata read before a commit is never cached after it.
    generation: RwLock<u64>,
    /// The number of allocated chunks in each volume, as of the newest durable transaction.
    counts: RwLock<BTreeMap<VolumeId, u64>>,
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
        let counts = RwLock::new(database.counts()?);
        Ok(Self { database, data, cache, generation: RwLock::new(0), counts })
    }

    /// The number of allocated chunks in `volume`.
    pub(crate) fn chunk_count(&self, volume: VolumeId) -> u64 {
        self.counts.read().get(&volume).copied().unwrap_or(0)
    }

    /// The number of allocated chunks in all volumes of `shard`.
    pub(crate) fn chunks_of(&self, shard: ShardId) -> u64 {
        let volumes = VolumeId::new(shard, 0)..=VolumeId::new(shard, u32::MAX);
        self.counts.read().range(volumes).map(|(_, count)| count).sum()
    }

    /// The chunk counts that result from `changes`.
    pub(crate) fn counts_after<'a>(
        &'a self,
        changes: &'a CountChanges,
    ) -> impl Iterator<Item = (VolumeId, u64)> + 'a {
        changes.iter().map(|(volume, change)| {
            let after = self.chunk_count(*volume).checked_add_signed(*change);
            (*volume, after.expect("every removed chunk was counted"))
        })
    }

    /// Applies the count changes of a durable transaction.
    pub(crate) fn apply_counts(&self, changes: &CountChanges) {
        let after: Vec<_> = self.counts_after(changes).collect();
        let mut counts = self.counts.write();
        for (volume, count) in after {
            if count == 0 {
                counts.remove(&volume);
            } else {
                counts.insert(volume, count);
            }
        }
    }

    pub(crate) const fn database(&self) -> &Database {
        &self.database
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
