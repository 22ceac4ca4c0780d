//! Opens a log: finds its end, and distinguishes a torn tail from damage inside the log.
//!
//! 1. Sync every segment file and read its header. The newest segment has the highest sequence
//!    number. Its header and batches record the oldest live segment. All segments between the two
//!    must exist.
//! 2. Read the live segments in order. Batch numbers must be consecutive.
//! 3. A sealed segment ends at its first invalid batch. The next segment's header must continue
//!    with that batch number; otherwise the log is damaged.
//! 4. The log ends at the first invalid batch of the newest segment. If a later header shows that
//!    this batch was already durable, the log is damaged. Every failed check is first repeated on
//!    bytes reread from the disk.
//! 5. Repeat the last write. The previous process may have left it only in the page cache, and the
//!    kernel may report a failed sync only once. If the disk is too full for the write, verify the
//!    bytes by reading them from the disk.
//! 6. Replace a torn batch with references by an empty batch. The torn batch's slots are free now,
//!    and a torn repetition of its records could otherwise supply its missing sectors.
//!
//! Only one batch is in flight at a time, so recovery never truncates acknowledged data. The
//! exception is bit rot in the very last batch, which is indistinguishable from a torn write.

mod scan;

use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::io;
use std::sync::Arc;

use rand::Rng;

use super::cache::EntryCache;
use super::error::{AppendError, LogOpenError, RecoveryFinding};
use super::format::{FORMAT_VERSION, ParsedSegmentHeader, SegmentHeader, parse_record};
use super::options::LogOptions;
use super::pool::{
    GROWTH_FILE, IndexRanges, LOG_DIR, RecoveredSegments, Segment, SegmentPool, SpareSegment,
    include, keep_together, reserved_in,
};
use super::reader::LogReader;
use super::record::{LogIdentity, LogPosition, ScannedRecord};
use super::references::{self, Extent};
use super::slots::LogSlots;
use super::writer::{ActiveSegment, LogWriter, RecoveredTail};
use crate::io::{AlignedBuf, Disk, DiskFile, OpenMode, is_out_of_space};
use crate::limits::BLOCK_BYTES;
use scan::{Batch, SegmentScan};

const BLOCK: u64 = BLOCK_BYTES as u64;

/// The highest plausible log position: a century of writing at 1 GB/s. The limit prevents overflow
/// on values from a damaged file.
const POSITION_MAX: u64 = 1 << 62;

/// The highest plausible batch number.
const BATCH_NUMBER_MAX: u64 = 1 << 62;

/// An open log.
#[derive(Debug)]
pub struct Log {
    /// The only writer, for the log thread.
    pub writer: LogWriter,
    /// A reader that any thread may use.
    pub reader: LogReader,
    /// The segment files, for background work and checkpoints.
    pub segments: Arc<SegmentPool>,
}

/// A segment file that is not yet classified as live or spare.
struct SegmentFile {
    name: Arc<str>,
    file: Arc<dyn DiskFile>,
    /// `None` if there is no valid header.
    header: Option<SegmentHeader>,
    /// The segment number in the first batch header, if that header has a valid checksum.
    first_batch_segment: Option<u64>,
}

/// The end of the part of the log that was scanned so far.
struct ScanEnd {
    /// Number of the next batch. The scan has found all earlier batches of the live segments.
    next_batch: u64,
    /// The offset of the last valid batch in the newest segment, or 0 if there is only the header.
    last_start: u64,
    /// End of the last valid batch in the newest segment.
    end: u64,
    records: u64,
}

