//! Copies between two endpoints in concurrent pieces of 1 MiB. Zeroes are sent as ranges, without
//! data.
//!
//! Pieces finish in any order. The journal records the offset of the first unfinished piece, after
//! the target has been synced.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use anyhow::{Context as _, Result};
use bytes::Bytes;
use nbd_client::content::{checksum, is_zero, resize};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task::{JoinHandle, JoinSet};

use super::endpoint::{Endpoint, Region};
use super::journal::{Journal, JournalRecord, Sample};
use super::progress::Progress;

/// Maximum size of a data piece. The server would split larger writes at these boundaries.
pub(super) const PIECE: u64 = 1 << 20;

/// The budget for in-flight data, in bytes.
pub(super) const IN_FLIGHT: usize = 16 << 20;

/// Maximum size of a zero piece, so that the journal advances and interrupts are handled promptly.
const ZERO_PIECE: u64 = 1 << 30;

/// The share of the in-flight budget that a zero piece takes.
const ZERO_COST: u32 = 64 << 10;

/// Granularity of zero detection within data. Equals the chunk size of a volume.
const ZERO_GRAIN: usize = 64 << 10;

/// How often the journal is saved.
const JOURNAL_INTERVAL: Duration = Duration::from_secs(1);

/// The journal samples one in this many pieces, plus the first data piece of each run. Zero pieces
/// are never sampled, because they would also match a recreated volume.
const SAMPLE_EVERY: u64 = 16;

/// The state that all tasks of a copy share.
#[derive(Debug)]
pub(super) struct CopyState {
    pub(super) target: Endpoint,
    pub(super) progress: Arc<Progress>,
    /// Checksums of all copied pieces, by offset. Only collected for `--verify`.
    pub(super) sums: Option<Mutex<BTreeMap<u64, Checksum>>>,
    samples: Mutex<Vec<Sample>>,
    /// The offset of this run's first data piece, which is always sampled. A sample enters the
    /// journal only after all earlier pieces have finished.
    first_data: OnceLock<u64>,
    budget: Arc<Semaphore>,
    /// Data for the end of the target. It is written last because it overwrites the claim, the
    /// marker that excludes other imports.
    end: Option<DeferredTail>,
    /// A pool of buffers, because a new buffer costs one page fault per page.
    buffers: Mutex<Vec<Vec<u8>>>,
}

/// Buffered data for the end of the target.
#[derive(Debug)]
struct DeferredTail {
    at: u64,
    content: Mutex<Vec<u8>>,
}

/// The length and checksum of a written range.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Checksum {
    pub(super) len: u64,
    /// XXH3 of the bytes, or `None` for zeroes.
    pub(super) sum: Option<u64>,
}

/// A range that one task copies.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Piece {
    pub(super) offset: u64,
    pub(super) len: u64,
    pub(super) zero: bool,
}

impl Piece {
    fn cost(&self) -> u32 {
        if self.zero { ZERO_COST } else { u32::try_from(self.len).unwrap_or(u32::MAX) }
    }
}

/// Splits a source into pieces.
#[derive(Debug)]
pub(super) struct Planner {
    source: Endpoint,
    at: u64,
    /// The offset at which to stop. Bytes past the end of the source count as zeroes.
    end: u64,
    /// Regions that the source has already reported. The first one starts at `at`.
    pending: VecDeque<Region>,
}

impl Planner {
    pub(super) fn new(source: Endpoint, from: u64, end: u64) -> Self {
        Self { source, at: from, end, pending: VecDeque::new() }
    }

    /// Splits one region whose kind is known, without asking the source.
    pub(super) fn of_region(source: Endpoint, from: u64, region: Region) -> Self {
        Self { source, at: from, end: from + region.len, pending: [region].into() }
    }

