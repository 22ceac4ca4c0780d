//! Notices that a data directory was copied, and may thus be an old state of its replicas.
//!
//! The file `origin-N` has one line of text: the inode and the birth time of the file `meta.redb`
//! when the replica of shard N was last known to be current. `cp`, `tar` and `rsync` create a new
//! file, so both change. The file `identity` would not do: it never changes, so `rsync` skips it.
//! A snapshot of the whole file system keeps both values, and is not noticed.
//!
//! A replica whose file is missing or malformed counts as current.

use std::io;
use std::sync::Arc;

use nbd_log::io::{Disk, FileBirth, OpenMode};
use nbd_model::ShardId;

use crate::chunk::database::DATABASE_FILE;

pub(crate) const PREFIX: &str = "origin-";

/// Longer than any valid line.
const FILE_BYTES_MAX: usize = 64;

/// The files `origin-N` of a data directory. All methods may block.
#[derive(Debug, Clone)]
pub struct OriginFiles {
    disk: Arc<dyn Disk>,
}

impl OriginFiles {
    pub(crate) const fn new(disk: Arc<dyn Disk>) -> Self {
        Self { disk }
    }

    /// Whether the directory was copied since the shard's replica was last approved.
    ///
    /// # Errors
    /// An I/O error.
    pub fn is_copy(&self, shard: ShardId) -> io::Result<bool> {
        let births = self.read(shard)?.zip(self.disk.birth(DATABASE_FILE)?);
        Ok(births.is_some_and(|(recorded, now)| !is_same_file(recorded, now)))
    }

    /// Records that the shard's replica is current in this directory. Durable on return.
    ///
    /// # Errors
    /// An I/O error.
    pub fn approve(&self, shard: ShardId) -> io::Result<()> {
        let Some(now) = self.disk.birth(DATABASE_FILE)? else { return Ok(()) };
        self.write(shard, now)
    }

    /// A replica that a split creates in a copy can lack writes of its original, as its parent can.
    pub(crate) fn inherit(&self, parent: ShardId, new: ShardId) -> io::Result<()> {
        self.read(parent)?.map_or(Ok(()), |birth| self.write(new, birth))
    }

    fn write(&self, shard: ShardId, birth: FileBirth) -> io::Result<()> {
        if self.read(shard)? == Some(birth) {
            return Ok(());
        }
        let file = self.disk.open(&format!("{PREFIX}{shard}"), OpenMode::CreateOrOpen)?;
        file.set_len(0)?;
        file.write_at(format!("{} {}\n", birth.inode, birth.time).as_bytes(), 0)?;
        file.sync()?;
        self.disk.sync_dir("")
    }

    fn read(&self, shard: ShardId) -> io::Result<Option<FileBirth>> {
        let name = format!("{PREFIX}{shard}");
        if !self.disk.exists(&name)? {
            return Ok(None);
        }
        let file = self.disk.open(&name, OpenMode::Existing)?;
        let len = usize::try_from(file.len()?).map_or(0, |len| len.min(FILE_BYTES_MAX));
        let mut line = vec![0; len];
        file.read_exact_at(&mut line, 0)?;
        Ok(parse(&line))
    }
}

/// Lets the replicas of all shards count as current. Durable once the directory is synced.
pub(crate) fn approve_all(disk: &dyn Disk) -> io::Result<()> {
    let mut files = disk.list("")?.into_iter().filter(|name| name.starts_with(PREFIX));
    files.try_for_each(|name| disk.remove(&name))
}

fn parse(line: &[u8]) -> Option<FileBirth> {
    let (inode, time) = str::from_utf8(line).ok()?.strip_suffix('\n')?.split_once(' ')?;
    Some(FileBirth { inode: inode.parse().ok()?, time: time.parse().ok()? })
}

/// Birth times come first. A copy can get the inode of a deleted original, and some file systems
/// number their inodes anew at each mount.
const fn is_same_file(one: FileBirth, other: FileBirth) -> bool {
    if one.time != 0 && other.time != 0 { one.time == other.time } else { one.inode == other.inode }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use nbd_log::io::FileDisk;

    use super::*;

    #[test]
    fn a_copy_is_noticed_until_it_is_approved() {
        let root = tempfile::tempdir().unwrap();
        let [first, moved, copy] = ["first", "moved", "copy"].map(|name| root.path().join(name));
        let files = |path| OriginFiles::new(Arc::new(FileDisk::open(path).unwrap()));
        fs::create_dir(&first).unwrap();
        fs::write(first.join(DATABASE_FILE), "").unwrap();
        assert!(!files(&first).is_copy(ShardId(0)).unwrap(), "earlier releases write no file");
        (0..2).for_each(|shard| files(&first).approve(ShardId(shard)).unwrap());
        fs::rename(&first, &moved).unwrap();
        assert!(!files(&moved).is_copy(ShardId(0)).unwrap());

        // Birth times have the resolution of a clock tick.
        let birth = |path| FileDisk::open(path).unwrap().birth(DATABASE_FILE).unwrap().unwrap();
        while !copy.exists() || is_same_file(birth(&copy), birth(&moved)) {
            _ = fs::remove_dir_all(&copy);
            fs::create_dir(&copy).unwrap();
            for name in [DATABASE_FILE, "origin-0", "origin-1"] {
                fs::copy(moved.join(name), copy.join(name)).unwrap();
            }
        }
        let copied = || [0, 1].map(|shard| files(&copy).is_copy(ShardId(shard)).unwrap());
        assert_eq!(copied(), [true, true]);
        files(&copy).approve(ShardId(0)).unwrap();
        assert_eq!(copied(), [false, true]);
        for (parent, new, is_copy) in [(0, 2, false), (1, 3, true)] {
            files(&copy).inherit(ShardId(parent), ShardId(new)).unwrap();
            assert_eq!(files(&copy).is_copy(ShardId(new)).unwrap(), is_copy);
        }
        approve_all(&FileDisk::open(&copy).unwrap()).unwrap();
        assert_eq!(copied(), [false, false]);
    }

    #[test]
    fn inodes_count_only_without_birth_times() {
        let birth = |inode, time| FileBirth { inode, time };
        assert!(is_same_file(birth(1, 5), birth(2, 5)));
        assert!(!is_same_file(birth(1, 5), birth(1, 6)));
        assert!(is_same_file(birth(1, 5), birth(1, 0)));
        assert!(!is_same_file(birth(1, 0), birth(2, 0)));
    }
}
