use std::fs::{self, DirBuilder, File, OpenOptions, TryLockError};
use std::io::{self, IoSlice, IoSliceMut};
use std::num::NonZeroU64;
use std::os::unix::fs::{DirBuilderExt, FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::thread;
use std::time::UNIX_EPOCH;

use rustix::fs::{Advice, FallocateFlags, OFlags, SeekFrom};
use rustix::io::{Errno, ReadWriteFlags, retry_on_intr};

use super::aligned::AlignedBuf;
use super::cached_reads::{CacheCheck, DiskLoad};
use super::disk::{Disk, DiskFile, DiskLock, FileBirth, OpenMode, assert_aligned, assert_name};
use super::file_system::{FileSystem, file_bytes_max};
use super::queue::WriteQueue;
use crate::limits::{
    BLOCK_BYTES, FOLIO_BYTES_MAX, GATHER_BUFFERS_MAX, GATHER_BYTES_MAX, PARALLEL_WRITES_MIN,
    WRITES_IN_FLIGHT_MAX,
};
use crate::log::slots::DATA_FILE;

/// A data directory on a real file system.
///
/// Durable and batched writes bypass the page cache with `O_DIRECT`; durable writes add
/// `RWF_DSYNC`. Direct writes take half the CPU of buffered writes and cannot stall on write-back.
/// If the file system rejects direct I/O, the whole directory falls back to buffered writes and
/// `fdatasync`. The fallback is logged once.
///
/// `RWF_DSYNC` is trusted only on ext4 and XFS. Elsewhere `fdatasync` follows each durable write.
#[derive(Debug)]
pub struct FileDisk {
    dir: PathBuf,
    direct: Arc<AtomicBool>,
    load: Arc<DiskLoad>,
}

impl FileDisk {
    /// Opens a data directory, and durably creates it if it is missing.
    pub fn open(dir: &Path) -> io::Result<Self> {
        create_dir_durably(dir)?;
        let (direct, load) = (Arc::new(AtomicBool::new(true)), Arc::new(DiskLoad::new()));
        Ok(Self { dir: dir.to_owned(), direct, load })
    }

    /// The greatest size of the data file, if the file system is larger than that.
    pub fn data_limit(&self) -> io::Result<Option<u64>> {
        let (limit, total) = (self.file_bytes_max(DATA_FILE)?, self.space_total()?);
        Ok((limit < total).then_some(limit))
    }

    /// Logs the file system type, which affects the speed and safety of writes, and its limit.
    pub fn log_file_system(&self) -> io::Result<()> {
        let (path, file_system) = (self.dir.display(), FileSystem::of(&File::open(&self.dir)?)?);
        if file_system.honors_dsync() {
            tracing::info!(%path, %file_system, "opened the data directory");
        } else {
            tracing::info!(
                %path, %file_system,
                "opened the data directory: each write needs fdatasync; ext4 and xfs are faster",
            );
        }
        if let Some(bytes_max) = self.data_limit()? {
            tracing::warn!(
                %path, %file_system, bytes_max,
                "the data file cannot grow as large as its file system: to use the rest of the \
                 disk, put the data directory on XFS, and set no `ulimit -f`",
            );
        }
        Ok(())
    }

    /// Like [`FileDisk::open`], but all writes go through the page cache.
    pub fn open_buffered(dir: &Path) -> io::Result<Self> {
        let disk = Self::open(dir)?;
        disk.direct.store(false, Ordering::Relaxed);
        Ok(disk)
    }

    fn resolve(&self, name: &str) -> PathBuf {
        assert_name(name);
        if name.is_empty() { self.dir.clone() } else { self.dir.join(name) }
    }
}

impl Disk for FileDisk {
    fn open(&self, name: &str, mode: OpenMode) -> io::Result<Arc<dyn DiskFile>> {
        let path = self.resolve(name);
        let mut options = OpenOptions::new();
        // The directory may be open to all users, as a mount point usually is.
        options.read(true).write(true).mode(0o600);
        match mode {
            OpenMode::Existing => {}
            OpenMode::CreateOrOpen => _ = options.create(true).truncate(false),
            OpenMode::CreateNew => _ = options.create_new(true),
        }
        let cached = options.open(&path)?;
        // Check each file, because another file system may be mounted below the directory.
        let file_system = FileSystem::of(&cached)?;
        let queue = file_system.has_async_writes().then(WriteQueue::new);
        Ok(Arc::new(OpenFile {
            path,
            cache_check: OnceLock::new(),
            load: Arc::clone(&self.load),
            cached,
            honors_dsync: file_system.honors_dsync(),
            queue,
            direct: OnceLock::new(),
            direct_allowed: Arc::clone(&self.direct),
        }))
    }

    fn exists(&self, name: &str) -> io::Result<bool> {
        self.resolve(name).try_exists()
    }

    fn list(&self, dir: &str) -> io::Result<Vec<String>> {
        let mut names = fs::read_dir(self.resolve(dir))?
            .map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned()))
            .collect::<io::Result<Vec<_>>>()?;
        names.sort_unstable();
        Ok(names)
    }

    fn create_dir(&self, dir: &str) -> io::Result<()> {
        match fs::create_dir(self.resolve(dir)) {
            Err(e) if e.kind() == io::ErrorKind::AlreadyExists => Ok(()),
            result => result,
        }
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        let (from, to) = (self.resolve(from), self.resolve(to));
        nbd_sys::attributes::inherit(&from, &to)?;
        fs::rename(from, to)
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        fs::remove_file(self.resolve(name))
    }

    fn sync_dir(&self, dir: &str) -> io::Result<()> {
        File::open(self.resolve(dir))?.sync_all()
    }

    fn space_available(&self) -> io::Result<u64> {
        let stat = retry_on_intr(|| rustix::fs::statvfs(&self.dir))?;
        Ok(stat.f_bavail.saturating_mul(stat.f_frsize))
    }

    fn space_total(&self) -> io::Result<u64> {
        let stat = retry_on_intr(|| rustix::fs::statvfs(&self.dir))?;
        Ok(stat.f_blocks.saturating_mul(stat.f_frsize))
    }

    fn file_bytes_max(&self, name: &str) -> io::Result<u64> {
        Ok(file_bytes_max(&File::open(self.resolve(name))?))
    }

    fn birth(&self, name: &str) -> io::Result<Option<FileBirth>> {
        let metadata = fs::metadata(self.resolve(name))?;
        let time = metadata.created().ok().and_then(|time| time.duration_since(UNIX_EPOCH).ok());
        Ok(Some(FileBirth { inode: metadata.ino(), time: time.unwrap_or_default().as_nanos() }))
    }

    fn probe_read(&self, name: &str) -> io::Result<()> {
        let (path, direct) = (self.resolve(name), OFlags::DIRECT.bits().cast_signed());
        let file = match OpenOptions::new().read(true).custom_flags(direct).open(&path) {
            Err(e) if is_unsupported(&e) => File::open(&path)?,
            opened => opened?,
        };
        // The read of a hole would not reach the disk.
        let start = rand::random_range(0..=file.metadata()?.len());
        let data_from = |offset| rustix::fs::seek(&file, SeekFrom::Data(offset));
        let offset = data_from(start).or_else(|_| data_from(0)).unwrap_or(0);
        let block = BLOCK_BYTES as u64;
        file.read_at(&mut AlignedBuf::zeroed(BLOCK_BYTES), offset / block * block).map(drop)
    }

    fn lock(&self, name: &str) -> io::Result<Box<dyn DiskLock>> {
        let mut options = OpenOptions::new();
        options.read(true).write(true).create(true).truncate(false);
        let file = options.open(self.resolve(name))?;
        match file.try_lock() {
            Ok(()) => Ok(Box::new(FileLock { _file: file })),
            Err(TryLockError::WouldBlock) => Err(io::ErrorKind::WouldBlock.into()),
            Err(TryLockError::Error(e)) => Err(e),
        }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.resolve(name)
    }
}

