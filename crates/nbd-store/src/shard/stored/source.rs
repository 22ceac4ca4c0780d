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
//!
//! Scrub and repair address a preserved version by the id of a snapshot that reads it. A resync
//! transfers such versions with their chunk; see [`super::histories`].

use std::ops::Range;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use nbd_model::checksum::crc32c;
use nbd_model::limits::{
    BLOCK_BYTES, BLOCKS_PER_CHUNK, CHUNK_BYTES, CHUNKS_PER_VOLUME_MAX, to_usize,
};
use nbd_model::{ChunkIndex, LogIndex, VolumeId};
use nbd_planted::{Fault, is_planted};

use super::StoredShard;
use crate::chunk::Target;
use crate::chunk::database::MetadataError;
use crate::chunk::meta::{ChunkKey, ChunkMeta};
use crate::limits::PAGE_CHUNKS_MAX;
use crate::overlay::{Layer, LayerStack, OverlayChunk};
use crate::shard::ancestry::Ancestry;
use crate::shard::layers::Overlays;
use crate::shard::plan::{BlockKind, BlockSource, DamagedBlock, ReadError, ReadPlan};
use crate::shard::snapshot;
use crate::transfer::{
    ChunkImage, DamagedChunk, LOST_BLOCK_CRC, ManifestPage, ScrubPage, ShardSnapshot, WantedBlock,
    ensure_mismatch,
};

const BLOCK: usize = to_usize(BLOCK_BYTES);

/// A read plan for one whole chunk.
pub(super) struct ChunkView {
    pub(super) plan: ReadPlan,
    /// The newest entry that changed the chunk.
    pub(super) last_index: LogIndex,
    /// Whether an overlay has changes that the stored chunk lacks.
    pub(super) is_changing: bool,
}

/// The version of a chunk to read.
#[derive(Clone, Copy)]
pub(super) enum AsOf {
    /// The last checkpoint, or the running one.
    Checkpoint,
    /// The last entry applied.
    Now,
}

