//! The lifecycle of segment files: spare, active, sealed, freed, and spare again.
//!
//! ```text
//!             prepare_spare           LogWriter rotates        LogWriter rotates away
//!   (nothing) ────────────▶  spare  ───────────────────▶ active ────────────────▶ sealed
//!                              ▲                                                    │ free_through
//!                              └──────── waiting, until older pins are gone ◀───────┘
//! ```
//!
//! # Retention
//!
//! A record is *covered* once a checkpoint has stored its effect durably. Covered segments are
//! freed unless a shard retains them for its followers. When the writer runs out of space, it
//! evicts retained segments, oldest first. Retention therefore never blocks a write.
//!
//! # Pins
//!
//! Pins use epoch-based reclamation. The pool holds a token (an `Arc`) for the current epoch, and a
//! pin is a clone of the token. Freeing segments ends the epoch, and the freed segments wait with
//! its token. They become spares when two conditions hold:
//!
//! 1. No pin holds the token. This protects pins of the same epoch.
//! 2. All segments that were freed earlier have become spares. This protects older pins.
//!
//! The token of an ended epoch can only be cloned from a pin. Once its reference count has dropped
//! to one, the count cannot rise again.

mod growth;
mod prefill;
mod slots;

use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::io;
use std::sync::Arc;

use nbd_model::{LogIndex, ShardId};
use nbd_planted::{Fault, is_planted};
use parking_lot::Mutex;

pub(super) use self::growth::{GROWTH_FILE, reserved_in};
pub use self::prefill::Prefilled;
use self::prefill::UnfinishedSegment;
use super::error::LogReadError;
use super::options::LogOptions;
use super::record::{HardState, LogPosition};
use super::slots::LogSlots;
use crate::io::{Disk, DiskFile, is_out_of_space};

/// Directory of the segment files.
pub const LOG_DIR: &str = "log";

/// The segment files of a log, shared by the writer, the readers and the checkpoint thread. The
/// state has a leaf lock that is never held during I/O.
pub struct SegmentPool {
    disk: Arc<dyn Disk>,
    options: LogOptions,
    state: Mutex<PoolState>,
    /// The file that is being prefilled. The lock is held during each step, so that the writer and
    /// a background thread do not both create a file.
    creating: Mutex<Option<UnfinishedSegment>>,
    /// Each shard's last durable hard state since the log was opened. The writer updates this map
    /// before it writes the next batch.
    hard_states: Mutex<BTreeMap<ShardId, HardState>>,
    slots: LogSlots,
}

/// Keeps segments readable, see [`super::LogReader::pin`]. Clones hold the same segments.
#[derive(Clone)]
pub struct LogPin {
    _epoch: Arc<()>,
}

/// A live or waiting segment.
pub(super) struct Segment {
    pub(super) seq: u64,
    pub(super) name: Arc<str>,
    pub(super) file: Arc<dyn DiskFile>,
    /// The lowest and highest index of each shard in this segment. [`keep_together`] may raise the
    /// highest index to that of a later segment.
    pub(super) indexes: IndexRanges,
}

/// Lowest and highest index by shard.
pub(super) type IndexRanges = BTreeMap<ShardId, (LogIndex, LogIndex)>;

/// A snapshot of the hard states; see [`SegmentPool::hard_states`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HardStates {
    /// Each shard's last hard state written since the log was opened.
    pub states: BTreeMap<ShardId, HardState>,
    /// The active segment at the time. This segment and later ones may hold newer hard states.
    active: u64,
}

/// A segment file that is available for reuse.
pub(super) struct SpareSegment {
    pub(super) name: Arc<str>,
    pub(super) file: Arc<dyn DiskFile>,
    /// The sequence number of the file's last use, if any. The file is overwritten or removed only
    /// after a durable batch or header records a newer oldest live segment.
    pub(super) last_seq: Option<u64>,
}

/// The segment files that recovery found.
pub(super) struct RecoveredSegments {
    /// In order; the last one is active.
    pub(super) live: VecDeque<Segment>,
    /// End of the last batch in the active segment, or 0 if no segment is active.
    pub(super) active_end: u64,
    pub(super) spares: Vec<SpareSegment>,
    /// The next unused file number.
    pub(super) next_file: u64,
    /// The length of [`GROWTH_FILE`].
    pub(super) reserved_bytes: u64,
}