/// The callback that receives each record during [`Log::open`].
type Visitor<'a> = &'a mut dyn FnMut(ScannedRecord<'_>, LogPosition);

impl Log {
    /// Opens or creates the log in the disk's `log` directory. `rng` generates segment nonces.
    ///
    /// Calls `visitor` for every record in write order, with the position that
    /// [`LogWriter::append`] returned. All visited records are durable when this function returns.
    ///
    /// The records may include superseded entries and entries that a checkpoint covers. The visitor
    /// must filter them.
    pub fn open(
        disk: Arc<dyn Disk>,
        identity: LogIdentity,
        options: LogOptions,
        rng: Box<dyn Rng + Send>,
        visitor: Visitor<'_>,
    ) -> Result<Self, LogOpenError> {
        options.validate()?;
        let (found, next_file, reserved_bytes) = find_segments(&*disk, identity, &options)?;
        let (live, spares) = classify_segments(found)?;
        let mut extents = VecDeque::new();
        let (tail, segments) = replay(&live, visitor, &mut extents)?;
        disk.sync_dir(LOG_DIR).map_err(|e| io_error("sync", LOG_DIR, e))?;

        let active_end = tail.active.as_ref().map_or(0, |active| active.end);
        let has_torn_references = match live.last() {
            Some(newest) => newest.scan().has_references_at(active_end)?,
            None => false,
        };
        // The pool assumes that a durable header records the first segment in `live` as the oldest
        // live one. This holds, because `classify_segments` read that number from durable headers.
        let found =
            RecoveredSegments { live: segments, active_end, spares, next_file, reserved_bytes };
        let slots = LogSlots::new(Arc::clone(&disk), extents);
        let segments = Arc::new(SegmentPool::new(disk, options, found, slots));
        let cache = Arc::new(EntryCache::new(options.cache_bytes_max));
        let reader = LogReader::new(Arc::clone(&segments), Arc::clone(&cache));
        let mut writer = LogWriter::new(Arc::clone(&segments), cache, rng, identity, tail);
        // A full disk must not prevent the start. The next append then replaces the torn batch.
        if has_torn_references
            && let Err(AppendError::Write { file, source }) = writer.write_empty_batch()
        {
            return Err(io_error("write", &file, source));
        }
        Ok(Self { writer, reader, segments })
    }
}

/// Opens and syncs every segment file and reads its header. Also returns the next unused file
/// number, and the bytes that are reserved for further segments.
fn find_segments(
    disk: &dyn Disk,
    identity: LogIdentity,
    options: &LogOptions,
) -> Result<(Vec<SegmentFile>, u64, u64), LogOpenError> {
    disk.create_dir(LOG_DIR).map_err(|e| io_error("create", LOG_DIR, e))?;
    disk.sync_dir("").map_err(|e| io_error("sync the directory of", LOG_DIR, e))?;
    let (mut found, mut next_file, mut reserved_bytes) = (Vec::new(), 0, 0);
    for entry in disk.list(LOG_DIR).map_err(|e| io_error("list", LOG_DIR, e))? {
        let name = format!("{LOG_DIR}/{entry}");
        match file_number(&entry) {
            Some((number, "seg")) => {
                next_file = next_file.max(number + 1);
                found.push(open_segment(disk, name, identity, options)?);
            }
            _ if name == GROWTH_FILE => {
                let len = disk.open(&name, OpenMode::Existing).and_then(|it| reserved_in(&*it));
                reserved_bytes = len.map_err(|e| io_error("open", &name, e))?;
            }
            // A crash interrupted the prefilling of this file.
            Some((_, "new")) => disk.remove(&name).map_err(|e| io_error("remove", &name, e))?,
            _ => tracing::warn!(file = %disk.path(LOG_DIR).join(entry).display(), "not a log file"),
        }
    }
    Ok((found, next_file, reserved_bytes))
}

/// Whether recovery takes this entry of the log's directory for a segment.
#[must_use]
pub fn is_segment_file(entry: &str) -> bool {
    matches!(file_number(entry), Some((_, "seg")))
}

/// Splits `000123.seg` into number and extension. Returns `None` for other name patterns.
fn file_number(entry: &str) -> Option<(u64, &str)> {
    let (number, extension) = entry.split_once('.')?;
    let plausible = (6..=12).contains(&number.len()) && number.bytes().all(|b| b.is_ascii_digit());
    if !plausible {
        return None;
    }
    Some((number.parse().ok()?, extension))
}

fn open_segment(
    disk: &dyn Disk,
    name: String,
    identity: LogIdentity,
    options: &LogOptions,
) -> Result<SegmentFile, LogOpenError> {
    let file = disk.open(&name, OpenMode::Existing).map_err(|e| io_error("open", &name, e))?;
    file.sync().map_err(|e| io_error("sync", &name, e))?;
    let len = file.len().map_err(|e| io_error("examine", &name, e))?;
    let mut start = read_start(&*file, &name, len)?;
    if SegmentHeader::parse(&start) == ParsedSegmentHeader::Invalid {
        // A file without a header is usually unused. Read again, because a transient bit flip could
        // hide a live segment.
        file.evict_cached(0, 2 * BLOCK);
        start = read_start(&*file, &name, len)?;
    }
    let header = match SegmentHeader::parse(&start) {
        ParsedSegmentHeader::Valid(header) => Some(header),
        ParsedSegmentHeader::Invalid => None,
        ParsedSegmentHeader::OtherVersion(found) => {
            return Err(LogOpenError::Version { file: name, expected: FORMAT_VERSION, found });
        }
    };
    if let Some(header) = header {
        check_header(&header, &name, identity, options)?;
    }
    if len != options.segment_bytes {
        let expected = RecoveryFinding::FileBytes(options.segment_bytes);
        let offset = len.min(options.segment_bytes);
        return Err(damaged(&name, offset, expected, RecoveryFinding::FileBytes(len)));
    }
    let first_batch_segment = scan::claimed_segment(&start[BLOCK_BYTES..]);
    Ok(SegmentFile { name: name.into(), file, header, first_batch_segment })
}

/// The first two blocks of a segment file of `len` bytes; zeroes if it has fewer.
fn read_start(
    file: &dyn DiskFile,
    name: &str,
    len: u64,
) -> Result<[u8; 2 * BLOCK_BYTES], LogOpenError> {
    let mut start = [0; 2 * BLOCK_BYTES];
    if len >= start.len() as u64 {
        file.read_exact_at(&mut start, 0).map_err(|e| io_error("read", name, e))?;
    }
    Ok(start)
}

fn check_header(
    header: &SegmentHeader,
    name: &str,
    identity: LogIdentity,
    options: &LogOptions,
) -> Result<(), LogOpenError> {
    let (file, found) = (name.to_owned(), LogIdentity(header.identity));
    if found != identity {
        return Err(LogOpenError::Foreign { file, expected: identity, found });
    }
    let (expected, found) = (options.segment_bytes, header.segment_bytes);
    if found != expected {
        return Err(LogOpenError::SegmentBytes { file, expected, found });
    }
    let plausible = (1..=POSITION_MAX / header.segment_bytes).contains(&header.seq)
        && (1..=header.seq).contains(&header.oldest_live)
        && (1..=BATCH_NUMBER_MAX).contains(&header.first_batch);
    if !plausible {
        let expected = RecoveryFinding::Segment(header.seq);
        return Err(damaged(name, 0, expected, RecoveryFinding::BadSegmentHeader));
    }
    Ok(())
}

/// A live segment before its batches are read.
struct LiveSegment {
    name: Arc<str>,
    file: Arc<dyn DiskFile>,
    header: SegmentHeader,
}

impl LiveSegment {
    fn scan(&self) -> SegmentScan<'_> {
        SegmentScan::new(&*self.file, &self.name, self.header)
    }
}

