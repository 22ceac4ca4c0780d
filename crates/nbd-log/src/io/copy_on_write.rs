//! A view of a data directory that keeps all changes in memory.
//!
//! Opening a store rewrites the end of the log and commits to the metadata database. On this disk,
//! the same code can read the last copy of a directory, or one on a read-only mount.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::fs::{self, File, TryLockError};
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use nbd_model::limits::to_usize;
use parking_lot::{Mutex, RwLock};

use super::disk::{Disk, DiskFile, DiskLock, OpenMode, assert_name};
use super::file::evict_cached;
use crate::limits::BLOCK_BYTES;

const BLOCK: u64 = BLOCK_BYTES as u64;

/// The free space that the disk reports. The space of the real file system is never used.
const SPACE_BYTES: u64 = 1 << 40;

/// A data directory whose files are opened only for reading. Changes are lost on drop.
///
/// Each written block takes memory, so the caller must write little.
#[derive(Debug)]
pub struct CopyOnWriteDisk {
    dir: PathBuf,
    /// The files that were opened or created. `None` hides a removed file.
    files: Mutex<BTreeMap<String, Option<Arc<CopyOnWriteFile>>>>,
    created_dirs: Mutex<BTreeSet<String>>,
}

impl CopyOnWriteDisk {
    /// Opens an existing directory.
    pub fn open(dir: &Path) -> io::Result<Self> {
        fs::read_dir(dir)?;
        Ok(Self { dir: dir.to_owned(), files: Mutex::default(), created_dirs: Mutex::default() })
    }

    fn file(&self, name: &str) -> io::Result<Arc<CopyOnWriteFile>> {
        let mut files = self.files.lock();
        if let Some(known) = files.get(name) {
            return known.clone().ok_or_else(|| io::ErrorKind::NotFound.into());
        }
        let original = File::open(self.path(name))?;
        let len = original.metadata()?.len();
        let changes = RwLock::new(Changes { len, original_len: len, blocks: BTreeMap::new() });
        let file = Arc::new(CopyOnWriteFile { original: Some(original), changes });
        files.insert(name.to_owned(), Some(Arc::clone(&file)));
        Ok(file)
    }
}

impl Disk for CopyOnWriteDisk {
    fn open(&self, name: &str, mode: OpenMode) -> io::Result<Arc<dyn DiskFile>> {
        match self.file(name) {
            Ok(_) if mode == OpenMode::CreateNew => Err(io::ErrorKind::AlreadyExists.into()),
            Ok(file) => Ok(file),
            Err(error) if error.kind() == io::ErrorKind::NotFound && mode != OpenMode::Existing => {
                let file = Arc::new(CopyOnWriteFile::default());
                self.files.lock().insert(name.to_owned(), Some(Arc::clone(&file)));
                Ok(file)
            }
            Err(error) => Err(error),
        }
    }

    fn exists(&self, name: &str) -> io::Result<bool> {
        match self.files.lock().get(name) {
            Some(file) => Ok(file.is_some()),
            None => Ok(self.created_dirs.lock().contains(name) || self.path(name).try_exists()?),
        }
    }

    fn list(&self, dir: &str) -> io::Result<Vec<String>> {
        let (files, created_dirs) = (self.files.lock(), self.created_dirs.lock());
        let mut names = BTreeSet::new();
        if !created_dirs.contains(dir) {
            for entry in fs::read_dir(self.path(dir))? {
                names.insert(entry?.file_name().to_string_lossy().into_owned());
            }
        }
        let files = files.iter().map(|(name, file)| (name, file.is_some()));
        for (name, exists) in files.chain(created_dirs.iter().map(|name| (name, true))) {
            match name.rsplit_once('/').unwrap_or(("", name)) {
                (parent, _) if parent != dir => {}
                (_, child) if exists => _ = names.insert(child.to_owned()),
                (_, child) => _ = names.remove(child),
            }
        }
        Ok(names.into_iter().collect())
    }

    fn create_dir(&self, dir: &str) -> io::Result<()> {
        if !self.exists(dir)? {
            self.created_dirs.lock().insert(dir.to_owned());
        }
        Ok(())
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        let file = self.file(from)?;
        let mut files = self.files.lock();
        files.insert(from.to_owned(), None);
        files.insert(to.to_owned(), Some(file));
        Ok(())
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        if !self.exists(name)? {
            return Err(io::ErrorKind::NotFound.into());
        }
        self.files.lock().insert(name.to_owned(), None);
        Ok(())
    }