/// The file and offset of a log position.
pub(super) struct FileLocation {
    pub(super) name: Arc<str>,
    pub(super) file: Arc<dyn DiskFile>,
    pub(super) offset: u64,
}

/// Why the writer gets no spare.
pub(super) enum TakeError {
    Full,
    Io { file: String, source: io::Error },
}

struct PoolState {
    /// For each shard, the index above which entries are retained though they are covered.
    retained: BTreeMap<ShardId, LogIndex>,
    /// For each shard, the last entry that a checkpoint covers.
    covered: BTreeMap<ShardId, LogIndex>,
    /// A checkpoint covers all hard states in segments below this sequence number.
    covered_before: u64,
    /// Consecutive sequence numbers; the last one is active, the others are sealed.
    live: VecDeque<Segment>,
    /// End of the last batch in the active segment, or 0 if no segment is active.
    active_end: u64,
    /// The oldest live segment according to the last durable batch or header.
    recorded_oldest: u64,
    /// Freed segments that may still be pinned, grouped by epoch, oldest first.
    waiting: VecDeque<FreedSegments>,
    spares: Vec<SpareSegment>,
    /// The token of the current epoch.
    epoch: Arc<()>,
    /// The number of files, including those being created, being removed or held by the writer.
    /// Exceeds the limit only after the log size was lowered; see `remove_surplus`.
    files: u64,
    /// The next unused file number.
    next_file: u64,
    /// The length of [`GROWTH_FILE`].
    reserved_bytes: u64,
}

struct FreedSegments {
    epoch: Arc<()>,
    segments: Vec<Segment>,
}

impl SegmentPool {
    pub(super) fn new(
        disk: Arc<dyn Disk>,
        options: LogOptions,
        found: RecoveredSegments,
        slots: LogSlots,
    ) -> Self {
        let RecoveredSegments { live, active_end, spares, next_file, reserved_bytes } = found;
        let files = (live.len() + spares.len()) as u64;
        let state = PoolState {
            retained: BTreeMap::new(),
            covered: BTreeMap::new(),
            covered_before: 0,
            recorded_oldest: live.front().map_or(0, |oldest| oldest.seq),
            live,
            active_end,
            waiting: VecDeque::new(),
            spares,
            epoch: Arc::new(()),
            files,
            next_file,
            reserved_bytes,
        };
        let (creating, hard_states) = (Mutex::new(None), Mutex::default());
        Self { disk, options, state: Mutex::new(state), creating, hard_states, slots }
    }

    /// Marks records as covered by a checkpoint, without freeing segments yet.
    ///
    /// This applies to each shard's entries up to its index in `covered`, and to all hard states up
    /// to `hard_states`. The next recovery may no longer find these records in the log.
    pub fn cover(&self, covered: &BTreeMap<ShardId, LogIndex>, hard_states: &HardStates) {
        let mut state = self.state.lock();
        for (&shard, &index) in covered {
            let known = state.covered.entry(shard).or_insert(index);
            *known = index.max(*known);
        }
        state.covered_before = state.covered_before.max(hard_states.active);
    }

    /// Calls [`SegmentPool::cover`], then frees the oldest sealed segments that are fully covered
    /// and not retained. Returns the number of freed segments.
    pub fn free_through(
        &self,
        covered: &BTreeMap<ShardId, LogIndex>,
        hard_states: &HardStates,
    ) -> usize {
        self.cover(covered, hard_states);
        self.state.lock().free_unneeded()
    }

    /// Whether [`SegmentPool::free_through`] would free a segment with these indexes, assuming that
    /// all hard states are covered.
    #[must_use]
    pub fn could_free(&self, covered: &BTreeMap<ShardId, LogIndex>) -> bool {
        let state = self.state.lock();
        let sealed = state.live.len() > 1;
        sealed
            && state.live.front().is_some_and(|oldest| {
                let mut indexes = oldest.indexes.iter();
                indexes.all(|(shard, (_, highest))| {
                    let through = covered.get(shard).copied().unwrap_or_default();
                    *highest <= through && !state.is_retained(*shard, *highest)
                })
            })
    }

