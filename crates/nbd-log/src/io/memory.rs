//! An in-memory disk that can lose unsynced writes.
//!
//! The disk keeps two images of every file and of the directory tree. A running process sees the
//! `live` image, and the `durable` image survives a crash. [`MemoryDisk::after_crash`] returns a
//! possible state after power loss: the durable image plus any subset of the unsynced writes. Seeds
//! determine every choice, so failing runs are reproducible.
//!
//! Write faults are scheduled by *sync point*. The sync points of a disk are its calls of `sync`,
//! `sync_dir` and `write_durable_at`, numbered from 1. Read faults are scheduled by read number, or
//! by file and offset.

mod faults;
mod image;
mod names;
mod style;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::io;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;

use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::disk::{Disk, DiskFile, DiskLock, OpenMode, assert_aligned, assert_name};
use faults::ReadFaults;
use image::FileImage;
use names::{DirEntry, DirTree};

pub use style::CrashStyle;

/// An in-memory data directory with fault injection. Clones are handles to the same disk.
#[derive(Debug, Clone)]
pub struct MemoryDisk {
    shared: Arc<Mutex<DiskState>>,
}

struct DiskState {
    /// Mixed into the seed of each crash.
    seed: u64,
    files: BTreeMap<u64, FileImage>,
    names: DirTree,
    sync_points: u64,
    crash_at: Option<u64>,
    fail_sync_at: Option<u64>,
    /// Once true, every operation fails.
    crashed: bool,
    capacity: Option<u64>,
    file_bytes_max: u64,
    /// Names of the files that may grow beyond the capacity.
    exempt_files: BTreeSet<String>,
    copies_on_write: bool,
    punches_holes: bool,
    locks: BTreeSet<String>,
    cached_reads: bool,
    read_faults: ReadFaults,
    on_wait: Option<fn()>,
}

/// The error of every operation on a disk that has crashed.
#[derive(Debug, thiserror::Error)]
#[error("the memory disk has crashed, as planned")]
struct Crashed;

/// How the operation at a sync point ends.
enum SyncOutcome {
    Done,
    /// Power fails during the operation.
    Crash,
    /// The operation fails with an I/O error; later operations succeed.
    Error,
}

impl MemoryDisk {
    /// An empty disk of unlimited size without faults.
    #[must_use]
    pub fn new(seed: u64) -> Self {
        let (files, names) = (BTreeMap::new(), DirTree::default());
        Self::from_parts(seed, files, names, (None, false), ReadFaults::default())
    }

    fn from_parts(
        seed: u64,
        files: BTreeMap<u64, FileImage>,
        names: DirTree,
        (capacity, copies_on_write): (Option<u64>, bool),
        read_faults: ReadFaults,
    ) -> Self {
        let state = DiskState {
            seed,
            files,
            names,
            sync_points: 0,
            crash_at: None,
            fail_sync_at: None,
            crashed: false,
            capacity,
            file_bytes_max: u64::MAX,
            exempt_files: BTreeSet::new(),
            copies_on_write,
            punches_holes: true,
            locks: BTreeSet::new(),
            cached_reads: true,
            read_faults,
            on_wait: None,
        };
        Self { shared: Arc::new(Mutex::new(state)) }
    }

    /// The number of sync points so far, including failed ones.
    #[must_use]
    pub fn sync_points(&self) -> u64 {
        self.shared.lock().sync_points
    }

    /// Schedules a power loss at sync point `n`. From then on, every operation fails with an error
    /// that [`MemoryDisk::is_crash`] recognizes.
    pub fn crash_at(&self, n: u64) {
        self.shared.lock().crash_at = Some(n);
    }

    /// Loses power now.
    pub fn crash(&self) {
        self.shared.lock().crashed = true;
    }

    /// True once the planned crash has happened.
    #[must_use]
    pub fn crashed(&self) -> bool {
        self.shared.lock().crashed
    }

