//! Appends records to the log in batches.

mod direct;

use std::collections::VecDeque;
use std::fmt;
use std::io;
use std::ops::Range;
use std::sync::Arc;

use nbd_model::checksum::crc32c;
use nbd_planted::{Fault, is_planted};
use rand::Rng;

use super::cache::EntryCache;
use super::error::AppendError;
use super::format::{
    BATCH_HEADER_BYTES, BatchHeader, RECORD_HEADER_BYTES, SegmentHeader, batch_bytes,
};
use super::pool::{IndexRanges, Segment, SegmentPool, SpareSegment, TakeError, include};
use super::record::{LogIdentity, LogPosition, Record};
use super::references::{encode_body, extents};
use super::slots::DATA_FILE;
use crate::io::{AlignedBuf, DiskFile, is_out_of_space};
use crate::limits::{BATCH_BYTES_MAX, BLOCK_BYTES};

const BLOCK: u64 = BLOCK_BYTES as u64;

/// Appends records durably. Each log has one writer, which the log thread owns.
pub struct LogWriter {
    pool: Arc<SegmentPool>,
    cache: Arc<EntryCache>,
    rng: Box<dyn Rng + Send>,
    identity: LogIdentity,
    /// The segment being written, or `None` if the log was never written.
    active: Option<ActiveSegment>,
    /// Spares taken from the pool. Some remain here after an append fails on a full disk.
    spares: VecDeque<SpareSegment>,
    /// Writing the first spare's header failed on a full disk, but the header may be stored anyway.
    /// The active segment must get no more batches, because recovery would miss them.
    rotating: bool,
    /// Writing the last batch failed on a full disk, but the batch may be stored anyway. Another
    /// batch must replace it before a rotation, or recovery would find its number twice.
    has_refused_batch: bool,
    /// Set during [`LogWriter::without_slots`].
    avoids_slots: bool,
    /// The slots to which refused batches refer. They keep their content until the replacement.
    refused_slots: Vec<u64>,
    /// Number of the next batch. All batches below it are durable.
    next_batch: u64,
    /// The buffer for encoding a batch, reused across calls.
    staging: AlignedBuf,
    /// Set permanently by the first failed write.
    failed: bool,
}

/// The segment being written.
pub(super) struct ActiveSegment {
    pub(super) seq: u64,
    pub(super) nonce: u64,
    pub(super) name: Arc<str>,
    pub(super) file: Arc<dyn DiskFile>,
    /// Where the next batch starts. A multiple of the block size, at most the segment's size.
    pub(super) end: u64,
}

/// The end of the log after recovery.
pub(super) struct RecoveredTail {
    pub(super) active: Option<ActiveSegment>,
    pub(super) next_batch: u64,
}

/// The records of one batch, and whether the batch starts a new segment.
struct PlannedBatch {
    rotate: bool,
    records: Range<usize>,
}

impl LogWriter {
    pub(super) fn new(
        pool: Arc<SegmentPool>,
        cache: Arc<EntryCache>,
        rng: Box<dyn Rng + Send>,
        identity: LogIdentity,
        tail: RecoveredTail,
    ) -> Self {
        let RecoveredTail { active, next_batch } = tail;
        Self {
            pool,
            cache,
            rng,
            identity,
            active,
            spares: VecDeque::new(),
            rotating: false,
            has_refused_batch: false,
            avoids_slots: false,
            refused_slots: Vec::new(),
            next_batch,
            staging: AlignedBuf::new(),
            failed: false,
        }
    }