impl StoredShard<'_> {
    /// The shard's state as of the last durable checkpoint, without chunks.
    ///
    /// # Errors
    /// A failure of the database.
    pub fn snapshot(&self) -> Result<ShardSnapshot, ReadError> {
        let contents = self.shard.base.database().contents(Some(self.shard.id))?;
        let missing = MetadataError::Damaged { table: "shards" };
        snapshot::encode(&contents).ok_or(ReadError::Metadata(missing))
    }

    /// The last entry that a durable checkpoint covers. Cheaper than [`StoredShard::snapshot`],
    /// which reads all metadata of the shard.
    ///
    /// # Errors
    /// A failure of the database.
    pub fn checkpointed(&self) -> Result<LogIndex, ReadError> {
        let (applied, _) = self.shard.base.database().read_shard(self.shard.id)?;
        Ok(applied)
    }

    /// The last entry that may have removed a stored chunk. This entry is after
    /// [`StoredShard::checkpointed`] if a checkpoint has committed only a part of its work, or if a
    /// resync has taken newer chunks. Resyncs count only from the format level of snapshots on.
    ///
    /// # Errors
    /// A failure of the database.
    pub fn newest_stored(&self) -> Result<LogIndex, ReadError> {
        let checkpointed = self.checkpointed()?;
        let state = self.shard.state.read();
        Ok(checkpointed.max(state.partly_flushed).max(state.sources.applied))
    }

    /// Lists the stored chunks after the key `after`, or from the start if it is `None`. The page
    /// also has the versions of up to `max` chunks that changed after entry `since`. A `max` of 0
    /// counts as 1. Every hole row counts as changed, because it can be older than its last trim.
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
        Ok(self.with_indexes(self.list_chunks(since, after, max, false)?))
    }

    /// Adds how far this replica is after it has read the page.
    pub(super) fn with_indexes(&self, page: ManifestPage) -> ManifestPage {
        let (last_flatten, content_index) =
            (self.reader.last_flatten(), self.reader.content_index());
        ManifestPage { last_flatten, content_index, ..page }
    }

    /// Reads and verifies a chunk, or returns `None` if it is unallocated. The chunk may be newer
    /// than its version in the manifest. `volume` may be the id of a snapshot.
    ///
    /// # Errors
    /// A damaged block, or a failure of the disk or the database.
    pub fn read_chunk(
        &self,
        volume: VolumeId,
        chunk: ChunkIndex,
    ) -> Result<Option<ChunkImage>, ReadError> {
        self.read_image((volume, chunk), false)
    }

    /// Like [`Self::read_chunk`], but marks damaged blocks in the image. A resync uses this, so
    /// that one lost block does not stop the whole shard.
    ///
    /// # Errors
    /// [`ReadError::HasSnapshots`] if the resync must use [`Self::read_history`], or a failure of
    /// the disk or the database.
    pub fn read_chunk_with_damaged(
        &self,
        volume: VolumeId,
        chunk: ChunkIndex,
    ) -> Result<Option<ChunkImage>, ReadError> {
        let key = (volume, chunk);
        if self.needs_history(key)? {
            return Err(ReadError::HasSnapshots);
        }
        let image = self.read_image(key, !is_planted(Fault::LostBlockStopsResync))?;
        // Check again, because the image may be newer than a snapshot that is taken meanwhile.
        if self.needs_history(key)? { Err(ReadError::HasSnapshots) } else { Ok(image) }
    }

    fn read_image(
        &self,
        key: ChunkKey,
        with_damaged: bool,
    ) -> Result<Option<ChunkImage>, ReadError> {
        let (volume, chunk) = key;
        let Some(view) = self.view(key, AsOf::Checkpoint)? else { return Ok(None) };
        let mut bytes = vec![0; to_usize(CHUNK_BYTES)];
        let Some((view, found)) = self.read_view(key, view, &mut bytes)? else { return Ok(None) };
        match found.first() {
            Some(&DamagedBlock { block, place, crc }) if !with_damaged => {
                Err(ReadError::Corrupt { volume, block, place, crc })
            }
            _ => Ok(image_of((volume, chunk), &view, &mut bytes, &found)),
        }
    }

    /// The newest entry that changed the chunk, or `None` if the chunk is unallocated.
    ///
    /// # Errors
    /// A failure of the database.
    pub fn chunk_last_index(&self, key: ChunkKey) -> Result<Option<LogIndex>, ReadError> {
        Ok(self.view(key, AsOf::Now)?.map(|view| view.last_index))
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
        Ok(self.stamp((volume, chunk))? == Some(last_index))
    }

    /// Reads a block for a replica whose own copy is damaged. Prefers a preserved version of
    /// exactly the wanted entry. Otherwise returns the current or the checkpointed version,
    /// whichever is new enough and matches the checksum. The result also has the newest entry that
    /// changed the chunk in that version.
    ///
    /// # Errors
    /// A failure of the disk or the database. A damaged local copy gives `None`, not an error.
    pub fn read_block(&self, wanted: WantedBlock) -> Result<Option<(Bytes, LogIndex)>, ReadError> {
        let WantedBlock { volume, block, crc, min_last_index } = wanted;
        let (key, at) = ((volume, ChunkIndex(block / PER_CHUNK)), to_usize(block % PER_CHUNK));
        if let Some(image) = self.read_version(key, min_last_index)?
            && image.damaged & (1 << at) == 0
            && crc32c(&image.block(at)) == crc
        {
            return Ok(Some((Bytes::copy_from_slice(&image.block(at)), min_last_index)));
        }
        for as_of in [AsOf::Now, AsOf::Checkpoint] {
            let view = self.view_blocks(key, as_of, at..at + 1)?;
            let Some(mut view) = view.filter(|view| view.last_index >= min_last_index) else {
                continue;
            };
            let mut bytes = BytesMut::zeroed(BLOCK);
            if view.plan.read_undamaged(&mut bytes)?.is_empty() && crc32c(&bytes) == crc {
                return Ok(Some((bytes.freeze(), view.last_index)));
            }
        }
        Ok(None)
    }

    /// Verifies up to `max` stored chunks after the key `after`. A `max` of 0 counts as 1.
    ///
    /// Preserved versions count as chunks, but a page ends only after a chunk's last version. A
    /// damaged version is reported under the id of a snapshot that reads it.
    ///
    /// # Errors
    /// A failure of the disk or the database.
    pub fn scrub(&self, after: Option<ChunkKey>, max: usize) -> Result<ScrubPage, ReadError> {
        let (mut page, mut keys) = (ScrubPage::default(), Vec::new());
        let max = max.clamp(1, PAGE_CHUNKS_MAX);
        if !self.shard.base.has_versions(self.shard.id) && !self.has_ended_branches()? {
            let reader = self.shard.base.database().read()?;
            for row in reader.shard_chunks(self.shard.id, after).take(max) {
                keys.push(row?.0);
            }
            page.next = keys.last().copied().filter(|_| keys.len() == max);
        } else {
            page.next = self.list_versions(after, max, &mut keys)?;
        }
        let mut bytes = vec![0; to_usize(CHUNK_BYTES)];
        for (volume, chunk) in keys {
            let key = (volume, chunk);
            // A running checkpoint verifies only the copied blocks, so its chunks count too.
            let Some(view) = self.view(key, AsOf::Checkpoint)? else { continue };
            let ChunkView { last_index, .. } = view;
            let blocks = view.plan.kinds().filter(|kind| *kind == BlockKind::Data).count();
            page.bytes += (blocks * BLOCK) as u64;
            if self.read_view(key, view, &mut bytes)?.is_some_and(|(_, found)| !found.is_empty()) {
                page.damaged.push(DamagedChunk { volume, chunk, last_index });
            }
        }
        Ok(page)
    }

    pub(super) fn is_valid_key(&self, volume: VolumeId, chunk: ChunkIndex) -> bool {
        self.shard.base.shard_of(volume) == self.shard.id && chunk.0 < CHUNKS_PER_VOLUME_MAX
    }

    fn chunk_meta(
        &self,
        target: Target,
        chunk: ChunkIndex,
    ) -> Result<Option<ChunkMeta>, MetadataError> {
        // Check before loading, because a branch leaves the list together with its last row.
        if target.index.is_none() && self.shard.base.database().has_ended(target.branch)? {
            return Ok(None);
        }
        let metas = self.shard.base.load_in(self.shard.id, target, [chunk])?;
        Ok(metas.into_iter().find_map(|(_, meta)| meta))
    }

    /// Reads the checkpointed `view` of a chunk. If it is damaged and the chunk has changed since,
    /// reads the current version instead. Returns the view that was read, and its damaged blocks.
    fn read_view(
        &self,
        key: ChunkKey,
        mut view: ChunkView,
        bytes: &mut [u8],
    ) -> Result<Option<(ChunkView, Vec<DamagedBlock>)>, ReadError> {
        let damaged = view.plan.read_undamaged(bytes)?;
        if damaged.is_empty() {
            return Ok(Some((view, damaged)));
        }
        let Some(mut current) = self.view(key, AsOf::Now)? else { return Ok(None) };
        if !current.is_changing && current.last_index == view.last_index {
            return Ok(Some((view, damaged)));
        }
        let damaged = current.plan.read_undamaged(bytes)?;
        Ok(Some((current, damaged)))
    }

    /// Plans the read of a chunk. Returns `None` if no layer has the chunk, even if it is
    /// inherited; see [`Self::owner_of`].
    pub(super) fn view(&self, key: ChunkKey, as_of: AsOf) -> Result<Option<ChunkView>, ReadError> {
        self.view_blocks(key, as_of, 0..BLOCKS_PER_CHUNK)
    }

    /// Like [`Self::view`], for some blocks of the chunk.
    fn view_blocks(
        &self,
        (volume, chunk): ChunkKey,
        as_of: AsOf,
        blocks: Range<usize>,
    ) -> Result<Option<ChunkView>, ReadError> {
        if !self.is_valid_key(volume, chunk) {
            return Ok(None);
        }
        // Take the pin first, so that the metadata is at least as new as the state that is pinned.
        let (pin, target, mut sources, changed, ancestry) = {
            let state = self.shard.state.read();
            let target = state.stored_target(volume);
            // The stored chunks of a branch stay readable, even if its parent is not.
            let ancestry = Ancestry::of(&state, target, chunk.0..chunk.0 + 1).unwrap_or_default();
            let overlays = Overlays::seen_by(&state, target);
            let overlays = match as_of {
                AsOf::Checkpoint => Overlays { active: LayerStack::default(), ..overlays },
                AsOf::Now => overlays,
            };
            let layers = overlays.chunk(chunk);
            let sources: Vec<_> =
                blocks.clone().map(|at| layers.source(at, &mut || None)).collect();
            let changed =
                overlays.newest_first().filter_map(|volume| match volume.layer(chunk)? {
                    Layer::Chunk(change) => Some(OverlayChunk::last_index(change)),
                    Layer::Cleared(_) => volume.cleared_at(chunk).map(|range| range.last_index),
                });
            let changed = changed.max();
            (Arc::clone(&state.pin), target, sources, changed, ancestry)
        };
        let stored = self.chunk_meta(target, chunk)?;
        let Some(last_index) = stored.map(|meta| meta.last_index).max(changed) else {
            return Ok(None);
        };
        // Ignore changes that the stored chunk already contains; see `Checkpointer::place`.
        let is_changing = changed > stored.map(|meta| meta.last_index);
        let ancestry = ancestry.filter(|_| stored.is_none());
        for (at, source) in blocks.clone().zip(&mut sources) {
            if !is_changing {
                *source = BlockSource::in_base(stored, at);
            } else if ancestry.is_none() {
                source.put_on(BlockSource::in_base(stored, at));
            }
        }
        let offset = chunk.0 * CHUNK_BYTES + blocks.start as u64 * BLOCK_BYTES;
        let len = blocks.len() as u64 * BLOCK_BYTES;
        let plan = ReadPlan::new(Arc::clone(self.shard), pin, target, offset, len, sources);
        let mut plan = plan.inheriting(ancestry);
        plan.load_metadata()?;
        Ok(Some(ChunkView { plan, last_index, is_changing }))
    }

    /// The id under which scrub and repair address a chunk of a volume or snapshot. That is the
    /// volume's branch, the snapshot itself, or the ancestor that has the chunk. **Blocks** on the
    /// metadata database.
    ///
    /// # Errors
    /// [`ReadError::UnknownVolume`], or a failure of the database.
    pub fn owner_of(&self, (id, chunk): ChunkKey) -> Result<VolumeId, ReadError> {
        let (target, ancestors) = {
            let state = self.shard.state.read();
            let (target, _) = state.target(id).ok_or(ReadError::UnknownVolume)?;
            (target, state.ancestors(target)?)
        };
        let key_of = |target: Target| target.index.map_or(target.branch, |_| target.id);
        for level in std::iter::once(target).chain(ancestors) {
            if self.chunk_last_index((key_of(level), chunk))?.is_some() {
                return Ok(key_of(level));
            }
        }
        Ok(key_of(target))
    }
}

