//! The snapshots, chunks and digests that the replicas of a shard exchange.
//!
//! A resync updates a replica that is too far behind to catch up from the log:
//!
//! ```text
//!   source                                           receiver
//!   StoredShard::snapshot   ── at index A ─────────▶ kept until the end
//!   StoredShard::manifest   ── what changed ───────▶ fetches, remove_absent
//!   StoredShard::read_chunk ── current content ────▶ Checkpointer::write_chunks
//!                                                    Checkpointer::install(snapshot)
//!   the log after A         ───────────────────────▶ ShardWriter::apply
//! ```
//!
//! Fetched chunks may be newer than A, and may have different versions. Applying the log after A
//! makes them consistent, because each entry overwrites its range regardless of the old content.
//! The receiver matches the source once it has applied the newest entry in any fetched chunk.
//! Clients cannot see the earlier states, because a leader serves reads only after it has applied
//! all committed entries.
//!
//! A snapshot of a volume that is taken after A must not show the later writes in a fetched chunk.
//! A source with such snapshots therefore sends whole histories, with `StoredShard::read_history`
//! and `Checkpointer::write_histories`. `SnapshotDigests` verify the preserved versions.

use std::ops::Range;

use bytes::Bytes;
use nbd_model::checksum::crc32c;
use nbd_model::limits::{
    BLOCK_BYTES, BLOCKS_PER_CHUNK, CHUNKS_PER_VOLUME_MAX, SNAPSHOTS_PER_VOLUME_MAX, to_usize,
};
use nbd_model::{ChunkIndex, EntryId, LogIndex, Membership, Term, VolumeId};

use crate::chunk::meta::{ChunkKey, ChunkMeta, Slot};

const BLOCK: usize = to_usize(BLOCK_BYTES);

/// Stands in for the checksum of a damaged block that was partly overwritten, because nobody can
/// calculate the right one. The value is arbitrary, but equal on all replicas.
pub(crate) const LOST_BLOCK_CRC: u32 = 0x4c4f_5354;

/// A shard's state at one index, without its chunks.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ShardSnapshot {
    /// The last entry that the snapshot covers.
    pub applied: LogIndex,
    /// The term of the entry at `applied`.
    pub applied_term: Term,
    /// The group's members as of `applied`.
    pub membership: Membership,
    /// The encoded state, including the other fields. [`crate::Checkpointer::install`] validates
    /// it.
    pub body: Bytes,
}

impl ShardSnapshot {
    /// The last entry that the snapshot covers.
    #[must_use]
    pub const fn last_entry(&self) -> EntryId {
        EntryId { index: self.applied, term: self.applied_term }
    }
}

/// The version of one chunk in a manifest.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ChunkVersion {
    /// The volume that contains the chunk.
    pub volume: VolumeId,
    /// The index of the chunk in its volume.
    pub chunk: ChunkIndex,
    /// The newest entry that changed the chunk. If only preserved versions remain, the index of the
    /// newest snapshot that had one of them.
    pub last_index: LogIndex,
    /// The size of the data of all versions in bytes, without metadata. 0 for a chunk that is only
    /// listed because its trim may be recent.
    pub bytes: u64,
}

/// A range of consecutive chunks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ChunkRun {
    /// The volume that contains the run.
    pub volume: VolumeId,
    /// The first chunk.
    pub start: ChunkIndex,
    /// End of the run, exclusive.
    pub end: ChunkIndex,
}

/// One page of a shard's chunk list. Covers the keys after the requested key, up to `next`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ManifestPage {
    /// Last entry that the list covers.
    pub applied: LogIndex,
    /// The chunks that changed after the requested index.
    pub chunks: Vec<ChunkVersion>,
    /// All allocated chunks in the page's key range, and any regions that the page has skipped.
    pub present: Vec<ChunkRun>,
    /// The last key of this page, after which the next page starts. `None` on the last page.
    pub next: Option<ChunkKey>,
    /// [`crate::ShardReader::last_flatten`] after the page was read.
    pub last_flatten: LogIndex,
    /// [`crate::ShardReader::content_index`] after the page was read.
    pub content_index: LogIndex,
}

/// How far the source of a resync was when it read a reply.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct SourceIndexes {
    /// The last entry of the source's snapshot. The reply has all changes up to this entry.
    pub upto: EntryId,
    /// The source's [`crate::ShardReader::content_index`]. The reply may lack what the entries up
    /// to this one have deleted. Releases without snapshots do not report it, so it may be 0.
    pub applied: LogIndex,
}

