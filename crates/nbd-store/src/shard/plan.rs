//! Read plans: the location of each block of a read, and the code that fetches and verifies it.

use std::fmt;
use std::io;
use std::ops::Range;
use std::sync::Arc;

use nbd_log::log::{LogPosition, LogReadError};
use nbd_model::checksum::{ZERO_BLOCK_CRC, crc32c, crc32c_concat};
use nbd_model::limits::{BLOCK_BYTES, BLOCKS_PER_CHUNK, CHUNK_BYTES, to_usize};
use nbd_model::{ChunkIndex, VolumeId};

use super::Shard;
use super::ancestry::{Ancestry, stored_chunk};
use super::pins::Pin;
use crate::chunk::Target;
use crate::chunk::database::MetadataError;
use crate::overlay::{Fragment, FragmentSource, LogBlock};

const BLOCK: usize = to_usize(BLOCK_BYTES);

/// The location of a stored block or fragment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BlockLocation {
    /// In the log, at this position.
    Log(LogPosition),
    /// In the data file, at this byte offset.
    Data(u64),
}

impl fmt::Display for BlockLocation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Log(position) => write!(f, "log position {position}"),
            Self::Data(offset) => write!(f, "byte {offset} of the data file"),
        }
    }
}

/// A block whose local copy fails its checksum or is unreadable.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DamagedBlock {
    /// The block: byte offset / 4096.
    pub block: u64,
    /// The location of the damaged copy.
    pub place: BlockLocation,
    /// The checksum of the whole block, by which another replica can find a good copy. `None` if
    /// the block was partly overwritten since the last checkpoint, because no such checksum exists
    /// yet.
    pub crc: Option<u32>,
}

/// Why a read failed.
#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    /// No such volume or snapshot.
    #[error("unknown volume")]
    UnknownVolume,
    /// The range is empty or does not end within the volume.
    #[error("range past the end of the volume")]
    PastEnd,
    /// The range is longer than [`nbd_model::limits::READ_BYTES_MAX`].
    #[error("the read is longer than {} bytes", nbd_model::limits::READ_BYTES_MAX)]
    TooLong,
    /// The only local copy of a block fails its checksum or is unreadable.
    #[error("block {block} of volume {volume} is damaged at {place}")]
    Corrupt {
        /// The volume or snapshot of the damaged block.
        volume: VolumeId,
        /// The block: byte offset / 4096.
        block: u64,
        /// The location of the damaged copy.
        place: BlockLocation,
        /// See [`DamagedBlock::crc`].
        crc: Option<u32>,
    },
    /// A resync has asked for a chunk without the versions that snapshots need.
    #[error("the volume has snapshots, which this resync cannot transfer: delete them first")]
    HasSnapshots,
    /// The data file could not be read, for a reason other than a damaged block.
    #[error("cannot read the data file")]
    Io(#[source] io::Error),
    /// The log could not be read.
    #[error(transparent)]
    Log(#[from] LogReadError),
    /// The metadata database could not be read, or is damaged.
    #[error(transparent)]
    Metadata(#[from] MetadataError),
}

/// The source of one block's content.
#[derive(Debug, Clone)]
pub(super) enum BlockSource {
    /// Not allocated.
    Hole,
    /// Allocated zeroes.
    Zero,
    /// The whole block is in the log.
    Log(LogBlock),
    /// In the data file.
    Slot {
        /// Byte offset in the data file.
        offset: u64,
        /// CRC32C of the block.
        crc: u32,
    },
    /// In the base layer, but the chunk's metadata was not cached.
    Unresolved,
    /// The block was partly overwritten.
    Split(Box<SplitSource>),
}

/// A block with newer fragments.
#[derive(Debug, Clone)]
pub(super) struct SplitSource {
    /// The content below the fragments. Never [`BlockSource::Split`].
    under: BlockSource,
    /// Oldest first.
    fragments: Vec<Fragment>,
}

impl BlockSource {
    /// `under` with `fragments` on top, oldest first.
    pub(super) fn split(under: Self, fragments: Vec<Fragment>) -> Self {
        Self::Split(Box::new(SplitSource { under, fragments }))
    }

    /// The part of this source that still needs the chunk's metadata.
    fn unresolved_mut(&mut self) -> Option<&mut Self> {
        match self {
            Self::Unresolved => Some(self),
            Self::Split(split) => split.under.unresolved_mut(),
            _ => None,
        }
    }

    /// Whether this source still needs the chunk's metadata.
    pub(super) fn is_unresolved(&mut self) -> bool {
        self.unresolved_mut().is_some()
    }

    /// Replaces the unresolved part, if any, with `below`.
    pub(super) fn put_on(&mut self, below: Self) {
        match (self, below) {
            (this @ Self::Unresolved, below) => *this = below,
            (Self::Split(split), Self::Split(mut below))
                if matches!(split.under, Self::Unresolved) =>
            {
                below.fragments.append(&mut split.fragments);
                *split = below;
            }
            (Self::Split(split), below) => split.under.put_on(below),
            _ => {}
        }
    }

    const fn kind(&self) -> BlockKind {
        match self {
            Self::Hole => BlockKind::Hole,
            Self::Zero => BlockKind::Zero,
            _ => BlockKind::Data,
        }
    }

    /// Where the source is stored, and its checksum. `None` for zeroes.
    const fn stored(&self) -> Option<(BlockLocation, u32)> {
        match self {
            Self::Log(LogBlock { position, crc }) => Some((BlockLocation::Log(*position), *crc)),
            Self::Slot { offset, crc } => Some((BlockLocation::Data(*offset), *crc)),
            Self::Hole | Self::Zero | Self::Unresolved | Self::Split(_) => None,
        }
    }

    const fn is_zero(&self) -> bool {
        matches!(self, Self::Hole | Self::Zero)
    }

    /// Whether one read can fetch both this block and the next one.
    fn is_followed_by(&self, next: &Self) -> bool {
        match (self, next) {
            (Self::Log(a), Self::Log(b)) => a.position.plus(BLOCK_BYTES) == b.position,
            (Self::Slot { offset: a, .. }, Self::Slot { offset: b, .. }) => a + BLOCK_BYTES == *b,
            (a, b) => a.is_zero() && b.is_zero(),
        }
    }
}

/// The allocation state of a block.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum BlockKind {
    Hole,
    Zero,
    Data,
}

/// The kind of a run within a read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RunKind {
    /// Zeroes without stored data. A structured reply can send them as a hole.
    Zero,
    /// Stored data.
    Data,
}

