//! Formats a volume only if that can destroy no data.
//!
//! A missing superblock proves nothing, so the cluster must report the whole volume as a hole. The
//! first write is then a marker, which stays until `mkfs` is complete. Any machine may format a
//! volume with the marker again, because nobody has mounted it.
//!
//! The device is the volume's single writer. If another writer intervenes, its next write fails.

use std::process::Command;

use tracing::info;

use crate::disk::{Block, Disk};
use crate::file_system::Superblock;
use crate::limits::BLOCK_BYTES;
use crate::{Error, FileSystem};

/// The start of the marker's block; zeroes follow. Later releases must recognize it.
const MARKER: &[u8] = b"Cinderblock: this volume is being formatted, and has no data.\n";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Content {
    FileSystem(FileSystem),
    /// A format was interrupted.
    Unfinished,
    Unknown,
}

/// Makes sure that the disk has the file system `wanted`.
pub(crate) fn ensure(
    disk: &Disk,
    wanted: FileSystem,
    read_only: bool,
    is_blank: impl FnOnce() -> Result<bool, Error>,
) -> Result<(), Error> {
    match content(disk)? {
        Content::FileSystem(found) if found == wanted => return Ok(()),
        Content::FileSystem(found) => return Err(Error::OtherFileSystem { found, wanted }),
        _ if read_only => return Err(Error::ReadOnly),
        _ if disk.size < wanted.size_min() => return Err(Error::TooSmall(wanted)),
        Content::Unfinished => {
            let length = format!("--length={}", disk.usable());
            disk.run(Command::new("blkdiscard").arg(length).arg(&disk.path))?;
        }
        Content::Unknown => {
            if !is_blank()? {
                return Err(Error::UnknownData);
            }
            disk.write(disk.usable(), &marker())?;
        }
    }
    info!(device = %disk.path.display(), file_system = %wanted, "formatting");
    wanted.make(disk)?;
    disk.write(disk.usable(), &[0; BLOCK_BYTES])
}

/// The complete file system of the disk, if it has one.
pub(crate) fn existing(disk: &Disk) -> Result<Option<FileSystem>, Error> {
    Ok(match content(disk)? {
        Content::FileSystem(found) => Some(found),
        Content::Unfinished | Content::Unknown => None,
    })
}

fn content(disk: &Disk) -> Result<Content, Error> {
    let superblock = Superblock::parse(&disk.read(0)?);
    // An imported file system can cover the marker's place, and a file can look like the marker.
    let is_covered = superblock.is_some_and(|found| found.bytes > disk.usable());
    if !is_covered && disk.read(disk.usable())? == marker() {
        return Ok(Content::Unfinished);
    }
    Ok(superblock.map_or(Content::Unknown, |found| Content::FileSystem(found.file_system)))
}

fn marker() -> Block {
    let mut block = [0; BLOCK_BYTES];
    block[..MARKER.len()].copy_from_slice(MARKER);
    block
}

#[cfg(test)]
mod tests {
    use tempfile::NamedTempFile;

    use super::*;

    fn new_disk() -> (NamedTempFile, Disk) {
        let file = NamedTempFile::new().unwrap();
        file.as_file().set_len(FileSystem::Ext4.size_min()).unwrap();
        let disk = Disk::lock(file.path()).unwrap();
        (file, disk)
    }

    #[test]
    fn only_the_cluster_can_declare_a_volume_empty() {
        let (file, disk) = new_disk();
        let with_data = ensure(&disk, FileSystem::Ext4, false, || Ok(false));
        assert!(matches!(with_data, Err(Error::UnknownData)));
        let outage = ensure(&disk, FileSystem::Ext4, false, || Err(Error::NotAttached));
        assert!(matches!(outage, Err(Error::NotAttached)));
        assert!(std::fs::read(file.path()).unwrap().iter().all(|byte| *byte == 0));
        file.as_file().set_len(0).unwrap();
        let unreadable = ensure(&disk, FileSystem::Ext4, false, || Ok(true));
        assert!(matches!(unreadable, Err(Error::File { .. })));
    }

    #[test]
    fn the_marker_counts_only_outside_the_file_system() {
        nbd_testkit::require_tools!["mkfs.ext4"];
        let (_file, disk) = new_disk();
        ensure(&disk, FileSystem::Ext4, false, || Ok(true)).unwrap();
        assert_eq!(Superblock::parse(&disk.read(0).unwrap()).unwrap().bytes, disk.usable());
        assert_eq!(content(&disk).unwrap(), Content::FileSystem(FileSystem::Ext4));
        disk.write(disk.usable(), &marker()).unwrap();
        assert_eq!(content(&disk).unwrap(), Content::Unfinished);

        disk.run(Command::new("mkfs.ext4").arg("-F").arg(&disk.path)).unwrap();
        disk.write(disk.usable(), &marker()).unwrap();
        assert_eq!(content(&disk).unwrap(), Content::FileSystem(FileSystem::Ext4));
    }
}