    pub(super) async fn next(&mut self) -> Result<Option<Piece>> {
        if self.at >= self.end {
            return Ok(None);
        }
        if self.pending.is_empty() {
            let size = self.source.size().min(self.end);
            if self.at < size {
                self.pending.extend(self.source.regions(self.at, size - self.at).await?);
            } else {
                self.pending.push_back(Region { len: self.end - self.at, zero: true });
            }
        }
        let mut next = self.pending.pop_front().context("the source reported no extents")?;
        while let Some(more) = self.pending.pop_front_if(|more| more.zero == next.zero) {
            next.len += more.len;
        }
        let offset = self.at;
        let len = match next.zero {
            true => next.len.min(ZERO_PIECE),
            // Align pieces to the boundaries at which the server splits writes.
            false => next.len.min(PIECE - offset % PIECE),
        };
        if len < next.len {
            self.pending.push_front(Region { len: next.len - len, zero: next.zero });
        }
        self.at += len;
        Ok(Some(Piece { offset, len, zero: next.zero }))
    }
}

/// Tracks the offset below which all pieces have finished.
#[derive(Debug)]
pub(super) struct Watermark {
    done: u64,
    beyond: BTreeMap<u64, u64>,
}

impl Watermark {
    pub(super) fn new(done: u64) -> Self {
        Self { done, beyond: BTreeMap::new() }
    }

    pub(super) fn finish(&mut self, piece: &Piece) {
        self.beyond.insert(piece.offset, piece.len);
        while let Some(len) = self.beyond.remove(&self.done) {
            self.done += len;
        }
    }
}

impl CopyState {
    pub(super) fn new(target: Endpoint, progress: Arc<Progress>, verify: bool) -> Self {
        Self {
            target,
            progress,
            sums: verify.then(Mutex::default),
            samples: Mutex::default(),
            first_data: OnceLock::new(),
            budget: Arc::new(Semaphore::new(IN_FLIGHT)),
            end: None,
            buffers: Mutex::default(),
        }
    }

    /// Buffers all writes from offset `at` on, until [`write_end`](Self::write_end).
    pub(super) fn hold_back(mut self, at: u64) -> Result<Self> {
        let content = vec![0; usize::try_from(self.target.size() - at)?];
        self.end = Some(DeferredTail { at, content: Mutex::new(content) });
        Ok(self)
    }

    /// Writes the buffered end of the target, and syncs.
    pub(super) async fn write_end(&self) -> Result<()> {
        let Some(DeferredTail { at, content }) = &self.end else { return Ok(()) };
        let content = std::mem::take(&mut *lock(content));
        if is_zero(&content) {
            self.target.zero(*at, content.len() as u64).await?;
        } else {
            self.target.write(*at, content.into()).await?;
        }
        self.target.sync().await
    }

    /// Returns how many bytes of a range lie before the deferred tail and can be written now.
    /// `keep` receives a slice of the tail's buffer, and must fill it with the remaining bytes.
    fn split(&self, offset: u64, len: u64, keep: impl FnOnce(&mut [u8])) -> Result<u64> {
        let Some(DeferredTail { at, content }) = &self.end else { return Ok(len) };
        let now = at.saturating_sub(offset).min(len);
        if now < len {
            let from = usize::try_from(offset + now - at)?;
            let to = from + usize::try_from(len - now)?;
            keep(lock(content).get_mut(from..to).context("write past the end of the target")?);
        }
        Ok(now)
    }

    async fn put(&self, offset: u64, mut data: Bytes) -> Result<()> {
        let now = self.split(offset, data.len() as u64, |end| {
            end.copy_from_slice(&data[data.len() - end.len()..]);
        })?;
        data.truncate(usize::try_from(now)?);
        if data.is_empty() { Ok(()) } else { self.target.write(offset, data).await }
    }

    async fn put_zeroes(&self, offset: u64, len: u64) -> Result<()> {
        let now = self.split(offset, len, |end| end.fill(0))?;
        if now == 0 { Ok(()) } else { self.target.zero(offset, now).await }
    }

    /// Waits until `cost` bytes of the in-flight budget are free.
    pub(super) async fn reserve(&self, cost: u32) -> OwnedSemaphorePermit {
        let budget = Arc::clone(&self.budget);
        budget.acquire_many_owned(cost).await.expect("the budget is never closed")
    }

    pub(super) fn buffer(&self, len: u64) -> Vec<u8> {
        let mut buffer = lock(&self.buffers).pop().unwrap_or_default();
        resize(&mut buffer, usize::try_from(len).expect("pieces are small"));
        buffer
    }

    pub(super) fn recycle(&self, data: Vec<u8>) {
        let mut buffers = lock(&self.buffers);
        if buffers.len() < IN_FLIGHT >> 20 {
            buffers.push(data);
        }
    }