/// Creates a directory and its missing ancestors so that they survive a power failure.
/// A new `dir` is private to its owner. The ancestors get the usual mode.
pub fn create_dir_durably(dir: &Path) -> io::Result<()> {
    create_dir_with(dir, |parent| File::open(parent)?.sync_all())
}

/// Creates a directory and its missing ancestors, and calls `sync` for the parent of each.
fn create_dir_with(dir: &Path, mut sync: impl FnMut(&Path) -> io::Result<()>) -> io::Result<()> {
    let missing: Vec<_> = dir.ancestors().take_while(|dir| !dir.exists()).collect();
    fs::create_dir_all(parent_of(dir))?;
    DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
    let created = missing.iter().filter(|dir| !dir.as_os_str().is_empty());
    created.clone().try_for_each(|created| sync(parent_of(created)))?;
    if created.count() == 0 && fs::read_dir(dir)?.next().is_none() {
        // An empty directory is probably new, perhaps from an interrupted start. Ignore errors: if
        // the parent is not readable, the directory's creator is responsible for the sync.
        _ = sync(parent_of(dir));
    }
    Ok(())
}

fn parent_of(dir: &Path) -> &Path {
    let parent = dir.parent().filter(|parent| !parent.as_os_str().is_empty());
    parent.unwrap_or_else(|| Path::new("."))
}

