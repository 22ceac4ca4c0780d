//! A batch has the entries for one Raft message, and is padded to whole blocks.
//!
//! Each entry is its index, term, length and kind, followed by its data. No other process reads
//! these bytes, so they belong to no format level.

use bytes::Bytes;
use nbd_log::io::AlignedBuf;
use nbd_log::log::{EntryKind, LogReadError, LogReader};
use nbd_model::checksum::crc32c;
use nbd_model::input::Input;
use nbd_model::limits::BLOCK_BYTES;
use nbd_model::{LogIndex, Term};

use crate::limits::BACKLOG_BATCH_BYTES;
use crate::recovery::EntryLocation;

const ENTRY_HEADER_BYTES: usize = 25;

/// An entry that was read from a backlog.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BacklogEntry {
    /// The index in the group's log.
    pub index: LogIndex,
    /// The term of the leader that created the entry.
    pub term: Term,
    /// The Raft entry type.
    pub kind: EntryKind,
    /// The payload.
    pub data: Bytes,
}

/// What stays in memory of a batch.
#[derive(Debug, Clone, Copy)]
pub(super) struct Batch {
    pub(super) last: LogIndex,
    /// The size without the padding.
    len: u32,
    crc: u32,
}

impl Batch {
    pub(super) fn stored_bytes(&self) -> u64 {
        u64::from(self.len).next_multiple_of(BLOCK_BYTES)
    }

    /// Returns `None` if the bytes are damaged.
    pub(super) fn decode(&self, stored: &Bytes) -> Option<Vec<BacklogEntry>> {
        let body = stored.get(..self.len as usize).filter(|body| crc32c(body) == self.crc)?;
        let (mut input, mut entries) = (Input(body), Vec::new());
        while !input.0.is_empty() {
            let (index, term) = (LogIndex(input.u64()?), Term(input.u64()?));
            let len = usize::try_from(input.u64()?).ok()?;
            let kind = EntryKind::from_u8(input.u8()?)?;
            let data = stored.slice_ref(input.take(len)?);
            entries.push(BacklogEntry { index, term, kind, data });
        }
        Some(entries)
    }
}

/// Reads entries from the log, and packs them into adjacent batches.
pub(super) fn encode(
    log: &LogReader,
    entries: &[EntryLocation],
) -> Result<(AlignedBuf, Vec<Batch>), LogReadError> {
    let _pin = log.pin();
    let size = |entry: &EntryLocation| ENTRY_HEADER_BYTES + entry.len;
    // The addition is for the padding.
    let capacity = entries.iter().map(size).sum::<usize>() + BACKLOG_BATCH_BYTES / 4;
    let (mut bytes, mut batches, mut start) = (AlignedBuf::with_capacity(capacity), Vec::new(), 0);
    for (nth, entry) in entries.iter().enumerate() {
        for field in [entry.index.0, entry.term.0, entry.len as u64] {
            bytes.extend_from_slice(&field.to_le_bytes());
        }
        bytes.extend_from_slice(&[entry.kind as u8]);
        let data_start = bytes.len();
        bytes.resize(data_start + entry.len);
        log.read_checked(entry.position, &mut bytes[data_start..], entry.crc)?;
        let body = &bytes[start..];
        if entries.get(nth + 1).is_none_or(|next| body.len() + size(next) > BACKLOG_BATCH_BYTES) {
            let len = u32::try_from(body.len()).expect("an entry has a few MiB at most");
            batches.push(Batch { last: entry.index, len, crc: crc32c(body) });
            bytes.pad_to_block();
            start = bytes.len();
        }
    }
    Ok((bytes, batches))
}
