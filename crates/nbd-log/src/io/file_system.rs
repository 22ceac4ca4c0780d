//! What differs between file systems: whether they honor `RWF_DSYNC`, and how long a file can be.

use std::fmt;
use std::fs::File;
use std::io;

use rustix::fs::SeekFrom;
use rustix::io::retry_on_intr;
use rustix::process::{Resource, getrlimit};

const EXT4: i64 = 0xEF53;
const XFS: i64 = 0x5846_5342;

/// The `statfs` magic numbers of common file systems.
const NAMES: [(i64, &str); 14] = [
    (EXT4, "ext4"),
    (XFS, "xfs"),
    (0x9123_683E, "btrfs"),
    (0x0102_1994, "tmpfs"),
    (0x794C_7630, "overlay"),
    (0x6573_5546, "fuse"),
    (0x2FC1_2FC1, "zfs"),
    (0xF2F5_2010, "f2fs"),
    (0xCA45_1A4E, "bcachefs"),
    (0x6969, "nfs"),
    (0x0102_1997, "9p"),
    (0x00C3_6400, "ceph"),
    (0xFF53_4D42, "cifs"),
    (0xFE53_4D42, "smb"),
];

/// The type of a file system, as `statfs` reports it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct FileSystem(i64);

impl FileSystem {
    /// Returns the file system of an open file or directory.
    pub(super) fn of(file: &File) -> io::Result<Self> {
        let stat = retry_on_intr(|| rustix::fs::fstatfs(file))?;
        Ok(Self(stat.f_type))
    }

    /// Whether a write with `RWF_DSYNC` is known to be durable when it returns. Some file systems,
    /// such as virtiofs, silently ignore the flag.
    pub(super) const fn honors_dsync(self) -> bool {
        matches!(self.0, EXT4 | XFS)
    }

    /// Whether AIO writes are known to run concurrently. Elsewhere they may run one by one.
    pub(super) const fn has_async_writes(self) -> bool {
        matches!(self.0, EXT4 | XFS)
    }
}

/// The greatest length that the file system and the limits of this process allow for `file`.
///
/// No call reports the first of these. But the kernel refuses to seek past it, so this function
/// searches for it, and moves the position of `file`.
pub(super) fn file_bytes_max(file: &File) -> u64 {
    let is_possible = |len: &u64| rustix::fs::seek(file, SeekFrom::Start(*len)).is_ok();
    let add_bit = |len: u64, bit: u32| Some(len | 1 << bit).filter(is_possible).unwrap_or(len);
    let of_file_system = (0..i64::BITS - 1).rev().fold(0, add_bit);
    of_file_system.min(getrlimit(Resource::Fsize).current.unwrap_or(u64::MAX))
}

impl fmt::Display for FileSystem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match NAMES.iter().find(|(number, _)| *number == self.0) {
            Some((_, name)) => f.pad(name),
            None => write!(f, "{:#x}", self.0),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_ext4_and_xfs_are_trusted_with_dsync() {
        let trusted: Vec<_> = NAMES
            .iter()
            .filter(|(number, _)| FileSystem(*number).honors_dsync())
            .map(|(_, name)| *name)
            .collect();
        assert_eq!(trusted, ["ext4", "xfs"]);
        assert!(!FileSystem(0x1234).honors_dsync());
        assert_eq!(FileSystem(0x1234).to_string(), "0x1234");
        assert_eq!(FileSystem(0x6573_5546).to_string(), "fuse");
    }

    #[test]
    fn a_file_can_reach_its_greatest_length_and_no_more() {
        let file = tempfile::tempfile().unwrap();
        let max = file_bytes_max(&file);
        file.set_len(max).unwrap();
        assert!(file.set_len(max + 1).is_err(), "{max}");
    }

    #[test]
    fn procfs_is_identified() {
        let proc = FileSystem::of(&File::open("/proc").unwrap()).unwrap();
        assert_eq!(proc, FileSystem(0x9FA0));
    }
}