/// An exclusive `flock`, released when the file is closed.
#[derive(Debug)]
struct FileLock {
    _file: File,
}

impl DiskLock for FileLock {}

/// A file with two descriptors: one for buffered I/O and one for direct I/O.
#[derive(Debug)]
struct OpenFile {
    path: PathBuf,
    cached: File,
    /// Found by the first read that must not wait.
    cache_check: OnceLock<CacheCheck>,
    /// Shared by the files of a directory.
    load: Arc<DiskLoad>,
    /// Whether a write with `RWF_DSYNC` is durable here.
    honors_dsync: bool,
    /// `None` if the file system would gain nothing from a queue.
    queue: Option<WriteQueue>,
    /// Opened lazily by the first direct write.
    direct: OnceLock<File>,
    /// Shared by the files of a directory: false once its file system has refused direct I/O.
    direct_allowed: Arc<AtomicBool>,
}

impl OpenFile {
    /// Returns the descriptor for direct I/O, or `None` if direct I/O is unsupported.
    fn direct(&self) -> io::Result<Option<&File>> {
        if !self.direct_allowed.load(Ordering::Relaxed) {
            return Ok(None);
        }
        if let Some(file) = self.direct.get() {
            return Ok(Some(file));
        }
        let mut options = OpenOptions::new();
        options.write(true).custom_flags(OFlags::DIRECT.bits().cast_signed());
        match options.open(&self.path) {
            Ok(file) => Ok(Some(self.direct.get_or_init(|| file))),
            Err(e) if is_unsupported(&e) => {
                self.disable_direct_io(&e);
                Ok(None)
            }
            Err(e) => Err(e),
        }
    }

    fn disable_direct_io(&self, error: &io::Error) {
        if self.direct_allowed.swap(false, Ordering::Relaxed) {
            tracing::info!(
                path = %self.path.display(), %error,
                "direct I/O unsupported: falling back to buffered writes and fdatasync",
            );
        }
    }

    /// Writes buffers that are adjacent in the file, with direct I/O if possible. Returns true if
    /// `durable` is set and the file system honors `RWF_DSYNC`. Otherwise durability needs a sync.
    fn write_run(&self, buffers: &[&[u8]], offset: u64, durable: bool) -> io::Result<bool> {
        if let Some(file) = self.direct()? {
            let durable = durable && self.honors_dsync;
            let flags = if durable { ReadWriteFlags::DSYNC } else { ReadWriteFlags::empty() };
            match write_vectored_all(file, buffers, offset, flags) {
                Ok(()) => return Ok(durable),
                Err(e) if is_unsupported(&e) => self.disable_direct_io(&e),
                Err(e) => return Err(e),
            }
        }
        write_vectored_all(&self.cached, buffers, offset, ReadWriteFlags::empty())?;
        Ok(false)
    }
}

