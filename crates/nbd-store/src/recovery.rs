//! Recovers each shard from a scan of the log.
//!
//! ```text
//!   entries:  kept for followers | replayed now | tail
//!             ───────────────────┼──────────────┼──────────▶ index
//!             flushed, up        │ up to commit │ may yet be superseded
//!             to the checkpoint's applied index
//! ```
//!
//! The scan sees records in the order of writing.
//!
//! - An entry supersedes all earlier entries with the same or a higher index.
//! - An entry with the same index and term as an earlier one is a relocated copy, and supersedes
//!   nothing.
//! - Segments before such copies may have been freed, so gaps are checked only after the scan.
//! - Records at or before the shard's log floor are ignored, after a snapshot or a deletion.
//! - An append that fails on a full disk may store some of its records. They are all written again,
//!   so older records can follow newer ones. A crash may interrupt this repetition.

use bytes::{Bytes, BytesMut};
use nbd_log::log::{EntryKind, HardState, LogPosition, LogReadError, LogReader, ScannedEntry};
use nbd_model::limits::to_usize;
use nbd_model::{Formation, LogIndex, Membership, MembershipChange, ShardId, Term};

use crate::chunk::record::ShardRecord;
use crate::shard::reader::ShardReader;
use crate::shard::unknown::UnknownEntry;
use crate::shard::{EntryContent, ShardWriter};

/// A shard after recovery, ready to start its Raft group.
#[derive(Debug)]
pub struct RecoveredShard {
    /// The id of the shard.
    pub shard: ShardId,
    /// The members as of the last applied entry, and this replica's id. `None` if the shard was
    /// never formed on this node; see [`crate::Checkpointer::form`].
    pub formation: Option<Formation>,
    /// Applies the shard's entries.
    pub writer: ShardWriter,
    /// Reads the shard's volumes.
    pub reader: ShardReader,
    /// The state from which Raft resumes.
    pub raft: RaftRecovered,
}

/// A log entry that is not known to be committed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TailEntry {
    /// The index in the group's log.
    pub index: LogIndex,
    /// The term of the leader that created the entry.
    pub term: Term,
    /// The Raft entry type.
    pub kind: EntryKind,
    /// The payload.
    pub data: Bytes,
    /// Where the payload begins in the log.
    pub position: LogPosition,
}

/// The location of an entry in the log, for sending the entry to followers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct EntryLocation {
    /// The index in the group's log.
    pub index: LogIndex,
    /// The term of the leader that created the entry.
    pub term: Term,
    /// The Raft entry type.
    pub kind: EntryKind,
    /// The start of the entry's data in the log.
    pub position: LogPosition,
    /// The length of the data, in bytes.
    pub len: usize,
    /// CRC32C of the data, which is verified when the entry is read back.
    pub crc: u32,
}

/// The state from which Raft resumes after a restart.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RaftRecovered {
    /// Newest term and vote on disk; `commit >= applied`.
    pub hard_state: HardState,
    /// The group's members as of `applied`.
    pub membership: Membership,
    /// Last entry that the state machine has applied.
    pub applied: LogIndex,
    /// The index and term of the last compacted entry. May be below the checkpoint's index.
    pub compacted: (LogIndex, Term),
    /// The term of each entry after `compacted`.
    pub terms: Vec<Term>,
    /// All entries after `compacted`. Checkpointed entries stay readable only while
    /// [`nbd_log::log::SegmentPool`] retains them.
    pub kept: Vec<EntryLocation>,
    /// The entries after `applied`.
    pub tail: Vec<TailEntry>,
}

/// The log lacks entries that recovery needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the log of shard {shard} has no entry {expected}, although it had reached entry {found}")]
pub struct MissingEntries {
    /// The affected shard.
    pub shard: ShardId,
    /// The first missing entry.
    pub expected: LogIndex,
    /// A later entry that is in the log, or is known to be committed.
    pub found: LogIndex,
}

