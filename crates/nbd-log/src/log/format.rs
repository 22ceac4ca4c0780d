//! The on-disk format of the log. All integers are little-endian; all checksums are CRC32C.
//!
//! A **segment** is a fixed-size file, prefilled with zeroes. The first block is the header, and
//! the last block is reserved for a closing batch. Each batch starts at a multiple of 4096.
//!
//! ```text
//! 0        4096                                          size - 4096      size
//! ├ header ┼ batch ─┼ batch ───┼ batch ─┼ … ┼ old bytes ─┼ closing batch ─┤
//!
//! Segment header (the rest of its block is zero)
//!  0  u64  magic "CBLOGSEG"
//!  8  u32  format version, 1
//! 12  u32  0
//! 16  u64  sequence number: counts segments from 1; a recycled file gets a new number
//! 24  u64  nonce: a random number; a recycled file gets a new one
//! 32  u64  number of the first batch in this segment
//! 40  u64  sequence number of the oldest live segment when this one was begun
//! 48  u64  identity of the data directory
//! 56  u64  segment size
//! 64  u32  checksum of bytes 0..64
//!
//! Batch: header, records, zeroes up to the next multiple of 4096
//!  0  u64  magic "CBLOGBAT"
//!  8  u64  nonce of its segment
//! 16  u64  sequence number of its segment
//! 24  u64  batch number: 1 for the first batch, one more for each, across segments
//! 32  u64  synced through: number of the last batch known durable when this one was issued
//! 40  u64  sequence number of the oldest live segment when this one was issued
//! 48  u32  block in the segment at which this batch starts
//! 52  u32  number of records
//! 56  u32  bytes of all records
//! 60  u32  checksum of all records
//! 64  u32  checksum of bytes 0..64
//!
//! Record: header, then data (entries only); no padding
//!  0  u8   type: 1 hard state, 2 entry
//!  1  u8   entry: kind (0 command, 1 and 2 membership change); hard state: 0
//!  2  u16  0
//!  4  u32  shard
//!  8  u64  term
//! 16  u64  entry: index; hard state: vote
//! 24  u64  entry: bytes of data; hard state: commit index
//! ```
//!
//! # Valid batches
//!
//! A batch is valid if magics and checksums match, and if nonce, segment, number and block are
//! those expected at its offset. Stale bytes in a recycled file are therefore never valid. A
//! payload cannot imitate a batch either. It would need a nonce that clients cannot know, or a
//! batch number that was not yet assigned.
//!
//! # Reusing files
//!
//! Recovery ignores files with a sequence number below the oldest live segment. The writer
//! overwrites a file only after a durable batch or header has recorded that the file is no longer
//! live. If necessary, the writer first appends an empty closing batch to record this. The reserved
//! last block guarantees space for that batch.

use nbd_model::checksum::crc32c;
use nbd_model::{LogIndex, ShardId, Term};

use super::record::{EntryKind, HardState, Record, ScannedEntry, ScannedRecord};
use super::references::{Reference, checksum, chunks_within};
use crate::io::AlignedBuf;
use crate::limits::{BATCH_BYTES_MAX, BLOCK_BYTES};

/// The version of the on-disk format, starting at 1.
pub const FORMAT_VERSION: u32 = 1;

/// The size of an encoded batch header.
pub const BATCH_HEADER_BYTES: usize = CHECKED_BYTES + 4;

/// The size of an encoded record header.
pub const RECORD_HEADER_BYTES: usize = 32;

const SEGMENT_MAGIC: u64 = u64::from_le_bytes(*b"CBLOGSEG");
const BATCH_MAGIC: u64 = u64::from_le_bytes(*b"CBLOGBAT");
const REFERENCES_MAGIC: u64 = u64::from_le_bytes(*b"CBLOGREF");
const TYPE_HARD_STATE: u8 = 1;
const TYPE_ENTRY: u8 = 2;

/// The number of bytes that the checksum of a segment or batch header covers.
const CHECKED_BYTES: usize = 64;

/// The header of a segment. The module documentation shows the layout.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SegmentHeader {
    /// The segment's sequence number. A recycled file gets a new one.
    pub seq: u64,
    /// A random number that distinguishes this use of the file from earlier uses.
    pub nonce: u64,
    /// The number of the segment's first batch.
    pub first_batch: u64,
    /// The oldest live segment when this header was written. `oldest_live <= seq`.
    pub oldest_live: u64,
    /// Identity of the data directory.
    pub identity: u64,
    /// Size of the file.
    pub segment_bytes: u64,
}