    /// Retains the shard's entries above this index even if they are covered. The default,
    /// `u64::MAX`, retains nothing. The writer evicts retained entries when it runs out of space;
    /// see [`SegmentPool::first_kept`].
    pub fn retain(&self, shard: ShardId, above: LogIndex) {
        self.state.lock().retained.insert(shard, above);
    }

    /// Reads a block of the data file past all caches, so that the caller can time the disk.
    ///
    /// # Errors
    /// The file cannot be opened, or the block cannot be read.
    pub fn probe_read(&self) -> io::Result<()> {
        self.disk.probe_read(super::slots::DATA_FILE)
    }

    /// The first index of the shard's newest contiguous run of entries in live segments. Earlier
    /// entries may have been freed. Returns `None` if the shard has no live entries.
    #[must_use]
    pub fn first_kept(&self, shard: ShardId) -> Option<LogIndex> {
        let state = self.state.lock();
        let mut ranges = state.live.iter().rev().filter_map(|s| s.indexes.get(&shard));
        let (mut first, _) = *ranges.next()?;
        for (lowest, highest) in ranges {
            if highest.next() < first {
                break;
            }
            first = first.min(*lowest);
        }
        Some(first)
    }

    /// Discards the shard's entries before a position, regardless of their index.
    ///
    /// `remaining` is the index range of the shard's entries after the position in the same
    /// segment. The shard must have no append in flight.
    pub fn discard_before(
        &self,
        shard: ShardId,
        before: LogPosition,
        remaining: Option<(LogIndex, LogIndex)>,
    ) {
        let cut = before.0 / self.options.segment_bytes;
        let mut state = self.state.lock();
        for segment in state.live.iter_mut().filter(|segment| segment.seq <= cut) {
            let left = remaining.filter(|_| segment.seq == cut);
            match left {
                Some(indexes) => segment.indexes.insert(shard, indexes),
                None => segment.indexes.remove(&shard),
            };
        }
    }

    /// Discards all entries of the shard, whose log then restarts at the first index. The shard
    /// must have no append in flight.
    pub fn discard_shard(&self, shard: ShardId) {
        let mut state = self.state.lock();
        // Otherwise new entries up to the old index would count as covered and be freed too early.
        state.covered.remove(&shard);
        state.retained.remove(&shard);
        for segment in &mut state.live {
            segment.indexes.remove(&shard);
        }
    }

    /// Like [`Self::discard_shard`], and also forgets the shard's term and vote.
    pub fn forget_shard(&self, shard: ShardId) {
        self.discard_shard(shard);
        self.hard_states.lock().remove(&shard);
    }

    /// Whether the log is at least half full and this shard's uncovered entries prevent freeing the
    /// oldest segment. Copying these entries to the end of the log would release the segment.
    #[must_use]
    pub fn is_blocked_by(&self, shard: ShardId) -> bool {
        let state = self.state.lock();
        let is_half_full = 2 * state.live.len() as u64 >= self.files_max();
        let covered = state.covered.get(&shard).copied().unwrap_or_default();
        let oldest = state.live.front().filter(|_| state.live.len() > 1);
        is_half_full
            && oldest
                .and_then(|segment| segment.indexes.get(&shard))
                .is_some_and(|(_, highest)| *highest > covered)
    }

    /// Records that the shard's current entries above `applied` are at or after `from`. In earlier
    /// segments, entries above `applied` were superseded or copied and no longer prevent freeing.
    pub fn set_tail_start(&self, shard: ShardId, applied: LogIndex, from: LogPosition) {
        let first = from.0 / self.options.segment_bytes;
        let mut state = self.state.lock();
        for segment in state.live.iter_mut().filter(|segment| segment.seq < first) {
            match segment.indexes.get_mut(&shard) {
                Some((lowest, _)) if *lowest > applied => _ = segment.indexes.remove(&shard),
                Some((_, highest)) => *highest = applied.min(*highest),
                None => {}
            }
        }
    }

    /// A lower bound for the position of the next batch.
    ///
    /// The data of existing entries starts before this position, or at it if the data is empty. The
    /// data of future entries starts after it.
    #[must_use]
    pub fn next_position(&self) -> LogPosition {
        let state = self.state.lock();
        let active = state.live.back().map_or(1, |segment| segment.seq);
        LogPosition(active * self.options.segment_bytes + state.active_end)
    }