    /// Appends the records in order, and returns their positions once they are durable. An entry's
    /// position is that of its data; a hard state's position is that of its record.
    ///
    /// A call is one device write, unless the records exceed [`BATCH_BYTES_MAX`] or the rest of the
    /// segment. In that case a crash may keep only a prefix of the records. A direct write (see
    /// [`super::slots`]) adds a write to the data file.
    ///
    /// After [`AppendError::Write`], every append fails. After [`AppendError::NoSpace`], a prefix
    /// may be on disk, so each shard's next append must begin with the same records.
    pub fn append(&mut self, records: &[Record<'_>]) -> Result<Vec<LogPosition>, AppendError> {
        self.append_with_reserve(records, 0)
    }

    /// Like [`LogWriter::append`], but does not use the log's reserve. A shard that blocks the log
    /// ([`SegmentPool::is_blocked_by`]) needs the reserve to relocate its entries.
    pub fn append_ordinary(
        &mut self,
        records: &[Record<'_>],
    ) -> Result<Vec<LogPosition>, AppendError> {
        self.append_with_reserve(records, self.pool.reserve())
    }

    /// Overwrites a batch that got [`AppendError::NoSpace`], because the disk may have stored the
    /// batch anyway. Call this before giving up its records.
    ///
    /// # Errors
    /// As [`LogWriter::append`].
    pub fn erase_refused_batch(&mut self) -> Result<(), AppendError> {
        if self.failed {
            return Err(AppendError::Failed);
        }
        // The last block is kept for a closing batch, which has no records.
        let last_block = self.pool.segment_bytes() - BLOCK;
        let has_records = self.active.as_ref().is_some_and(|active| active.end < last_block);
        if self.has_refused_batch && has_records { self.write_empty_batch() } else { Ok(()) }
    }

    fn append_with_reserve(
        &mut self,
        records: &[Record<'_>],
        reserved: u64,
    ) -> Result<Vec<LogPosition>, AppendError> {
        if self.failed {
            return Err(AppendError::Failed);
        }
        let plan = self.plan(records)?;
        let rotations = plan.iter().filter(|batch| batch.rotate).count();
        self.take_spares(rotations, reserved)?;
        self.pool.prepare_append(&indexes_of(records));
        let mut positions = Vec::with_capacity(records.len());
        for batch in plan {
            if batch.rotate {
                self.rotate()?;
            }
            self.write_records(&records[batch.records], &mut positions)?;
        }
        Ok(positions)
    }

    /// Splits the records into batches that fit [`BATCH_BYTES_MAX`] and their segments, filling the
    /// active segment first. Has no side effects, so the append can still be rejected.
    fn plan(&self, records: &[Record<'_>]) -> Result<Vec<PlannedBatch>, AppendError> {
        let size = self.pool.segment_bytes();
        // The last block is kept for a closing batch.
        let capacity_from = |end: u64| {
            let capacity =
                usize::try_from((size - BLOCK).saturating_sub(end)).unwrap_or(usize::MAX);
            capacity.min(BATCH_BYTES_MAX)
        };
        let mut plan = Vec::new();
        // Treat a missing active segment as full, so that the first batch rotates.
        let active = self.active.as_ref().filter(|_| !self.rotating);
        let mut end = active.map_or(size, |active| active.end);
        let (mut rotate, mut first, mut body) = (false, 0, 0);
        for (n, record) in records.iter().enumerate() {
            self.check_size(record)?;
            let bytes = record.encoded_bytes();
            if n > first && batch_bytes(body + bytes) > capacity_from(end) {
                plan.push(PlannedBatch { rotate, records: first..n });
                end += batch_bytes(body) as u64;
                (rotate, first, body) = (false, n, 0);
            }
            if n == first && batch_bytes(bytes) > capacity_from(end) {
                (rotate, end) = (true, BLOCK);
            }
            body += bytes;
        }
        if first < records.len() {
            plan.push(PlannedBatch { rotate, records: first..records.len() });
        }
        Ok(plan)
    }

    fn check_size(&self, record: &Record<'_>) -> Result<(), AppendError> {
        let Record::Entry(entry) = record else { return Ok(()) };
        let (bytes, max) = (entry.data.len(), self.pool.options().entry_bytes_max());
        if bytes > max {
            let (shard, index) = (entry.shard, entry.index);
            return Err(AppendError::TooLarge { shard, index, bytes, max });
        }
        Ok(())
    }

    /// Ensures that the writer holds spares for `count` rotations.
    fn take_spares(&mut self, count: usize, reserved: u64) -> Result<(), AppendError> {
        let missing = count.saturating_sub(self.spares.len());
        if missing == 0 {
            return Ok(());
        }
        let taken = self.pool.take_spares(missing, reserved).map_err(|error| match error {
            TakeError::Full => AppendError::Full,
            TakeError::Io { file, source } => self.fail(&file, source),
        })?;
        self.spares.extend(taken);
        Ok(())
    }

    /// Starts a new segment. Its header is durable before the first batch is written.
    fn rotate(&mut self) -> Result<(), AppendError> {
        let is_recorded_free = |this: &Self| {
            this.spares.front().is_some_and(|spare| this.pool.is_recorded_free(spare))
        };
        if !is_recorded_free(self) || self.has_refused_batch {
            // Record on disk that this file was freed. Otherwise a crash during the overwrite would
            // look like the loss of a live segment. This batch also replaces a refused one.
            self.write_empty_batch()?;
            assert!(is_recorded_free(self), "the closing batch records the spare as freed");
        }
        let spare = self.spares.pop_front().expect("one spare was taken for each rotation");
        let seq = self.active.as_ref().map_or(1, |active| active.seq + 1);
        let header = SegmentHeader {
            seq,
            nonce: self.rng.next_u64(),
            first_batch: self.next_batch,
            oldest_live: self.pool.oldest_live().unwrap_or(seq),
            identity: self.identity.0,
            segment_bytes: self.pool.segment_bytes(),
        };
        if let Err(source) = spare.file.write_durable_at(&header.encode(), 0) {
            let error = self.fail(&spare.name, source);
            // Retry with the same file, because two files must never have the same sequence number.
            self.spares.push_front(spare);
            self.rotating = true;
            return Err(error);
        }
        self.rotating = false;
        let SpareSegment { name, file, .. } = spare;
        let (indexes, nonce) = (IndexRanges::new(), header.nonce);
        let segment = Segment { seq, name: Arc::clone(&name), file: Arc::clone(&file), indexes };
        self.pool.activate(segment, BLOCK, header.oldest_live);
        self.active = Some(ActiveSegment { seq, nonce, name, file, end: BLOCK });
        Ok(())
    }

    /// Writes one batch, then updates the pool's hard states and the entry cache.
    fn write_records(
        &mut self,
        records: &[Record<'_>],
        positions: &mut Vec<LogPosition>,
    ) -> Result<(), AppendError> {
        let known = positions.len();
        self.write_batch(records, positions)?;
        for record in records {
            if let Record::HardState(shard, hard_state) = record {
                self.pool.record_hard_state(*shard, *hard_state);
            }
        }
        let placed = records.iter().zip(&positions[known..]);
        self.cache.extend(placed.filter_map(|(record, position)| match record {
            Record::Entry(entry) => Some((*position, entry.data.clone())),
            Record::HardState(..) => None,
        }));
        Ok(())
    }

    /// Writes a batch without records, which needs one block.
    pub(super) fn write_empty_batch(&mut self) -> Result<(), AppendError> {
        self.write_batch(&[], &mut Vec::new())
    }

    /// Writes one batch at the end of the active segment. The batch must fit.
    fn write_batch(
        &mut self,
        records: &[Record<'_>],
        positions: &mut Vec<LogPosition>,
    ) -> Result<(), AppendError> {
        let references = self.write_chunks(records)?;
        let active = self.active.as_mut().expect("a segment is active before a batch");
        let start = active.seq * self.pool.segment_bytes() + active.end + BATCH_HEADER_BYTES as u64;
        self.staging.clear();
        self.staging.extend_from_slice(&[0; BATCH_HEADER_BYTES]);
        encode_body(records, &references, &mut self.staging);
        let mut body_bytes = 0;
        for record in records {
            let skipped = if matches!(record, Record::Entry(_)) { RECORD_HEADER_BYTES } else { 0 };
            positions.push(LogPosition(start + (body_bytes + skipped) as u64));
            body_bytes += record.encoded_bytes();
        }
        let header = BatchHeader {
            nonce: active.nonce,
            segment_seq: active.seq,
            number: self.next_batch,
            synced_through: self.next_batch - 1,
            oldest_live: self.pool.oldest_live().expect("the active segment is live"),
            block: u32::try_from(active.end / BLOCK).expect("segments are small enough"),
            records: u32::try_from(records.len()).expect("batches are small enough"),
            body_bytes: u32::try_from(body_bytes).expect("batches are small enough"),
            body_crc: crc32c(&self.staging[BATCH_HEADER_BYTES..]),
            has_references: !references.is_empty(),
        };
        self.staging[..BATCH_HEADER_BYTES].copy_from_slice(&header.encode());
        self.staging.pad_to_block();
        let end = active.end + header.len() as u64;
        assert!(end <= self.pool.segment_bytes(), "a batch stays inside its segment");
        if let Err(source) = active.file.write_durable_at(&self.staging, active.end) {
            let name = Arc::clone(&active.name);
            self.has_refused_batch = true;
            self.refused_slots.extend(references.iter().map(|reference| reference.slot));
            return Err(self.fail(&name, source));
        }
        active.end = end;
        if std::mem::take(&mut self.has_refused_batch) {
            self.pool.slots().lend(std::mem::take(&mut self.refused_slots));
        }
        if header.has_references {
            self.pool.slots().record(extents(&references, start, body_bytes));
            if is_planted(Fault::BatchBeforePayload) {
                let synced = self.pool.slots().file().and_then(|file| file.sync());
                synced.map_err(|error| self.fail(DATA_FILE, error))?;
            }
        }
        self.next_batch += 1;
        self.pool.record_batch(&indexes_of(records), end, header.oldest_live);
        Ok(())
    }

    /// Converts a write error, and poisons the writer unless the disk is only full. A full disk is
    /// recoverable: the next append rewrites the same offset, and nothing was written after it.
    fn fail(&mut self, name: &str, source: io::Error) -> AppendError {
        if is_out_of_space(&source) {
            return AppendError::NoSpace;
        }
        self.failed = true;
        AppendError::Write { file: name.to_owned(), source }
    }
}

impl fmt::Debug for LogWriter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LogWriter")
            .field("segment", &self.active.as_ref().map(|active| active.seq))
            .field("end", &self.active.as_ref().map(|active| active.end))
            .field("next_batch", &self.next_batch)
            .field("failed", &self.failed)
            .finish_non_exhaustive()
    }
}

/// Lowest and highest index of each shard that has entries among the records.
fn indexes_of(records: &[Record<'_>]) -> IndexRanges {
    let mut indexes = IndexRanges::new();
    for record in records {
        if let Record::Entry(entry) = record {
            include(&mut indexes, entry.shard, entry.index);
        }
    }
    indexes
}