    fn sync_dir(&self, _: &str) -> io::Result<()> {
        Ok(())
    }

    fn space_available(&self) -> io::Result<u64> {
        Ok(SPACE_BYTES)
    }

    /// Takes a shared lock, which excludes a node but not another reader. A copy of a directory
    /// may lack the file. No node runs there, because a node creates the file.
    fn lock(&self, name: &str) -> io::Result<Box<dyn DiskLock>> {
        let file = match File::open(self.path(name)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                return Ok(Box::new(SharedLock { _file: None }));
            }
            file => file?,
        };
        match file.try_lock_shared() {
            Ok(()) => Ok(Box::new(SharedLock { _file: Some(file) })),
            Err(TryLockError::WouldBlock) => Err(io::ErrorKind::WouldBlock.into()),
            Err(TryLockError::Error(error)) => Err(error),
        }
    }

    fn path(&self, name: &str) -> PathBuf {
        assert_name(name);
        if name.is_empty() { self.dir.clone() } else { self.dir.join(name) }
    }
}

#[derive(Debug)]
struct SharedLock {
    _file: Option<File>,
}

impl DiskLock for SharedLock {}

#[derive(Default)]
struct CopyOnWriteFile {
    /// `None` if the file exists only in memory.
    original: Option<File>,
    changes: RwLock<Changes>,
}

#[derive(Default)]
struct Changes {
    len: u64,
    /// The original file is visible up to this offset. Truncation lowers it.
    original_len: u64,
    /// The written blocks, by number.
    blocks: BTreeMap<u64, Vec<u8>>,
}

impl fmt::Debug for CopyOnWriteFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("CopyOnWriteFile").field(&self.original).finish()
    }
}

impl CopyOnWriteFile {
    /// Reads the original file, and zeroes from `original_len` on.
    fn read_original(&self, buf: &mut [u8], offset: u64, original_len: u64) -> io::Result<()> {
        let stored = original_len.saturating_sub(offset).min(buf.len() as u64);
        let (stored, rest) = buf.split_at_mut(to_usize(stored));
        rest.fill(0);
        self.original.as_ref().map_or(Ok(()), |file| file.read_exact_at(stored, offset))
    }
}

impl DiskFile for CopyOnWriteFile {
    fn len(&self) -> io::Result<u64> {
        Ok(self.changes.read().len)
    }

    fn read_exact_at(&self, buf: &mut [u8], offset: u64) -> io::Result<()> {
        let changes = self.changes.read();
        let end = offset.checked_add(buf.len() as u64).filter(|end| *end <= changes.len);
        let end = end.ok_or(io::ErrorKind::UnexpectedEof)?;
        self.read_original(buf, offset, changes.original_len)?;
        for (number, block) in changes.blocks.range(offset / BLOCK..end.div_ceil(BLOCK)) {
            let start = number * BLOCK;
            let (from, to) = (start.max(offset), (start + BLOCK).min(end));
            buf[to_usize(from - offset)..to_usize(to - offset)]
                .copy_from_slice(&block[to_usize(from - start)..to_usize(to - start)]);
        }
        Ok(())
    }

    fn try_read_cached_at(&self, _: &mut [u8], _: u64) -> io::Result<bool> {
        Ok(false)
    }

    fn evict_cached(&self, offset: u64, len: u64) {
        if let Some(file) = &self.original {
            // Eviction is best effort.
            let _ = evict_cached(file, offset, len);
        }
    }

    fn write_durable_at(&self, buf: &[u8], offset: u64) -> io::Result<()> {
        self.write_at(buf, offset)
    }

    fn write_many_at(&self, writes: &[(u64, &[u8])]) -> io::Result<()> {
        writes.iter().try_for_each(|(offset, buf)| self.write_at(buf, *offset))
    }