    /// True for the error of an operation on a crashed disk.
    #[must_use]
    pub fn is_crash(error: &io::Error) -> bool {
        error.get_ref().is_some_and(|e| e.is::<Crashed>())
    }

    /// Schedules one I/O error at sync point `n`. As on Linux, the affected data stays readable but
    /// never becomes durable, even after a later sync.
    pub fn fail_sync_at(&self, n: u64) {
        self.shared.lock().fail_sync_at = Some(n);
    }

    /// Limits the total size of all files. Writes and allocations beyond it fail with
    /// `StorageFull`.
    pub fn set_capacity(&self, bytes: u64) {
        self.shared.lock().capacity = Some(bytes);
    }

    /// Limits the length of each file. Writes and allocations beyond it fail with `FileTooLarge`.
    pub fn set_file_bytes_max(&self, bytes: u64) {
        self.shared.lock().file_bytes_max = bytes;
    }

    /// Lets the file `name` grow even if the disk is full. The file need not exist yet.
    pub fn exempt_from_capacity(&self, name: &str) {
        self.shared.lock().exempt_files.insert(name.to_owned());
    }

    /// Makes every write need new space before the old space is freed, as on btrfs. With a limited
    /// capacity, overwrites can then fail too.
    pub fn copy_on_write(&self) {
        self.shared.lock().copies_on_write = true;
    }

    /// Disables hole punching, as on some network file systems.
    pub fn disable_hole_punching(&self) {
        self.shared.lock().punches_holes = false;
    }

    /// Sets whether `try_read_cached_at` succeeds (the default) or always reports a cache miss.
    pub fn set_cached_reads(&self, cached: bool) {
        self.shared.lock().cached_reads = cached;
    }

    /// Calls `hook` before each operation that could block on a real disk. Simulations use the hook
    /// to detect disk I/O on threads that must not block.
    pub fn on_wait(&self, hook: fn()) {
        self.shared.lock().on_wait = Some(hook);
    }

    /// Flips the lowest bit of the byte at `offset` in both images. Panics if the byte is missing.
    pub fn flip_bit(&self, name: &str, offset: u64) {
        let mut state = self.shared.lock();
        let id = state.names.file(name).expect("the file exists");
        state.file(id).flip_bit(offset);
    }

    /// Like [`MemoryDisk::flip_bit`], but transient: only the next read of the byte sees the flip.
    pub fn flip_bit_once(&self, name: &str, offset: u64) {
        let mut state = self.shared.lock();
        let id = state.names.file(name).expect("the file exists");
        state.read_faults.flip_once(id, offset);
    }

    /// The number of reads so far, including failed ones but not those that would have blocked.
    #[must_use]
    pub fn reads(&self) -> u64 {
        self.shared.lock().read_faults.reads()
    }

    /// Schedules a bit flip in the buffer of the `n`-th read, without changing the file. The page
    /// cache keeps the flip until an overwrite or [`DiskFile::evict_cached`]. `bit` is an index
    /// into the buffer, modulo its length in bits.
    pub fn flip_bit_in_read(&self, n: u64, bit: u64) {
        self.shared.lock().read_faults.flip_in_read(n, bit);
    }

    /// Simulates bad sectors: reads that overlap the range fail with EIO, even after a crash.
    /// Writing part of the range makes that part readable again.
    pub fn fail_reads(&self, name: &str, range: Range<u64>) {
        let mut state = self.shared.lock();
        let id = state.names.file(name).expect("the file exists");
        state.read_faults.refuse(id, range);
    }

    /// Returns a copy of the disk after a power loss. The seed selects the [`CrashStyle`].
    #[must_use]
    pub fn after_crash(&self, seed: u64) -> Self {
        let style = match seed % 4 {
            0 => CrashStyle::Sectors,
            1 => CrashStyle::Blocks,
            2 => CrashStyle::Clean,
            _ => CrashStyle::Kept,
        };
        self.after_crash_as(style, seed)
    }

