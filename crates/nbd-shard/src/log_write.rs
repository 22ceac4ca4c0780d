//! A replica's log writes, and their order when the log is nearly full.
//!
//! Writes of one group always keep their order. Writes of different groups may be reordered. All
//! writes of a group that blocks the log ([`SegmentPool::is_blocked_by`]) go first, and may use the
//! log's reserve.

use std::collections::BTreeSet;

use nbd_consensus::{Append, Entry, HardState, OutMessage, ReadyNumber};
use nbd_log::log::{AppendError, EntryRecord, LogPosition, LogWriter, Record, SegmentPool};
use nbd_model::ShardId;
use nbd_store::EntryLocation;

use crate::event::Persisted;
use crate::recovered::{log_hard_state, log_kind};

/// A write to the node's log. A group's writes are performed in order, and may be batched with
/// those of other groups.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogWrite {
    /// The number of the Raft append, or `None` for copies that relocate entries to the log's end.
    pub ready: Option<ReadyNumber>,
    /// The hard state, if it changed. It is written before the entries.
    pub hard_state: Option<HardState>,
    /// Consecutive entries.
    pub entries: Vec<Entry>,
    /// A follower's acknowledgements of the entries. The writer sends them as soon as this write
    /// and all earlier ones are durable, without waiting for the replica.
    pub acks: Vec<OutMessage>,
}

impl LogWrite {
    pub(crate) fn from_append(append: Append, acks: Vec<OutMessage>) -> Self {
        let Append { ready, entries, hard_state, .. } = append;
        Self { ready: Some(ready), hard_state, entries, acks }
    }

    /// A write that relocates existing entries to the end of the log.
    pub(crate) const fn from_copies(entries: Vec<Entry>) -> Self {
        Self { ready: None, hard_state: None, entries, acks: Vec::new() }
    }

    /// Whether the write has no records and only waits until earlier writes are durable.
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.entries.is_empty() && self.hard_state.is_none()
    }

    /// The total data size of the entries.
    #[must_use]
    pub fn data_bytes(&self) -> usize {
        self.entries.iter().map(|entry| entry.data.len()).sum()
    }

    /// The log records to append, in order.
    pub fn records(&self, shard: ShardId) -> impl Iterator<Item = Record<'_>> {
        let state = self.hard_state.map(|state| Record::HardState(shard, log_hard_state(state)));
        let entries = self.entries.iter().map(move |entry| {
            let (index, term, kind) = (entry.index, entry.term, log_kind(entry.kind));
            Record::Entry(EntryRecord { shard, index, term, kind, data: &entry.data })
        });
        state.into_iter().chain(entries)
    }

    /// Builds the event that reports this write as durable. Consumes one position for each of
    /// [`Self::records`].
    ///
    /// # Panics
    /// If there are fewer positions than records.
    pub fn persisted(
        &self,
        log: &LogWriter,
        positions: &mut impl Iterator<Item = LogPosition>,
    ) -> Persisted {
        if self.hard_state.is_some() {
            positions.next();
        }
        let location = |entry: &Entry| {
            let position = positions.next().expect("each record has a position");
            EntryLocation {
                index: entry.index,
                term: entry.term,
                kind: log_kind(entry.kind),
                position,
                len: entry.data.len(),
                crc: log.entry_checksum(position, &entry.data),
            }
        };
        Persisted { ready: self.ready, locations: self.entries.iter().map(location).collect() }
    }
}

/// A queued log write, together with any context of the caller.
pub trait QueuedWrite {
    /// The shard that issued the write.
    fn shard(&self) -> ShardId;

    /// The write to perform.
    fn write(&self) -> &LogWrite;
}

impl QueuedWrite for (ShardId, LogWrite) {
    fn shard(&self) -> ShardId {
        self.0
    }

    fn write(&self) -> &LogWrite {
        &self.1
    }
}

/// The append method: [`LogWriter::append_ordinary`], or [`LogWriter::append`] for urgent writes.
pub type AppendFn = fn(&mut LogWriter, &[Record<'_>]) -> Result<Vec<LogPosition>, AppendError>;

/// Durably writes a prefix of `jobs`. Tries all jobs, and halves the count until they fit. Removes
/// and returns the written jobs with their results; returns none if even the first does not fit.
///
/// # Errors
/// Any append error except lack of space. The caller must then report no write as durable.
pub fn write_prefix<T: QueuedWrite>(
    log: &mut LogWriter,
    append: AppendFn,
    jobs: &mut Vec<T>,
) -> Result<Vec<(T, Persisted)>, AppendError> {
    let mut count = jobs.len();
    loop {
        let records: Vec<_> =
            jobs[..count].iter().flat_map(|job| job.write().records(job.shard())).collect();
        let appended = if records.is_empty() {
            // Jobs without records only waited for earlier writes, which are complete.
            Ok(Vec::new())
        } else if jobs[..count].iter().any(is_copy) {
            // The next recall would have to relocate copies in slots again.
            log.without_slots(|log| append(log, &records))
        } else {
            append(log, &records)
        };
        match appended {
            Ok(positions) => {
                let mut positions = positions.into_iter();
                let with_persisted = |job: T| {
                    let persisted = job.write().persisted(log, &mut positions);
                    (job, persisted)
                };
                return Ok(jobs.drain(..count).map(with_persisted).collect());
            }
            Err(AppendError::Full | AppendError::NoSpace) if count > 1 => count /= 2,
            Err(AppendError::Full | AppendError::NoSpace) => return Ok(Vec::new()),
            Err(error) => return Err(error),
        }
    }
}

/// Removes and returns all jobs of the groups that block the log.
pub fn take_urgent<T: QueuedWrite>(jobs: &mut Vec<T>, segments: &SegmentPool) -> Vec<T> {
    // Check each group only once. The result can change concurrently, which would reorder the
    // group's writes.
    let mut shards: BTreeSet<ShardId> = jobs.iter().map(T::shard).collect();
    shards.retain(|shard| segments.is_blocked_by(*shard));
    jobs.extract_if(.., |job| shards.contains(&job.shard())).collect()
}

/// Removes and returns the relocation jobs, which would block other writes if they do not fit. The
/// caller reports [`Persisted::relocation_dropped`] to their groups.
///
/// The jobs stay while the disk may hold a refused batch. Its copies could otherwise outlive the
/// installation of a snapshot.
///
/// # Errors
/// As [`write_prefix`].
pub fn take_copies<T: QueuedWrite>(
    log: &mut LogWriter,
    jobs: &mut Vec<T>,
) -> Result<Vec<T>, AppendError> {
    if !jobs.iter().any(is_copy) {
        return Ok(Vec::new());
    }
    match log.erase_refused_batch() {
        Ok(()) => Ok(jobs.extract_if(.., |job| is_copy(job)).collect()),
        Err(AppendError::NoSpace) => Ok(Vec::new()),
        Err(error) => Err(error),
    }
}

fn is_copy(job: &impl QueuedWrite) -> bool {
    job.write().ready.is_none()
}
