use std::fmt::Debug;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use nbd_planted::{Fault, is_planted};

use crate::limits::BLOCK_BYTES;

/// Whether [`Disk::open`] expects an existing file or creates one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OpenMode {
    /// Fails with `NotFound` if the file does not exist.
    Existing,
    /// Opens an existing file without truncating it, or creates an empty file.
    CreateOrOpen,
    /// Fails with `AlreadyExists` if the file exists.
    CreateNew,
}

/// One node's data directory.
pub trait Disk: Send + Sync + Debug + 'static {
    /// Opens a file for reading and writing.
    fn open(&self, name: &str, mode: OpenMode) -> io::Result<Arc<dyn DiskFile>>;

    /// Whether a file or directory with this name exists.
    fn exists(&self, name: &str) -> io::Result<bool>;

    /// Lists the direct children of `dir`, sorted and without the directory prefix.
    fn list(&self, dir: &str) -> io::Result<Vec<String>>;

    /// Creates a directory unless it exists. The directory is durable once its parent is synced.
    fn create_dir(&self, dir: &str) -> io::Result<()>;

    /// Renames a file within its directory, replacing any file named `to`.
    fn rename(&self, from: &str, to: &str) -> io::Result<()>;

    /// Unlinks a file. Open handles remain valid.
    fn remove(&self, name: &str) -> io::Result<()>;

    /// Makes the directory entries of `dir` durable.
    fn sync_dir(&self, dir: &str) -> io::Result<()>;

    /// Bytes that an unprivileged writer can still use.
    fn space_available(&self) -> io::Result<u64>;

    /// The size of the file system in bytes, or 0 if it is unknown.
    fn space_total(&self) -> io::Result<u64> {
        Ok(0)
    }

    /// The greatest length that the file can have. On ext4, this is 16 TiB.
    fn file_bytes_max(&self, _name: &str) -> io::Result<u64> {
        Ok(u64::MAX)
    }

    /// What tells the file from its copies. `None` if the disk does not record it.
    fn birth(&self, _name: &str) -> io::Result<Option<FileBirth>> {
        Ok(None)
    }

    /// Reads some stored block of the file past all caches, so that the caller can time the disk.
    fn probe_read(&self, _name: &str) -> io::Result<()> {
        Ok(())
    }

    /// Takes an exclusive lock on the file without waiting, or fails with `WouldBlock`. The lock is
    /// held until the guard is dropped or the process exits.
    fn lock(&self, name: &str) -> io::Result<Box<dyn DiskLock>>;

    /// The full path, for messages only.
    fn path(&self, name: &str) -> PathBuf;
}

/// The properties of a file that change when it is copied, but not when it is written or renamed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FileBirth {
    /// The number of the inode.
    pub inode: u64,
    /// Nanoseconds since the Unix epoch, or 0 if the file system records no birth times.
    pub time: u128,
}

/// An open file. All offsets and lengths are in bytes; all methods may be called from any thread.
#[expect(clippy::len_without_is_empty, reason = "no caller checks for an empty file")]
pub trait DiskFile: Send + Sync + Debug {
    /// The file's length.
    fn len(&self) -> io::Result<u64>;

    /// The disk space that the file occupies. A file with holes occupies less than its length.
    fn allocated_bytes(&self) -> io::Result<u64> {
        self.len()
    }

    /// Fills `buf` from `offset`; may block. Fails with `UnexpectedEof` if the file is too short.
    fn read_exact_at(&self, buf: &mut [u8], offset: u64) -> io::Result<()>;

    /// Fills `buf` from `offset` without blocking. Returns `Ok(true)` only for a complete read.
    /// Returns `Ok(false)` if the read would block or non-blocking reads are unsupported; the
    /// contents of `buf` are then unspecified.
    fn try_read_cached_at(&self, buf: &mut [u8], offset: u64) -> io::Result<bool>;

    /// Starts to load the range into the page cache, so that the disk gets several reads at once.
    fn prefetch(&self, _offset: u64, _len: u64) {}

    /// Evicts the range from the page cache, so that the next read goes to the disk.
    ///
    /// Use this after a checksum mismatch, because the copy on disk may be intact. Dirty pages stay
    /// cached. Eviction is best effort: the next read may return the same bytes.
    fn evict_cached(&self, offset: u64, len: u64);