impl SourceIndexes {
    pub(crate) fn highest(self, other: Self) -> Self {
        let upto = self.upto.max(other.upto);
        Self { upto, applied: self.applied.max(other.applied).max(upto.index) }
    }
}

/// A source that has applied nothing after its snapshot.
impl From<EntryId> for SourceIndexes {
    fn from(upto: EntryId) -> Self {
        Self { upto, applied: upto.index }
    }
}

/// Such a source, if the term of its snapshot is unknown.
impl From<LogIndex> for SourceIndexes {
    fn from(index: LogIndex) -> Self {
        EntryId { index, term: Term::ZERO }.into()
    }
}

/// A chunk to be sent to another replica.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ChunkImage {
    /// The volume that contains the chunk.
    pub volume: VolumeId,
    /// The index of the chunk in its volume.
    pub chunk: ChunkIndex,
    /// The newest entry that changed the chunk.
    pub last_index: LogIndex,
    /// Bitmap of the blocks in `data`.
    pub present: u16,
    /// Bitmap of the blocks that are allocated zeroes. Blocks in neither bitmap are holes.
    pub zero: u16,
    /// Bitmap of the present blocks that the sender could not read. Their bytes in `data` are
    /// filler that fails the checksum, so the blocks stay damaged wherever the image is stored.
    pub damaged: u16,
    /// CRC32C of the present blocks; 0 for others.
    pub crcs: [u32; BLOCKS_PER_CHUNK],
    /// The present blocks' bytes, back to back.
    pub data: Bytes,
}

/// A chunk with all versions that snapshots need, to be sent to another replica.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ChunkHistory {
    /// The volume that contains the chunk.
    pub volume: VolumeId,
    /// The index of the chunk in its volume.
    pub chunk: ChunkIndex,
    /// The current version, or `None` if the chunk is a hole or inherited. Any version of a history
    /// may be a [hole row](ChunkImage::is_hole).
    pub current: Option<ChunkImage>,
    /// The preserved versions, oldest first.
    pub preserved: Vec<PreservedImage>,
}

/// The content of a chunk for the snapshots from the image's `last_index` through `until`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PreservedImage {
    /// The index of the newest snapshot that had this content.
    pub until: LogIndex,
    /// The content.
    pub image: ChunkImage,
}

/// A block that a replica asks its peers for, because its own copy is damaged.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WantedBlock {
    /// The volume that contains the block.
    pub volume: VolumeId,
    /// The block: byte offset / 4096.
    pub block: u64,
    /// The CRC32C of the wanted content.
    pub crc: u32,
    /// The oldest acceptable version of the block's chunk. The checksum alone can match older
    /// content: all blocks that end with their own CRC32C have the same checksum.
    pub min_last_index: LogIndex,
}

/// A hash of a range of [`crate::limits::DIGEST_CHUNKS`] chunks, for comparing replicas.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RangeDigest {
    /// The volume that contains the range.
    pub volume: VolumeId,
    /// The range's first chunk.
    pub first: ChunkIndex,
    /// Covers the index, version and content of each allocated chunk, and its needed versions.
    pub digest: u64,
    /// The newest entry that changed a chunk in the range.
    pub newest: LogIndex,
}

/// A hash of one chunk's content.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ChunkDigest {
    /// The index of the chunk in its volume.
    pub chunk: ChunkIndex,
    /// The newest entry that changed the chunk. Replicas with the same index have the same digest.
    pub last_index: LogIndex,
    /// Covers the state and checksum of each block.
    pub digest: u64,
}

/// Hashes of what some snapshots read in a range of chunks. Two replicas that use the same indexes
/// get the same hashes, however far their checkpoints and their reclaim are.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SnapshotDigests {
    /// The snapshot indexes, oldest first.
    pub indexes: Vec<LogIndex>,
    /// Each chunk that has content at any of the indexes. `last_index` is of the newest content.
    pub chunks: Vec<ChunkDigest>,
}

impl ChunkDigest {
    /// The digest of every chunk that has a block with [`LOST_BLOCK_CRC`].
    pub(crate) const UNKNOWN: u64 = 0;

    /// Whether both digests can describe the same version of a chunk. A replica that has lost a
    /// block's checksum agrees with any content, because copying its chunk would only lose data.
    #[must_use]
    pub fn agrees_with(&self, other: &Self) -> bool {
        self.last_index == other.last_index
            && (self.digest == other.digest || [self.digest, other.digest].contains(&Self::UNKNOWN))
    }
}

