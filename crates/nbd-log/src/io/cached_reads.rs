//! Decides whether a read with `RWF_NOWAIT` may run on a thread that must not wait for the disk.
//!
//! Since Linux 6.12, that flag allows the kernel to start I/O. The call then blocks while the
//! queue of the disk is full. There are two ways to start I/O:
//!
//! - The read misses the page cache. So each read first asks whether its range is cached.
//! - The read hits a page at which the kernel continues its readahead. So while the disk is
//!   congested, all that this readahead could ask for must be cached too.

use std::fs::{self, File};
use std::os::unix::fs::MetadataExt as _;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Instant;

use nbd_sys::page_cache;

use crate::limits::{CONGESTED_CALLS, CONGESTED_NANOS, READAHEAD_CHECK_BYTES_MAX};

/// Counts the calls that wait for a disk.
#[derive(Debug)]
pub(super) struct DiskLoad {
    origin: Instant,
    calls: AtomicUsize,
    /// When a call has last ended, or has begun on the idle disk. Nanoseconds since `origin`.
    progress_ns: AtomicU64,
}

/// Counts as load until it is dropped.
#[derive(Debug)]
pub(super) struct DiskCall<'a> {
    load: &'a DiskLoad,
    weight: usize,
}

/// What a read of one file must check.
#[derive(Debug, Clone, Copy)]
pub(super) enum CacheCheck {
    /// The kernel tells which pages are cached. The readahead of some devices is unknown.
    Pages { readahead_bytes: Option<u64> },
    /// The kernel starts no I/O for such a read.
    Nothing,
    /// The kernel may start I/O, and does not tell which pages are cached.
    Congestion,
}

impl DiskLoad {
    pub(super) fn new() -> Self {
        Self { origin: Instant::now(), calls: AtomicUsize::new(0), progress_ns: AtomicU64::new(0) }
    }

    /// Counts one read or write.
    pub(super) fn call(&self) -> DiskCall<'_> {
        self.begin(1)
    }

    /// Counts a call that can fill the queue alone.
    pub(super) fn batch(&self) -> DiskCall<'_> {
        self.begin(CONGESTED_CALLS)
    }

    fn begin(&self, weight: usize) -> DiskCall<'_> {
        if self.calls.fetch_add(weight, Ordering::Relaxed) == 0 {
            self.progress_ns.store(self.now_ns(), Ordering::Relaxed);
        }
        DiskCall { load: self, weight }
    }

    fn is_congested(&self) -> bool {
        let waited_ns = || self.now_ns().saturating_sub(self.progress_ns.load(Ordering::Relaxed));
        match self.calls.load(Ordering::Relaxed) {
            0 => false,
            calls => calls >= CONGESTED_CALLS || waited_ns() >= CONGESTED_NANOS,
        }
    }

    fn now_ns(&self) -> u64 {
        u64::try_from(self.origin.elapsed().as_nanos()).unwrap_or(u64::MAX)
    }
}

impl Drop for DiskCall<'_> {
    fn drop(&mut self) {
        self.load.progress_ns.store(self.load.now_ns(), Ordering::Relaxed);
        self.load.calls.fetch_sub(self.weight, Ordering::Relaxed);
    }
}

impl CacheCheck {
    pub(super) fn of(file: &File) -> Self {
        if page_cache::holds(file, 0, 1).is_ok() {
            return Self::Pages { readahead_bytes: readahead_bytes(file) };
        }
        let release = fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
        if starts_no_io(&release) { Self::Nothing } else { Self::Congestion }
    }