impl DiskFile for OpenFile {
    fn len(&self) -> io::Result<u64> {
        Ok(self.cached.metadata()?.len())
    }

    fn allocated_bytes(&self) -> io::Result<u64> {
        Ok(self.cached.metadata()?.blocks().saturating_mul(512))
    }

    fn read_exact_at(&self, buf: &mut [u8], offset: u64) -> io::Result<()> {
        let _call = self.load.call();
        self.cached.read_exact_at(buf, offset)
    }

    fn try_read_cached_at(&self, buf: &mut [u8], offset: u64) -> io::Result<bool> {
        let wanted = buf.len();
        let check = self.cache_check.get_or_init(|| CacheCheck::of(&self.cached));
        if !check.allows(&self.cached, &self.load, offset, wanted as u64) {
            return Ok(false);
        }
        let mut slices = [IoSliceMut::new(buf)];
        match rustix::io::preadv2(&self.cached, &mut slices, offset, ReadWriteFlags::NOWAIT) {
            Ok(read) => Ok(read == wanted),
            // The caller falls back to a blocking read, which also handles EINTR and similar
            // errors.
            Err(Errno::AGAIN | Errno::OPNOTSUPP | Errno::NOSYS | Errno::INVAL | Errno::INTR) => {
                Ok(false)
            }
            Err(e) => Err(e.into()),
        }
    }

    fn prefetch(&self, offset: u64, len: u64) {
        let _call = self.load.call();
        // The read that follows reports any error.
        _ = rustix::fs::fadvise(&self.cached, offset, NonZeroU64::new(len), Advice::WillNeed);
    }

    fn evict_cached(&self, offset: u64, len: u64) {
        if let Err(error) = evict_cached(&self.cached, offset, len) {
            tracing::debug!(path = %self.path.display(), %error, "page cache eviction failed");
        }
    }

    fn write_durable_at(&self, buf: &[u8], offset: u64) -> io::Result<()> {
        assert_aligned(buf, offset);
        let _call = self.load.call();
        if !self.write_run(&[buf], offset, true)? {
            self.cached.sync_data()?;
        }
        Ok(())
    }

    fn write_many_at(&self, writes: &[(u64, &[u8])]) -> io::Result<()> {
        for (offset, buf) in writes {
            assert_aligned(buf, *offset);
        }
        let _batch = self.load.batch();
        let runs = gather(writes);
        let write =
            |run: &WriteRun<'_>| self.write_run(&run.buffers, run.offset, false).map(|_| ());
        if runs.len() < PARALLEL_WRITES_MIN {
            return runs.iter().try_for_each(write);
        }
        let next = AtomicUsize::new(0);
        let work = || {
            while let Some(run) = runs.get(next.fetch_add(1, Ordering::Relaxed)) {
                write(run)?;
            }
            Ok(())
        };
        with_helpers(thread::Builder::new, work)
    }

    fn try_write_queued_at(&self, writes: &[(u64, &[u8])]) -> io::Result<bool> {
        for (offset, buf) in writes {
            assert_aligned(buf, *offset);
        }
        let _batch = self.load.batch();
        match (&self.queue, self.direct()?) {
            (Some(queue), Some(file)) => queue.try_write(file, writes),
            _ => Ok(false),
        }
    }

    fn wait_for_queued_writes(&self) -> io::Result<()> {
        if self.queue.is_some() { WriteQueue::wait(&self.cached, &self.path) } else { Ok(()) }
    }

    fn write_at(&self, buf: &[u8], offset: u64) -> io::Result<()> {
        self.cached.write_all_at(buf, offset)
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.cached.set_len(len)
    }

    fn allocate(&self, offset: u64, len: u64) -> io::Result<()> {
        self.allocate_with(offset, len, || {
            rustix::fs::fallocate(&self.cached, FallocateFlags::empty(), offset, len)
        })
    }