/// A chunk with a block that fails its checksum.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DamagedChunk {
    /// The volume that contains the chunk.
    pub volume: VolumeId,
    /// The index of the chunk in its volume.
    pub chunk: ChunkIndex,
    /// The newest entry that changed the chunk. A good copy on another replica has the same index.
    pub last_index: LogIndex,
}

/// The result of one step of a scrub.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ScrubPage {
    /// The last key checked, after which the scrub continues. `None` on the last page.
    pub next: Option<ChunkKey>,
    /// Bytes read and verified.
    pub bytes: u64,
    /// The damaged chunks in this page.
    pub damaged: Vec<DamagedChunk>,
}

impl ManifestPage {
    /// A manifest since this index lists the chunks that have a current or preserved hole row, each
    /// with the index of its oldest one.
    pub const ONLY_HOLES: LogIndex = LogIndex(u64::MAX);

    /// A manifest since this index lists only the chunks without current content.
    pub const ONLY_TRIMMED: LogIndex = LogIndex(u64::MAX - 1);

    pub(crate) const fn empty(applied: LogIndex) -> Self {
        Self {
            applied,
            chunks: Vec::new(),
            present: Vec::new(),
            next: None,
            last_flatten: LogIndex::ZERO,
            content_index: LogIndex::ZERO,
        }
    }

    /// Appends a chunk. `changed` has its version and its number of blocks, if it has changed.
    pub(crate) fn add(&mut self, (volume, chunk): ChunkKey, changed: Option<(LogIndex, u32)>) {
        if let Some((last_index, blocks)) = changed {
            let bytes = u64::from(blocks) * BLOCK_BYTES;
            self.chunks.push(ChunkVersion { volume, chunk, last_index, bytes });
        }
        self.add_present((volume, chunk), chunk.next());
    }

    /// Appends the chunks from `start` to `end`, which the receiver keeps. There is at least one.
    pub(crate) fn add_present(&mut self, (volume, start): ChunkKey, end: ChunkIndex) {
        match self.present.last_mut() {
            Some(run) if run.volume == volume && run.end == start => run.end = end,
            _ => self.present.push(ChunkRun { volume, start, end }),
        }
        self.next = Some((volume, ChunkIndex(end.0 - 1)));
    }
}

impl ChunkHistory {
    /// Maximum number of preserved versions. A source that is behind its own chunks sends versions
    /// for the snapshots that it knows, and for as many later ones.
    pub const VERSIONS_MAX: usize = 2 * SNAPSHOTS_PER_VOLUME_MAX;

    /// A chunk without any version.
    #[must_use]
    pub const fn empty((volume, chunk): ChunkKey) -> Self {
        Self { volume, chunk, current: None, preserved: Vec::new() }
    }

    /// The branch and the index of the chunk.
    #[must_use]
    pub const fn key(&self) -> ChunkKey {
        (self.volume, self.chunk)
    }

    /// Whether the chunk has no version.
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.current.is_none() && self.preserved.is_empty()
    }

    /// The images of all versions, oldest first.
    pub fn images(&self) -> impl Iterator<Item = &ChunkImage> {
        self.preserved.iter().map(|version| &version.image).chain(&self.current)
    }

    /// Like [`Self::images`], for a repair.
    pub fn images_mut(&mut self) -> impl Iterator<Item = &mut ChunkImage> {
        self.preserved.iter_mut().map(|version| &mut version.image).chain(&mut self.current)
    }

    /// The size of the data of all versions in bytes.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.images().map(|image| image.data.len() as u64).sum()
    }

    /// Whether any version has a damaged block.
    #[must_use]
    pub fn is_damaged(&self) -> bool {
        self.images().any(|image| image.damaged != 0)
    }

    /// The newest entry that the history shows: a change or a snapshot.
    #[must_use]
    pub fn newest_index(&self) -> LogIndex {
        let until = self.preserved.last().map(|version| version.until);
        until.max(self.current.as_ref().map(|image| image.last_index)).unwrap_or_default()
    }

    /// Whether the versions are in order, and all images are consistent and of this chunk.
    #[must_use]
    pub fn is_consistent(&self) -> bool {
        let is_of_chunk =
            |image: &ChunkImage| (image.volume, image.chunk) == (self.volume, self.chunk);
        self.preserved.len() <= Self::VERSIONS_MAX
            && self.preserved.is_sorted_by(|older, newer| older.until < newer.until)
            && self.preserved.iter().all(|version| version.image.last_index < version.until)
            && self
                .images()
                .all(|image| is_of_chunk(image) && (image.is_consistent() || image.is_hole()))
    }
}

