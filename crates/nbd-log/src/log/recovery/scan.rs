//! Scans one segment file.
//!
//! The log ends at the first invalid batch, and new appends overwrite the rest. Each failed check
//! is therefore repeated on bytes reread from the disk. Otherwise a transient bit flip could lose
//! an acknowledged batch.

use std::io;

use nbd_model::checksum::crc32c;
use nbd_planted::{Fault, is_planted};

use crate::io::{DiskFile, is_unreadable};
use crate::limits::{BATCH_BYTES_MAX, BLOCK_BYTES, SCAN_BYTES};
use crate::log::error::LogOpenError;
use crate::log::format::{BATCH_HEADER_BYTES, BatchHeader, SegmentHeader};
use crate::log::references::{self, Reference};

const BLOCK: u64 = BLOCK_BYTES as u64;

/// Reads a segment sequentially through a sliding buffer.
pub(super) struct SegmentScan<'a> {
    file: &'a dyn DiskFile,
    name: &'a str,
    header: SegmentHeader,
    /// Bytes of the file from `window_start`. At most the larger of [`SCAN_BYTES`] and one batch.
    window: Vec<u8>,
    window_start: u64,
}

/// A valid batch.
pub(super) struct Batch<'a> {
    pub(super) header: BatchHeader,
    /// Offset of `body` in the file.
    pub(super) body_at: u64,
    /// The records in their stored form.
    pub(super) body: &'a [u8],
    pub(super) references: Vec<Reference>,
}

/// Returns the segment number in a batch header, without validating the rest of the batch.
pub(super) fn claimed_segment(block: &[u8]) -> Option<u64> {
    BatchHeader::parse(block).map(|header| header.segment_seq)
}

impl<'a> SegmentScan<'a> {
    pub(super) fn new(file: &'a dyn DiskFile, name: &'a str, header: SegmentHeader) -> Self {
        Self { file, name, header, window: Vec::new(), window_start: 0 }
    }

    /// Returns the batch at `offset` if it is intact, belongs to this segment and has this number.
    pub(super) fn batch(
        &mut self,
        offset: u64,
        number: u64,
    ) -> Result<Option<Batch<'_>>, LogOpenError> {
        let found = self.check_with_reread(offset, |this| this.check_batch(offset, number))?;
        let Some((header, references)) = found else { return Ok(None) };
        let body_at = offset + BATCH_HEADER_BYTES as u64;
        // The check has left the whole batch in the window.
        let len = references::stored_bytes(&references, header.body_bytes as usize);
        Ok(Some(Batch { header, body_at, body: self.bytes(body_at, len)?, references }))
    }

    /// The header and the references of the batch at `offset`, if the batch passes all checks.
    fn check_batch(
        &mut self,
        offset: u64,
        number: u64,
    ) -> Result<Option<(BatchHeader, Vec<Reference>)>, LogOpenError> {
        let Some(header) = self.header_at(offset)? else { return Ok(None) };
        let fits = offset + header.len() as u64 <= self.header.segment_bytes;
        if header.number != number || header.synced_through >= number || !fits {
            return Ok(None);
        }
        let body_bytes = header.body_bytes as usize;
        let parsed = if header.has_references {
            references::parse(&self.bytes(offset, BLOCK_BYTES)?[BATCH_HEADER_BYTES..], body_bytes)
        } else {
            Some(Vec::new())
        };
        let Some(references) = parsed else { return Ok(None) };
        let len = BATCH_HEADER_BYTES + references::stored_bytes(&references, body_bytes);
        let stored = &self.bytes(offset, len)?[BATCH_HEADER_BYTES..];
        Ok((crc32c(stored) == header.body_crc).then_some((header, references)))
    }

    /// Whether the header of a batch with references is at `offset`.
    pub(super) fn has_references_at(&mut self, offset: u64) -> Result<bool, LogOpenError> {
        Ok(self.header_at(offset)?.is_some_and(|header| header.has_references))
    }

    /// Runs `check`. If it finds nothing, drops the cached bytes at `offset` and runs it again.
    fn check_with_reread<T>(
        &mut self,
        offset: u64,
        check: impl Fn(&mut Self) -> Result<Option<T>, LogOpenError>,
    ) -> Result<Option<T>, LogOpenError> {
        let found = check(self)?;
        if found.is_some() || is_planted(Fault::MisreadLogCut) {
            return Ok(found);
        }
        self.window.clear();
        self.file.evict_cached(offset, BATCH_BYTES_MAX as u64);
        check(self)
    }

    /// The oldest live segment according to this segment's header and batch headers. A batch
    /// header's value is correct even if the rest of the batch was lost.
    pub(super) fn oldest_live(&mut self) -> Result<u64, LogOpenError> {
        let (mut oldest, mut offset) = (self.header.oldest_live, BLOCK);
        let mut number = self.header.first_batch;
        while let Some(header) = self.check_with_reread(offset, |this| {
            Ok(this.header_at(offset)?.filter(|header| header.number == number))
        })? {
            oldest = oldest.max(header.oldest_live.min(self.header.seq));
            offset += header.len() as u64;
            number += 1;
        }
        Ok(oldest)
    }

    /// Whether a batch header at or after `offset` shows that batch `number` was durable.
    pub(super) fn holds_batch_after(
        &mut self,
        offset: u64,
        number: u64,
    ) -> Result<bool, LogOpenError> {
        for block in (offset..self.header.segment_bytes).step_by(BLOCK_BYTES) {
            let header = self.header_at(block)?;
            if header.is_some_and(|header| header.synced_through >= number) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// The batch header at `offset`, if it was written there in this use of the file.
    fn header_at(&mut self, offset: u64) -> Result<Option<BatchHeader>, LogOpenError> {
        if offset + BLOCK > self.header.segment_bytes {
            return Ok(None);
        }
        let SegmentHeader { nonce, seq, .. } = self.header;
        let header = BatchHeader::parse(self.bytes(offset, BLOCK_BYTES)?);
        Ok(header.filter(|header| {
            header.nonce == nonce
                && header.segment_seq == seq
                && u64::from(header.block) * BLOCK == offset
        }))
    }

    /// Reads a range, which must be within the file.
    fn bytes(&mut self, offset: u64, len: usize) -> Result<&[u8], LogOpenError> {
        let end = offset + len as u64;
        let window_end = self.window_start + self.window.len() as u64;
        if offset < self.window_start || end > window_end {
            let left = usize::try_from(self.header.segment_bytes - offset).unwrap_or(usize::MAX);
            self.window.resize(len.max(SCAN_BYTES).min(left), 0);
            self.window_start = offset;
            let mut read = self.file.read_exact_at(&mut self.window, offset);
            if read.as_ref().is_err_and(is_unreadable) {
                // The bad sector may lie in the unwritten part of a batch with references.
                self.window.truncate(len);
                read = self.file.read_exact_at(&mut self.window, offset);
            }
            read.map_err(|source| self.io_error(source))?;
        }
        let from = usize::try_from(offset - self.window_start).expect("the window is in memory");
        Ok(&self.window[from..from + len])
    }

    fn io_error(&self, source: io::Error) -> LogOpenError {
        LogOpenError::Io { action: "read", file: self.name.to_owned(), source }
    }
}
