//! Flushes blocks in batches. Blocks are read in log order and written in slot order.

use std::collections::BTreeSet;
use std::io;

use nbd_log::io::{AlignedBuf, DiskFile, is_out_of_space, is_unreadable};
use nbd_log::limits::PARALLEL_WRITES_MIN;
use nbd_log::log::LogReader;
use nbd_model::ShardId;
use nbd_model::checksum::crc32c;
use nbd_model::limits::{BLOCK_BYTES, BLOCKS_PER_CHUNK, CHUNK_BYTES, to_usize};

use super::{CheckpointError, Speed, data_error};
use crate::chunk::Base;
use crate::chunk::meta::{ChunkKey, ChunkMeta, StoredBlock};
use crate::overlay::{Fragment, FragmentSource, LogBlock};
use crate::transfer::{DamagedChunk, LOST_BLOCK_CRC, ensure_mismatch};

const BLOCK: usize = to_usize(BLOCK_BYTES);

/// The source of a block's content, before fragments are applied.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum BlockOrigin {
    Log(LogBlock),
    /// The chunk's old slot.
    Data {
        offset: u64,
        crc: u32,
    },
    Zeroes,
}

impl From<StoredBlock> for BlockOrigin {
    fn from(block: StoredBlock) -> Self {
        match block {
            StoredBlock::Hole | StoredBlock::Zero => Self::Zeroes,
            StoredBlock::Data { offset, crc } => Self::Data { offset, crc },
        }
    }
}

/// One block to be written.
#[derive(Debug)]
struct BlockWrite {
    /// Index into the batch's chunks.
    chunk: usize,
    /// Index of the block within its chunk.
    block: usize,
    /// Byte offset in the data file.
    target: u64,
    origin: BlockOrigin,
    /// Partial overwrites, oldest first.
    fragments: Vec<Fragment>,
}

/// Chunks that are flushed together.
#[derive(Debug, Default)]
pub(super) struct Batch {
    chunks: Vec<(ChunkKey, ChunkMeta)>,
    jobs: Vec<BlockWrite>,
    /// One block for each job, in job order. The allocation is reused between batches.
    buffer: AlignedBuf,
}

/// The result of [`Batch::write`].
#[derive(Debug, Default)]
pub(super) struct BatchResult {
    pub(super) chunks: Vec<(ChunkKey, ChunkMeta)>,
    pub(super) blocks: u64,
    pub(super) corrupt_blocks: u64,
    /// The chunks with corrupt blocks, without duplicates.
    pub(super) damaged: Vec<DamagedChunk>,
    /// Shards with a damaged block whose partial overwrite exists only in the log.
    pub(super) partly_damaged_shards: BTreeSet<ShardId>,
}

impl Batch {
    /// Whether another chunk fits.
    pub(super) const fn has_capacity(&self, speed: Speed) -> bool {
        self.jobs.len() as u64 * BLOCK_BYTES + CHUNK_BYTES <= speed.batch_bytes()
    }

    /// Discards all unwritten chunks.
    pub(super) fn clear(&mut self) {
        self.chunks.clear();
        self.jobs.clear();
    }

    /// Adds a chunk with its new metadata. Call [`Self::add_block`] next for its blocks.
    pub(super) fn add_chunk(&mut self, key: ChunkKey, meta: ChunkMeta) {
        self.chunks.push((key, meta));
    }

    /// Adds a block of the most recently added chunk. The metadata must mark the block as present.
    pub(super) fn add_block(&mut self, block: usize, origin: BlockOrigin, fragments: &[Fragment]) {
        let chunk = self.chunks.len() - 1;
        let target = self.chunks[chunk].1.slot.block_offset(block);
        self.jobs.push(BlockWrite { chunk, block, target, origin, fragments: fragments.to_vec() });
    }

