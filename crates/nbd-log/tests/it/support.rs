//! Helpers to open logs and to build and compare records.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;

use bytes::Bytes;
use nbd_log::io::{Disk, MemoryDisk, OpenMode};
use nbd_log::log::{
    AppendError, EntryKind, EntryRecord, HardState, Log, LogIdentity, LogOpenError, LogOptions,
    LogPosition, Record, ScannedRecord, SegmentPool,
};
use nbd_model::{LogIndex, ShardId, Term};
use rand::TryRng;

pub(crate) const BLOCK: u64 = 4096;
pub(crate) const SEGMENT: u64 = 1 << 20;
pub(crate) const IDENTITY: LogIdentity = LogIdentity(0x1122_3344_5566_7788);
pub(crate) const OPTIONS: LogOptions =
    LogOptions { segment_bytes: SEGMENT, log_bytes_max: 6 * SEGMENT, cache_bytes_max: 1 << 20 };

/// Counts up from a seed, so that nonces are predictable and distinct.
pub(crate) struct CountingRng(pub(crate) u64);

impl TryRng for CountingRng {
    type Error = Infallible;

    fn try_next_u32(&mut self) -> Result<u32, Infallible> {
        unreachable!("nonces have 64 bits")
    }

    fn try_next_u64(&mut self) -> Result<u64, Infallible> {
        self.0 += 1;
        Ok(self.0)
    }

    fn try_fill_bytes(&mut self, _: &mut [u8]) -> Result<(), Infallible> {
        unreachable!("nonces are numbers")
    }
}

/// A record that owns its data.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum OwnedRecord {
    HardState(ShardId, HardState),
    Entry { shard: ShardId, index: LogIndex, term: Term, kind: EntryKind, data: Bytes },
}

impl OwnedRecord {
    pub(crate) fn record(&self) -> Record<'_> {
        match self {
            Self::HardState(shard, state) => Record::HardState(*shard, *state),
            Self::Entry { shard, index, term, kind, data } => Record::Entry(EntryRecord {
                shard: *shard,
                index: *index,
                term: *term,
                kind: *kind,
                data,
            }),
        }
    }

    pub(crate) fn data(&self) -> Option<&Bytes> {
        match self {
            Self::HardState(..) => None,
            Self::Entry { data, .. } => Some(data),
        }
    }
}

impl From<ScannedRecord<'_>> for OwnedRecord {
    fn from(record: ScannedRecord<'_>) -> Self {
        match record {
            ScannedRecord::HardState(shard, state) => Self::HardState(shard, state),
            ScannedRecord::Entry(entry) => Self::Entry {
                shard: entry.shard,
                index: entry.index,
                term: entry.term,
                kind: entry.kind,
                data: Bytes::copy_from_slice(entry.data),
            },
        }
    }
}

/// Pseudo-random bytes that differ from the payload of any other number, even when shifted.
pub(crate) fn payload(number: u64, len: usize) -> Bytes {
    let mut state = number.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1;
    let words = std::iter::from_fn(|| {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        Some(state.to_le_bytes())
    });
    words.take(len.div_ceil(8)).flatten().take(len).collect()
}

pub(crate) fn entry(shard: u32, index: u64, data: Bytes) -> OwnedRecord {
    let (shard, index) = (ShardId(shard), LogIndex(index));
    OwnedRecord::Entry { shard, index, term: Term(1), kind: EntryKind::Command, data }
}

pub(crate) fn hard_state(shard: u32, term: u64, vote: u64, commit: u64) -> OwnedRecord {
    let state = HardState { term: Term(term), vote, commit: LogIndex(commit) };
    OwnedRecord::HardState(ShardId(shard), state)
}

/// An open log and what recovery found.
pub(crate) struct OpenedLog {
    pub(crate) log: Log,
    pub(crate) found: Vec<(OwnedRecord, LogPosition)>,
}

impl OpenedLog {
    pub(crate) fn append(
        &mut self,
        records: &[OwnedRecord],
    ) -> Result<Vec<LogPosition>, AppendError> {
        let records: Vec<_> = records.iter().map(OwnedRecord::record).collect();
        self.log.writer.append(&records)
    }

    pub(crate) fn records(&self) -> Vec<OwnedRecord> {
        self.found.iter().map(|(record, _)| record.clone()).collect()
    }
}

pub(crate) fn open_with(
    disk: Arc<dyn Disk>,
    options: LogOptions,
    seed: u64,
) -> Result<OpenedLog, LogOpenError> {
    let mut found = Vec::new();
    let mut visitor = |record: ScannedRecord<'_>, position| found.push((record.into(), position));
    let rng = Box::new(CountingRng(seed << 32));
    let log = Log::open(disk, IDENTITY, options, rng, &mut visitor)?;
    Ok(OpenedLog { log, found })
}

pub(crate) fn open(disk: &MemoryDisk, seed: u64) -> OpenedLog {
    open_with(Arc::new(disk.clone()), OPTIONS, seed).unwrap()
}

/// Frees covered segments as if a checkpoint had stored all hard states so far.
pub(crate) fn free(segments: &SegmentPool, covered: &BTreeMap<ShardId, LogIndex>) -> usize {
    segments.free_through(covered, &segments.hard_states())
}

pub(crate) fn read_file(disk: &dyn Disk, name: &str, offset: u64, len: usize) -> Vec<u8> {
    let mut bytes = vec![0; len];
    let file = disk.open(name, OpenMode::Existing).unwrap();
    file.read_exact_at(&mut bytes, offset).unwrap();
    bytes
}