/// Separates live segments from spares, and checks that no live segment is missing.
fn classify_segments(
    found: Vec<SegmentFile>,
) -> Result<(Vec<LiveSegment>, Vec<SpareSegment>), LogOpenError> {
    let newest = found.iter().filter_map(|found| found.header.map(|header| header.seq)).max();
    let mut numbered = BTreeMap::new();
    let (mut spares, mut headerless) = (Vec::new(), BTreeMap::new());
    for SegmentFile { name, file, header, first_batch_segment } in found {
        match (header, first_batch_segment) {
            (Some(header), _) => {
                let live = LiveSegment { name: Arc::clone(&name), file, header };
                if numbered.insert(header.seq, live).is_some() {
                    let found = RecoveryFinding::Segment(header.seq);
                    return Err(damaged(&name, 0, RecoveryFinding::NoSegment, found));
                }
            }
            (None, batch_segment) => {
                // A segment header is durable before the first batch is written. A batch without
                // its segment header therefore means that the header was damaged later.
                if let Some(seq) =
                    batch_segment.filter(|&seq| newest.is_none_or(|newest| seq > newest))
                {
                    let expected = RecoveryFinding::Segment(seq);
                    return Err(damaged(&name, 0, expected, RecoveryFinding::BadSegmentHeader));
                }
                if let Some(seq) = batch_segment {
                    headerless.insert(seq, Arc::clone(&name));
                }
                spares.push(SpareSegment { name, file, last_seq: None });
            }
        }
    }
    let Some((_, newest)) = numbered.last_key_value() else { return Ok((Vec::new(), spares)) };
    let oldest = newest.scan().oldest_live()?;
    let live = numbered.split_off(&oldest);
    for (expected, seq) in (oldest..).zip(live.keys()) {
        if *seq != expected {
            let (name, found) = match headerless.get(&expected) {
                Some(name) => (&**name, RecoveryFinding::BadSegmentHeader),
                None => (LOG_DIR, RecoveryFinding::NoSegment),
            };
            return Err(damaged(name, 0, RecoveryFinding::Segment(expected), found));
        }
    }
    spares.extend(numbered.into_values().map(|freed| SpareSegment {
        name: freed.name,
        file: freed.file,
        last_seq: Some(freed.header.seq),
    }));
    Ok((live.into_values().collect(), spares))
}