/// Collects the records of one shard.
#[derive(Debug)]
pub(crate) struct ShardScan {
    shard: ShardId,
    checkpoint: ShardRecord,
    /// Entries with consecutive indexes.
    entries: Vec<EntryLocation>,
    hard_state: Option<HardState>,
    /// The most recent gap, just before `entries`.
    gap: Option<MissingEntries>,
    /// Some entries may be copies of earlier ones.
    has_copies: bool,
}

/// The last compacted entry, and the entries after it.
struct RetainedLog {
    compacted: (LogIndex, Term),
    entries: Vec<EntryLocation>,
}

impl ShardScan {
    /// Starts a scan on top of a checkpoint.
    pub(crate) const fn new(shard: ShardId, checkpoint: ShardRecord) -> Self {
        let (hard_state, gap, has_copies) = (None, None, false);
        Self { shard, checkpoint, entries: Vec::new(), hard_state, gap, has_copies }
    }

    /// The highest index in the checkpoint or the log.
    fn last(&self) -> LogIndex {
        let applied = self.checkpoint.applied;
        self.entries.last().map_or(applied, |entry| entry.index.max(applied))
    }

    /// Records a hard state. The last one wins, but term and vote never go back, because a repeated
    /// write leaves the entries of later terms in the log.
    pub(crate) fn record_hard_state(&mut self, hard_state: HardState) {
        let vote = self.hard_state.map_or(hard_state, |older| newer_vote(older, hard_state));
        self.hard_state = Some(HardState { commit: hard_state.commit, ..vote });
    }

    /// Records an entry. Unless it is a copy, it supersedes all entries from its index on.
    pub(crate) fn record_entry(&mut self, entry: &ScannedEntry<'_>, position: LogPosition) {
        if position <= self.checkpoint.log_floor {
            return;
        }
        let (index, term, kind, len) = (entry.index, entry.term, entry.kind, entry.data.len());
        let location = EntryLocation { index, term, kind, position, len, crc: entry.crc };
        match self.entries.first().and_then(|first| index.0.checked_sub(first.index.0)) {
            Some(nth) if nth <= self.entries.len() as u64 => {
                if let Some(known) = self.entries.get_mut(to_usize(nth))
                    && known.term == term
                {
                    *known = location;
                    self.has_copies = true;
                    return;
                }
                if to_usize(nth) < self.entries.len()
                    && let Some(hard_state) = &mut self.hard_state
                {
                    // A repeated write can replace a committed entry with one that lost its
                    // election. The commit index must not cover that one.
                    hard_state.commit = hard_state.commit.min(LogIndex(index.0.saturating_sub(1)));
                }
                self.entries.truncate(to_usize(nth));
            }
            // The earlier entries are superseded, or are cut off by a gap.
            _ => {
                let (shard, expected) = (self.shard, self.last().next());
                self.gap = Some(MissingEntries { shard, expected, found: index });
                self.has_copies |= self.entries.first().is_some_and(|first| index < first.index);
                self.entries.clear();
            }
        }
        self.entries.push(location);
    }

    /// The gap between the checkpoint and the entries, if there is one.
    fn missing(&self) -> Option<MissingEntries> {
        let (expected, found) = (self.checkpoint.applied.next(), self.entries.first()?.index);
        let gap = MissingEntries { shard: self.shard, expected, found };
        (found > expected).then(|| self.gap.filter(|gap| gap.found == found).unwrap_or(gap))
    }

    /// Where the entries to be replayed begin.
    pub(crate) fn first_position(&self) -> Option<LogPosition> {
        let replayed = self.entries.iter().filter(|entry| entry.index > self.checkpoint.applied);
        replayed.map(|entry| entry.position).min()
    }

    /// The position from which the log must be kept, so that a later scan finds all entries after
    /// the checkpoint. `None` if there are no such entries.
    pub(crate) fn tail_begins(&self) -> Option<LogPosition> {
        let applied = self.checkpoint.applied;
        let first = self.entries.iter().find(|entry| entry.index > applied)?.position;
        // A crash may have interrupted a relocation. The copies then follow entries with higher
        // indexes. A scan that starts at those entries would wrongly let the copies supersede them.
        // This case cannot be detected here, so keep the whole log. If the log fills again, a
        // complete relocation frees the older segments.
        Some(if self.has_copies { LogPosition(0) } else { first })
    }

