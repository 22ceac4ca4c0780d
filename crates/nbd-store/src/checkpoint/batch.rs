//! Blocks on their way home: fetched in the order in which they lie in the log, written in the
//! order of their slots.

use std::collections::BTreeSet;
use std::io;

use nbd_log::io::{AlignedBuf, DiskFile, is_out_of_space, is_unreadable};
use nbd_log::log::LogReader;
use nbd_model::ShardId;
use nbd_model::checksum::crc32c;
use nbd_model::limits::{BLOCK_BYTES, BLOCKS_PER_CHUNK, CHUNK_BYTES, to_usize};

use super::{CheckpointError, data_error};
use crate::chunk::Base;
use crate::chunk::meta::{ChunkKey, ChunkMeta, HomeBlock};
use crate::limits::CHECKPOINT_BATCH_BYTES;
use crate::overlay::{Fragment, FragmentSource, LogBlock};
use crate::transfer::DamagedChunk;

const BLOCK: usize = to_usize(BLOCK_BYTES);

/// Where a block comes from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Origin {
    /// The log.
    Log(LogBlock),
    /// The chunk's old slot.
    Data { place: u64, crc: u32 },
    /// Nowhere: zeroes.
    Zeroes,
}

impl From<HomeBlock> for Origin {
    fn from(block: HomeBlock) -> Self {
        match block {
            HomeBlock::Hole | HomeBlock::Zero => Self::Zeroes,
            HomeBlock::Data { place, crc } => Self::Data { place, crc },
        }
    }
}

/// One block to be written.
#[derive(Debug)]
struct Job {
    /// Which of the batch's chunks it belongs to.
    chunk: usize,
    /// Which block of it.
    block: usize,
    /// Where it goes.
    target: u64,
    origin: Origin,
    /// What lies on top, oldest first.
    fragments: Vec<Fragment>,
}

/// Chunks being brought home together.
#[derive(Debug, Default)]
pub(super) struct Batch {
    chunks: Vec<(ChunkKey, ChunkMeta)>,
    jobs: Vec<Job>,
    /// Contents of the jobs, in their order. Kept between batches for its memory.
    buffer: AlignedBuf,
}

/// What a batch came to.
#[derive(Debug, Default)]
pub(super) struct Written {
    pub(super) chunks: Vec<(ChunkKey, ChunkMeta)>,
    pub(super) blocks: u64,
    pub(super) corrupt_blocks: u64,
    /// The chunks of those blocks, each once.
    pub(super) damaged: Vec<DamagedChunk>,
    /// The shards with such a block that has a part that is good, and that the log alone has.
    pub(super) lose_parts: BTreeSet<ShardId>,
}

impl Batch {
    /// Whether another chunk fits.
    pub(super) const fn has_room(&self) -> bool {
        self.jobs.len() as u64 * BLOCK_BYTES + CHUNK_BYTES <= CHECKPOINT_BATCH_BYTES
    }

    /// Forgets what was added and not written.
    pub(super) fn clear(&mut self) {
        self.chunks.clear();
        self.jobs.clear();
    }

    /// Adds a chunk with its new home; the blocks follow.
    pub(super) fn add_chunk(&mut self, key: ChunkKey, meta: ChunkMeta) {
        self.chunks.push((key, meta));
    }

    /// Adds a block of the chunk added last, which its new home names as present.
    pub(super) fn add_block(&mut self, block: usize, origin: Origin, fragments: &[Fragment]) {
        let chunk = self.chunks.len() - 1;
        let target = self.chunks[chunk].1.slot.place(block);
        self.jobs.push(Job { chunk, block, target, origin, fragments: fragments.to_vec() });
    }

    /// Fetches and writes all blocks, not durably yet, and empties the batch. The homes returned
    /// have the checksums of what was put together.
    ///
    /// A block whose only copy is damaged is written as it is, with a checksum that it does not
    /// have: it stays unreadable, and the rest of the volume stays available.
    pub(super) fn write(
        &mut self,
        base: &Base,
        log: &LogReader,
    ) -> Result<Written, CheckpointError> {
        self.jobs.sort_unstable_by_key(|job| job.target);
        self.buffer.resize(self.jobs.len() * BLOCK);
        self.fetch(base, log)?;
        let mut written = Written { blocks: self.jobs.len() as u64, ..Written::default() };
        for (at, job) in self.jobs.iter().enumerate() {
            let block = &mut self.buffer[at * BLOCK..(at + 1) * BLOCK];
            let (key, meta) = &mut self.chunks[job.chunk];
            let whole = match job.origin {
                Origin::Zeroes => {
                    block.fill(0);
                    true
                }
                Origin::Log(source) => {
                    let read_anew = |out: &mut [u8]| Ok(log.read_anew(source.position, out)?);
                    ensure(block, source.crc, read_anew)?
                }
                Origin::Data { place, crc } => {
                    let read_anew =
                        |out: &mut [u8]| base.read_data_anew(out, place).map_err(data_error);
                    ensure(block, crc, read_anew)?
                }
            };
            let whole = lay_over(block, &job.fragments, log)? && whole;
            if !job.fragments.is_empty() {
                let crc = crc32c(block);
                meta.crcs[job.block] = if whole { crc } else { !crc };
            }
            if !whole {
                written.corrupt_blocks += 1;
                let (volume, chunk) = *key;
                if !job.fragments.is_empty() {
                    written.lose_parts.insert(volume.shard());
                }
                let damaged = DamagedChunk { volume, chunk, last_index: meta.last_index };
                if !written.damaged.contains(&damaged) {
                    written.damaged.push(damaged);
                }
                let block = key.1.0 * BLOCKS_PER_CHUNK as u64 + job.block as u64;
                tracing::error!(volume = %key.0, block, "the only copy of a block is damaged");
            }
        }
        self.store(base)?;
        self.jobs.clear();
        written.chunks = std::mem::take(&mut self.chunks);
        Ok(written)
    }