    /// Writes `buf` to stable storage. Panics unless the buffer's address, its length and `offset`
    /// are multiples of [`BLOCK_BYTES`] (see [`super::AlignedBuf`]).
    ///
    /// After an error, any subset of the blocks may have been written. Never retry: the kernel may
    /// have dropped the data and cleared the error. A full disk ([`is_out_of_space`]) is the
    /// exception: the caller may repeat the whole write.
    fn write_durable_at(&self, buf: &[u8], offset: u64) -> io::Result<()>;

    /// Writes each buffer at its offset, concurrently and in any order. The ranges must not
    /// overlap, and must be aligned as for [`DiskFile::write_durable_at`]. Not durable before
    /// [`DiskFile::sync`].
    fn write_many_at(&self, writes: &[(u64, &[u8])]) -> io::Result<()>;

    /// Like [`DiskFile::write_many_at`], but submits many writes with each system call.
    /// For small writes, this takes far less CPU time.
    ///
    /// Returns `false` if the file cannot do this now, or the disk is full. Any subset of the
    /// blocks may then have been written, and the caller must repeat all writes in another way.
    fn try_write_queued_at(&self, _writes: &[(u64, &[u8])]) -> io::Result<bool> {
        Ok(false)
    }

    /// Waits until no queued write to this file is in flight. Call this before recovery, because
    /// such writes can outlive a killed process.
    fn wait_for_queued_writes(&self) -> io::Result<()> {
        Ok(())
    }

    /// Writes through the page cache, at any alignment. Not durable before [`DiskFile::sync`].
    fn write_at(&self, buf: &[u8], offset: u64) -> io::Result<()>;

    /// Truncates the file to `len`, or extends it with a hole.
    fn set_len(&self, len: u64) -> io::Result<()>;

    /// Allocates disk space for the range and extends the file to cover it. A full disk then fails
    /// this call (`StorageFull`) instead of a later write.
    fn allocate(&self, offset: u64, len: u64) -> io::Result<()>;

    /// Returns the range's space to the file system. The file keeps its length, and the range reads
    /// as zeroes. Returns `Ok(false)` and changes nothing if the file system cannot punch holes.
    fn punch_hole(&self, offset: u64, len: u64) -> io::Result<bool>;

    /// Makes all writes to this file durable, including those through other handles.
    ///
    /// Never retry a failed sync: the unsynced contents are unknown afterwards. If the disk was
    /// full ([`is_out_of_space`]), the caller may repeat all unsynced writes.
    fn sync(&self) -> io::Result<()>;
}

/// A guard that releases its lock when dropped.
pub trait DiskLock: Send + Sync + Debug {}

/// Whether a read failed because of bad sectors (EIO). The rest of the file is still usable, and
/// rewriting the sectors makes them readable. Never apply this to a failed write or sync, which
/// leaves the disk contents unknown.
#[must_use]
pub fn is_unreadable(error: &io::Error) -> bool {
    rustix::io::Errno::from_io_error(error) == Some(rustix::io::Errno::IO)
        && !is_planted(Fault::BadSectorIsFatal)
}

/// Whether an operation failed because the disk is full, or the file cannot be longer. Even an
/// overwrite can fail this way, because copy-on-write file systems need new space for it.
#[must_use]
pub fn is_out_of_space(error: &io::Error) -> bool {
    use io::ErrorKind::{FileTooLarge, QuotaExceeded, StorageFull};
    matches!(error.kind(), StorageFull | QuotaExceeded | FileTooLarge)
}

/// Panics unless a write is aligned for direct I/O. An unaligned buffer is a bug in the caller.
pub(super) fn assert_aligned(buf: &[u8], offset: u64) {
    assert!(
        (buf.as_ptr() as usize).is_multiple_of(BLOCK_BYTES)
            && buf.len().is_multiple_of(BLOCK_BYTES)
            && offset.is_multiple_of(BLOCK_BYTES as u64),
        "unaligned direct write: {} bytes at offset {offset}",
        buf.len(),
    );
}

/// Panics unless `name` has only the allowed characters and stays inside the data directory.
pub(super) fn assert_name(name: &str) {
    let allowed = |b: u8| b.is_ascii_lowercase() || b.is_ascii_digit() || b"./-".contains(&b);
    assert!(
        name.bytes().all(allowed) && !name.starts_with('/') && !name.split('/').any(|p| p == ".."),
        "{name:?} is not a valid name inside a data directory",
    );
}
