//! Reads the checkpointed state of a shard for resync, scrub and repair.
//!
//! All methods **block**. They hold no lock during I/O, and keep no state between calls.
//!
//! A running checkpoint may overwrite stored blocks in place. Chunks are therefore read through the
//! frozen overlay, which has all changes of that checkpoint. The result is the chunk as of the last
//! or the running checkpoint. Later checkpoints wait for the reader's pin.
//!
//! A power failure during a checkpoint can leave torn blocks in the data file. After replay, the
//! active overlay has their content. A damaged chunk is therefore read again through the active
//! overlay.

use std::ops::Range;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use nbd_model::checksum::crc32c;
use nbd_model::limits::{
    BLOCK_BYTES, BLOCKS_PER_CHUNK, CHUNK_BYTES, CHUNKS_PER_VOLUME_MAX, to_usize,
};
use nbd_model::{ChunkIndex, LogIndex, VolumeId};
use xxhash_rust::xxh3::{Xxh3, xxh3_64};

use super::plan::{BlockKind, BlockSource, ReadError, ReadPlan};
use super::reader::{Overlays, ShardReader};
use super::snapshot;
use crate::chunk::database::MetadataError;
use crate::chunk::meta::{ChunkKey, ChunkMeta};
use crate::limits::{DIGEST_CHUNKS, PAGE_CHUNKS_MAX};
use crate::overlay::{Layer, OverlayChunk};
use crate::transfer::{
    ChunkDigest, ChunkImage, ChunkRun, ChunkVersion, DamagedChunk, ManifestPage, RangeDigest,
    ScrubPage, ShardSnapshot,
};

const BLOCK: usize = to_usize(BLOCK_BYTES);

/// A read plan for one whole chunk.
struct ChunkView {
    plan: ReadPlan,
    /// The newest entry that changed the chunk.
    last_index: LogIndex,
    /// Whether an overlay has changes that the stored chunk lacks.
    is_changing: bool,
}

/// The version of a chunk to read.
#[derive(Clone, Copy)]
enum AsOf {
    /// The last checkpoint, or the running one.
    Checkpoint,
    /// The last entry applied.
    Now,
}

impl ShardReader {
    /// The shard's state as of the last durable checkpoint, without chunks.
    ///
    /// # Errors
    /// A failure of the database.
    pub fn snapshot(&self) -> Result<ShardSnapshot, ReadError> {
        let contents = self.shard.base.database().contents(Some(self.shard.id))?;
        let missing = MetadataError::Damaged { table: "shards" };
        snapshot::encode(&contents).ok_or(ReadError::Metadata(missing))
    }

    /// The last entry that a durable checkpoint covers. Cheaper than [`ShardReader::snapshot`],
    /// which reads all metadata of the shard.
    ///
    /// # Errors
    /// A failure of the database.
    pub fn checkpointed(&self) -> Result<LogIndex, ReadError> {
        let (applied, _) = self.shard.base.database().read_shard(self.shard.id)?;
        Ok(applied)
    }

    /// Lists the stored chunks after the key `after`, or from the start if it is `None`. The page
    /// also has the versions of up to `max` chunks that changed after entry `since`. A `max` of 0
    /// counts as 1.
    ///
    /// The receiver must pass its checkpointed index ([`crate::CheckpointReport::applied`]) as
    /// `since`, not its applied index. Installing the snapshot discards its overlays.
    ///
    /// # Errors
    /// A failure of the database.
    pub fn manifest(
        &self,
        since: LogIndex,
        after: Option<ChunkKey>,
        max: usize,
    ) -> Result<ManifestPage, ReadError> {
        let (applied, reader) = self.shard.base.database().read_shard(self.shard.id)?;
        let (chunks, present) = (Vec::new(), Vec::new());
        let mut page = ManifestPage { applied, chunks, present, next: None };
        for (seen, row) in reader.shard_chunks(self.shard.id, after)?.enumerate() {
            if seen == PAGE_CHUNKS_MAX || page.chunks.len() >= max.max(1) {
                return Ok(page);
            }
            let ((volume, chunk), meta) = row?;
            let ChunkMeta { last_index, present, .. } = meta;
            if last_index > since {
                let bytes = u64::from(present.count_ones()) * BLOCK_BYTES;
                page.chunks.push(ChunkVersion { volume, chunk, last_index, bytes });
            }
            match page.present.last_mut() {
                Some(run) if run.volume == volume && run.end == chunk => run.end = chunk.next(),
                _ => page.present.push(ChunkRun { volume, start: chunk, end: chunk.next() }),
            }
            page.next = Some((volume, chunk));
        }
        page.next = None;
        Ok(page)
    }