    /// Reads what the jobs start from, in long runs where it lies together.
    fn fetch(&mut self, base: &Base, log: &LogReader) -> Result<(), CheckpointError> {
        let source = |at: usize| match self.jobs[at].origin {
            Origin::Log(block) => Some((0, block.position.0)),
            Origin::Data { place, .. } => Some((1, place)),
            Origin::Zeroes => None,
        };
        let mut order: Vec<_> =
            (0..self.jobs.len()).filter_map(|at| Some((source(at)?, at))).collect();
        order.sort_unstable();
        let follows = |a: &((u8, u64), usize), b: &((u8, u64), usize)| {
            a.0.0 == b.0.0 && a.0.1 + BLOCK_BYTES == b.0.1 && a.1 + 1 == b.1
        };
        for run in order.chunk_by(follows) {
            let out = &mut self.buffer[run[0].1 * BLOCK..(run[0].1 + run.len()) * BLOCK];
            let read = match self.jobs[run[0].1].origin {
                Origin::Log(block) => log.read(block.position, out).map_err(CheckpointError::from),
                Origin::Data { place, .. } => base.read_data(out, place).map_err(data_error),
                Origin::Zeroes => Ok(()),
            };
            // If one block cannot be read, the others are read again by themselves: see `ensure`.
            was_read(read, out)?;
        }
        Ok(())
    }

    fn store(&self, base: &Base) -> Result<(), CheckpointError> {
        let mut writes: Vec<(u64, &[u8])> = Vec::new();
        let mut first = 0;
        for run in self.jobs.chunk_by(|a, b| a.target + BLOCK_BYTES == b.target) {
            let bytes = &self.buffer[first * BLOCK..(first + run.len()) * BLOCK];
            writes.push((run[0].target, bytes));
            first += run.len();
        }
        write_frugally(base.data(), &writes).map_err(data_error)
    }
}

/// Writes each buffer at its offset. Where an overwrite needs new space before the old copy is
/// given back, a disk may be too full for all at once: then block by block.
pub(super) fn write_frugally(file: &dyn DiskFile, writes: &[(u64, &[u8])]) -> io::Result<()> {
    match file.write_many_at(writes) {
        Err(error) if is_out_of_space(&error) => {}
        written => return written,
    }
    for (offset, bytes) in writes {
        // File systems give old copies back at a sync.
        file.sync()?;
        for (at, block) in (*offset..).step_by(BLOCK).zip(bytes.chunks(BLOCK)) {
            file.write_many_at(&[(at, block)])?;
        }
    }
    Ok(())
}

/// Whether `bytes` have their checksum, if need be after reading them from the disk itself: what
/// was damaged on its way into memory is right there, what is damaged at its place is not.
fn ensure(
    bytes: &mut [u8],
    crc: u32,
    read_anew: impl FnOnce(&mut [u8]) -> Result<(), CheckpointError>,
) -> Result<bool, CheckpointError> {
    if crc32c(bytes) == crc {
        return Ok(true);
    }
    let read = read_anew(bytes);
    Ok(was_read(read, bytes)? && crc32c(bytes) == crc)
}

/// Whether `bytes` were read. Sectors that the disk cannot read are damaged, which does not make
/// the disk a failed one. They become zeroes: the buffer may still hold bytes of other volumes.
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

/// Lays fragments over a block. `false` if one of them is damaged.
fn lay_over(
    block: &mut [u8],
    fragments: &[Fragment],
    log: &LogReader,
) -> Result<bool, CheckpointError> {
    let mut whole = true;
    for fragment in fragments {
        let out = &mut block[usize::from(fragment.start)..usize::from(fragment.end)];
        match fragment.source {
            FragmentSource::Zero => out.fill(0),
            FragmentSource::Log { position, crc } => {
                let read = log.read(position, out).map_err(CheckpointError::from);
                was_read(read, out)?;
                let read_anew = |out: &mut [u8]| Ok(log.read_anew(position, out)?);
                whole &= ensure(out, crc, read_anew)?;
            }
        }
    }
    Ok(whole)
}