    /// Turns freed segments that are no longer pinned into spares, and returns the number of
    /// spares. Freeing and preparing segments also do this, so only an idle log needs the call.
    pub fn release(&self) -> usize {
        let mut state = self.state.lock();
        state.release();
        state.spares.len()
    }

    /// Bytes of log that no checkpoint covers: whole sealed segments, plus the written part of the
    /// active segment.
    #[must_use]
    pub fn live_bytes(&self) -> u64 {
        let state = self.state.lock();
        let sealed = state.live.len().saturating_sub(1) - state.covered_segments();
        sealed as u64 * self.options.segment_bytes + state.active_end
    }

    /// Bytes of log that are covered and only retained. The writer can reclaim this space.
    #[must_use]
    pub fn retained_bytes(&self) -> u64 {
        self.state.lock().covered_segments() as u64 * self.options.segment_bytes
    }

    /// Each shard's last durable hard state since the log was opened. A checkpoint must store these
    /// hard states before it frees segments.
    #[must_use]
    pub fn hard_states(&self) -> HardStates {
        // Read the active segment first: any hard state missing from the map is in this segment or
        // a later one.
        let active = self.state.lock().live.back().map_or(0, |segment| segment.seq);
        HardStates { states: self.hard_states.lock().clone(), active }
    }

    pub(super) fn record_hard_state(&self, shard: ShardId, hard_state: HardState) {
        self.hard_states.lock().insert(shard, hard_state);
    }

    /// Bytes that segment files take now, spares included.
    #[must_use]
    pub fn file_bytes(&self) -> u64 {
        self.state.lock().files * self.options.segment_bytes
    }

    /// The maximum total size of the segment files.
    #[must_use]
    pub const fn bytes_max(&self) -> u64 {
        self.options.log_bytes_max
    }

    /// The number of segments that [`super::LogWriter::append_ordinary`] may not use: a quarter of
    /// the log.
    #[must_use]
    pub fn reserve(&self) -> u64 {
        (self.files_max() / 4).max(1)
    }

    /// The maximum log size without the reserve.
    #[must_use]
    pub fn ordinary_bytes_max(&self) -> u64 {
        self.options.log_bytes_max - self.reserve() * self.options.segment_bytes
    }

    /// Size of one segment.
    #[must_use]
    pub const fn segment_bytes(&self) -> u64 {
        self.options.segment_bytes
    }

    pub(super) const fn options(&self) -> &LogOptions {
        &self.options
    }

    pub(super) fn pin(&self) -> LogPin {
        LogPin { _epoch: Arc::clone(&self.state.lock().epoch) }
    }

    /// Finds the file that holds `len` bytes from `position`.
    pub(super) fn locate(
        &self,
        position: LogPosition,
        len: usize,
    ) -> Result<FileLocation, LogReadError> {
        let size = self.options.segment_bytes;
        let (seq, offset) = (position.0 / size, position.0 % size);
        if offset + len as u64 > size {
            return Err(LogReadError::OutOfRange { position, len });
        }
        let state = self.state.lock();
        let segment = state.segment(seq).ok_or(LogReadError::Freed { position })?;
        Ok(FileLocation {
            name: Arc::clone(&segment.name),
            file: Arc::clone(&segment.file),
            offset,
        })
    }

    /// Sequence number of the oldest live segment, `None` in a log that was never written.
    pub(super) fn oldest_live(&self) -> Option<u64> {
        self.state.lock().live.front().map(|segment| segment.seq)
    }

    /// Takes `count` spares or none, least recently used first, while keeping `reserved` segments
    /// available. Creates missing files if the size limit allows.
    pub(super) fn take_spares(
        &self,
        count: usize,
        reserved: u64,
    ) -> Result<VecDeque<SpareSegment>, TakeError> {
        {
            let mut state = self.state.lock();
            let live_max = usize::try_from(self.files_max() - reserved).unwrap_or(usize::MAX);
            if !state.shrink_live(live_max.saturating_sub(count)) {
                return Err(TakeError::Full);
            }
            if let Some(spares) = state.take(count) {
                return Ok(spares);
            }
        }
        let mut creating = self.creating.lock();
        loop {
            {
                let mut state = self.state.lock();
                if let Some(spares) = state.take(count) {
                    return Ok(spares);
                }
                let missing = count - state.spares.len();
                // An unfinished file is already counted, so finish it first.
                if creating.is_none() && state.files + missing as u64 > self.files_max() {
                    if state.evict(missing) {
                        continue;
                    }
                    return Err(TakeError::Full);
                }
            }
            if let Err((file, source)) = self.create_spare(&mut creating, u64::MAX)
                && (!is_out_of_space(&source) || !self.state.lock().evict(1))
            {
                return Err(TakeError::Io { file, source });
            }
        }
    }