    /// Whether the caller may read the range with `RWF_NOWAIT`.
    pub(super) fn allows(self, file: &File, load: &DiskLoad, offset: u64, len: u64) -> bool {
        let holds = |len| page_cache::holds(file, offset, len).unwrap_or(false);
        match self {
            Self::Nothing => true,
            Self::Congestion => !load.is_congested(),
            Self::Pages { .. } if !load.is_congested() => holds(len),
            // The next window of a readahead begins where the current one ends.
            Self::Pages { readahead_bytes } => readahead_bytes
                .map(|window| window.max(len).saturating_mul(2))
                .is_some_and(|ahead| ahead <= READAHEAD_CHECK_BYTES_MAX && holds(len + ahead)),
        }
    }
}

/// The largest readahead window of the file's device.
fn readahead_bytes(file: &File) -> Option<u64> {
    let device = file.metadata().ok()?.dev();
    let (major, minor) = (rustix::fs::major(device), rustix::fs::minor(device));
    // A partition has the setting of its disk.
    let text = ["bdi", "../bdi"].into_iter().find_map(|bdi| {
        fs::read_to_string(format!("/sys/dev/block/{major}:{minor}/{bdi}/read_ahead_kb")).ok()
    })?;
    text.trim().parse::<u64>().ok()?.checked_mul(1024)
}

/// Whether `RWF_NOWAIT` forbids all I/O in this release of Linux.
fn starts_no_io(release: &str) -> bool {
    let mut numbers = release.split(['.', '-']).map_while(|number| number.parse::<u32>().ok());
    numbers.next().zip(numbers.next()).is_some_and(|it| ((5, 9)..(6, 12)).contains(&it))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::FileExt as _;
    use std::thread;
    use std::time::Duration;

    use super::*;
    use crate::io::file::evict_cached;
    use crate::io::{Disk as _, FileDisk, OpenMode};

    const MIB: u64 = 1 << 20;

    /// A file of 16 MiB that is not cached. `None` if the kernel cannot tell or arrange that.
    fn cold_file(dir: &std::path::Path) -> Option<File> {
        fs::write(dir.join("f"), vec![1; 16 << 20]).unwrap();
        let file = File::open(dir.join("f")).unwrap();
        file.sync_all().unwrap();
        evict_cached(&file, 0, 16 * MIB).unwrap();
        (!page_cache::holds(&file, 8 * MIB, 1).ok()?).then_some(file)
    }

    // Bug: such a read blocked a thread of the runtime once the queue of a hung disk was full.
    #[test]
    fn a_read_that_misses_the_cache_starts_no_io() {
        let dir = tempfile::tempdir().unwrap();
        let Some(cold) = cold_file(dir.path()) else { return };
        let file = FileDisk::open(dir.path()).unwrap().open("f", OpenMode::Existing).unwrap();
        assert!(!file.try_read_cached_at(&mut [0; 4096], 8 * MIB).unwrap());
        assert!(!page_cache::holds(&cold, 8 * MIB, 4096).unwrap());
    }

    #[test]
    fn on_a_congested_disk_the_readahead_must_be_cached_too() {
        let dir = tempfile::tempdir().unwrap();
        let Some(file) = cold_file(dir.path()) else { return };
        rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::Random).unwrap();
        file.read_exact_at(&mut vec![0; 4 << 20], 0).unwrap();
        let (check, load) = (CacheCheck::Pages { readahead_bytes: Some(MIB / 8) }, DiskLoad::new());
        let allowed = || [0, 4 * MIB - 4096].map(|offset| check.allows(&file, &load, offset, 4096));
        assert_eq!(allowed(), [true, true]);
        let batch = load.batch();
        assert_eq!(allowed(), [true, false]);
        drop(batch);
        assert_eq!(allowed(), [true, true]);
        let _hung = load.call();
        thread::sleep(Duration::from_nanos(CONGESTED_NANOS));
        assert_eq!(allowed(), [true, false]);
    }

    #[test]
    fn only_some_kernels_start_no_io() {
        let releases = ["5.4.0-216-generic", "5.15.0", "6.1.0-37-amd64", "6.12.38+deb13", ""];
        assert_eq!(releases.map(starts_no_io), [false, true, true, false, false]);
    }
}