    async fn copy(
        self: Arc<Self>,
        source: Endpoint,
        piece: Piece,
        _budget: OwnedSemaphorePermit,
    ) -> Result<Piece> {
        if piece.zero {
            self.write_zeroes(piece.offset, piece.len).await?;
        } else {
            let buffer = self.buffer(piece.len);
            let data = source.read(piece.offset, buffer).await?;
            self.write(piece.offset, data).await?;
        }
        self.progress.advance(piece.len);
        Ok(piece)
    }

    pub(super) async fn write_zeroes(&self, offset: u64, len: u64) -> Result<()> {
        self.put_zeroes(offset, len).await?;
        if let Some(sums) = &self.sums {
            lock(sums).insert(offset, Checksum { len, sum: None });
        }
        Ok(())
    }

    /// Writes a data piece. Runs of zeroes are sent as ranges.
    pub(super) async fn write(&self, offset: u64, data: Vec<u8>) -> Result<()> {
        let len = data.len() as u64;
        let runs = runs(&data);
        let sample = runs.iter().any(|(_, zero)| !zero)
            && self.end.as_ref().is_none_or(|end| offset + len <= end.at)
            && (self.first_data.get() == Some(&offset)
                || (offset / PIECE).is_multiple_of(SAMPLE_EVERY));
        if sample || self.sums.is_some() {
            let sum = checksum(&data);
            if sample {
                lock(&self.samples).push(Sample { offset, len, sum });
            }
            if let Some(sums) = &self.sums {
                lock(sums).insert(offset, Checksum { len, sum: Some(sum) });
            }
        }
        let data = Bytes::from(data);
        let mut at = 0;
        for (len, zero) in runs {
            let offset = offset + at as u64;
            if zero {
                self.put_zeroes(offset, len as u64).await?;
            } else {
                self.put(offset, data.slice(at..at + len)).await?;
                self.progress.add_transferred(len as u64);
            }
            at += len;
        }
        self.recycle(data.into());
        Ok(())
    }
}

/// Splits `data` at multiples of [`ZERO_GRAIN`] into runs of `(length, is_zero)`.
fn runs(data: &[u8]) -> Vec<(usize, bool)> {
    let mut runs: Vec<(usize, bool)> = Vec::new();
    for grain in data.chunks(ZERO_GRAIN) {
        let zero = is_zero(grain);
        match runs.last_mut() {
            Some((len, of_zeroes)) if *of_zeroes == zero => *len += grain.len(),
            _ => runs.push((grain.len(), zero)),
        }
    }
    runs
}

/// Copies `source` from `record.done` to the end of the target.
pub(super) async fn run(
    copy_state: &Arc<CopyState>,
    source: &Endpoint,
    journal: &Arc<Journal>,
    record: JournalRecord,
) -> Result<()> {
    let end = copy_state.target.size();
    let mut planner = Planner::new(source.clone(), record.done, end);
    let mut watermark = Watermark::new(record.done);
    copy_state.progress.begin(end, record.done);
    let mut writer = JournalWriter { copy_state, journal, record: Some(record), writing: None };
    // Dropping the set aborts its tasks.
    let mut tasks: JoinSet<Result<Piece>> = JoinSet::new();
    let mut ticks = tokio::time::interval(JOURNAL_INTERVAL);
    ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    while let Some(piece) = planner.next().await? {
        if !piece.zero {
            copy_state.first_data.get_or_init(|| piece.offset);
        }
        let permit = loop {
            tokio::select! {
                permit = copy_state.reserve(piece.cost()) => break permit,
                Some(result) = tasks.join_next() => watermark.finish(&result.context("copy")??),
                _ = ticks.tick() => writer.save(watermark.done).await?,
            }
        };
        // Collect finished tasks here too. The loop above may skip them while the budget has space.
        while let Some(result) = tasks.try_join_next() {
            watermark.finish(&result.context("copy")??);
        }
        tasks.spawn(Arc::clone(copy_state).copy(source.clone(), piece, permit));
    }
    loop {
        tokio::select! {
            result = tasks.join_next() => match result {
                Some(result) => watermark.finish(&result.context("copy")??),
                None => break,
            },
            _ = ticks.tick() => writer.save(watermark.done).await?,
        }
    }
    debug_assert_eq!(watermark.done, end, "all pieces must have finished");
    writer.close(watermark.done).await
}