/// A resolved read. It owns all it needs and may be moved to another thread.
///
/// Call [`ReadPlan::try_read_cached`] first. If it returns `false`, call
/// [`ReadPlan::read_blocking`] on a thread that may block. After an error, the buffer's content is
/// unspecified. A successful read overwrites the whole buffer, also in holes. Each block is
/// verified in full, even if only a part was requested.
#[derive(Debug)]
pub struct ReadPlan {
    shard: Arc<Shard>,
    /// Keeps the locations in `sources` from being overwritten.
    _pin: Arc<Pin>,
    target: Target,
    offset: u64,
    len: usize,
    /// One source per block, starting with the block that contains `offset`.
    sources: Vec<BlockSource>,
    /// Only for a target with ancestors.
    ancestry: Option<Box<Ancestry>>,
}

/// Whether a fetch may wait for the disk.
#[derive(Clone, Copy, PartialEq, Eq)]
enum FetchMode {
    /// Use only data that is in memory.
    Cached,
    /// Wait for the disk on a cache miss.
    Blocking,
    /// Always read from the disk, because the cached copy is corrupt.
    Uncached,
}

/// The result of fetching stored bytes.
#[derive(Clone, Copy, PartialEq, Eq)]
enum FetchResult {
    /// The buffer is filled.
    Bytes,
    /// The fetch needs [`FetchMode::Blocking`].
    WouldBlock,
    /// The bytes are unreadable or fail their checksum.
    Damaged,
}

impl ReadPlan {
    pub(super) const fn new(
        shard: Arc<Shard>,
        pin: Arc<Pin>,
        target: Target,
        offset: u64,
        len: u64,
        sources: Vec<BlockSource>,
    ) -> Self {
        Self { shard, _pin: pin, target, offset, len: to_usize(len), sources, ancestry: None }
    }

    /// Lets the unresolved blocks inherit their content.
    pub(super) fn inheriting(self, ancestry: Option<Box<Ancestry>>) -> Self {
        Self { ancestry, ..self }
    }

    /// Resolves the blocks of a target with ancestors, as far as `mode` allows.
    fn inherit(&mut self, mode: FetchMode) -> Result<(), ReadError> {
        let Some(ancestry) = &self.ancestry else { return Ok(()) };
        let base = &self.shard.base;
        let stored = |target, chunk| match mode {
            FetchMode::Cached => Ok(base.cached_in(target, chunk)),
            _ => stored_chunk(&self.shard, target, chunk).map(Some),
        };
        let mut chunk = ChunkIndex(self.offset / CHUNK_BYTES);
        let mut first = to_usize(self.offset % CHUNK_BYTES / BLOCK_BYTES);
        let mut rest = &mut self.sources[..];
        while !rest.is_empty() {
            let (sources, after) = rest.split_at_mut(rest.len().min(BLOCKS_PER_CHUNK - first));
            ancestry.resolve((self.target, chunk), first, sources, stored)?;
            (chunk, first, rest) = (chunk.next(), 0, after);
        }
        Ok(())
    }