    /// Returns a copy of the disk after a power loss of the given style.
    #[must_use]
    pub fn after_crash_as(&self, style: CrashStyle, seed: u64) -> Self {
        let state = self.shared.lock();
        let mut rng = StdRng::seed_from_u64(state.seed.rotate_left(32) ^ seed);
        let names = state.names.after_crash(style, &mut rng);
        let files = state
            .files
            .iter()
            .filter(|(id, _)| names.refers_to(**id))
            .map(|(id, file)| (*id, file.after_crash(style, &mut rng)))
            .collect();
        let read_faults = state.read_faults.after_crash();
        let space_settings = (state.capacity, state.copies_on_write);
        let found = Self::from_parts(rng.random(), files, names, space_settings, read_faults);
        {
            let mut found = found.shared.lock();
            (found.punches_holes, found.on_wait) = (state.punches_holes, state.on_wait);
            found.file_bytes_max = state.file_bytes_max;
            found.exempt_files.clone_from(&state.exempt_files);
        }
        found
    }

    /// Runs an operation that could block on a real disk. Fails after a crash.
    fn run<T>(&self, operation: impl FnOnce(&mut DiskState) -> io::Result<T>) -> io::Result<T> {
        let hook = self.shared.lock().on_wait;
        if let Some(hook) = hook {
            hook();
        }
        self.run_nonblocking(operation)
    }

    /// Runs an operation that a real kernel answers from memory. Fails after a crash.
    fn run_nonblocking<T>(
        &self,
        operation: impl FnOnce(&mut DiskState) -> io::Result<T>,
    ) -> io::Result<T> {
        let mut state = self.shared.lock();
        if state.crashed {
            return Err(io::Error::other(Crashed));
        }
        operation(&mut state)
    }
}

impl DiskState {
    /// Counts a sync point and returns the outcome that the caller must simulate.
    fn sync_point(&mut self) -> SyncOutcome {
        self.sync_points += 1;
        if self.crash_at.is_some_and(|n| self.sync_points >= n) {
            self.crashed = true;
            return SyncOutcome::Crash;
        }
        if self.fail_sync_at == Some(self.sync_points) {
            return SyncOutcome::Error;
        }
        SyncOutcome::Done
    }

    fn file(&mut self, id: u64) -> &mut FileImage {
        self.files.get_mut(&id).expect("an open file keeps its image")
    }

    /// Reads from the live image and injects the scheduled faults.
    fn read(&mut self, id: u64, buf: &mut [u8], offset: u64) -> io::Result<()> {
        self.read_faults.start_read(id, offset, buf.len())?;
        self.file(id).read(buf, offset)?;
        self.read_faults.finish_read(id, offset, buf);
        Ok(())
    }

    fn used(&self) -> u64 {
        self.names.files().map(|id| self.files[&id].allocated_bytes()).sum()
    }

    /// The capacity that limits the growth of a file.
    fn capacity_for(&self, id: u64) -> Option<u64> {
        let is_exempt = self.exempt_files.iter().any(|name| self.names.file(name) == Some(id));
        self.capacity.filter(|_| !is_exempt)
    }

    /// Fails if the disk lacks the space to allocate the range.
    fn check_space(&mut self, id: u64, offset: u64, len: u64) -> io::Result<()> {
        if offset + len > self.file_bytes_max {
            return Err(io::ErrorKind::FileTooLarge.into());
        }
        let Some(capacity) = self.capacity_for(id) else { return Ok(()) };
        let wanted = self.file(id).unallocated_bytes(offset, len);
        self.check_capacity(capacity, wanted)
    }

    /// Fails if the disk lacks the space to write the range.
    fn check_write(&mut self, id: u64, offset: u64, len: u64) -> io::Result<()> {
        match self.capacity_for(id) {
            Some(capacity) if self.copies_on_write => self.check_capacity(capacity, len),
            _ => self.check_space(id, offset, len),
        }
    }