/// Copies single ranges, without a journal. Dropping it aborts the pieces in flight.
pub(super) struct RangeCopy {
    copy_state: Arc<CopyState>,
    tasks: JoinSet<Result<Piece>>,
}

impl RangeCopy {
    pub(super) fn new(target: Endpoint, progress: Arc<Progress>) -> Self {
        Self {
            copy_state: Arc::new(CopyState::new(target, progress, false)),
            tasks: JoinSet::new(),
        }
    }

    /// Starts one piece, which must not overlap an earlier one.
    pub(super) async fn start(&mut self, source: &Endpoint, piece: Piece) -> Result<()> {
        let permit = self.copy_state.reserve(piece.cost()).await;
        while let Some(result) = self.tasks.try_join_next() {
            result.context("copy")??;
        }
        // No journal takes the samples away.
        lock(&self.copy_state.samples).clear();
        self.tasks.spawn(Arc::clone(&self.copy_state).copy(source.clone(), piece, permit));
        Ok(())
    }

    /// Waits for all started pieces, and syncs the target.
    pub(super) async fn finish(&mut self) -> Result<()> {
        while let Some(result) = self.tasks.join_next().await {
            result.context("copy")??;
        }
        self.copy_state.target.sync().await
    }
}

/// Copies all of `source` to `target`, without a journal.
pub(super) async fn copy_all(
    source: &Endpoint,
    target: &Endpoint,
    progress: &Arc<Progress>,
) -> Result<()> {
    let mut copy = RangeCopy::new(target.clone(), Arc::clone(progress));
    progress.begin(target.size(), 0);
    let mut planner = Planner::new(source.clone(), 0, target.size());
    while let Some(piece) = planner.next().await? {
        copy.start(source, piece).await?;
    }
    copy.finish().await
}

/// Saves the journal in the background.
struct JournalWriter<'a> {
    copy_state: &'a Arc<CopyState>,
    journal: &'a Arc<Journal>,
    /// `None` while the background task owns the record.
    record: Option<JournalRecord>,
    writing: Option<JoinHandle<Result<JournalRecord>>>,
}

impl JournalWriter<'_> {
    /// Starts saving `done` as the progress, unless the previous save is still running.
    async fn save(&mut self, done: u64) -> Result<()> {
        if self.writing.as_ref().is_some_and(|writing| !writing.is_finished()) {
            return Ok(());
        }
        let record = self.written().await?;
        if record.done == done {
            self.record = Some(record);
        } else {
            let entry =
                write_entry(Arc::clone(self.copy_state), Arc::clone(self.journal), record, done);
            self.writing = Some(tokio::spawn(entry));
        }
        Ok(())
    }

    /// Saves the final progress.
    async fn close(mut self, done: u64) -> Result<()> {
        let record = self.written().await?;
        let (copy_state, journal) = (Arc::clone(self.copy_state), Arc::clone(self.journal));
        write_entry(copy_state, journal, record, done).await.map(drop)
    }

    /// Waits for a running save, and takes the record.
    async fn written(&mut self) -> Result<JournalRecord> {
        if let Some(writing) = self.writing.take() {
            return writing.await.context("write the journal")?;
        }
        self.record.take().context("the journal record is missing")
    }
}

async fn write_entry(
    copy_state: Arc<CopyState>,
    journal: Arc<Journal>,
    mut record: JournalRecord,
    done: u64,
) -> Result<JournalRecord> {
    copy_state.target.sync().await?;
    let entries: Vec<Sample> = {
        let mut samples = lock(&copy_state.samples);
        let behind = |sample: &Sample| sample.offset + sample.len > done;
        let (later, now) = std::mem::take(&mut *samples).into_iter().partition(behind);
        *samples = later;
        now
    };
    record.add(entries);
    record.done = done;
    let stored =
        nbd_service::workers::spawn_blocking(move || journal.store(&record).map(|()| record));
    stored.await.context("write the journal")?
}

pub(super) fn lock<T>(mutex: &Mutex<T>) -> std::sync::MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(std::sync::PoisonError::into_inner)
}

#[cfg(test)]
mod tests;