    /// The hard state from which Raft resumes. Call this after the scan.
    ///
    /// # Errors
    /// [`MissingEntries`] if the entries have a gap, or end before the checkpoint's commit index.
    pub(crate) fn hard_state(&self) -> Result<HardState, MissingEntries> {
        if let Some(missing) = self.missing() {
            return Err(missing);
        }
        let (last, known) = (self.last(), self.checkpoint.hard_state);
        if known.commit > last {
            let (shard, expected, found) = (self.shard, last.next(), known.commit);
            return Err(MissingEntries { shard, expected, found });
        }
        let newest = self.hard_state.unwrap_or(known);
        let mut hard_state = newer_vote(known, newest);
        // A hard state may precede the entries that it commits, and a crash may lose those entries.
        hard_state.commit = known.commit.max(newest.commit.min(last)).max(self.checkpoint.applied);
        Ok(hard_state)
    }

    /// Selects the entries that form Raft's log.
    fn kept(&mut self) -> RetainedLog {
        let ShardRecord { applied, applied_term, .. } = self.checkpoint;
        let mut entries = std::mem::take(&mut self.entries);
        if entries.last().is_some_and(|last| last.index < applied) {
            // A gap separates these entries from the checkpoint.
            entries.clear();
        }
        let compacted = match entries.first() {
            None => (applied, applied_term),
            Some(first) if first.index == applied.next() => (applied, applied_term),
            Some(first) if first.index == LogIndex::ZERO.next() => (LogIndex::ZERO, Term::ZERO),
            // The previous entry's term is unknown, so treat the first entry as compacted.
            Some(first) => {
                let compacted = (first.index, first.term);
                entries.remove(0);
                compacted
            }
        };
        RetainedLog { compacted, entries }
    }

    /// Applies the committed entries, and returns the rest for Raft.
    pub(crate) fn replay(
        mut self,
        writer: &mut ShardWriter,
        log: &LogReader,
        decode_change: DecodeChange,
    ) -> Result<RaftRecovered, ReplayError> {
        let hard_state = self.hard_state()?;
        let RetainedLog { compacted, entries: kept } = self.kept();
        let mut tail = Vec::new();
        for entry in kept.iter().filter(|entry| entry.index > self.checkpoint.applied) {
            let EntryLocation { index, term, kind, position, len, crc } = *entry;
            let mut data = BytesMut::zeroed(len);
            if index > hard_state.commit {
                log.read_checked(position, &mut data, crc)?;
                tail.push(TailEntry { index, term, kind, data: data.freeze(), position });
                continue;
            }
            log.read_commands(position, &mut data, crc)?;
            let data = data.freeze();
            let applied = EntryContent::of(kind, &data, decode_change);
            // Clients already have these outcomes, or will repeat their requests.
            let _outcomes = writer.apply(index, term, applied, position)?;
        }
        let (applied, membership) = (hard_state.commit, writer.membership());
        let terms = kept.iter().map(|entry| entry.term).collect();
        Ok(RaftRecovered { hard_state, membership, applied, compacted, terms, kept, tail })
    }
}

/// Decodes a membership entry. Returns `None` if the entry changes nothing.
pub(crate) type DecodeChange = fn(&[u8]) -> Option<MembershipChange>;

/// Why a shard's log could not be replayed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ReplayError {
    #[error(transparent)]
    Missing(#[from] MissingEntries),
    #[error(transparent)]
    Log(#[from] LogReadError),
    #[error(transparent)]
    Unknown(#[from] UnknownEntry),
}

/// Returns the hard state whose term and vote are in force. `newest` was written after `older`.
pub(crate) const fn newer_vote(older: HardState, newest: HardState) -> HardState {
    let same_term = older.term.0 == newest.term.0;
    if older.term.0 > newest.term.0 || (same_term && newest.vote == 0) { older } else { newest }
}

#[cfg(test)]
mod tests;