/// The result of parsing the first block of a segment file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ParsedSegmentHeader {
    /// A header in this format.
    Valid(SegmentHeader),
    /// A header with a valid checksum but another format version.
    OtherVersion(u32),
    /// Anything else: blank, torn or damaged.
    Invalid,
}

impl SegmentHeader {
    /// Encodes the header, padded to one block.
    #[must_use]
    pub fn encode(&self) -> AlignedBuf {
        let mut block = AlignedBuf::with_capacity(BLOCK_BYTES);
        block.extend_from_slice(&SEGMENT_MAGIC.to_le_bytes());
        block.extend_from_slice(&FORMAT_VERSION.to_le_bytes());
        block.extend_from_slice(&[0; 4]);
        let fields = [
            self.seq,
            self.nonce,
            self.first_batch,
            self.oldest_live,
            self.identity,
            self.segment_bytes,
        ];
        for field in fields {
            block.extend_from_slice(&field.to_le_bytes());
        }
        let crc = crc32c(&block);
        block.extend_from_slice(&crc.to_le_bytes());
        block.pad_to_block();
        block
    }

    /// Parses a header from the first 68 bytes.
    #[must_use]
    pub fn parse(bytes: &[u8]) -> ParsedSegmentHeader {
        if !is_valid_header(bytes, SEGMENT_MAGIC) {
            return ParsedSegmentHeader::Invalid;
        }
        let version = u32_at(bytes, 8);
        if version != FORMAT_VERSION {
            return ParsedSegmentHeader::OtherVersion(version);
        }
        let header = Self {
            seq: u64_at(bytes, 16),
            nonce: u64_at(bytes, 24),
            first_batch: u64_at(bytes, 32),
            oldest_live: u64_at(bytes, 40),
            identity: u64_at(bytes, 48),
            segment_bytes: u64_at(bytes, 56),
        };
        ParsedSegmentHeader::Valid(header)
    }
}

/// The header of a batch. The module documentation shows the layout.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BatchHeader {
    /// The nonce of the containing segment.
    pub nonce: u64,
    /// The sequence number of the containing segment.
    pub segment_seq: u64,
    /// The batch number. `number > synced_through`.
    pub number: u64,
    /// Number of the last batch known durable when this one was issued.
    pub synced_through: u64,
    /// The oldest live segment when the batch was issued. `oldest_live <= segment_seq`.
    pub oldest_live: u64,
    /// The block of the segment at which the batch starts, at least 1.
    pub block: u32,
    /// Number of records.
    pub records: u32,
    /// Total size of the records.
    pub body_bytes: u32,
    /// Checksum of all records.
    pub body_crc: u32,
    /// Some chunks of the records lie in the data file; `references.rs` has the format.
    pub has_references: bool,
}

impl BatchHeader {
    /// Encodes the header and its checksum.
    #[must_use]
    pub fn encode(&self) -> [u8; BATCH_HEADER_BYTES] {
        let mut bytes = [0; BATCH_HEADER_BYTES];
        let longs = [
            if self.has_references { REFERENCES_MAGIC } else { BATCH_MAGIC },
            self.nonce,
            self.segment_seq,
            self.number,
            self.synced_through,
            self.oldest_live,
        ];
        for (n, field) in longs.into_iter().enumerate() {
            bytes[8 * n..8 * (n + 1)].copy_from_slice(&field.to_le_bytes());
        }
        let shorts = [self.block, self.records, self.body_bytes, self.body_crc];
        for (n, field) in shorts.into_iter().enumerate() {
            bytes[48 + 4 * n..48 + 4 * (n + 1)].copy_from_slice(&field.to_le_bytes());
        }
        let crc = crc32c(&bytes[..CHECKED_BYTES]);
        bytes[CHECKED_BYTES..].copy_from_slice(&crc.to_le_bytes());
        bytes
    }

    /// Parses a header from the first 68 bytes. Returns `None` if the magic or checksum is wrong,
    /// or if the batch would exceed the size limit.
    #[must_use]
    pub fn parse(bytes: &[u8]) -> Option<Self> {
        let has_references = is_valid_header(bytes, REFERENCES_MAGIC);
        if !has_references && !is_valid_header(bytes, BATCH_MAGIC) {
            return None;
        }
        let header = Self {
            nonce: u64_at(bytes, 8),
            segment_seq: u64_at(bytes, 16),
            number: u64_at(bytes, 24),
            synced_through: u64_at(bytes, 32),
            oldest_live: u64_at(bytes, 40),
            block: u32_at(bytes, 48),
            records: u32_at(bytes, 52),
            body_bytes: u32_at(bytes, 56),
            body_crc: u32_at(bytes, 60),
            has_references,
        };
        (header.len() <= BATCH_BYTES_MAX).then_some(header)
    }