    /// Reads and verifies a chunk, or returns `None` if it is unallocated. The chunk may be newer
    /// than its version in the manifest.
    ///
    /// # Errors
    /// A damaged block, or a failure of the disk or the database.
    pub fn read_chunk(
        &self,
        volume: VolumeId,
        chunk: ChunkIndex,
    ) -> Result<Option<ChunkImage>, ReadError> {
        let key = (volume, chunk);
        let Some(view) = self.view(key, AsOf::Checkpoint)? else { return Ok(None) };
        let mut bytes = vec![0; to_usize(CHUNK_BYTES)];
        let Some(view) = self.read_view(key, view, &mut bytes)? else { return Ok(None) };
        let ChunkView { plan, last_index, .. } = view;
        let (mut present, mut zero, mut crcs) = (0, 0, [0; BLOCKS_PER_CHUNK]);
        let mut data = BytesMut::with_capacity(bytes.len());
        for (at, (kind, block)) in plan.kinds().zip(bytes.chunks_exact(BLOCK)).enumerate() {
            match kind {
                BlockKind::Hole => {}
                BlockKind::Zero => zero |= 1 << at,
                BlockKind::Data => {
                    present |= 1 << at;
                    crcs[at] = crc32c(block);
                    data.extend_from_slice(block);
                }
            }
        }
        let data = data.freeze();
        let image = ChunkImage { volume, chunk, last_index, present, zero, crcs, data };
        Ok((present | zero != 0).then_some(image))
    }

    /// Whether all current blocks of the chunk are intact.
    ///
    /// # Errors
    /// A failure of the disk or the database.
    pub fn is_undamaged(&self, volume: VolumeId, chunk: ChunkIndex) -> Result<bool, ReadError> {
        let Some(mut view) = self.view((volume, chunk), AsOf::Now)? else { return Ok(true) };
        let mut bytes = vec![0; to_usize(CHUNK_BYTES)];
        Ok(view.plan.read_undamaged(&mut bytes)?.is_empty())
    }

    /// Whether exactly this version of the chunk is stored, so that a resync can skip it.
    ///
    /// # Errors
    /// A failure of the database.
    pub fn has_chunk(
        &self,
        volume: VolumeId,
        chunk: ChunkIndex,
        last_index: LogIndex,
    ) -> Result<bool, ReadError> {
        let stored = self.chunk_meta((volume, chunk))?;
        Ok(stored.is_some_and(|meta| meta.last_index == last_index))
    }

    /// Returns up to `max` digests of non-empty ranges, starting after the range that contains
    /// `after`. An empty result marks the end.
    ///
    /// # Errors
    /// A failure of the database.
    pub fn digests(
        &self,
        after: Option<ChunkKey>,
        max: usize,
    ) -> Result<Vec<RangeDigest>, ReadError> {
        let range_of = |chunk: ChunkIndex| ChunkIndex(chunk.0 / DIGEST_CHUNKS * DIGEST_CHUNKS);
        let last_of = |chunk: ChunkIndex| ChunkIndex(range_of(chunk).0 | (DIGEST_CHUNKS - 1));
        let after = after.map(|(volume, chunk)| (volume, last_of(chunk)));
        let reader = self.shard.base.database().read()?;
        let mut found: Vec<RangeDigest> = Vec::new();
        let mut hash = Xxh3::new();
        for (seen, row) in reader.shard_chunks(self.shard.id, after)?.enumerate() {
            let ((volume, chunk), meta) = row?;
            let first = range_of(chunk);
            let is_same_range =
                found.last().is_some_and(|last| last.volume == volume && last.first == first);
            if !is_same_range {
                if found.len() >= max || seen >= PAGE_CHUNKS_MAX {
                    break;
                }
                hash.reset();
                found.push(RangeDigest { volume, first, digest: 0, newest: LogIndex::ZERO });
            }
            for part in [chunk.0, meta.last_index.0, digest_of(&meta)] {
                hash.update(&part.to_le_bytes());
            }
            if let Some(range) = found.last_mut() {
                range.digest = hash.digest();
                range.newest = range.newest.max(meta.last_index);
            }
        }
        Ok(found)
    }

