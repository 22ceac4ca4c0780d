//! The format of a batch whose whole chunks lie in slots of the data file.
//!
//! Such a batch has the magic "CBLOGREF". It spans as many bytes of its segment as if it held the
//! chunks, but only its beginning is written. Log positions and log sizes thus do not depend on
//! where a payload lies. The header's checksum of all records covers these bytes:
//!
//! ```text
//! | number of references u32 | references | the records, without the referenced chunks |
//!
//! Reference, in ascending order
//!  0  u32  offset of the chunk in the complete records
//!  4  u32  checksum of the chunk
//!  8  u64  slot
//! ```

use bytes::Buf;
use nbd_model::checksum::{crc32c, crc32c_concat};
use nbd_model::limits::{CHUNK_BYTES, to_usize};
use nbd_model::{CommandKind, decode_all};

use super::format::{BATCH_HEADER_BYTES, RECORD_HEADER_BYTES};
use super::record::{EntryKind, Record};
use crate::io::AlignedBuf;
use crate::limits::{BATCH_BYTES_MAX, BLOCK_BYTES};

pub(super) const CHUNK: usize = to_usize(CHUNK_BYTES);
const COUNT_BYTES: usize = 4;
const REFERENCE_BYTES: usize = 16;

// Recovery expects all references in the first block of their batch.
const _: () = assert!(
    BATCH_HEADER_BYTES + COUNT_BYTES + BATCH_BYTES_MAX / CHUNK * REFERENCE_BYTES <= BLOCK_BYTES
);

/// The location of one chunk of a payload.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Reference {
    /// The offset of the chunk in the records of its batch.
    pub(super) offset: usize,
    pub(super) crc: u32,
    pub(super) slot: u64,
}

/// The chunks that the writes in `records` replace whole, with their offsets in the records.
pub(super) fn whole_chunks<'a>(records: &[Record<'a>]) -> Vec<(usize, &'a [u8])> {
    let (mut chunks, mut next_record) = (Vec::new(), 0);
    for record in records {
        let data_at = next_record + RECORD_HEADER_BYTES;
        next_record += record.encoded_bytes();
        let Record::Entry(entry) = record else { continue };
        if entry.kind != EntryKind::Command || entry.data.len() < CHUNK {
            continue;
        }
        let commands = decode_all(entry.data).flatten();
        for write in commands.filter(|command| command.header.kind == CommandKind::Write) {
            let unaligned = to_usize(write.header.offset.wrapping_neg() % CHUNK_BYTES);
            let first = write.payload.start + unaligned;
            let aligned = entry.data.get(first..write.payload.end).unwrap_or_default();
            chunks.extend((data_at + first..).step_by(CHUNK).zip(aligned.chunks_exact(CHUNK)));
        }
    }
    chunks
}

