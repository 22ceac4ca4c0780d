//! Keeps applied entries in free disk space, for members that the log no longer reaches.
//!
//! A *backlog* is a cache of one replica's consecutive entries. It may lose its oldest files at any
//! time, and a member that needs them then gets a resync. So nothing is synced, the index exists
//! only in memory, and a start deletes the files.
//!
//! - `batch`: the unit of reading, and its encoding.
//! - `files`: the index of one backlog.

mod batch;
mod files;

use std::collections::BTreeMap;
use std::io;
use std::ops::RangeInclusive;
use std::sync::Arc;

use nbd_log::io::{Disk, OpenMode};
use nbd_log::log::{LogPosition, LogReader, SegmentPool};
use nbd_model::LogIndex;
use nbd_model::limits::to_usize;
use parking_lot::Mutex;

pub use self::batch::BacklogEntry;
use self::files::{BacklogFile, FileList};
use crate::limits::BACKLOG_DELETIONS_MAX;
use crate::recovery::EntryLocation;

const BACKLOG_DIR: &str = "backlog";

/// The backlog of one replica. Dropping it releases its files. Only [`Self::save`] and
/// [`Self::read`] do I/O.
#[derive(Debug)]
pub struct Backlog {
    id: u64,
    pool: Arc<BacklogPool>,
    log: LogReader,
}

/// The backlogs of a node, which share one limit.
#[derive(Debug)]
pub(crate) struct BacklogPool {
    disk: Arc<dyn Disk>,
    segments: Arc<SegmentPool>,
    /// A leaf lock that is never held during I/O.
    state: Mutex<PoolState>,
}

#[derive(Debug, Default)]
struct PoolState {
    backlogs: BTreeMap<u64, FileList>,
    /// Files that wait for their deletion.
    released: Vec<BacklogFile>,
    /// The bytes that all backlogs may have now.
    limit: u64,
    /// The last number that a backlog or a file has got.
    last_number: u64,
}

impl Backlog {
    pub(crate) fn new(pool: Arc<BacklogPool>, log: LogReader) -> Self {
        let id = pool.state.lock().next_number();
        Self { id, pool, log }
    }

    /// The first and the last entry, or `None` if the backlog is empty.
    #[must_use]
    pub fn span(&self) -> Option<RangeInclusive<LogIndex>> {
        self.pool.state.lock().files(self.id).span()
    }

    /// The size of the entries above `index`, rounded up to whole batches.
    #[must_use]
    pub fn bytes_above(&self, index: LogIndex) -> u64 {
        self.pool.state.lock().files(self.id).bytes_above(index)
    }

    /// The highest entry that was deleted for lack of space.
    #[must_use]
    pub fn evicted(&self) -> LogIndex {
        self.pool.state.lock().files(self.id).evicted
    }

    /// Whether the node has space for backlogs.
    #[must_use]
    pub fn is_available(&self) -> bool {
        self.pool.state.lock().limit > 0
    }

    /// The size that this backlog can reach beside the node's other ones.
    #[must_use]
    pub fn capacity(&self) -> u64 {
        let mut state = self.pool.state.lock();
        let own = state.files(self.id).bytes();
        state.limit.saturating_sub(state.live_bytes() - own)
    }

    /// The bytes that all shards have added to the node's log since `position`.
    #[must_use]
    pub fn log_bytes_since(&self, position: LogPosition) -> u64 {
        self.pool.segments.next_position().0.saturating_sub(position.0)
    }

    /// Releases the files that have no entry above `index`.
    pub fn release_through(&self, index: LogIndex) {
        self.pool.state.lock().release_through(self.id, index);
    }

    /// Copies consecutive, applied entries from the log. Unless they follow the backlog's last
    /// entry, they replace its content. **Blocks.**
    ///
    /// # Errors
    /// The log has lost one of the entries, or the disk fails. The backlog is empty then.
    pub fn save(&self, entries: &[EntryLocation]) -> io::Result<()> {
        let saved = self.append(entries);
        if saved.is_err() {
            self.release_through(LogIndex(u64::MAX));
        }
        self.pool.shrink();
        saved
    }

