//! Reads entry data by position.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use nbd_model::checksum::crc32c;
use nbd_model::limits::to_usize;

use super::cache::EntryCache;
use super::error::LogReadError;
use super::pool::{FileLocation, LogPin, SegmentPool};
use super::record::LogPosition;
use super::references::{Extent, Place, checksum};
use super::slots::{DATA_FILE, are_adjacent};
use crate::io::DiskFile;

/// Fills a buffer from an offset of a file. Returns `false` if the read would block.
type ReadFn = fn(&dyn DiskFile, &mut [u8], u64) -> io::Result<bool>;

/// Reads entry data from the cache or the files. Clones are cheap and work on any thread.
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

    /// The position from which entries stay cached while the log grows by `added_bytes`.
    /// `None` if this growth evicts all current entries.
    #[must_use]
    pub fn cache_start_after(&self, added_bytes: u64) -> Option<LogPosition> {
        self.cache.start_after(added_bytes)
    }

    /// Fills `buf` from `position`; may block on the disk. The caller must verify the checksum.
    pub fn read(&self, position: LogPosition, buf: &mut [u8]) -> Result<(), LogReadError> {
        if self.copy_cached(position, buf) {
            return Ok(());
        }
        self.read_files(position, buf, read_blocking).map(|_| ())
    }

    /// Like [`LogReader::read`], but bypasses all caches. Use this after a checksum mismatch,
    /// because the copy on disk may be intact.
    pub fn read_uncached(&self, position: LogPosition, buf: &mut [u8]) -> Result<(), LogReadError> {
        self.read_files(position, buf, read_from_disk).map(|_| ())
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
        // Name the damaged slot, if there is one.
        let extents = self.pool.slots().locate(position, buf.len());
        let damaged = extents.into_iter().find(|extent| {
            let bytes = &buf[to_usize(extent.position - position.0)..][..extent.len];
            matches!(extent.place, Place::DataFile { crc, .. } if crc != crc32c(bytes))
        });
        let Extent { place, len, .. } = damaged.unwrap_or_else(|| in_segment(position, buf.len()));
        let FileLocation { name, offset, .. } = self.locate(place, len)?;
        Err(LogReadError::Damaged { file: name.to_string(), offset, len })
    }

    /// Like [`LogReader::read_checked`] for a whole entry, but may skip the chunks that lie in the
    /// data file. Applying the entry does not need them, and a later read can repair their damage.
    ///
    /// # Errors
    /// As [`LogReader::read_checked`].
    pub fn read_commands(
        &self,
        position: LogPosition,
        buf: &mut [u8],
        crc: u32,
    ) -> Result<(), LogReadError> {
        let mut extents = self.pool.slots().locate(position, buf.len());
        let mut chunks = Vec::new();
        extents.retain(|extent| {
            let Place::DataFile { crc, .. } = extent.place else { return true };
            chunks.push((to_usize(extent.position - position.0), crc));
            false
        });
        if !chunks.is_empty() {
            for read in [read_blocking, read_from_disk] {
                self.read_extents(position, &extents, buf, read)?;
                if checksum(buf, chunks.iter().copied()) == crc {
                    return Ok(());
                }
            }
        }
        self.read_checked(position, buf, crc)
    }

    /// Fills `buf` from `position` without blocking. Returns `Ok(false)` if the read would block;
    /// the contents of `buf` are then unspecified.
    pub fn try_read(&self, position: LogPosition, buf: &mut [u8]) -> Result<bool, LogReadError> {
        if self.copy_cached(position, buf) {
            return Ok(true);
        }
        self.read_files(position, buf, |file, buf, offset| file.try_read_cached_at(buf, offset))
    }

    /// Loads a range of a segment into the page cache; may block on the disk. Ignores errors,
    /// because the later reads of the range report them.
    pub fn prefetch(&self, position: LogPosition, scratch: &mut [u8]) {
        if let Ok(FileLocation { file, offset, .. }) = self.pool.locate(position, scratch.len()) {
            _ = file.read_exact_at(scratch, offset);
        }
    }

    fn read_files(
        &self,
        position: LogPosition,
        buf: &mut [u8],
        read: ReadFn,
    ) -> Result<bool, LogReadError> {
        match &self.pool.slots().locate(position, buf.len())[..] {
            [] => self.read_extents(position, &[in_segment(position, buf.len())], buf, read),
            extents => self.read_extents(position, extents, buf, read),
        }
    }

    /// Reads the extents to their places in `buf`, which begins at `position`.
    fn read_extents(
        &self,
        position: LogPosition,
        extents: &[Extent],
        buf: &mut [u8],
        read: ReadFn,
    ) -> Result<bool, LogReadError> {
        for run in extents.chunk_by(are_adjacent) {
            let len = run.iter().map(|extent| extent.len).sum();
            let out = &mut buf[to_usize(run[0].position - position.0)..][..len];
            let FileLocation { name, file, offset } = self.locate(run[0].place, len)?;
            if !read(&*file, out, offset).map_err(|error| io_error(&name, error))? {
                return Ok(false);
            }
        }
        self.recheck(position, buf.len())?;
        Ok(true)
    }

    fn locate(&self, place: Place, len: usize) -> Result<FileLocation, LogReadError> {
        match place {
            Place::Segment(position) => self.pool.locate(LogPosition(position), len),
            Place::DataFile { offset, .. } => {
                let file = self.pool.slots().file().map_err(|error| io_error(DATA_FILE, error))?;
                Ok(FileLocation { name: DATA_FILE.into(), file: Arc::clone(file), offset })
            }
        }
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
    /// permanently before it reuses the file or its slots, so a second lookup fails.
    fn recheck(&self, position: LogPosition, len: usize) -> Result<(), LogReadError> {
        self.pool.locate(position, len).map(|_| ())
    }
}

/// The extent of bytes in a batch without references.
const fn in_segment(position: LogPosition, len: usize) -> Extent {
    Extent { position: position.0, len, place: Place::Segment(position.0) }
}

fn read_blocking(file: &dyn DiskFile, buf: &mut [u8], offset: u64) -> io::Result<bool> {
    file.read_exact_at(buf, offset).map(|()| true)
}

fn read_from_disk(file: &dyn DiskFile, buf: &mut [u8], offset: u64) -> io::Result<bool> {
    file.evict_cached(offset, buf.len() as u64);
    read_blocking(file, buf, offset)
}

fn io_error(file: &str, source: io::Error) -> LogReadError {
    LogReadError::Io { file: file.to_owned(), source }
}