    /// The branch of the volume or snapshot at the time of planning.
    #[must_use]
    pub const fn branch(&self) -> VolumeId {
        self.target.branch
    }

    /// Bytes that the plan reads.
    #[must_use]
    #[expect(clippy::len_without_is_empty, reason = "a plan is never empty")]
    pub const fn len(&self) -> usize {
        self.len
    }

    /// Fills `buf` from memory. Returns `false` if the read would block; `buf` is then unspecified.
    ///
    /// # Errors
    /// A failure of the disk.
    ///
    /// # Panics
    /// If `buf` is not as long as the plan.
    pub fn try_read_cached(&mut self, buf: &mut [u8]) -> Result<bool, ReadError> {
        self.inherit(FetchMode::Cached)?;
        if self.sources.iter_mut().any(BlockSource::is_unresolved) {
            return Ok(false);
        }
        // The blocking read checks damaged blocks again.
        let mut damaged = Vec::new();
        Ok(self.read(buf, FetchMode::Cached, &mut damaged)? && damaged.is_empty())
    }

    /// Fills `buf`, waiting for the disk as needed.
    ///
    /// # Errors
    /// A damaged copy, or a failure of the disk or the metadata database.
    ///
    /// # Panics
    /// If `buf` is not as long as the plan.
    pub fn read_blocking(&mut self, buf: &mut [u8]) -> Result<(), ReadError> {
        let damaged = self.read_undamaged(buf)?;
        damaged.first().map_or(Ok(()), |&DamagedBlock { block, place, crc }| {
            Err(ReadError::Corrupt { volume: self.target.id, block, place, crc })
        })
    }

    /// Fills `buf` except for damaged blocks, waiting for the disk as needed. Returns the damaged
    /// blocks in order. Their bytes in `buf` are unspecified.
    ///
    /// # Errors
    /// A failure of the disk or the metadata database.
    ///
    /// # Panics
    /// If `buf` is not as long as the plan.
    pub fn read_undamaged(&mut self, buf: &mut [u8]) -> Result<Vec<DamagedBlock>, ReadError> {
        self.load_metadata()?;
        let mut damaged = Vec::new();
        let done = self.read(buf, FetchMode::Blocking, &mut damaged)?;
        assert!(done, "a blocking read always completes");
        Ok(damaged)
    }

    /// Splits the buffer into runs of zeroes and runs of data. Exact after a successful read.
    /// Before that, unresolved blocks count as data.
    pub fn runs(&self) -> impl Iterator<Item = (Range<usize>, RunKind)> {
        let mut at = 0;
        std::iter::from_fn(move || {
            let first = self.sources.get(at)?.is_zero();
            let run = self.sources[at..].iter().take_while(|s| s.is_zero() == first).count();
            let (start, end) = (self.span(at).start, self.span(at + run - 1).end);
            at += run;
            Some((start..end, if first { RunKind::Zero } else { RunKind::Data }))
        })
    }

    /// CRC32C of `buf`, which a read of this plan has filled without damage. Without `zeroes`, the
    /// checksum covers only the [runs](Self::runs) of data.
    ///
    /// Whole blocks contribute their stored checksums, so their bytes are not read again. The
    /// result thus also exposes damage that `buf` suffers after the read.
    #[must_use]
    pub fn checksum(&self, buf: &[u8], zeroes: bool) -> u32 {
        let mut checksum = 0;
        for (at, source) in self.sources.iter().enumerate() {
            if source.is_zero() && !zeroes {
                continue;
            }
            let bytes = &buf[self.span(at)];
            let crc = match source.stored() {
                Some((_, crc)) if bytes.len() == BLOCK => crc,
                None if bytes.len() == BLOCK && source.is_zero() => ZERO_BLOCK_CRC,
                _ => crc32c(bytes),
            };
            checksum = crc32c_concat(checksum, crc, bytes.len());
        }
        checksum
    }

    /// The allocation state of each block. Unresolved blocks count as data.
    pub(super) fn kinds(&self) -> impl Iterator<Item = BlockKind> {
        self.sources.iter().map(BlockSource::kind)
    }