    fn punch_hole(&self, offset: u64, len: u64) -> io::Result<bool> {
        let flags = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
        match retry_on_intr(|| rustix::fs::fallocate(&self.cached, flags, offset, len)) {
            Ok(()) => Ok(true),
            Err(Errno::OPNOTSUPP | Errno::NOSYS) => Ok(false),
            Err(error) => Err(error.into()),
        }
    }

    fn sync(&self) -> io::Result<()> {
        let _batch = self.load.batch();
        self.cached.sync_data()
    }
}

impl OpenFile {
    /// Implements [`DiskFile::allocate`] with the given `fallocate`. Retries after a signal,
    /// because an interrupted call is not a disk failure.
    fn allocate_with(
        &self,
        offset: u64,
        len: u64,
        fallocate: impl FnMut() -> rustix::io::Result<()>,
    ) -> io::Result<()> {
        match retry_on_intr(fallocate) {
            // Without fallocate, a full disk is detected only by the later write. The file system
            // is still usable.
            Err(Errno::OPNOTSUPP | Errno::NOSYS) => match offset.checked_add(len) {
                Some(end) if end > self.len()? => self.set_len(end),
                Some(_) => Ok(()),
                None => Err(io::ErrorKind::InvalidInput.into()),
            },
            result => Ok(result?),
        }
    }
}

/// Evicts all folios that overlap the range from the page cache.
pub(super) fn evict_cached(file: &File, offset: u64, len: u64) -> rustix::io::Result<()> {
    let start = offset / FOLIO_BYTES_MAX * FOLIO_BYTES_MAX;
    let end = offset.saturating_add(len).div_ceil(FOLIO_BYTES_MAX) * FOLIO_BYTES_MAX;
    rustix::fs::fadvise(file, start, NonZeroU64::new(end.saturating_sub(start)), Advice::DontNeed)
}

/// Runs `work` on this thread and on helper threads. If no thread can be spawned, this thread does
/// all the work.
fn with_helpers(
    thread: impl Fn() -> thread::Builder,
    work: impl Fn() -> io::Result<()> + Copy + Send,
) -> io::Result<()> {
    thread::scope(|scope| {
        let helpers: Vec<_> = (1..WRITES_IN_FLIGHT_MAX)
            .map_while(|_| thread().spawn_scoped(scope, work).ok())
            .collect();
        let own = work();
        helpers
            .into_iter()
            .map(|helper| helper.join().expect("a write helper does not panic"))
            .fold(own, io::Result::and)
    })
}

/// Whether the error means that the file system does not support direct I/O or `RWF_DSYNC`.
pub(super) fn is_unsupported(error: &io::Error) -> bool {
    matches!(Errno::from_io_error(error), Some(Errno::INVAL | Errno::OPNOTSUPP | Errno::NOSYS))
}

/// Buffers that are adjacent in the file.
struct WriteRun<'a> {
    offset: u64,
    bytes: usize,
    buffers: Vec<&'a [u8]>,
}

/// Joins neighbouring writes, in the order given, into runs of bounded size.
fn gather<'a>(writes: &[(u64, &'a [u8])]) -> Vec<WriteRun<'a>> {
    let mut runs: Vec<WriteRun<'a>> = Vec::new();
    for &(offset, buf) in writes {
        match runs.last_mut() {
            Some(run)
                if run.offset + run.bytes as u64 == offset
                    && run.buffers.len() < GATHER_BUFFERS_MAX
                    && run.bytes + buf.len() <= GATHER_BYTES_MAX =>
            {
                run.bytes += buf.len();
                run.buffers.push(buf);
            }
            _ => runs.push(WriteRun { offset, bytes: buf.len(), buffers: vec![buf] }),
        }
    }
    runs
}