/// Reads the live segments in order, and ensures that all recovered records are durable.
fn replay(
    live: &[LiveSegment],
    visitor: Visitor<'_>,
    extents: &mut VecDeque<Extent>,
) -> Result<(RecoveredTail, VecDeque<Segment>), LogOpenError> {
    let (Some(oldest), Some(newest)) = (live.first(), live.last()) else {
        let tail = RecoveredTail { active: None, next_batch: 1 };
        return Ok((tail, VecDeque::new()));
    };
    let next_batch = oldest.header.first_batch;
    let mut end = ScanEnd { next_batch, last_start: 0, end: 0, records: 0 };
    let mut segments = VecDeque::with_capacity(live.len());
    let mut before: Option<&LiveSegment> = None;
    for segment in live {
        check_continuity(before, segment, &end)?;
        let indexes = read_batches(segment, &mut end, visitor, extents)?;
        let (name, file) = (Arc::clone(&segment.name), Arc::clone(&segment.file));
        let rewritten = indexes.clone();
        segments.push_back(Segment { seq: segment.header.seq, name, file, indexes });
        keep_together(&mut segments, &rewritten);
        before = Some(segment);
    }
    if newest.scan().holds_batch_after(end.end, end.next_batch)? {
        let expected = RecoveryFinding::Batch(end.next_batch);
        return Err(damaged(&newest.name, end.end, expected, RecoveryFinding::BadBatch));
    }
    rewrite_tail(newest, &end)?;
    tracing::info!(
        segments = live.len(),
        records = end.records,
        next_batch = end.next_batch,
        file = %newest.name,
        offset = end.end,
        "log recovered",
    );
    let active = ActiveSegment {
        seq: newest.header.seq,
        nonce: newest.header.nonce,
        name: Arc::clone(&newest.name),
        file: Arc::clone(&newest.file),
        end: end.end,
    };
    let tail = RecoveredTail { active: Some(active), next_batch: end.next_batch };
    Ok((tail, segments))
}

/// Checks that a segment's first batch number follows the previous segment's last one.
fn check_continuity(
    before: Option<&LiveSegment>,
    next: &LiveSegment,
    end: &ScanEnd,
) -> Result<(), LogOpenError> {
    let (expected, found) = (end.next_batch, next.header.first_batch);
    match before {
        // The header was written when all batches before it were durable.
        Some(before) if found > expected => Err(damaged(
            &before.name,
            end.end,
            RecoveryFinding::Batch(expected),
            RecoveryFinding::BadBatch,
        )),
        _ if found < expected => Err(damaged(
            &next.name,
            0,
            RecoveryFinding::Batch(expected),
            RecoveryFinding::Batch(found),
        )),
        _ => Ok(()),
    }
}