    fn first_block(&self) -> u64 {
        self.offset / BLOCK_BYTES
    }

    /// The buffer range for the requested part of the plan's `at`-th block.
    fn span(&self, at: usize) -> Range<usize> {
        let skipped = to_usize(self.offset % BLOCK_BYTES);
        (at * BLOCK).saturating_sub(skipped)..((at + 1) * BLOCK - skipped).min(self.len)
    }

    /// Loads the chunk metadata that was not cached.
    pub(super) fn load_metadata(&mut self) -> Result<(), ReadError> {
        self.inherit(FetchMode::Blocking)?;
        let first = self.first_block();
        let per_chunk = BLOCKS_PER_CHUNK as u64;
        let mut unresolved = Vec::new();
        for (at, source) in self.sources.iter_mut().enumerate() {
            if let Some(source) = source.unresolved_mut() {
                unresolved.push((first + at as u64, source));
            }
        }
        if unresolved.is_empty() {
            return Ok(());
        }
        let mut chunks: Vec<_> =
            unresolved.iter().map(|(block, _)| ChunkIndex(block / per_chunk)).collect();
        chunks.dedup();
        let metas = self.shard.base.load_in(self.shard.id, self.target, chunks)?;
        let mut metas = metas.into_iter().peekable();
        for (block, source) in unresolved {
            while metas.next_if(|(chunk, _)| chunk.0 < block / per_chunk).is_some() {}
            let (_, meta) = metas.peek().expect("one result for each requested chunk");
            *source = BlockSource::in_base(*meta, to_usize(block % per_chunk));
        }
        Ok(())
    }

    /// Fills `buf` and collects damaged blocks. Returns `false` if the read would block.
    fn read(
        &self,
        buf: &mut [u8],
        mode: FetchMode,
        damaged: &mut Vec<DamagedBlock>,
    ) -> Result<bool, ReadError> {
        assert_eq!(buf.len(), self.len, "the buffer is as long as the plan");
        let mut at = 0;
        while at < self.sources.len() {
            let span = self.span(at);
            if span.len() < BLOCK || matches!(self.sources[at], BlockSource::Split(_)) {
                if !self.read_one(at, &mut buf[span], mode, damaged)? {
                    return Ok(false);
                }
                at += 1;
                continue;
            }
            let mut end = at + 1;
            while end < self.sources.len()
                && self.span(end).len() == BLOCK
                && self.sources[end - 1].is_followed_by(&self.sources[end])
            {
                end += 1;
            }
            let out = &mut buf[span.start..span.start + (end - at) * BLOCK];
            if !self.read_run(at..end, out, mode, damaged)? {
                return Ok(false);
            }
            at = end;
        }
        Ok(true)
    }

    /// Reads a block that is only partly requested, or that has fragments.
    fn read_one(
        &self,
        at: usize,
        out: &mut [u8],
        mode: FetchMode,
        damaged: &mut Vec<DamagedBlock>,
    ) -> Result<bool, ReadError> {
        let mut block = [0; BLOCK];
        let done = match &self.sources[at] {
            BlockSource::Split(split) => self.read_split(at, split, &mut block, mode, damaged)?,
            _ => self.read_run(at..at + 1, &mut block, mode, damaged)?,
        };
        let skipped = if at == 0 { to_usize(self.offset % BLOCK_BYTES) } else { 0 };
        out.copy_from_slice(&block[skipped..skipped + out.len()]);
        Ok(done)
    }

    /// Assembles a block from its base and its fragments.
    fn read_split(
        &self,
        at: usize,
        split: &SplitSource,
        block: &mut [u8; BLOCK],
        mode: FetchMode,
        damaged: &mut Vec<DamagedBlock>,
    ) -> Result<bool, ReadError> {
        let under = (0..BLOCK, split.under.stored());
        let fragments = split.fragments.iter().map(|fragment| {
            let stored = match fragment.source {
                FragmentSource::Zero => None,
                FragmentSource::Log { position, crc } => Some((BlockLocation::Log(position), crc)),
            };
            (usize::from(fragment.start)..usize::from(fragment.end), stored)
        });
        for (range, stored) in std::iter::once(under).chain(fragments) {
            let out = &mut block[range];
            let Some((place, crc)) = stored else {
                out.fill(0);
                continue;
            };
            match self.fetch_verified(place, crc, out, mode)? {
                FetchResult::Bytes => {}
                FetchResult::WouldBlock => return Ok(false),
                FetchResult::Damaged => {
                    // `crc` covers only the base or one fragment, so other replicas cannot use it
                    // to find the assembled block.
                    let block = self.first_block() + at as u64;
                    damaged.push(DamagedBlock { block, place, crc: None });
                    break;
                }
            }
        }
        Ok(true)
    }

