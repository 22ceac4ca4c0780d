//! Hashes the stored chunks, so that replicas can compare them. All methods **block**.
//!
//! Replicas with the same log store different rows for their snapshots. They reclaim at different
//! times, and a version's `until` depends on when its checkpoint ran. The digests therefore
//! describe what the referenced indexes read, which only the log decides. They omit hole rows,
//! because a checkpoint that joins a write and its trim may store none, or one of another index.
//!
//! | digests | cover | a difference means |
//! | --- | --- | --- |
//! | [`StoredShard::digests`] | current and needed versions of a range | look closer |
//! | [`StoredShard::chunk_digests`] | each chunk's current version | damage, or a newer entry |
//! | [`StoredShard::snapshot_digests`] | each chunk at indexes that both replicas have | damage |

use std::collections::BTreeMap;
use std::ops::Range;

use nbd_model::limits::BLOCKS_PER_CHUNK;
use nbd_model::{ChunkIndex, LogIndex, VolumeId};
use xxhash_rust::xxh3::{Xxh3, xxh3_64};

use super::StoredShard;
use crate::chunk::database::MetadataError;
use crate::chunk::database::snapshots::{HistoryReader, StoredHistory};
use crate::chunk::history::{KnownReferences, Version};
use crate::chunk::meta::{ChunkKey, ChunkMeta};
use crate::limits::{DIGEST_CHUNKS, PAGE_CHUNKS_MAX};
use crate::shard::plan::ReadError;
use crate::transfer::{ChunkDigest, LOST_BLOCK_CRC, RangeDigest, SnapshotDigests};

/// Hashes the versions of one chunk that some snapshot indexes read.
#[derive(Default)]
struct HistoryHash {
    parts: Vec<u8>,
    last_index: LogIndex,
    has_lost_block: bool,
}

impl StoredShard<'_> {
    /// Returns up to `max` digests of non-empty ranges, starting after the range that contains
    /// `after`. An empty result marks the end. A page that has found only hole rows or unneeded
    /// versions therefore lists its last range, although that is empty.
    ///
    /// # Errors
    /// A failure of the database.
    pub fn digests(
        &self,
        after: Option<ChunkKey>,
        max: usize,
    ) -> Result<Vec<RangeDigest>, ReadError> {
        let (reader, known) = self.histories_and_references()?;
        let mut after = after.map(|(branch, chunk)| (branch, last_in_range(chunk)));
        let (mut found, mut rows) = (Vec::new(), 0);
        while found.len() < max
            && rows < PAGE_CHUNKS_MAX
            && let Some((branch, chunk)) = reader.next_in_shard(self.shard.id, after)?
        {
            let (digest, is_empty) = range_digest(&reader, &known, (branch, chunk), &mut rows)?;
            if !is_empty || (rows >= PAGE_CHUNKS_MAX && found.is_empty()) {
                found.push(digest);
            }
            after = Some((branch, last_in_range(chunk)));
        }
        Ok(found)
    }

    /// The digests of the current versions in a range. The range is cut to [`DIGEST_CHUNKS`]
    /// chunks.
    ///
    /// # Errors
    /// A failure of the database.
    pub fn chunk_digests(
        &self,
        branch: VolumeId,
        chunks: Range<ChunkIndex>,
    ) -> Result<Vec<ChunkDigest>, ReadError> {
        let Some(chunks) = self.cut_range(branch, chunks) else { return Ok(Vec::new()) };
        let reader = self.shard.base.database().read_histories(self.shard.id)?;
        let mut found = Vec::new();
        if reader.end_of(branch)?.is_some() {
            return Ok(found);
        }
        for row in reader.current.range(branch, &chunks)? {
            let (chunk, meta) = row?;
            let (last_index, digest) = (meta.last_index, digest_of(&meta));
            found.extend((!meta.is_hole()).then_some(ChunkDigest { chunk, last_index, digest }));
        }
        Ok(found)
    }

    /// The digests of a range at all referenced indexes that the checkpoint covers, through `upto`.
    /// The caller passes the indexes of the result to [`Self::snapshot_digests_at`] of its own
    /// replica. The range is cut to [`DIGEST_CHUNKS`] chunks.
    ///
    /// # Errors
    /// A failure of the database.
    pub fn snapshot_digests(
        &self,
        branch: VolumeId,
        chunks: Range<ChunkIndex>,
        upto: LogIndex,
    ) -> Result<SnapshotDigests, ReadError> {
        let (reader, known) = self.histories_and_references()?;
        let indexes = known.references.through(branch, upto.min(reader.applied)).collect();
        Ok(self.digests_at(&reader, branch, chunks, indexes)?)
    }

    /// The digests of a range at the ascending `indexes` of another replica. The stored chunks must
    /// cover these indexes, through a checkpoint or a resync. Returns `None` if this replica has
    /// deleted one of the snapshots, because its versions may be gone.
    ///
    /// # Errors
    /// A failure of the database.
    pub fn snapshot_digests_at(
        &self,
        branch: VolumeId,
        chunks: Range<ChunkIndex>,
        indexes: &[LogIndex],
    ) -> Result<Option<SnapshotDigests>, ReadError> {
        let (reader, known) = self.histories_and_references()?;
        let is_kept =
            |index: &LogIndex| *index > known.as_of || known.references.contains(branch, *index);
        if !indexes.iter().all(is_kept) {
            return Ok(None);
        }
        Ok(Some(self.digests_at(&reader, branch, chunks, indexes.to_vec())?))
    }

    /// Reads the references last, so that the transaction has all versions that they need.
    fn histories_and_references(&self) -> Result<(HistoryReader, KnownReferences), MetadataError> {
        let reader = self.shard.base.database().read_histories(self.shard.id)?;
        Ok((reader, self.shard.state.read().metadata.known_references()))
    }

    fn cut_range(&self, branch: VolumeId, chunks: Range<ChunkIndex>) -> Option<Range<ChunkIndex>> {
        let end = ChunkIndex(chunks.end.0.min(chunks.start.0.saturating_add(DIGEST_CHUNKS)));
        (self.shard.base.shard_of(branch) == self.shard.id && chunks.start < end)
            .then_some(chunks.start..end)
    }

    fn digests_at(
        &self,
        reader: &HistoryReader,
        branch: VolumeId,
        chunks: Range<ChunkIndex>,
        indexes: Vec<LogIndex>,
    ) -> Result<SnapshotDigests, MetadataError> {
        let mut hashes: BTreeMap<ChunkIndex, HistoryHash> = BTreeMap::new();
        if let Some(chunks) = self.cut_range(branch, chunks).filter(|_| !indexes.is_empty()) {
            let mut add = |chunk, version: Version| {
                let first = indexes.partition_point(|index| *index <= version.meta.last_index);
                let end = indexes.partition_point(|index| *index <= version.until);
                if first < end && !version.meta.is_hole() {
                    hashes.entry(chunk).or_default().add(&version.meta, indexes[end - 1]);
                }
            };
            let last = ChunkIndex(chunks.end.0 - 1);
            for row in reader.versions((branch, chunks.start), (branch, last))? {
                let ((_, chunk), version) = row?;
                add(chunk, version);
            }
            // Another replica may have preserved this version already, so it counts the same.
            for row in reader.current.range(branch, &chunks)? {
                let (chunk, meta) = row?;
                add(chunk, Version { until: LogIndex(u64::MAX), meta });
            }
        }
        let chunks = hashes.into_iter().map(|(chunk, hash)| hash.finish(chunk)).collect();
        Ok(SnapshotDigests { indexes, chunks })
    }
}