    fn check_capacity(&self, capacity: u64, wanted: u64) -> io::Result<()> {
        if wanted > 0 && self.used() + wanted > capacity {
            return Err(io::ErrorKind::StorageFull.into());
        }
        Ok(())
    }
}

impl SyncOutcome {
    fn into_result(self) -> io::Result<()> {
        match self {
            Self::Done => Ok(()),
            Self::Crash => Err(io::Error::other(Crashed)),
            Self::Error => Err(rustix::io::Errno::IO.into()),
        }
    }
}

impl Disk for MemoryDisk {
    fn open(&self, name: &str, mode: OpenMode) -> io::Result<Arc<dyn DiskFile>> {
        assert_name(name);
        self.run(|state| {
            let id = match (state.names.get(name), mode) {
                (Some(DirEntry::Dir), _) => return Err(io::ErrorKind::IsADirectory.into()),
                (Some(_), OpenMode::CreateNew) => return Err(io::ErrorKind::AlreadyExists.into()),
                (None, OpenMode::Existing) => return Err(io::ErrorKind::NotFound.into()),
                (Some(DirEntry::File(id)), _) => id,
                (None, _) => {
                    let id = state.files.last_key_value().map_or(0, |(id, _)| id + 1);
                    state.names.insert(name, DirEntry::File(id))?;
                    state.files.insert(id, FileImage::default());
                    id
                }
            };
            let file = MemoryFile { disk: self.clone(), id, name: name.to_owned() };
            Ok(Arc::new(file) as Arc<dyn DiskFile>)
        })
    }

    fn exists(&self, name: &str) -> io::Result<bool> {
        self.run(|state| Ok(name.is_empty() || state.names.get(name).is_some()))
    }

    fn list(&self, dir: &str) -> io::Result<Vec<String>> {
        self.run(|state| state.names.list(dir))
    }

    fn create_dir(&self, dir: &str) -> io::Result<()> {
        assert_name(dir);
        self.run(|state| match state.names.get(dir) {
            Some(DirEntry::Dir) => Ok(()),
            Some(DirEntry::File(_)) => Err(io::ErrorKind::AlreadyExists.into()),
            None => state.names.insert(dir, DirEntry::Dir),
        })
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        assert_name(to);
        self.run(|state| state.names.rename(from, to))
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.run(|state| state.names.remove(name))
    }

    fn sync_dir(&self, dir: &str) -> io::Result<()> {
        self.run(|state| {
            let outcome = state.sync_point();
            if let SyncOutcome::Done = outcome {
                state.names.sync(dir);
            }
            outcome.into_result()
        })
    }

    fn space_available(&self) -> io::Result<u64> {
        self.run_nonblocking(|state| {
            Ok(state.capacity.unwrap_or(1 << 50).saturating_sub(state.used()))
        })
    }

    fn space_total(&self) -> io::Result<u64> {
        self.run_nonblocking(|state| Ok(state.capacity.unwrap_or(0)))
    }

    fn file_bytes_max(&self, _name: &str) -> io::Result<u64> {
        self.run_nonblocking(|state| Ok(state.file_bytes_max))
    }

    fn lock(&self, name: &str) -> io::Result<Box<dyn DiskLock>> {
        self.open(name, OpenMode::CreateOrOpen)?;
        self.run(|state| {
            if !state.locks.insert(name.to_owned()) {
                return Err(io::ErrorKind::WouldBlock.into());
            }
            Ok(Box::new(MemoryLock { disk: self.clone(), name: name.to_owned() }) as _)
        })
    }

    fn path(&self, name: &str) -> PathBuf {
        PathBuf::from("memory:").join(name)
    }
}

#[derive(Debug)]
struct MemoryLock {
    disk: MemoryDisk,
    name: String,
}

impl DiskLock for MemoryLock {}