/// Appends the stored form of `records` to `out`. Without references, this is the records alone.
pub(super) fn encode_body(records: &[Record<'_>], references: &[Reference], out: &mut AlignedBuf) {
    let narrow = |value| u32::try_from(value).expect("batches are small enough").to_le_bytes();
    if !references.is_empty() {
        out.extend_from_slice(&narrow(references.len()));
    }
    for reference in references {
        out.extend_from_slice(&narrow(reference.offset));
        out.extend_from_slice(&reference.crc.to_le_bytes());
        out.extend_from_slice(&reference.slot.to_le_bytes());
    }
    let mut next_record = 0;
    for record in records {
        out.extend_from_slice(&record.encode_header());
        let data_at = next_record + RECORD_HEADER_BYTES;
        next_record += record.encoded_bytes();
        let Record::Entry(entry) = record else { continue };
        let mut copied = 0;
        for (offset, _) in chunks_within(references, data_at, entry.data.len()) {
            out.extend_from_slice(&entry.data[copied..offset]);
            copied = offset + CHUNK;
        }
        out.extend_from_slice(&entry.data[copied..]);
    }
}

/// Parses the references at the start of `stored`. Returns `None` unless their chunks lie in order
/// within `body_bytes`, the size of the complete records.
pub(super) fn parse(mut stored: &[u8], body_bytes: usize) -> Option<Vec<Reference>> {
    let (mut references, mut end) = (Vec::new(), 0);
    for _ in 0..stored.try_get_u32_le().ok()? {
        let offset = stored.try_get_u32_le().ok()? as usize;
        let (crc, slot) = (stored.try_get_u32_le().ok()?, stored.try_get_u64_le().ok()?);
        if offset < end || offset > body_bytes.checked_sub(CHUNK)? {
            return None;
        }
        end = offset + CHUNK;
        references.push(Reference { offset, crc, slot });
    }
    (!references.is_empty()).then_some(references)
}

/// The size of the stored form of records that have `body_bytes` when they are complete.
pub(super) const fn stored_bytes(references: &[Reference], body_bytes: usize) -> usize {
    table_bytes(references) + body_bytes - references.len() * CHUNK
}

const fn table_bytes(references: &[Reference]) -> usize {
    if references.is_empty() { 0 } else { COUNT_BYTES + references.len() * REFERENCE_BYTES }
}

/// Restores the records from their stored form, with zeroes in place of the referenced chunks.
pub(super) fn expand(stored: &[u8], references: &[Reference], out: &mut Vec<u8>) {
    out.clear();
    let mut rest = &stored[table_bytes(references)..];
    for reference in references {
        let (before, after) = rest.split_at(reference.offset - out.len());
        out.extend_from_slice(before);
        out.resize(reference.offset + CHUNK, 0);
        rest = after;
    }
    out.extend_from_slice(rest);
}

/// The checksums of the chunks within `len` bytes from `start`, with their offsets from there.
pub(super) fn chunks_within(
    references: &[Reference],
    start: usize,
    len: usize,
) -> impl Iterator<Item = (usize, u32)> {
    let first = references.partition_point(|reference| reference.offset < start);
    let chunks = references[first..].iter().map(move |chunk| (chunk.offset - start, chunk.crc));
    chunks.take_while(move |(offset, _)| offset + CHUNK <= len)
}

/// The checksum of `data`, where the given checksums stand for the chunks at their offsets.
pub(super) fn checksum(data: &[u8], chunks: impl Iterator<Item = (usize, u32)>) -> u32 {
    let append = |crc, bytes: &[u8]| crc32c_concat(crc, crc32c(bytes), bytes.len());
    let (mut crc, mut done) = (0, 0);
    for (offset, chunk_crc) in chunks {
        crc = crc32c_concat(append(crc, &data[done..offset]), chunk_crc, CHUNK);
        done = offset + CHUNK;
    }
    append(crc, &data[done..])
}

/// A range of log positions in a batch with references, and where its bytes are.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Extent {
    pub(super) position: u64,
    pub(super) len: usize,
    pub(super) place: Place,
}

/// Where the bytes of an [`Extent`] begin.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Place {
    /// In the segment, at the offset that belongs to this log position.
    Segment(u64),
    /// At this offset of the data file. `crc` belongs to the whole chunk there.
    DataFile { offset: u64, crc: u32 },
}

/// The extents of the records that begin at the log position `start`, in order.
pub(super) fn extents(references: &[Reference], start: u64, body_bytes: usize) -> Vec<Extent> {
    let mut extents = Vec::new();
    let mut push = |offset: usize, len, place| {
        extents.extend((len > 0).then_some(Extent { position: start + offset as u64, len, place }));
    };
    let (mut done, mut stored_at) = (0, start + table_bytes(references) as u64);
    for &Reference { offset, crc, slot } in references {
        push(done, offset - done, Place::Segment(stored_at));
        stored_at += (offset - done) as u64;
        push(offset, CHUNK, Place::DataFile { offset: slot.saturating_mul(CHUNK_BYTES), crc });
        done = offset + CHUNK;
    }
    push(done, body_bytes - done, Place::Segment(stored_at));
    extents
}

impl Extent {
    pub(super) const fn end(&self) -> u64 {
        self.position + self.len as u64
    }

    pub(super) const fn slot(&self) -> Option<u64> {
        match self.place {
            Place::Segment(_) => None,
            Place::DataFile { offset, .. } => Some(offset / CHUNK_BYTES),
        }
    }

    /// The part of the extent between two log positions. The ranges must overlap.
    pub(super) fn clip(&self, start: u64, end: u64) -> Self {
        let position = start.max(self.position);
        let skipped = position - self.position;
        let place = match self.place {
            Place::Segment(at) => Place::Segment(at + skipped),
            Place::DataFile { offset, crc } => Place::DataFile { offset: offset + skipped, crc },
        };
        Self { position, len: to_usize(end.min(self.end()) - position), place }
    }
}