impl HistoryHash {
    /// Adds the next newer version. `newest` is the newest index that reads it.
    fn add(&mut self, meta: &ChunkMeta, newest: LogIndex) {
        let digest = digest_of(meta);
        let parts = [meta.last_index.0, newest.0, digest];
        self.parts.extend(parts.into_iter().flat_map(u64::to_le_bytes));
        self.last_index = meta.last_index;
        self.has_lost_block |= digest == ChunkDigest::UNKNOWN;
    }

    fn finish(self, chunk: ChunkIndex) -> ChunkDigest {
        let digest = if self.has_lost_block { ChunkDigest::UNKNOWN } else { xxh3_64(&self.parts) };
        ChunkDigest { chunk, last_index: self.last_index, digest }
    }
}

const fn last_in_range(chunk: ChunkIndex) -> ChunkIndex {
    ChunkIndex(chunk.0 | (DIGEST_CHUNKS - 1))
}

/// Hashes the range that contains a chunk, and adds the number of its rows to `rows`. Also returns
/// whether no row counts. Without versions, earlier releases get the same digest.
fn range_digest(
    reader: &HistoryReader,
    known: &KnownReferences,
    (branch, chunk): ChunkKey,
    rows: &mut usize,
) -> Result<(RangeDigest, bool), MetadataError> {
    let (first, last) = (ChunkIndex(chunk.0 / DIGEST_CHUNKS * DIGEST_CHUNKS), last_in_range(chunk));
    let (mut hash, mut preserved, mut newest) = (Xxh3::new(), Vec::new(), None);
    for history in reader.histories(branch, (first, last))? {
        let StoredHistory { key: (_, chunk), current, versions } = history?;
        *rows += 1 + versions.len();
        if let Some(meta) = current.filter(|meta| !meta.is_hole()) {
            let parts = [chunk.0, meta.last_index.0, digest_of(&meta)];
            hash.update(parts.map(u64::to_le_bytes).as_flattened());
            newest = newest.max(Some(meta.last_index));
        }
        for version @ Version { until, meta } in versions {
            if !meta.is_hole() && known.needs(branch, &version) {
                let referenced = known.references.newest_before(branch, until.next());
                let until = referenced.filter(|_| until <= known.as_of).unwrap_or(until);
                let parts = [chunk.0, meta.last_index.0, until.0, digest_of(&meta)];
                preserved.extend(parts.map(u64::to_le_bytes));
                newest = newest.max(Some(meta.last_index));
            }
        }
    }
    hash.update(preserved.as_flattened());
    let (is_empty, newest) = (newest.is_none(), newest.unwrap_or_default());
    Ok((RangeDigest { volume: branch, first, digest: hash.digest(), newest }, is_empty))
}

/// Hashes the block states and checksums. Omits the slot, which differs between replicas.
fn digest_of(meta: &ChunkMeta) -> u64 {
    if meta.crcs.contains(&LOST_BLOCK_CRC) {
        return ChunkDigest::UNKNOWN;
    }
    let mut bytes = [0; 4 + 4 * BLOCKS_PER_CHUNK];
    bytes[..2].copy_from_slice(&meta.present.to_le_bytes());
    bytes[2..4].copy_from_slice(&meta.zero.to_le_bytes());
    for (out, crc) in bytes[4..].as_chunks_mut().0.iter_mut().zip(meta.crcs) {
        *out = crc.to_le_bytes();
    }
    xxh3_64(&bytes)
}