    /// Reads contiguous whole blocks.
    fn read_run(
        &self,
        run: Range<usize>,
        out: &mut [u8],
        mode: FetchMode,
        damaged: &mut Vec<DamagedBlock>,
    ) -> Result<bool, ReadError> {
        let Some((first, _)) = self.sources[run.start].stored() else {
            out.fill(0);
            return Ok(true);
        };
        let mut are_read = false;
        if run.len() > 1 {
            match self.fetch(first, out, mode)? {
                FetchResult::WouldBlock => return Ok(false),
                fetched => are_read = fetched == FetchResult::Bytes,
            }
        }
        if are_read && self.is_run_intact(run.clone(), out) {
            return Ok(true);
        }
        for (at, bytes) in run.zip(out.chunks_exact_mut(BLOCK)) {
            let Some((place, crc)) = self.sources[at].stored() else { continue };
            if are_read && crc32c(bytes) == crc {
                continue;
            }
            // Read this block alone, because one unreadable block fails the whole run.
            match self.fetch_verified(place, crc, bytes, mode)? {
                FetchResult::Bytes => {}
                FetchResult::WouldBlock => return Ok(false),
                FetchResult::Damaged => {
                    let block = self.first_block() + at as u64;
                    damaged.push(DamagedBlock { block, place, crc: Some(crc) });
                }
            }
        }
        Ok(true)
    }

    /// Verifies stored whole blocks in one pass, which is faster than a pass for each block.
    fn is_run_intact(&self, run: Range<usize>, bytes: &[u8]) -> bool {
        let stored = self.sources[run].iter().filter_map(BlockSource::stored);
        crc32c(bytes) == stored.fold(0, |whole, (_, crc)| crc32c_concat(whole, crc, BLOCK))
    }

    /// Fills `out` from `place`, and verifies it against `crc`.
    fn fetch_verified(
        &self,
        place: BlockLocation,
        crc: u32,
        out: &mut [u8],
        mode: FetchMode,
    ) -> Result<FetchResult, ReadError> {
        let fetched = self.fetch(place, out, mode)?;
        if fetched != FetchResult::Bytes || crc32c(out) == crc {
            return Ok(fetched);
        }
        if mode == FetchMode::Cached {
            return Ok(FetchResult::WouldBlock);
        }
        // The copy on disk may be intact, so read again without the caches.
        let fetched = self.fetch(place, out, FetchMode::Uncached)?;
        let is_good = fetched == FetchResult::Bytes && crc32c(out) == crc;
        Ok(if is_good { FetchResult::Bytes } else { FetchResult::Damaged })
    }

    /// Fills `out` from `place` without verifying it.
    fn fetch(
        &self,
        place: BlockLocation,
        out: &mut [u8],
        mode: FetchMode,
    ) -> Result<FetchResult, ReadError> {
        let (log, base) = (&self.shard.log, &self.shard.base);
        let read = match (place, mode) {
            (BlockLocation::Log(position), FetchMode::Cached) => {
                log.try_read(position, out).map_err(ReadError::Log)
            }
            (BlockLocation::Log(position), FetchMode::Blocking) => {
                log.read(position, out).map(|()| true).map_err(ReadError::Log)
            }
            (BlockLocation::Log(position), FetchMode::Uncached) => {
                log.read_uncached(position, out).map(|()| true).map_err(ReadError::Log)
            }
            (BlockLocation::Data(offset), FetchMode::Cached) => {
                base.data().try_read_cached_at(out, offset).map_err(ReadError::Io)
            }
            (BlockLocation::Data(offset), FetchMode::Blocking) => {
                base.read_data(out, offset).map(|()| true).map_err(ReadError::Io)
            }
            (BlockLocation::Data(offset), FetchMode::Uncached) => {
                base.read_data_uncached(out, offset).map(|()| true).map_err(ReadError::Io)
            }
        };
        match read {
            Ok(true) => Ok(FetchResult::Bytes),
            Ok(false) => Ok(FetchResult::WouldBlock),
            Err(error) if error.is_unreadable() => Ok(FetchResult::Damaged),
            Err(error) => Err(error),
        }
    }
}

impl ReadError {
    /// Whether the sectors are unreadable, which counts as a damaged block.
    fn is_unreadable(&self) -> bool {
        match self {
            Self::Io(error) => nbd_log::io::is_unreadable(error),
            Self::Log(error) => error.is_unreadable(),
            _ => false,
        }
    }
}
