//! The log as raft-rs sees it: terms of every kept entry, data of the recent ones.
//!
//! ```text
//!  compacted        window_first          applied            last
//!      |  terms only     |  terms and data   |  terms and data  |
//!      +-----------------+-------------------+------------------+
//!                         <- bounded bytes -> <- not evictable ->
//! ```
//!
//! Entries enter the cache as soon as raft-rs emits them, before they are durable. raft-rs reads
//! them back immediately, and would stall or panic if they were missing.

use std::cell::RefCell;
use std::collections::VecDeque;

use nbd_model::{LogIndex, Membership, ReplicaId};
use protobuf::Message as _;
use raft::eraftpb::{Entry, HardState, Snapshot};
use raft::{GetEntriesContext, RaftState, Storage, StorageError};

use crate::codec;
use crate::config::RecoveredGroup;
use crate::effect::Fetch;
use crate::limits::{ENTRY_OVERHEAD_BYTES, FETCHES_MAX};
use crate::membership::to_conf_state;

/// Run-length encoding of terms: all entries from `first` up to the next run have `term`.
#[derive(Debug)]
struct TermRun {
    first: u64,
    term: u64,
}

/// Requests for entries that are no longer in memory.
#[derive(Debug, Default)]
struct PendingFetches {
    /// Pending requests of raft-rs, each with its first index.
    waiting: Vec<(u64, GetEntriesContext)>,
    /// Fetches that were not yet passed to the caller.
    wanted: Vec<Fetch>,
    /// The fetched entries, only during the callback into raft-rs.
    arrived: Vec<Entry>,
}

/// The group's [`Storage`].
#[derive(Debug)]
pub(crate) struct LogCache {
    initial: RaftState,
    /// Index and term of the entry before the start of the log.
    compacted: (u64, u64),
    /// Covers `compacted.0 + 1..=last`; terms grow strictly from one run to the next.
    runs: VecDeque<TermRun>,
    /// Highest index, `>= compacted.0`.
    last: u64,
    /// Consecutive entries up to `last`, including all entries above `applied`.
    window: VecDeque<Entry>,
    window_bytes: usize,
    /// The limit for `window_bytes`. Entries above `applied` are never evicted.
    window_bytes_max: usize,
    applied: u64,
    /// The snapshot to offer to followers that need compacted entries.
    offer: Option<Snapshot>,
    /// In a `RefCell` because raft-rs requests entries through a shared reference.
    fetches: RefCell<PendingFetches>,
}

impl LogCache {
    /// Builds the cache from a validated recovered state.
    pub(crate) fn new(recovered: &RecoveredGroup, bytes_max: usize) -> Self {
        let hard = recovered.hard_state;
        let hard_state = HardState {
            term: hard.term.0,
            vote: hard.vote.map_or(0, ReplicaId::get),
            commit: hard.commit.0,
            ..HardState::default()
        };
        let conf_state = to_conf_state(&recovered.membership);
        let compacted = (recovered.compacted.0.0, recovered.compacted.1.0);
        let mut cache = Self {
            initial: RaftState { hard_state, conf_state },
            compacted,
            runs: VecDeque::new(),
            last: compacted.0,
            window: VecDeque::new(),
            window_bytes: 0,
            window_bytes_max: bytes_max,
            applied: recovered.applied.0,
            offer: None,
            fetches: RefCell::default(),
        };
        for term in &recovered.terms {
            cache.push_term(term.0);
        }
        for entry in &recovered.tail {
            cache.push_data(codec::to_raft_entry(entry));
        }
        cache
    }

    /// Changes the size limit. Eviction happens when the next entry is applied.
    pub(crate) const fn set_bytes_max(&mut self, bytes_max: usize) {
        self.window_bytes_max = bytes_max;
    }

    /// The highest compacted index.
    pub(crate) const fn compacted(&self) -> u64 {
        self.compacted.0
    }

    /// Highest index in the log.
    pub(crate) const fn last(&self) -> u64 {
        self.last
    }

    /// The highest applied index. Only entries up to this index can be evicted.
    pub(crate) const fn applied(&self) -> u64 {
        self.applied
    }

    /// First index whose data is in memory, or `last + 1`.
    pub(crate) fn window_first(&self) -> u64 {
        self.last + 1 - self.window.len() as u64
    }

    /// The entries above `index` whose data is in memory.
    pub(crate) fn cached_above(&self, index: u64) -> impl Iterator<Item = &Entry> {
        self.window.range(self.window.partition_point(|entry| entry.index <= index)..)
    }