    /// Reads and writes all blocks without syncing, and empties the batch. The returned metadata
    /// includes the checksums of blocks that were assembled from fragments.
    ///
    /// A block whose only copy is damaged is written with a checksum that does not match. The block
    /// stays unreadable, and the rest of the volume stays available.
    pub(super) fn write(
        &mut self,
        base: &Base,
        log: &LogReader,
        speed: Speed,
    ) -> Result<BatchResult, CheckpointError> {
        self.jobs.sort_unstable_by_key(|job| job.target);
        self.buffer.resize(self.jobs.len() * BLOCK);
        self.fetch(base, log)?;
        let mut written = BatchResult { blocks: self.jobs.len() as u64, ..BatchResult::default() };
        for (at, job) in self.jobs.iter().enumerate() {
            let block = &mut self.buffer[at * BLOCK..(at + 1) * BLOCK];
            let (key, meta) = &mut self.chunks[job.chunk];
            let is_intact = match job.origin {
                BlockOrigin::Zeroes => {
                    block.fill(0);
                    true
                }
                BlockOrigin::Log(source) => {
                    let reread = |out: &mut [u8]| Ok(log.read_uncached(source.position, out)?);
                    verify_or_reread(block, source.crc, reread)?
                }
                BlockOrigin::Data { offset, crc } => {
                    let reread =
                        |out: &mut [u8]| base.read_data_uncached(out, offset).map_err(data_error);
                    verify_or_reread(block, crc, reread)?
                }
            };
            let is_intact = apply_fragments(block, &job.fragments, log)? && is_intact;
            if !job.fragments.is_empty() && is_intact {
                meta.crcs[job.block] = crc32c(block);
            } else if !job.fragments.is_empty() {
                meta.crcs[job.block] = LOST_BLOCK_CRC;
                ensure_mismatch(block, LOST_BLOCK_CRC);
            }
            if !is_intact {
                written.corrupt_blocks += 1;
                let (volume, chunk) = *key;
                if !job.fragments.is_empty() {
                    written.partly_damaged_shards.insert(base.shard_of(volume));
                }
                let damaged = DamagedChunk { volume, chunk, last_index: meta.last_index };
                if !written.damaged.contains(&damaged) {
                    written.damaged.push(damaged);
                }
                let block = key.1.0 * BLOCKS_PER_CHUNK as u64 + job.block as u64;
                tracing::error!(volume = %key.0, block, "the only copy of a block is damaged");
            }
        }
        self.store(base, speed)?;
        self.jobs.clear();
        written.chunks = std::mem::take(&mut self.chunks);
        Ok(written)
    }

    /// Reads the origin of each job. Adjacent blocks share one read.
    fn fetch(&mut self, base: &Base, log: &LogReader) -> Result<(), CheckpointError> {
        let source = |at: usize| match self.jobs[at].origin {
            BlockOrigin::Log(block) => Some((0, block.position.0)),
            BlockOrigin::Data { offset, .. } => Some((1, offset)),
            BlockOrigin::Zeroes => None,
        };
        let mut order: Vec<_> =
            (0..self.jobs.len()).filter_map(|at| Some((source(at)?, at))).collect();
        order.sort_unstable();
        self.prefetch(base);
        let follows = |a: &((u8, u64), usize), b: &((u8, u64), usize)| {
            a.0.0 == b.0.0 && a.0.1 + BLOCK_BYTES == b.0.1 && a.1 + 1 == b.1
        };
        for run in order.chunk_by(follows) {
            let out = &mut self.buffer[run[0].1 * BLOCK..(run[0].1 + run.len()) * BLOCK];
            let read = match self.jobs[run[0].1].origin {
                BlockOrigin::Log(block) => {
                    log.read(block.position, out).map_err(CheckpointError::from)
                }
                BlockOrigin::Data { offset, .. } => base.read_data(out, offset).map_err(data_error),
                BlockOrigin::Zeroes => Ok(()),
            };
            // One bad sector fails the whole read. `verify_or_reread` later retries each block.
            was_read(read, out)?;
        }
        Ok(())
    }