impl Drop for MemoryLock {
    fn drop(&mut self) {
        self.disk.shared.lock().locks.remove(&self.name);
    }
}

struct MemoryFile {
    disk: MemoryDisk,
    id: u64,
    name: String,
}

impl MemoryFile {
    /// Writes to the live image if the disk has enough space.
    fn write(&self, state: &mut DiskState, buf: &[u8], offset: u64) -> io::Result<()> {
        state.check_write(self.id, offset, buf.len() as u64)?;
        state.file(self.id).write(buf, offset);
        state.read_faults.written(self.id, offset, buf.len());
        Ok(())
    }
}

impl DiskFile for MemoryFile {
    fn len(&self) -> io::Result<u64> {
        self.disk.run_nonblocking(|state| Ok(state.file(self.id).len()))
    }

    fn read_exact_at(&self, buf: &mut [u8], offset: u64) -> io::Result<()> {
        self.disk.run(|state| state.read(self.id, buf, offset))
    }

    fn try_read_cached_at(&self, buf: &mut [u8], offset: u64) -> io::Result<bool> {
        self.disk.run_nonblocking(|state| {
            let file = &state.files[&self.id];
            let whole = file.len().checked_sub(offset).is_some_and(|n| n >= buf.len() as u64);
            // An unreadable sector cannot be in the page cache.
            let readable = state.read_faults.is_readable(self.id, offset, buf.len());
            if !state.cached_reads || !whole || !readable {
                return Ok(false);
            }
            state.read(self.id, buf, offset).map(|()| true)
        })
    }

    fn evict_cached(&self, offset: u64, len: u64) {
        self.disk.shared.lock().read_faults.evict_cached(self.id, offset, len);
    }

    fn write_durable_at(&self, buf: &[u8], offset: u64) -> io::Result<()> {
        assert_aligned(buf, offset);
        self.disk.run(|state| {
            let outcome = state.sync_point();
            self.write(state, buf, offset)?;
            match outcome {
                SyncOutcome::Done => state.file(self.id).make_durable(buf.len(), offset),
                SyncOutcome::Error => state.file(self.id).forget_unsynced(buf.len(), offset),
                SyncOutcome::Crash => {}
            }
            outcome.into_result()
        })
    }

    fn write_many_at(&self, writes: &[(u64, &[u8])]) -> io::Result<()> {
        self.disk.run(|state| {
            for (offset, buf) in writes {
                assert_aligned(buf, *offset);
                self.write(state, buf, *offset)?;
            }
            Ok(())
        })
    }

    fn write_at(&self, buf: &[u8], offset: u64) -> io::Result<()> {
        self.disk.run(|state| self.write(state, buf, offset))
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.disk.run(|state| {
            state.file(self.id).set_len(len);
            Ok(())
        })
    }

    fn allocate(&self, offset: u64, len: u64) -> io::Result<()> {
        self.disk.run(|state| {
            state.check_space(self.id, offset, len)?;
            state.file(self.id).allocate(offset, len);
            Ok(())
        })
    }

    fn punch_hole(&self, offset: u64, len: u64) -> io::Result<bool> {
        self.disk.run(|state| {
            if state.punches_holes {
                state.file(self.id).punch_hole(offset, len);
            }
            Ok(state.punches_holes)
        })
    }

    fn sync(&self) -> io::Result<()> {
        self.disk.run(|state| {
            let outcome = state.sync_point();
            match outcome {
                SyncOutcome::Done => state.file(self.id).sync(),
                SyncOutcome::Error => state.file(self.id).forget_all_unsynced(),
                SyncOutcome::Crash => {}
            }
            outcome.into_result()
        })
    }
}

impl fmt::Debug for MemoryFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "MemoryFile({})", self.name)
    }
}

impl fmt::Debug for DiskState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("DiskState")
            .field("files", &self.files.len())
            .field("sync_points", &self.sync_points)
            .field("crashed", &self.crashed)
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests;