/// Writes all `buffers` consecutively from `offset`, continuing after short writes.
fn write_vectored_all(
    file: &File,
    buffers: &[&[u8]],
    offset: u64,
    flags: ReadWriteFlags,
) -> io::Result<()> {
    let mut slices: Vec<_> = buffers.iter().map(|buffer| IoSlice::new(buffer)).collect();
    let mut left = slices.as_mut_slice();
    let mut offset = offset;
    IoSlice::advance_slices(&mut left, 0);
    while !left.is_empty() {
        match rustix::io::pwritev2(file, left, offset, flags) {
            Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
            Ok(written) => {
                offset += written as u64;
                IoSlice::advance_slices(&mut left, written);
            }
            Err(Errno::INTR) => {}
            Err(e) => return Err(e.into()),
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn open(dir: &Path, honors_dsync: bool) -> OpenFile {
        let path = dir.join("file");
        let mut options = File::options();
        options.read(true).write(true).create(true).truncate(false);
        OpenFile {
            cached: options.open(&path).unwrap(),
            path,
            cache_check: OnceLock::new(),
            load: Arc::new(DiskLoad::new()),
            honors_dsync,
            queue: None,
            direct: OnceLock::new(),
            direct_allowed: Arc::new(AtomicBool::new(true)),
        }
    }

    #[test]
    fn a_write_is_durable_only_where_dsync_is_honored() {
        let dir = tempfile::tempdir().unwrap();
        let block = AlignedBuf::zeroed(BLOCK_BYTES);
        let untrusted = open(dir.path(), false);
        assert!(!untrusted.write_run(&[&block], 0, true).unwrap(), "a sync has to follow");
        let trusted = open(dir.path(), true);
        assert!(!trusted.write_run(&[&block], 0, false).unwrap(), "durability was not requested");
        // Without direct I/O, the write is buffered on every file system.
        let durable = trusted.write_run(&[&block], 0, true).unwrap();
        assert_eq!(durable, trusted.direct_allowed.load(Ordering::Relaxed));
    }

    #[test]
    fn work_is_done_without_threads() {
        let (threads, left) = (AtomicUsize::new(0), AtomicUsize::new(100));
        let work = || {
            threads.fetch_add(1, Ordering::Relaxed);
            while left.load(Ordering::Relaxed) > 0 {
                left.fetch_sub(1, Ordering::Relaxed);
            }
            Ok(())
        };
        // No system has memory for such a stack.
        let refused = || thread::Builder::new().stack_size(1 << 60);
        assert!(refused().spawn(|| ()).is_err());
        with_helpers(refused, work).unwrap();
        assert_eq!((threads.into_inner(), left.into_inner()), (1, 0));
    }

    #[test]
    fn fallocate_is_retried_after_a_signal() {
        let dir = tempfile::tempdir().unwrap();
        let file = open(dir.path(), true);
        let mut answers = [Err(Errno::INTR), Err(Errno::INTR), Ok(())].into_iter();
        file.allocate_with(0, 4096, || answers.next().unwrap()).unwrap();
        assert_eq!(answers.len(), 0);
        let failed = file.allocate_with(0, 4096, || Err(Errno::IO)).unwrap_err();
        assert_eq!(Errno::from_io_error(&failed), Some(Errno::IO));
    }

    #[test]
    fn the_parent_of_each_new_directory_is_synced() {
        let root = tempfile::tempdir().unwrap();
        let (node, data) = (root.path().join("node"), root.path().join("node/data"));
        let synced = || {
            let mut synced = Vec::new();
            let sync = |parent: &Path| {
                assert!(data.is_dir(), "the sync must follow the creation");
                synced.push(parent.to_owned());
                Ok(())
            };
            create_dir_with(&data, sync).unwrap();
            synced
        };
        assert_eq!(synced(), [node.as_path(), root.path()]);
        assert_eq!(synced(), [node], "the creator of an empty directory may have skipped the sync");
        fs::write(data.join("file"), "").unwrap();
        assert!(synced().is_empty());
        assert_eq!(parent_of(Path::new("data")), Path::new("."));
        assert!(create_dir_with(&root.path().join("other"), |_| Err(Errno::IO.into())).is_err());
    }
}