const PER_CHUNK: u64 = BLOCKS_PER_CHUNK as u64;

/// The image of a chunk whose `view` was read into `bytes`, or `None` if it has only holes.
pub(super) fn image_of(
    (volume, chunk): ChunkKey,
    view: &ChunkView,
    bytes: &mut [u8],
    found: &[DamagedBlock],
) -> Option<ChunkImage> {
    let (mut present, mut zero, mut damaged, mut crcs) = (0, 0, 0, [0; BLOCKS_PER_CHUNK]);
    for DamagedBlock { block, crc, .. } in found {
        let expected = crc.unwrap_or(LOST_BLOCK_CRC);
        let at = to_usize(block % PER_CHUNK);
        let filler = &mut bytes[at * BLOCK..][..BLOCK];
        filler.fill(0);
        ensure_mismatch(filler, expected);
        damaged |= 1 << at;
        crcs[at] = expected;
    }
    let mut data = BytesMut::with_capacity(bytes.len());
    for (at, (kind, block)) in view.plan.kinds().zip(bytes.chunks_exact(BLOCK)).enumerate() {
        match kind {
            BlockKind::Hole => {}
            BlockKind::Zero => zero |= 1 << at,
            BlockKind::Data => {
                present |= 1 << at;
                if damaged & (1 << at) == 0 {
                    crcs[at] = crc32c(block);
                }
                data.extend_from_slice(block);
            }
        }
    }
    let (last_index, data) = (view.last_index, data.freeze());
    let image = ChunkImage { volume, chunk, last_index, present, zero, damaged, crcs, data };
    (present | zero != 0).then_some(image)
}