    fn append(&self, entries: &[EntryLocation]) -> io::Result<()> {
        let Some(first) = entries.first().map(|entry| entry.index) else { return Ok(()) };
        let (bytes, batches) = batch::encode(&self.log, entries).map_err(io::Error::other)?;
        if self.span().is_some_and(|span| span.end().next() != first) {
            self.release_through(LogIndex(u64::MAX));
        }
        let (number, offset) = {
            let mut state = self.pool.state.lock();
            let end = state.files(self.id).end_below(self.pool.segments.segment_bytes());
            end.unwrap_or_else(|| (state.next_number(), 0))
        };
        let disk = &self.pool.disk;
        disk.create_dir(BACKLOG_DIR)?;
        let file = disk.open(&file_name(number), OpenMode::CreateOrOpen)?;
        // A write through the page cache would later delay the log's flushes in one burst.
        let written = file.write_many_at(&[(offset, &bytes[..])]);
        let is_listed = written.is_ok()
            && self.pool.state.lock().files(self.id).extend((number, offset), first, batches);
        if !is_listed {
            delete(&**disk, &file_name(number));
        }
        written
    }

    /// Reads the entries from `first` to the end of their batch. Returns none if the backlog lacks
    /// that entry. **Blocks.**
    ///
    /// # Errors
    /// The batch is damaged, or the disk fails.
    pub fn read(&self, first: LogIndex) -> io::Result<Vec<BacklogEntry>> {
        let found = self.pool.state.lock().files(self.id).locate(first);
        let Some((number, offset, batch)) = found else { return Ok(Vec::new()) };
        let file = self.pool.disk.open(&file_name(number), OpenMode::Existing)?;
        let mut bytes = vec![0; to_usize(batch.stored_bytes())];
        file.read_exact_at(&mut bytes, offset)?;
        let mut entries = batch.decode(&bytes.into()).ok_or_else(|| {
            io::Error::other(format!("{} is damaged at byte {offset}", file_name(number)))
        })?;
        entries.retain(|entry| entry.index >= first);
        Ok(entries)
    }
}

impl Drop for Backlog {
    fn drop(&mut self) {
        self.release_through(LogIndex(u64::MAX));
        self.pool.state.lock().backlogs.remove(&self.id);
    }
}

impl BacklogPool {
    pub(crate) fn new(disk: Arc<dyn Disk>, segments: Arc<SegmentPool>) -> Self {
        Self { disk, segments, state: Mutex::default() }
    }

    /// The size of all files, including the released ones.
    pub(crate) fn bytes(&self) -> u64 {
        self.state.lock().bytes()
    }

    /// Sets the limit, and deletes what exceeds it. Less than one file is of no use. **Blocks.**
    pub(crate) fn limit_to(&self, bytes: u64) {
        self.state.lock().limit = if bytes < self.segments.segment_bytes() { 0 } else { bytes };
        self.shrink();
    }

    /// Deletes some released files, and as many as the limit requires.
    fn shrink(&self) {
        let mut deleted = 0;
        loop {
            let next = self.state.lock().next_deletion(deleted < BACKLOG_DELETIONS_MAX);
            let Some(file) = next else { return };
            delete(&*self.disk, &file_name(file.number));
            deleted += 1;
        }
    }
}

impl PoolState {
    const fn next_number(&mut self) -> u64 {
        self.last_number += 1;
        self.last_number
    }

    fn files(&mut self, id: u64) -> &mut FileList {
        self.backlogs.entry(id).or_default()
    }

    fn live_bytes(&self) -> u64 {
        self.backlogs.values().map(FileList::bytes).sum()
    }

    fn bytes(&self) -> u64 {
        self.live_bytes() + self.released.iter().map(|file| file.bytes).sum::<u64>()
    }

    fn release_through(&mut self, id: u64, index: LogIndex) {
        while let Some(file) = self.files(id).pop_through(index) {
            self.released.push(file);
        }
    }

    /// Takes a released file. Above the limit, the largest backlog also loses its oldest file.
    fn next_deletion(&mut self, has_time: bool) -> Option<BacklogFile> {
        if self.bytes() <= self.limit {
            return self.released.pop_if(|_| has_time);
        }
        self.released.pop().or_else(|| {
            let largest = self.backlogs.values_mut().max_by_key(|files| files.bytes())?;
            largest.evict()
        })
    }
}

/// Deletes the files of an earlier process.
pub(crate) fn delete_leftovers(disk: &dyn Disk) {
    // Most nodes have never needed the directory.
    let names = disk.list(BACKLOG_DIR).unwrap_or_default();
    for number in names.iter().filter_map(|name| name.parse::<u64>().ok()) {
        delete(disk, &file_name(number));
    }
}

fn delete(disk: &dyn Disk, file: &str) {
    if let Err(error) = disk.remove(file)
        && error.kind() != io::ErrorKind::NotFound
    {
        tracing::warn!(file, %error, "cannot delete a backlog file: the next start tries again");
    }
}

fn file_name(number: u64) -> String {
    format!("{BACKLOG_DIR}/{number}")
}