    /// Takes new entries, replacing everything from the first one's index on.
    pub(crate) fn append(&mut self, entries: &[Entry]) {
        let Some(first) = entries.first().map(|entry| entry.index) else { return };
        assert!(first <= self.last + 1, "gap in the log: {first} after {}", self.last);
        assert!(first > self.applied, "entry {first} is already applied and cannot be replaced");
        self.truncate(first);
        for entry in entries {
            assert_eq!(entry.index, self.last + 1, "entries are not consecutive");
            self.push_term(entry.term);
            self.push_data(entry.clone());
        }
    }

    /// Notes that entries up to `index` are applied, which makes their data evictable.
    pub(crate) fn applied_to(&mut self, index: u64) {
        assert!(self.applied <= index && index <= self.last, "applied {index} of {}", self.last);
        self.applied = index;
        while self.window_bytes > self.window_bytes_max
            && self.window.front().is_some_and(|entry| entry.index <= index)
        {
            self.pop_front();
        }
    }

    /// Drops all entries up to `index`, keeping only the last one's term. Ignores an older index.
    pub(crate) fn compact(&mut self, index: u64) {
        assert!(index <= self.applied, "compaction to {index} beyond applied {}", self.applied);
        let Some(term) = self.term_of(index).filter(|_| index > self.compacted.0) else { return };
        self.compacted = (index, term);
        while self.runs.get(1).is_some_and(|run| run.first <= index + 1) {
            self.runs.pop_front();
        }
        if index == self.last {
            self.runs.clear();
        } else if let Some(run) = self.runs.front_mut() {
            run.first = index + 1;
        }
        while self.window.front().is_some_and(|entry| entry.index <= index) {
            self.pop_front();
        }
    }

    /// Records a checkpoint at (`index`, `term`) with this membership as the snapshot to offer.
    pub(crate) fn offer(&mut self, index: u64, term: u64, membership: &Membership) {
        let mut snapshot = Snapshot::default();
        let metadata = snapshot.mut_metadata();
        (metadata.index, metadata.term) = (index, term);
        metadata.set_conf_state(to_conf_state(membership));
        self.offer = Some(snapshot);
    }

    /// Index of the last checkpoint.
    pub(crate) fn offered(&self) -> Option<u64> {
        self.offer.as_ref().map(|offer| offer.get_metadata().index)
    }

    /// New requests for entries that are not in memory.
    pub(crate) fn take_fetches(&mut self) -> Vec<Fetch> {
        std::mem::take(&mut self.fetches.get_mut().wanted)
    }

    /// Stores the result of a fetch, and returns the contexts for calling raft-rs back. The
    /// callbacks must happen before [`Self::clear_fetched`].
    ///
    /// Drops a result that is empty or does not match the log. raft-rs then repeats the request at
    /// the follower's next heartbeat response.
    pub(crate) fn complete_fetch(
        &mut self,
        first: u64,
        entries: Vec<Entry>,
    ) -> Vec<GetEntriesContext> {
        let fits = |(at, entry): (u64, &Entry)| {
            entry.index == at && at > self.compacted.0 && self.term_of(at) == Some(entry.term)
        };
        let usable = !entries.is_empty() && (first..).zip(&entries).all(fits);
        let fetches = self.fetches.get_mut();
        let (answered, waiting) =
            std::mem::take(&mut fetches.waiting).into_iter().partition(|(low, _)| *low == first);
        fetches.waiting = waiting;
        if !usable {
            return Vec::new();
        }
        fetches.arrived = entries;
        let answered: Vec<(u64, GetEntriesContext)> = answered;
        answered.into_iter().map(|(_, context)| context).collect()
    }

    /// Drops the fetched entries after raft-rs has read them.
    pub(crate) fn clear_fetched(&mut self) {
        self.fetches.get_mut().arrived = Vec::new();
    }

    fn push_term(&mut self, term: u64) {
        self.last += 1;
        if self.runs.back().is_none_or(|run| run.term < term) {
            self.runs.push_back(TermRun { first: self.last, term });
        }
        assert_eq!(self.runs.back().map(|run| run.term), Some(term), "terms decreased");
    }

    fn push_data(&mut self, entry: Entry) {
        self.window_bytes += footprint(&entry);
        self.window.push_back(entry);
    }

    fn pop_front(&mut self) {
        if let Some(entry) = self.window.pop_front() {
            self.window_bytes -= footprint(&entry);
        }
    }