/// Passes a segment's records to the visitor, and advances `end` past the last valid batch. Returns
/// each shard's index range in the segment.
fn read_batches(
    segment: &LiveSegment,
    end: &mut ScanEnd,
    visitor: Visitor<'_>,
    extents: &mut VecDeque<Extent>,
) -> Result<IndexRanges, LogOpenError> {
    let mut indexes = IndexRanges::new();
    let (mut scan, mut expanded) = (segment.scan(), Vec::new());
    (end.last_start, end.end) = (0, BLOCK);
    while let Some(batch) = scan.batch(end.end, end.next_batch)? {
        let Batch { header, body_at, mut body, references } = batch;
        let body_start = segment.header.seq * segment.header.segment_bytes + body_at;
        if header.has_references {
            references::expand(body, &references, &mut expanded);
            body = &expanded;
            extents.extend(references::extents(&references, body_start, body.len()));
        }
        let bad = |at: usize, found| {
            let expected = RecoveryFinding::Records(header.records);
            damaged(&segment.name, body_at + at as u64, expected, found)
        };
        let (mut at, mut records) = (0, 0);
        while at < body.len() {
            let (record, data_at, bytes) = parse_record(body, at, &references)
                .ok_or_else(|| bad(at, RecoveryFinding::BadRecord))?;
            if let ScannedRecord::Entry(entry) = record {
                include(&mut indexes, entry.shard, entry.index);
            }
            visitor(record, LogPosition(body_start + (at + data_at) as u64));
            at += bytes;
            records += 1;
        }
        if records != header.records {
            return Err(bad(0, RecoveryFinding::Records(records)));
        }
        end.last_start = end.end;
        end.end += header.len() as u64;
        end.next_batch += 1;
        end.records += u64::from(records);
    }
    Ok(indexes)
}

/// Rewrites the newest segment's last batch in place, or its header if it has no batch. All earlier
/// writes were already durable, so the whole log is durable afterwards.
fn rewrite_tail(newest: &LiveSegment, end: &ScanEnd) -> Result<(), LogOpenError> {
    let name = &*newest.name;
    let bytes = if end.last_start == 0 {
        newest.header.encode()
    } else {
        let (mut scan, number) = (newest.scan(), end.next_batch - 1);
        let Some(last) = scan.batch(end.last_start, number)? else {
            let expected = RecoveryFinding::Batch(number);
            return Err(damaged(name, end.last_start, expected, RecoveryFinding::BadBatch));
        };
        let mut bytes = AlignedBuf::with_capacity(last.header.len());
        bytes.extend_from_slice(&last.header.encode());
        bytes.extend_from_slice(last.body);
        bytes.pad_to_block();
        bytes
    };
    match newest.file.write_durable_at(&bytes, end.last_start) {
        Err(error) if is_out_of_space(&error) => verify_on_disk(newest, &bytes, end.last_start),
        written => written.map_err(|e| io_error("write", name, e)),
    }
}

/// Verifies without writing that `bytes` are on stable storage at `offset`.
fn verify_on_disk(segment: &LiveSegment, bytes: &[u8], offset: u64) -> Result<(), LogOpenError> {
    let (name, file) = (&*segment.name, &segment.file);
    tracing::warn!(file = name, "the disk is full, even for overwrites: free some space on it");
    file.sync().map_err(|e| io_error("sync", name, e))?;
    file.evict_cached(offset, bytes.len() as u64);
    let mut found = vec![0; bytes.len()];
    file.read_exact_at(&mut found, offset).map_err(|e| io_error("read", name, e))?;
    if found != bytes {
        return Err(io_error("write", name, io::ErrorKind::StorageFull.into()));
    }
    Ok(())
}

fn io_error(action: &'static str, file: &str, source: io::Error) -> LogOpenError {
    LogOpenError::Io { action, file: file.to_owned(), source }
}

fn damaged(
    file: &str,
    offset: u64,
    expected: RecoveryFinding,
    found: RecoveryFinding,
) -> LogOpenError {
    LogOpenError::Damaged { file: file.to_owned(), offset, expected, found }
}

impl fmt::Debug for LiveSegment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("LiveSegment").field(&self.name).field(&self.header).finish()
    }
}