    /// Whether a durable batch or header records the spare as freed.
    pub(super) fn is_recorded_free(&self, spare: &SpareSegment) -> bool {
        self.state.lock().is_recorded_free(spare)
    }

    /// Makes a segment active. Its header, which records `oldest_live`, must already be durable.
    pub(super) fn activate(&self, segment: Segment, end: u64, oldest_live: u64) {
        let mut state = self.state.lock();
        let follows = state.live.back().is_none_or(|last| last.seq + 1 == segment.seq);
        assert!(follows, "live segments are consecutive");
        state.live.push_back(segment);
        state.active_end = end;
        state.recorded_oldest = oldest_live;
    }

    /// Prepares for an append of entries with these indexes; see [`keep_together`].
    pub(super) fn prepare_append(&self, indexes: &IndexRanges) {
        keep_together(&mut self.state.lock().live, indexes);
    }

    /// Records a durable batch in the active segment: its indexes, its end and its `oldest_live`.
    pub(super) fn record_batch(&self, indexes: &IndexRanges, end: u64, oldest_live: u64) {
        let mut state = self.state.lock();
        state.active_end = end;
        state.recorded_oldest = oldest_live;
        let active = state.live.back_mut().expect("batches go into an active segment");
        for (&shard, &(lowest, highest)) in indexes {
            include(&mut active.indexes, shard, lowest);
            include(&mut active.indexes, shard, highest);
        }
    }

    fn files_max(&self) -> u64 {
        self.options.log_bytes_max / self.options.segment_bytes
    }

    /// Removes surplus files after the size limit was lowered, evicting retained segments if
    /// needed. Uncovered or pinned segments are left for a later call.
    fn remove_surplus(&self) -> io::Result<()> {
        loop {
            let surplus = self.state.lock().take_surplus(self.files_max());
            let Some(spare) = surplus else { return Ok(()) };
            // No sync is needed: a file that reappears after a crash is a spare, and is removed
            // again.
            let removed = self.disk.remove(&spare.name);
            let mut state = self.state.lock();
            if let Err(error) = removed {
                state.spares.push(spare);
                return Err(error);
            }
            state.files -= 1;
        }
    }
}

impl PoolState {
    fn is_retained(&self, shard: ShardId, index: LogIndex) -> bool {
        self.retained.get(&shard).is_some_and(|above| index > *above)
    }

    /// Whether a checkpoint covers all records of the segment. This is never true of the active
    /// segment, because `covered_before` never exceeds its sequence number.
    fn is_covered(&self, segment: &Segment) -> bool {
        let mut indexes = segment.indexes.iter();
        segment.seq < self.covered_before
            && indexes.all(|(shard, (_, highest))| {
                self.covered.get(shard).is_some_and(|through| highest <= through)
            })
    }

    fn is_free(&self, segment: &Segment) -> bool {
        let mut indexes = segment.indexes.iter();
        self.is_covered(segment)
            && !indexes.any(|(shard, (_, highest))| self.is_retained(*shard, *highest))
    }

    /// The number of consecutive covered segments at the start of the log.
    fn covered_segments(&self) -> usize {
        self.live.iter().take_while(|segment| self.is_covered(segment)).count()
    }

    /// Frees the oldest segments that are covered and not retained, and returns their number.
    fn free_unneeded(&mut self) -> usize {
        let count = self.live.iter().take_while(|segment| self.is_free(segment)).count();
        self.free(count);
        self.release();
        count
    }

    /// Frees the oldest `count` segments.
    fn free(&mut self, count: usize) {
        if count > 0 {
            let segments = self.live.drain(..count).collect();
            let epoch = std::mem::take(&mut self.epoch);
            self.waiting.push_back(FreedSegments { epoch, segments });
        }
    }

