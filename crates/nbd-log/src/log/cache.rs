//! Data of recent entries, by position.

use std::collections::VecDeque;

use bytes::Bytes;
use parking_lot::RwLock;

use super::record::LogPosition;

/// Memory that a cached entry takes besides its data.
const ENTRY_OVERHEAD_BYTES: usize = 64;

/// Buffers of the newest entries, shared by the writer and all readers. The lock is a leaf lock,
/// and is never held during I/O.
#[derive(Debug)]
pub(super) struct EntryCache {
    state: RwLock<CacheState>,
    bytes_max: usize,
}

#[derive(Debug, Default)]
struct CacheState {
    /// Ascending by position, not overlapping.
    entries: VecDeque<(LogPosition, Bytes)>,
    /// Memory taken by `entries`. `bytes <= bytes_max` between calls.
    bytes: usize,
}

impl EntryCache {
    pub(super) fn new(bytes_max: usize) -> Self {
        Self { state: RwLock::default(), bytes_max }
    }

    /// Appends entries in position order, and evicts the oldest entries above the size limit.
    pub(super) fn extend(&self, entries: impl Iterator<Item = (LogPosition, Bytes)>) {
        if self.bytes_max == 0 {
            return;
        }
        let mut state = self.state.write();
        for (position, data) in entries.filter(|(_, data)| !data.is_empty()) {
            let precedes =
                |(last, bytes): &(LogPosition, Bytes)| last.plus(bytes.len() as u64) <= position;
            assert!(state.entries.back().is_none_or(precedes), "log positions increase");
            state.bytes += data.len() + ENTRY_OVERHEAD_BYTES;
            state.entries.push_back((position, data));
        }
        while state.bytes > self.bytes_max {
            let (_, oldest) = state.entries.pop_front().expect("the cache is not empty");
            state.bytes -= oldest.len() + ENTRY_OVERHEAD_BYTES;
        }
    }

    /// The first position that is cached now, and still after `added_bytes` of new entries.
    pub(super) fn start_after(&self, added_bytes: u64) -> Option<LogPosition> {
        let state = self.state.read();
        let mut excess = (state.bytes as u64 + added_bytes).saturating_sub(self.bytes_max as u64);
        for (position, data) in &state.entries {
            if excess == 0 {
                return Some(*position);
            }
            excess = excess.saturating_sub((data.len() + ENTRY_OVERHEAD_BYTES) as u64);
        }
        None
    }

    /// Returns the range without copying, if one cached entry contains all of it.
    pub(super) fn get(&self, position: LogPosition, len: usize) -> Option<Bytes> {
        let state = self.state.read();
        let after = state.entries.partition_point(|(start, _)| *start <= position);
        let (start, data) = state.entries.get(after.checked_sub(1)?)?;
        let from = usize::try_from(position.0 - start.0).ok()?;
        let to = from.checked_add(len)?;
        (to <= data.len()).then(|| data.slice(from..to))
    }
}
