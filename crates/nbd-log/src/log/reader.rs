//! Reads entry data by position.

use std::sync::Arc;

use bytes::Bytes;
use nbd_model::checksum::crc32c;

use super::cache::EntryCache;
use super::error::LogReadError;
use super::pool::{FileLocation, LogPin, SegmentPool};
use super::record::LogPosition;

/// Reads entry data from the cache or the segment files. Clones are cheap and work on any thread.
#[derive(Debug, Clone)]
pub struct LogReader {
    pool: Arc<SegmentPool>,
    cache: Arc<EntryCache>,
}

impl LogReader {
    pub(super) const fn new(pool: Arc<SegmentPool>, cache: Arc<EntryCache>) -> Self {
        Self { pool, cache }
    }

    /// Keeps all currently live segments readable until the pin and its clones are dropped.
    #[must_use]
    pub fn pin(&self) -> LogPin {
        self.pool.pin()
    }

    /// Returns the bytes without copying, if their entry is still cached.
    #[must_use]
    pub fn cached(&self, position: LogPosition, len: usize) -> Option<Bytes> {
        self.cache.get(position, len)
    }

    /// Fills `buf` from `position`; may block on the disk. The caller must verify the checksum.
    pub fn read(&self, position: LogPosition, buf: &mut [u8]) -> Result<(), LogReadError> {
        if self.copy_cached(position, buf) {
            return Ok(());
        }
        let location = self.pool.locate(position, buf.len())?;
        location.file.read_exact_at(buf, location.offset).map_err(|e| io_error(&location, e))?;
        self.recheck(position, buf.len())
    }

    /// Like [`LogReader::read`], but bypasses all caches. Use this after a checksum mismatch,
    /// because the copy on disk may be intact.
    pub fn read_uncached(&self, position: LogPosition, buf: &mut [u8]) -> Result<(), LogReadError> {
        let location = self.pool.locate(position, buf.len())?;
        location.file.evict_cached(location.offset, buf.len() as u64);
        location.file.read_exact_at(buf, location.offset).map_err(|e| io_error(&location, e))?;
        self.recheck(position, buf.len())
    }

    /// Like [`LogReader::read`], but verifies `crc`. After a mismatch, reads once more from disk.
    ///
    /// # Errors
    /// The errors of [`LogReader::read`], and [`LogReadError::Damaged`].
    pub fn read_checked(
        &self,
        position: LogPosition,
        buf: &mut [u8],
        crc: u32,
    ) -> Result<(), LogReadError> {
        self.read(position, buf)?;
        if crc32c(buf) == crc {
            return Ok(());
        }
        self.read_uncached(position, buf)?;
        if crc32c(buf) == crc {
            return Ok(());
        }
        let location = self.pool.locate(position, buf.len())?;
        let (file, offset, len) = (location.name.to_string(), location.offset, buf.len());
        Err(LogReadError::Damaged { file, offset, len })
    }

    /// Fills `buf` from `position` without blocking. Returns `Ok(false)` if the read would block;
    /// the contents of `buf` are then unspecified.
    pub fn try_read(&self, position: LogPosition, buf: &mut [u8]) -> Result<bool, LogReadError> {
        if self.copy_cached(position, buf) {
            return Ok(true);
        }
        let location = self.pool.locate(position, buf.len())?;
        let done = location
            .file
            .try_read_cached_at(buf, location.offset)
            .map_err(|e| io_error(&location, e))?;
        self.recheck(position, buf.len())?;
        Ok(done)
    }

    fn copy_cached(&self, position: LogPosition, buf: &mut [u8]) -> bool {
        match self.cached(position, buf.len()) {
            Some(data) => {
                buf.copy_from_slice(&data);
                true
            }
            None => false,
        }
    }

    /// Detects that an unpinned file was recycled during a read. The pool drops a sequence number
    /// permanently before it reuses the file, so a second lookup fails.
    fn recheck(&self, position: LogPosition, len: usize) -> Result<(), LogReadError> {
        self.pool.locate(position, len).map(|_| ())
    }
}

fn io_error(location: &FileLocation, source: std::io::Error) -> LogReadError {
    LogReadError::Io { file: location.name.to_string(), source }
}