    /// Frees covered segments, even retained ones, until at most `max` are live. Returns false if
    /// more remain.
    fn shrink_live(&mut self, max: usize) -> bool {
        let excess = self.live.len().saturating_sub(max);
        if excess > 0 {
            self.free(self.covered_segments().min(excess));
        }
        self.live.len() <= max
    }

    /// Frees up to `count` covered segments, even retained ones. Returns true if a spare resulted.
    fn evict(&mut self, count: usize) -> bool {
        let (before, free) = (self.spares.len(), self.covered_segments().min(count));
        self.free(free);
        self.release();
        self.spares.len() > before
    }

    fn is_recorded_free(&self, spare: &SpareSegment) -> bool {
        spare.last_seq.is_none_or(|seq| seq < self.recorded_oldest)
    }

    /// Takes out a spare to be removed if there are more than `max` files.
    fn take_surplus(&mut self, max: u64) -> Option<SpareSegment> {
        if self.files <= max || is_planted(Fault::SurplusSegmentsKept) {
            return None;
        }
        self.shrink_live(usize::try_from(max).unwrap_or(usize::MAX));
        self.release();
        let at = self.spares.iter().position(|spare| self.is_recorded_free(spare))?;
        Some(self.spares.swap_remove(at))
    }

    /// Turns waiting segments into spares as long as no pin can reach them.
    fn release(&mut self) {
        while let Some(oldest) = self.waiting.front_mut() {
            // Unlike `strong_count`, `get_mut` also orders the last pin's reads before the reuse.
            if Arc::get_mut(&mut oldest.epoch).is_none() {
                return;
            }
            let segments = self.waiting.pop_front().map_or_else(Vec::new, |w| w.segments);
            self.spares.extend(segments.into_iter().map(|segment| SpareSegment {
                name: segment.name,
                file: segment.file,
                last_seq: Some(segment.seq),
            }));
        }
    }

    fn take(&mut self, count: usize) -> Option<VecDeque<SpareSegment>> {
        self.release();
        if self.spares.len() < count {
            return None;
        }
        self.spares.sort_by_key(|spare| spare.last_seq);
        Some(self.spares.drain(..count).collect())
    }

    fn segment(&self, seq: u64) -> Option<&Segment> {
        let oldest = self.live.front()?.seq;
        if let Some(nth) = seq.checked_sub(oldest) {
            return self.live.get(usize::try_from(nth).ok()?);
        }
        self.waiting.iter().flat_map(|w| &w.segments).find(|segment| segment.seq == seq)
    }
}

/// Ensures that the segments with a shard's older records are freed together. This applies to all
/// records at or above the shard's lowest index in `rewritten`.
///
/// Relocating entries takes several batches, and power may fail between them. Entries without a
/// copy are then still valid. If the originals of the copied entries were freed, recovery would
/// mistake the copies for new entries that supersede the uncopied ones.
pub(super) fn keep_together(live: &mut VecDeque<Segment>, rewritten: &IndexRanges) {
    for (shard, (lowest, _)) in rewritten {
        let highest_of =
            |segment: &Segment| segment.indexes.get(shard).map(|(_, highest)| *highest);
        if live.iter().rev().find_map(highest_of).is_none_or(|newest| newest < *lowest) {
            continue;
        }
        let last = live.iter().filter_map(highest_of).max();
        let ranges = live.iter_mut().filter_map(|segment| segment.indexes.get_mut(shard));
        for (_, highest) in ranges.filter(|(_, highest)| highest >= lowest) {
            *highest = last.unwrap_or(*highest);
        }
    }
}

/// Widens a shard's range of indexes to include `index`.
pub(super) fn include(indexes: &mut IndexRanges, shard: ShardId, index: LogIndex) {
    let (lowest, highest) = indexes.entry(shard).or_insert((index, index));
    *lowest = index.min(*lowest);
    *highest = index.max(*highest);
}

impl fmt::Debug for SegmentPool {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let state = self.state.lock();
        f.debug_struct("SegmentPool")
            .field("live", &state.live.iter().map(|segment| segment.seq).collect::<Vec<_>>())
            .field("waiting", &state.waiting.iter().map(|w| w.segments.len()).sum::<usize>())
            .field("spares", &state.spares.len())
            .field("files", &state.files)
            .finish_non_exhaustive()
    }
}

impl fmt::Debug for LogPin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("LogPin")
    }
}