    /// The digests of the stored chunks in a range. The range is cut to [`DIGEST_CHUNKS`] chunks.
    ///
    /// # Errors
    /// A failure of the database.
    pub fn chunk_digests(
        &self,
        volume: VolumeId,
        chunks: Range<ChunkIndex>,
    ) -> Result<Vec<ChunkDigest>, ReadError> {
        let end = chunks.end.0.min(chunks.start.0.saturating_add(DIGEST_CHUNKS));
        if volume.shard() != self.shard.id || chunks.start.0 >= end {
            return Ok(Vec::new());
        }
        let reader = self.shard.base.database().read()?;
        let mut found = Vec::new();
        for row in reader.range(volume, &(chunks.start..ChunkIndex(end)))? {
            let (chunk, meta) = row?;
            let (last_index, digest) = (meta.last_index, digest_of(&meta));
            found.push(ChunkDigest { chunk, last_index, digest });
        }
        Ok(found)
    }

    /// Reads a block for a replica whose own copy is damaged. Returns the current or the
    /// checkpointed version, whichever matches `crc`.
    ///
    /// # Errors
    /// A failure of the disk or the database. A damaged local copy gives `None`, not an error.
    pub fn read_block(
        &self,
        volume: VolumeId,
        block: u64,
        crc: u32,
    ) -> Result<Option<Bytes>, ReadError> {
        let (chunk, at) = (ChunkIndex(block / PER_CHUNK), to_usize(block % PER_CHUNK));
        if !self.is_valid_key(volume, chunk) {
            return Ok(None);
        }
        let (newest, pin) = {
            let state = self.shard.state.read();
            let layers = Overlays::of(&state, volume).chunk(chunk);
            (layers.source(at, &mut || None), Arc::clone(&state.pin))
        };
        let stored = BlockSource::in_base(self.chunk_meta((volume, chunk))?, at);
        for mut source in [newest, stored] {
            let from_base =
                || Ok::<_, ReadError>(BlockSource::in_base(self.chunk_meta((volume, chunk))?, at));
            source.resolve_base(from_base)?;
            if !source.may_have(crc) {
                continue;
            }
            let (shard, pin) = (Arc::clone(&self.shard), Arc::clone(&pin));
            let offset = block * BLOCK_BYTES;
            let mut plan = ReadPlan::new(shard, pin, volume, offset, BLOCK_BYTES, vec![source]);
            let mut bytes = BytesMut::zeroed(BLOCK);
            match plan.read_blocking(&mut bytes) {
                Ok(()) if crc32c(&bytes) == crc => return Ok(Some(bytes.freeze())),
                Ok(()) | Err(ReadError::Corrupt { .. }) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(None)
    }

    /// Verifies up to `max` stored chunks after the key `after`. A `max` of 0 counts as 1.
    ///
    /// # Errors
    /// A failure of the disk or the database.
    pub fn scrub(&self, after: Option<ChunkKey>, max: usize) -> Result<ScrubPage, ReadError> {
        let (mut page, mut keys) = (ScrubPage::default(), Vec::new());
        let max = max.clamp(1, PAGE_CHUNKS_MAX);
        let reader = self.shard.base.database().read()?;
        for row in reader.shard_chunks(self.shard.id, after)?.take(max) {
            keys.push(row?.0);
        }
        drop(reader);
        page.next = keys.last().copied().filter(|_| keys.len() == max);
        let mut bytes = vec![0; to_usize(CHUNK_BYTES)];
        for (volume, chunk) in keys {
            let key = (volume, chunk);
            // Skip a chunk that the running checkpoint writes and verifies.
            let Some(view) = self.view(key, AsOf::Checkpoint)?.filter(|view| !view.is_changing)
            else {
                continue;
            };
            let ChunkView { last_index, .. } = view;
            let blocks = view.plan.kinds().filter(|kind| *kind == BlockKind::Data).count();
            page.bytes += (blocks * BLOCK) as u64;
            match self.read_view(key, view, &mut bytes) {
                Ok(_) => {}
                Err(ReadError::Corrupt { .. }) => {
                    page.damaged.push(DamagedChunk { volume, chunk, last_index });
                }
                Err(error) => return Err(error),
            }
        }
        Ok(page)
    }

    fn is_valid_key(&self, volume: VolumeId, chunk: ChunkIndex) -> bool {
        volume.shard() == self.shard.id && chunk.0 < CHUNKS_PER_VOLUME_MAX
    }

    fn chunk_meta(&self, (volume, chunk): ChunkKey) -> Result<Option<ChunkMeta>, MetadataError> {
        let metas = self.shard.base.load(volume, [chunk])?;
        Ok(metas.into_iter().find_map(|(_, meta)| meta))
    }

    /// Reads the checkpointed `view` of a chunk. If it is damaged and the chunk has changed since,
    /// reads the current version instead. Returns the view that was read.
    fn read_view(
        &self,
        key: ChunkKey,
        mut view: ChunkView,
        bytes: &mut [u8],
    ) -> Result<Option<ChunkView>, ReadError> {
        let damaged = match view.plan.read_blocking(bytes) {
            Ok(()) => return Ok(Some(view)),
            Err(error @ ReadError::Corrupt { .. }) => error,
            Err(error) => return Err(error),
        };
        let Some(mut view) = self.view(key, AsOf::Now)? else { return Ok(None) };
        if !view.is_changing {
            return Err(damaged);
        }
        view.plan.read_blocking(bytes)?;
        Ok(Some(view))
    }

    /// Plans the read of a chunk. Returns `None` if no layer has the chunk.
    fn view(&self, (volume, chunk): ChunkKey, as_of: AsOf) -> Result<Option<ChunkView>, ReadError> {
        if !self.is_valid_key(volume, chunk) {
            return Ok(None);
        }
        // Take the pin first, so that the metadata is at least as new as the state that is pinned.
        let (pin, sources, changed) = {
            let state = self.shard.state.read();
            let overlays = Overlays::of(&state, volume);
            let overlays = match as_of {
                AsOf::Checkpoint => Overlays { active: None, ..overlays },
                AsOf::Now => overlays,
            };
            let layers = overlays.chunk(chunk);
            let sources: Vec<_> =
                (0..BLOCKS_PER_CHUNK).map(|at| layers.source(at, &mut || None)).collect();
            let changes = [overlays.frozen, overlays.active].into_iter().flatten();
            let changed = changes.filter_map(|volume| match volume.layer(chunk)? {
                Layer::Chunk(change) => Some(OverlayChunk::last_index(change)),
                Layer::Cleared(_) => volume.cleared_at(chunk).map(|range| range.last_index),
            });
            let changed = changed.max();
            (Arc::clone(&state.pin), sources, changed)
        };
        let stored = self.chunk_meta((volume, chunk))?;
        let Some(last_index) = stored.map(|meta| meta.last_index).max(changed) else {
            return Ok(None);
        };
        // Ignore changes that the stored chunk already contains; see `Checkpointer::place`.
        let is_changing = changed > stored.map(|meta| meta.last_index);
        let mut sources = sources;
        for (at, source) in sources.iter_mut().enumerate() {
            let from_base = || Ok::<_, ReadError>(BlockSource::in_base(stored, at));
            if is_changing {
                source.resolve_base(from_base)?;
            } else {
                *source = from_base()?;
            }
        }
        let (shard, offset) = (Arc::clone(&self.shard), chunk.0 * CHUNK_BYTES);
        let plan = ReadPlan::new(shard, pin, volume, offset, CHUNK_BYTES, sources);
        Ok(Some(ChunkView { plan, last_index, is_changing }))
    }
}

const PER_CHUNK: u64 = BLOCKS_PER_CHUNK as u64;

/// Hashes the block states and checksums. Omits the slot, which differs between replicas.
fn digest_of(meta: &ChunkMeta) -> u64 {
    let mut bytes = [0; 4 + 4 * BLOCKS_PER_CHUNK];
    bytes[..2].copy_from_slice(&meta.present.to_le_bytes());
    bytes[2..4].copy_from_slice(&meta.zero.to_le_bytes());
    for (out, crc) in bytes[4..].as_chunks_mut().0.iter_mut().zip(meta.crcs) {
        *out = crc.to_le_bytes();
    }
    xxh3_64(&bytes)
}