impl From<ChunkImage> for ChunkHistory {
    /// The history of a chunk that no snapshot needs in an older version.
    fn from(image: ChunkImage) -> Self {
        let ChunkImage { volume, chunk, .. } = image;
        Self { volume, chunk, current: Some(image), preserved: Vec::new() }
    }
}

impl ChunkImage {
    /// The metadata of the image, once it is stored in `slot` as the version `last_index`.
    pub(crate) const fn meta(&self, slot: Slot, last_index: LogIndex) -> ChunkMeta {
        ChunkMeta { slot, last_index, present: self.present, zero: self.zero, crcs: self.crcs }
    }

    /// The image of a hole row.
    pub(crate) fn hole((volume, chunk): ChunkKey, last_index: LogIndex) -> Self {
        let (crcs, data) = ([0; BLOCKS_PER_CHUNK], Bytes::new());
        Self { volume, chunk, last_index, present: 0, zero: 0, damaged: 0, crcs, data }
    }

    /// Whether this is a valid image of a hole row, which hides the chunk of a parent. Only a
    /// [`ChunkHistory`] may contain such an image.
    #[must_use]
    pub fn is_hole(&self) -> bool {
        self.chunk.0 < CHUNKS_PER_VOLUME_MAX
            && *self == Self::hole((self.volume, self.chunk), self.last_index)
    }

    /// Whether the image has the version or the content of `stored`.
    pub(crate) fn is_copy_of(&self, stored: &ChunkMeta) -> bool {
        stored.last_index == self.last_index || *stored == self.meta(stored.slot, stored.last_index)
    }

    /// The 4096 bytes of a block, by its number in the chunk. Zeroes if the image has no such
    /// block.
    #[must_use]
    pub fn block(&self, at: usize) -> Bytes {
        const ZEROES: &[u8] = &[0; BLOCK];
        if at >= BLOCKS_PER_CHUNK || self.present & (1 << at) == 0 {
            return Bytes::from_static(ZEROES);
        }
        self.data.slice(self.span(at))
    }

    /// The range of `data` that holds the present block `at`.
    fn span(&self, at: usize) -> Range<usize> {
        let before = (self.present & ((1 << at) - 1)).count_ones() as usize;
        before * BLOCK..(before + 1) * BLOCK
    }

    /// The damaged blocks, as requests to other replicas.
    pub fn wanted_blocks(&self) -> impl Iterator<Item = WantedBlock> {
        (0..BLOCKS_PER_CHUNK).filter(|at| self.damaged & (1 << at) != 0).map(|at| WantedBlock {
            volume: self.volume,
            block: self.chunk.0 * BLOCKS_PER_CHUNK as u64 + at as u64,
            crc: self.crcs[at],
            min_last_index: self.last_index,
        })
    }

    /// Replaces the damaged block with the number `block` in the volume by another replica's copy.
    /// Ignores a copy that fails the checksum.
    pub fn repair_block(&mut self, block: u64, copy: &[u8]) {
        let at = to_usize(block % BLOCKS_PER_CHUNK as u64);
        if self.damaged & (1 << at) != 0 && copy.len() == BLOCK && crc32c(copy) == self.crcs[at] {
            let mut data = self.data.to_vec();
            data[self.span(at)].copy_from_slice(copy);
            self.data = data.into();
            self.damaged &= !(1 << at);
        }
    }

    /// Whether the image is consistent and has no damaged block.
    #[must_use]
    pub fn is_intact(&self) -> bool {
        self.damaged == 0 && self.is_consistent()
    }

    /// Whether the fields agree, and exactly the blocks in `damaged` fail their checksums.
    #[must_use]
    pub fn is_consistent(&self) -> bool {
        let is_present = |at: usize| self.present & (1 << at) != 0;
        let others_are_zero = (0..BLOCKS_PER_CHUNK).all(|at| is_present(at) || self.crcs[at] == 0);
        if self.present & self.zero != 0
            || self.present | self.zero == 0
            || self.damaged & !self.present != 0
            || self.chunk.0 >= CHUNKS_PER_VOLUME_MAX
            || self.data.len() != self.present.count_ones() as usize * BLOCK
            || !others_are_zero
        {
            return false;
        }
        (0..BLOCKS_PER_CHUNK).filter(|&at| is_present(at)).all(|at| {
            (crc32c(&self.data[self.span(at)]) == self.crcs[at]) == (self.damaged & (1 << at) == 0)
        })
    }
}

/// Changes a block so that it fails the checksum `crc`, unless it fails already.
pub(crate) fn ensure_mismatch(block: &mut [u8], crc: u32) {
    if crc32c(block) == crc {
        block[0] ^= 1;
    }
}