    fn write_at(&self, mut buf: &[u8], mut offset: u64) -> io::Result<()> {
        let mut changes = self.changes.write();
        while !buf.is_empty() {
            let (number, within) = (offset / BLOCK, to_usize(offset % BLOCK));
            let (part, rest) = buf.split_at(buf.len().min(BLOCK_BYTES - within));
            let mut block = vec![0; BLOCK_BYTES];
            match changes.blocks.get(&number) {
                Some(written) => block.copy_from_slice(written),
                None => self.read_original(&mut block, number * BLOCK, changes.original_len)?,
            }
            block[within..within + part.len()].copy_from_slice(part);
            changes.blocks.insert(number, block);
            (buf, offset) = (rest, offset + part.len() as u64);
            changes.len = changes.len.max(offset);
        }
        Ok(())
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        let mut changes = self.changes.write();
        changes.len = len;
        changes.original_len = changes.original_len.min(len);
        changes.blocks.split_off(&len.div_ceil(BLOCK));
        if let Some(last) = changes.blocks.get_mut(&(len / BLOCK)) {
            last[to_usize(len % BLOCK)..].fill(0);
        }
        Ok(())
    }

    fn allocate(&self, offset: u64, len: u64) -> io::Result<()> {
        let mut changes = self.changes.write();
        changes.len = changes.len.max(offset.saturating_add(len));
        Ok(())
    }

    fn punch_hole(&self, _: u64, _: u64) -> io::Result<bool> {
        Ok(false)
    }

    fn sync(&self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::{RngExt as _, SeedableRng as _};

    use super::super::FileDisk;
    use super::*;

    #[test]
    fn a_file_behaves_like_a_copy_and_the_original_is_unchanged() {
        let directory = tempfile::tempdir().unwrap();
        let mut rng = StdRng::seed_from_u64(1);
        let original: Vec<u8> = (0..30_000).map(|_| rng.random()).collect();
        fs::write(directory.path().join("f"), &original).unwrap();
        for _ in 0..100 {
            let disk = CopyOnWriteDisk::open(directory.path()).unwrap();
            let mut copy = original.clone();
            for _ in 0..10 {
                let file = disk.open("f", OpenMode::Existing).unwrap();
                let (at, len) = (rng.random_range(0..40_000), rng.random_range(1..9000));
                if rng.random_ratio(1, 4) {
                    file.set_len(at as u64).unwrap();
                    copy.resize(at, 0);
                } else {
                    let data = vec![rng.random(); len];
                    file.write_at(&data, at as u64).unwrap();
                    copy.resize(copy.len().max(at + len), 0);
                    copy[at..at + len].copy_from_slice(&data);
                }
                let from = rng.random_range(0..=copy.len());
                let mut found = vec![1; copy.len() - from];
                file.read_exact_at(&mut found, from as u64).unwrap();
                assert!(found == copy[from..]);
                assert!(file.read_exact_at(&mut [0], copy.len() as u64).is_err());
            }
        }
        assert!(fs::read(directory.path().join("f")).unwrap() == original);
    }

    #[test]
    fn names_change_only_in_memory() {
        let directory = tempfile::tempdir().unwrap();
        let real = FileDisk::open(directory.path()).unwrap();
        ["a", "b"].iter().for_each(|name| drop(real.open(name, OpenMode::CreateNew).unwrap()));
        let disk = CopyOnWriteDisk::open(directory.path()).unwrap();
        disk.rename("a", "c").unwrap();
        disk.remove("b").unwrap();
        disk.create_dir("log").unwrap();
        disk.open("log/1", OpenMode::CreateNew).unwrap();
        let _lock = disk.lock("lock").unwrap();
        assert_eq!(disk.list("").unwrap(), ["c", "log"]);
        assert_eq!(disk.list("log").unwrap(), ["1"]);
        assert!(disk.open("a", OpenMode::Existing).is_err() && !disk.exists("b").unwrap());
        assert_eq!(real.list("").unwrap(), ["a", "b"]);
    }

    #[test]
    fn readers_and_a_node_exclude_each_other() {
        let directory = tempfile::tempdir().unwrap();
        let real = FileDisk::open(directory.path()).unwrap();
        let disk = CopyOnWriteDisk::open(directory.path()).unwrap();
        let node = real.lock("lock").unwrap();
        assert_eq!(disk.lock("lock").unwrap_err().kind(), io::ErrorKind::WouldBlock);
        drop(node);
        let _readers = [disk.lock("lock").unwrap(), disk.lock("lock").unwrap()];
        assert_eq!(real.lock("lock").unwrap_err().kind(), io::ErrorKind::WouldBlock);
    }
}