    fn truncate(&mut self, first: u64) {
        assert!(first >= self.window_first(), "everything above applied is in the window");
        while self.last >= first {
            if let Some(entry) = self.window.pop_back() {
                self.window_bytes -= footprint(&entry);
            }
            self.last -= 1;
        }
        while self.runs.back().is_some_and(|run| run.first >= first) {
            self.runs.pop_back();
        }
    }

    /// Term of a kept entry or of the compacted one.
    fn term_of(&self, index: u64) -> Option<u64> {
        if index == self.compacted.0 {
            return Some(self.compacted.1);
        }
        if index < self.compacted.0 || index > self.last {
            return None;
        }
        let after = self.runs.partition_point(|run| run.first <= index);
        self.runs.get(after.checked_sub(1)?).map(|run| run.term)
    }
}

/// The size that an entry contributes to the cache limit.
fn footprint(entry: &Entry) -> usize {
    entry.data.len() + ENTRY_OVERHEAD_BYTES
}

/// The longest prefix of at most `bytes_max`, but at least one entry. Entries share their data.
fn take_up_to_bytes<'a>(entries: impl Iterator<Item = &'a Entry>, bytes_max: u64) -> Vec<Entry> {
    let mut bytes = 0;
    let mut taken = Vec::new();
    for entry in entries {
        bytes += u64::from(entry.compute_size());
        if bytes > bytes_max && !taken.is_empty() {
            break;
        }
        taken.push(entry.clone());
    }
    taken
}

impl Storage for LogCache {
    fn initial_state(&self) -> raft::Result<RaftState> {
        Ok(self.initial.clone())
    }

    fn entries(
        &self,
        low: u64,
        high: u64,
        max_size: impl Into<Option<u64>>,
        context: GetEntriesContext,
    ) -> raft::Result<Vec<Entry>> {
        if low <= self.compacted.0 {
            return Err(StorageError::Compacted.into());
        }
        assert!(low <= high && high <= self.last + 1, "entries {low}..{high} of {}", self.last);
        let bytes_max = max_size.into().unwrap_or(u64::MAX);
        let within = |entry: &&Entry| entry.index < high;
        let window_first = self.window_first();
        if low >= window_first {
            let skip = usize::try_from(low - window_first).unwrap_or(usize::MAX);
            return Ok(take_up_to_bytes(
                self.window.iter().skip(skip).take_while(within),
                bytes_max,
            ));
        }
        let mut fetches = self.fetches.borrow_mut();
        let arrived = fetches.arrived.iter().skip_while(|entry| entry.index < low);
        let arrived = take_up_to_bytes(arrived.take_while(within), bytes_max);
        if arrived.first().is_some_and(|entry| entry.index == low) {
            return Ok(arrived);
        }
        assert!(context.can_async(), "unapplied entry {low} is not in memory");
        // Each proposal repeats the request of a lagging follower, but others need room too.
        let repeats = fetches.waiting.iter().filter(|(first, _)| *first == low).count();
        if fetches.waiting.len() < FETCHES_MAX && repeats < FETCHES_MAX / 4 {
            if repeats == 0 {
                let last = LogIndex(high.min(window_first) - 1);
                fetches.wanted.push(Fetch { first: LogIndex(low), last, bytes_max });
            }
            fetches.waiting.push((low, context));
        }
        Err(StorageError::LogTemporarilyUnavailable.into())
    }

    fn term(&self, index: u64) -> raft::Result<u64> {
        self.term_of(index).ok_or_else(|| {
            let missing = if index < self.compacted.0 {
                StorageError::Compacted
            } else {
                StorageError::Unavailable
            };
            missing.into()
        })
    }

    fn first_index(&self) -> raft::Result<u64> {
        Ok(self.compacted.0 + 1)
    }

    fn last_index(&self) -> raft::Result<u64> {
        Ok(self.last)
    }

    /// Returns the metadata of the last checkpoint; Raft snapshots carry no volume data. The
    /// snapshot is usable only if the log still has all later entries.
    fn snapshot(&self, request_index: u64, _to: u64) -> raft::Result<Snapshot> {
        let fits =
            |offer: &&Snapshot| offer.get_metadata().index >= request_index.max(self.compacted.0);
        let offer = self.offer.as_ref().filter(fits).cloned();
        offer.ok_or_else(|| StorageError::SnapshotTemporarilyUnavailable.into())
    }
}

#[cfg(test)]
mod tests;