    /// Submits the reads of all moved chunks together. After a snapshot, each scattered write moves
    /// a chunk, and the disk would otherwise get one read at a time.
    fn prefetch(&self, base: &Base) {
        for jobs in self.jobs.chunk_by(|a, b| a.chunk == b.chunk) {
            let mut offsets = jobs.iter().filter_map(|job| match job.origin {
                BlockOrigin::Data { offset, .. } => Some(offset),
                BlockOrigin::Log(_) | BlockOrigin::Zeroes => None,
            });
            if let Some(first) = offsets.next() {
                let last = offsets.next_back().unwrap_or(first);
                base.data().prefetch(first, last + BLOCK_BYTES - first);
            }
        }
    }

    fn store(&self, base: &Base, speed: Speed) -> Result<(), CheckpointError> {
        let mut writes: Vec<(u64, &[u8])> = Vec::new();
        let mut first = 0;
        for run in self.jobs.chunk_by(|a, b| a.target + BLOCK_BYTES == b.target) {
            let bytes = &self.buffer[first * BLOCK..(first + run.len()) * BLOCK];
            writes.push((run[0].target, bytes));
            first += run.len();
        }
        if writes.len() >= PARALLEL_WRITES_MIN
            && base.data().try_write_queued_at(&writes).map_err(data_error)?
        {
            return Ok(());
        }
        // The file writes a short list one by one.
        let together = if speed == Speed::Gentle { PARALLEL_WRITES_MIN - 1 } else { usize::MAX };
        let write = |writes| write_with_fallback(base.data(), writes);
        writes.chunks(together).try_for_each(write).map_err(data_error)
    }
}

/// Writes each buffer at its offset. Falls back to single blocks if the disk is full, because a
/// copy-on-write file system may lack the space to overwrite all blocks at once.
pub(super) fn write_with_fallback(file: &dyn DiskFile, writes: &[(u64, &[u8])]) -> io::Result<()> {
    match file.write_many_at(writes) {
        Err(error) if is_out_of_space(&error) => {}
        written => return written,
    }
    for (offset, bytes) in writes {
        // Copy-on-write file systems free the old copies at a sync.
        file.sync()?;
        for (at, block) in (*offset..).step_by(BLOCK).zip(bytes.chunks(BLOCK)) {
            file.write_many_at(&[(at, block)])?;
        }
    }
    Ok(())
}

/// Whether `bytes` match `crc`. After a mismatch, reads them again without the cache, because the
/// copy on disk may be intact.
fn verify_or_reread(
    bytes: &mut [u8],
    crc: u32,
    reread: impl FnOnce(&mut [u8]) -> Result<(), CheckpointError>,
) -> Result<bool, CheckpointError> {
    if crc32c(bytes) == crc {
        return Ok(true);
    }
    let read = reread(bytes);
    Ok(was_read(read, bytes)? && crc32c(bytes) == crc)
}

/// Whether the read succeeded. Unreadable sectors count as damage, not as a disk failure. `bytes`
/// is then zeroed, because the buffer may still hold data of other volumes.
fn was_read(read: Result<(), CheckpointError>, bytes: &mut [u8]) -> Result<bool, CheckpointError> {
    let is_damage = match &read {
        Ok(()) => return Ok(true),
        Err(CheckpointError::Data { source }) => is_unreadable(source),
        Err(CheckpointError::Log(error)) => error.is_unreadable(),
        Err(_) => false,
    };
    if !is_damage {
        read?;
    }
    bytes.fill(0);
    Ok(false)
}

/// Applies fragments to a block. Returns `false` if a fragment is damaged.
fn apply_fragments(
    block: &mut [u8],
    fragments: &[Fragment],
    log: &LogReader,
) -> Result<bool, CheckpointError> {
    let mut is_intact = true;
    for fragment in fragments {
        let out = &mut block[usize::from(fragment.start)..usize::from(fragment.end)];
        match fragment.source {
            FragmentSource::Zero => out.fill(0),
            FragmentSource::Log { position, crc } => {
                let read = log.read(position, out).map_err(CheckpointError::from);
                was_read(read, out)?;
                let reread = |out: &mut [u8]| Ok(log.read_uncached(position, out)?);
                is_intact &= verify_or_reread(out, crc, reread)?;
            }
        }
    }
    Ok(is_intact)
}