    /// Bytes of the whole batch, header and padding included.
    #[must_use]
    pub fn len(&self) -> usize {
        batch_bytes(usize::try_from(self.body_bytes).unwrap_or(usize::MAX))
    }

    /// True for a batch without records, as written to close a segment.
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.records == 0
    }
}

/// The on-disk size of a batch whose records total `body_bytes`.
#[must_use]
pub const fn batch_bytes(body_bytes: usize) -> usize {
    body_bytes.saturating_add(BATCH_HEADER_BYTES + BLOCK_BYTES - 1) / BLOCK_BYTES * BLOCK_BYTES
}

impl Record<'_> {
    /// Bytes that the record takes in a batch.
    #[must_use]
    pub fn encoded_bytes(&self) -> usize {
        match self {
            Self::HardState(..) => RECORD_HEADER_BYTES,
            Self::Entry(entry) => RECORD_HEADER_BYTES + entry.data.len(),
        }
    }

    /// Encodes the record without an entry's data.
    pub(super) fn encode_header(&self) -> [u8; RECORD_HEADER_BYTES] {
        let (kind, shard, fields) = match self {
            Self::HardState(shard, state) => {
                ([TYPE_HARD_STATE, 0], shard, [state.term.0, state.vote, state.commit.0])
            }
            Self::Entry(e) => {
                let fields = [e.term.0, e.index.0, e.data.len() as u64];
                ([TYPE_ENTRY, e.kind as u8], &e.shard, fields)
            }
        };
        let mut header = [0; RECORD_HEADER_BYTES];
        header[..2].copy_from_slice(&kind);
        header[4..8].copy_from_slice(&shard.0.to_le_bytes());
        for (n, field) in fields.into_iter().enumerate() {
            header[8 * (n + 1)..8 * (n + 2)].copy_from_slice(&field.to_le_bytes());
        }
        header
    }
}

/// Parses the record at offset `at` of `records`, or returns `None` if it is malformed.
///
/// Returns the record, the offset of an entry's data (0 for a hard state), and the encoded length.
pub(super) fn parse_record<'a>(
    records: &'a [u8],
    at: usize,
    references: &[Reference],
) -> Option<(ScannedRecord<'a>, usize, usize)> {
    let body = &records[at..];
    let header = body.get(..RECORD_HEADER_BYTES)?;
    let shard = ShardId(u32_at(header, 4));
    let [first, second, third] = [8, 16, 24].map(|at| u64_at(header, at));
    match (header[0], header[1]) {
        (TYPE_HARD_STATE, 0) => {
            let state = HardState { term: Term(first), vote: second, commit: LogIndex(third) };
            Some((ScannedRecord::HardState(shard, state), 0, RECORD_HEADER_BYTES))
        }
        (TYPE_ENTRY, kind) => {
            let kind = EntryKind::from_u8(kind)?;
            let data = body[RECORD_HEADER_BYTES..].get(..usize::try_from(third).ok()?)?;
            let (term, index) = (Term(first), LogIndex(second));
            let chunks = chunks_within(references, at + RECORD_HEADER_BYTES, data.len());
            let entry =
                ScannedEntry { shard, index, term, kind, data, crc: checksum(data, chunks) };
            let bytes = RECORD_HEADER_BYTES + data.len();
            Some((ScannedRecord::Entry(entry), RECORD_HEADER_BYTES, bytes))
        }
        _ => None,
    }
}

/// Whether the bytes start with `magic` and have a valid header checksum.
fn is_valid_header(bytes: &[u8], magic: u64) -> bool {
    bytes.len() >= CHECKED_BYTES + 4
        && u64_at(bytes, 0) == magic
        && u32_at(bytes, CHECKED_BYTES) == crc32c(&bytes[..CHECKED_BYTES])
}

fn u32_at(bytes: &[u8], at: usize) -> u32 {
    u32::from_le_bytes(bytes[at..at + 4].try_into().expect("four bytes"))
}

fn u64_at(bytes: &[u8], at: usize) -> u64 {
    u64::from_le_bytes(bytes[at..at + 8].try_into().expect("eight bytes"))
}
